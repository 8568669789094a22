"""`raftkv serve [CONFIG]`: run one node and its transports until SIGTERM or Ctrl-C.

This process is the supervisor (`raftkv_server.process.supervisor`): it resolves the configuration once, starts the
node and then the transports, restarts processes that die or hang, and stops everything in order.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from raftkv_core.config import load_config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_server.process.address_wait import wait_for_addresses
from raftkv_server.process.forks import is_fork_unsafe, preload
from raftkv_server.process.launch_commands import prepare
from raftkv_server.process.nonblocking_stderr import make_nonblocking
from raftkv_server.process.preflight import ORIGIN, Origin
from raftkv_server.process.structured_logging import supervisor_logger
from raftkv_server.process.supervisor import NodeSupervisor, run

__all__ = ["app"]

app = typer.Typer(add_completion=False)


@app.command()
def serve(
    path: Annotated[
        Path | None,
        typer.Argument(
            metavar="CONFIG", help="The configuration file. Default: only the environment and built-in defaults."
        ),
    ] = None,
    config_file: Annotated[
        Path | None, typer.Option("--config", "-c", help="The same, spelt as for other commands.", show_default=False)
    ] = None,
) -> None:
    """Run one node in the foreground, configured by a file or by the environment alone.

    SIGTERM or Ctrl-C finishes running requests and stops; a second one stops
    at once. Exit status: 0 after such a stop; the node's own status if it
    refuses its configuration (2) or data directory (3) or cannot continue with
    its data (6); else 1.
    """
    if path and config_file:
        raise ConfigError("give the configuration file once, as CONFIG or with --config")
    registry = Registry.discover()
    resolution = load_config(path or config_file, registry=registry)
    config = resolution.config
    origin = msgspec.json.encode(Origin.of(config, path or config_file, resolution.warnings)).decode()
    is_preloaded = preload(config)
    log = supervisor_logger(config.logging, node=config.node.id)
    make_nonblocking(partial(log, "warning"))
    for warning in resolution.warnings:
        log("warning", warning)

    with closing(prepare(config, registry)) as prepared:
        forks = is_preloaded and not is_fork_unsafe(prepared.own_fds)
        launch = replace(prepared, environ={**prepared.environ, ORIGIN: origin}, forks=forks)
        status = run(NodeSupervisor(launch, log)) if wait_for_addresses(config, registry, log) else 0
    raise typer.Exit(status)
