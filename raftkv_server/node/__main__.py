"""The node process: `python -m raftkv_server.node RUN/resolved.json`.

The supervisor starts it, and it exits when the supervisor dies; it can also be started by hand. SIGTERM and SIGINT
shut it down cleanly, with exit status 0. If it cannot start, it exits with the error's exit code
(`raftkv_core.errors`); if a fault stops it later, with that of the fault.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import uvloop

from raftkv_core.config import Config
from raftkv_core.config.checks import load_selected
from raftkv_core.errors import ConfigError, RaftkvError, debugging
from raftkv_server._util.gc_tuning import tune_gc
from raftkv_server._util.resolved_config import node_registry
from raftkv_server.node.corruption.crash_detection import recording_crashes
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.node.systemd import report_start
from raftkv_server.process.children import follow_supervisor, notify_ready
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.process.heartbeat import send_heartbeats, start_heartbeat
from raftkv_server.process.structured_logging import configure_logging, get_logger, keep_logging


def main(resolved: Path, runtime_class: type[NodeRuntime] = NodeRuntime) -> int:
    """Run a node with the resolved configuration in the file `resolved`, and return the exit status."""
    follow_supervisor()
    start_heartbeat("node process", is_node=True)
    try:
        config = Config.from_json(resolved.read_bytes())
    except (OSError, msgspec.DecodeError) as error:
        print(f"raftkv: {resolved}: {error}; start the node with `raftkv serve CONFIG`", file=sys.stderr)  # noqa: T201
        return ConfigError.exit_code

    keep_logging()
    configure_logging(config.logging, node=config.node.id)
    logger = get_logger("raftkv.node")
    try:
        registry = node_registry(config.disabled)
        # Plugins are loaded first, so that the data directory never records one that fails to load.
        load_selected(config, registry)
        report_start(config, registry)
        with DataDirectory.open(config) as data, recording_crashes(data.crashes_file, logger):
            uvloop.run(_serve(runtime_class(config, registry, data)))
    except RaftkvError as error:
        _log_expected_error(logger, error)
        return error.exit_code
    except Exception:
        logger.exception("internal error")
        return RaftkvError.exit_code

    return 0


def _log_expected_error(logger: Any, error: RaftkvError) -> None:
    """Log the error's message. The traceback of its cause is shown only for debugging."""
    if error.__cause__ is not None:
        log = logger.error if debugging() else logger.debug
        log("traceback of the following error", exc_info=error.__cause__)
    logger.error(str(error))


async def _serve(runtime: NodeRuntime) -> None:
    """Run the node until a signal stops it or it fails."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)

    _beating = loop.create_task(send_heartbeats())  # noqa: RUF006 - it ends with the loop
    # The supervisor may be notified only once, so the cache drops a second call.
    let_transports_start = cache(notify_ready)
    starting = loop.create_task(runtime.start(let_transports_start))
    stopping = loop.create_task(stop.wait())
    await asyncio.wait((starting, stopping), return_when=asyncio.FIRST_COMPLETED)
    # A signal arrived during the start. Replaying the log may take long, and is safe to interrupt at any point.
    if not starting.done():
        starting.cancel()
        await asyncio.wait((starting,))
        return

    stopping.cancel()
    starting.result()
    let_transports_start()
    tune_gc()
    await runtime.serve_until_stopped(stop)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
