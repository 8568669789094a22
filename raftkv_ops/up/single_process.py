"""`raftkv up --single-process`: one node with its HTTP ports and the console, on any system."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from typing import Final

import typer

from raftkv_core.config import Config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_core.system import require_linux
from raftkv_ops.up.layout import ClusterOptions
from raftkv_server.process.structured_logging import configure_logging

__all__ = ["one_node", "serve"]

_WAKE_INTERVAL_S: Final = 0.2
"""Poll interval of the main thread: on Windows, Ctrl-C does not interrupt a wait."""


def one_node(wanted: ClusterOptions, *, restart: bool | None) -> ClusterOptions:
    """Restrict the options to a single node. Raises ConfigError for options that need several processes."""
    for option, is_given in {
        f"--nodes {wanted.nodes}": wanted.nodes not in (None, 1),
        f"--consensus {wanted.consensus}": wanted.consensus not in (None, "solo"),
        "--observers": wanted.observers,
        "--etcd-port": wanted.etcd_port is not None,
        "--restore": wanted.restored,
        "--restart": restart,
    }.items():
        if is_given:
            _refuse(option)

    return replace(wanted, nodes=1)


def serve(config: Config, registry: Registry, ready_lines: Sequence[str]) -> None:
    """Run the node in this process until Ctrl-C or SIGTERM. Raises RaftkvError if it fails."""
    # If the HTTP plugin is missing, this raises PluginError with a remedy, before the import below would fail.
    registry.transport("http")
    from raftkv_ops.local.node import NodeThread  # noqa: PLC0415 - `raftkv up` also runs without that plugin

    _refuse_features_of_workers(config)
    configure_logging(config.logging, node=config.node.id)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    node = NodeThread(config, registry, listens=True)
    with suppress(KeyboardInterrupt):
        typer.echo("\n".join(ready_lines))
        while not node.ended.done():
            wait((node.ended,), _WAKE_INTERVAL_S)

    node.stop()
    node.ended.result()


def _refuse_features_of_workers(config: Config) -> None:
    """Raise ConfigError if the configuration uses something that only runs in a separate process."""
    if [each.name for each in config.transports] != ["http"]:
        _refuse("a transport.use other than http")
    for key in ("tls_cert_file", "gunicorn_config_file"):
        if config.transports[0].settings[key]:
            _refuse(f"transport.http.{key}")
    # Write checks are the only extension plugins that can run in this process.
    for kind in config.extensions.keys() - {"write_check"}:
        _refuse(f"{kind}.use")


def _refuse(what: str) -> None:
    require_linux(what)
    raise ConfigError(f"{what} needs several processes; run without it, or without --single-process")
