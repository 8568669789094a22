"""Entry point of the parent process of a transport that was registered with `in_workers`.

Run as `python -m raftkv_server.frontend SETTINGS TRANSPORT`, where each argument is `module:Class`. The users'
settings come from the resolved configuration, not from the command line.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pkgutil import resolve_name
from socket import socket
from typing import Any

import uvloop

from raftkv_core._util.schema import convert_table
from raftkv_core.errors import RaftkvError, RequestError
from raftkv_core.interfaces.transport import Finding, Store
from raftkv_server._util.gc_tuning import tune_gc
from raftkv_server.frontend.credential_file_cache import hold_files
from raftkv_server.frontend.listener_settings import EXIT_TIMEOUT_S
from raftkv_server.frontend.processes import run
from raftkv_server.frontend.settings import ServingSettings
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_server.frontend.sockets import listen
from raftkv_server.frontend.worker import connect, node_registry, resolved_config
from raftkv_server.process.children import follow_supervisor, wait_for_node
from raftkv_server.process.heartbeat import start_heartbeat
from raftkv_server.process.heartbeat_table import INTERVAL_S
from raftkv_server.process.structured_logging import configure_logging, keep_logging


def main(schema: type[ServingSettings], make: Callable[..., Any]) -> int:
    """Run a transport's parent process: bind its sockets and supervise its workers until SIGTERM.

    `schema` is the class of the transport's settings, and `make` creates the `InProcessTransport` in each worker.
    """
    follow_supervisor()
    config = resolved_config()
    name = schema.transport
    keep_logging()
    configure_logging(config.logging, node=config.node.id, process=name)
    table = next(selected.settings for selected in config.transports if selected.name == name)
    settings: ServingSettings = convert_table(schema, table, f"transport.{name}")
    settings.fit_to_cpu_limit()
    worker_count = settings.worker_count
    # Reading the credential files here makes a bad one fail once, instead of in every worker.
    refresh = hold_files(settings, [settings.token_file])
    wait_for_node()
    start_heartbeat(f"transport {name}")
    sockets = listen(f"transport.{name}.bind", settings.bind, worker_count)
    logging.getLogger("raftkv.transport").info("listening at %s", settings.bind)
    metrics = SharedMetrics(settings.figures(), worker_count)

    def close_sockets() -> None:
        for listener in sockets:
            listener.close()

    return run(
        worker_count,
        partial(_run_worker, make, settings, sockets, metrics),
        refresh=refresh,
        stopping=close_sockets,
        stop_s=settings.graceful_timeout_s + EXIT_TIMEOUT_S / 2,
    )


def _run_worker(
    make: Callable[..., Any], settings: ServingSettings, sockets: list[socket], metrics: SharedMetrics, number: int
) -> None:
    """Set up the forked worker `number`: keep only its own socket, and run its event loop."""
    start_heartbeat(f"worker of {settings.transport}", is_worker=True)
    metrics.enter(number)
    for other in sockets[:number] + sockets[number + 1 :]:
        other.close()
    try:
        uvloop.run(_serve(make, settings, sockets[number], metrics, is_first_worker=number == 0))
    except RaftkvError as error:
        _exit_with_error(error)


async def _serve(
    make: Callable[..., Any],
    settings: ServingSettings,
    listener: socket,
    metrics: SharedMetrics,
    *,
    is_first_worker: bool,
) -> None:
    """Serve clients on one worker's socket, until SIGTERM."""
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    store = await connect()
    transport = make(store, settings)
    transport.listener = listener
    transport.figures = metrics
    await transport.start()
    if is_first_worker and not getattr(transport, "enforces_security", False):
        _reporting = asyncio.create_task(_report_unverified(store, settings, transport))  # noqa: RUF006

    tune_gc()
    await stop.wait()
    await transport.stop(settings.graceful_timeout_s)
    await store.close()


async def _report_unverified(store: Store, settings: ServingSettings, transport: object) -> None:
    """Report that credentials or TLS are configured for a transport that may ignore them."""
    if not (settings.token_file or settings.tls_cert_file or settings.access == "names"):
        return
    summary = f"transport {settings.transport!r} has credentials or TLS configured, but may not enforce them"
    remedy = (
        "Run the plugin's contract tests. If they pass, its author can declare `enforces_security = True` in the "
        f"class {type(transport).__name__}"
    )
    logging.getLogger("raftkv.transport").warning("%s. %s", summary, remedy)
    note = Finding("unverified_listener", "note", summary, remedy)
    # The report is repeated, because a restarted node process has forgotten it.
    while True:
        with suppress(RequestError):
            await store.tell_findings(f"security.{settings.transport}", [note])
        await asyncio.sleep(INTERVAL_S)


def preload(*classes: str) -> None:
    """Import the classes named on the command line. The supervisor calls this before it forks."""
    for name in classes:
        resolve_name(name)


def _exit_with_error(error: RaftkvError) -> None:
    logging.getLogger("raftkv.transport").error(str(error))
    sys.exit(error.exit_code)


if __name__ == "__main__":
    try:
        # Listing the plugins imports those that are single files.
        _ = node_registry(resolved_config().disabled).rows
        sys.exit(main(resolve_name(sys.argv[1]), resolve_name(sys.argv[2])))
    except RaftkvError as error:
        _exit_with_error(error)
