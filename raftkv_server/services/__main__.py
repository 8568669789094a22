"""`python -m raftkv_server.services NAME [ENDED]`: the process of a service.

`ENDED` says how the previous process exited, if it could not report it.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from functools import partial
from typing import Final

import uvloop

from raftkv_core.hookspecs import ServicePlugin
from raftkv_server._util.resolved_config import node_registry
from raftkv_server.frontend.worker import configure_logging, connect, follow_supervisor, keep_logging, resolved_config
from raftkv_server.process.heartbeat import start_heartbeat
from raftkv_server.process.launch_commands import SERVICE_FAILED, SERVICE_STOP_S
from raftkv_server.services.runner import ServiceRunner

_limit_exit: Final = partial(signal.alarm, SERVICE_STOP_S)
"""Starts a kill timer, which stops even a service that blocks, ignores cancellation, or has left a thread."""


async def main(name: str, ended: str = "") -> int:
    """Run the service `name` once, and return the exit status. First report how its previous process `ended`."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()

    def on_sigterm(*_arguments: object) -> None:
        _limit_exit()
        if not loop.is_closed():
            loop.call_soon_threadsafe(stop.set)

    # A handler in the event loop would not run while a service blocks the loop.
    signal.signal(signal.SIGTERM, on_sigterm)
    config = resolved_config()
    keep_logging()
    configure_logging(config.logging, node=config.node.id, process=name)
    start_heartbeat(f"service {name}")
    registry = node_registry(config.disabled)
    [(plugin, settings)] = [each for each in config.extensions_of("service", registry) if each[0].name == name]
    assert isinstance(plugin, ServicePlugin)
    store = await connect()
    runner = ServiceRunner(store, plugin, settings, partial(registry.load, plugin))
    try:
        if ended:
            await runner.report(f"exited with {ended}")
        return 0 if await runner.run(stop, _limit_exit) else SERVICE_FAILED
    finally:
        await store.close()


if __name__ == "__main__":
    follow_supervisor()
    sys.exit(uvloop.run(main(*sys.argv[1:])))
