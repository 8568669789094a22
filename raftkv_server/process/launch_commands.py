"""The commands that the supervisor starts, computed once from the resolved configuration.

`prepare` locks the data directory before it writes anything there. The lock is held until `close`, and the node
inherits its descriptor. `prepare` also writes the resolved configuration for the children to read.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import IO, Final, Protocol

from raftkv_core.config import Config
from raftkv_core.config.checks import capabilities, check_machine
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_core.registry.single_file_plugins import FILES
from raftkv_server._util.resolved_config import RESOLVED
from raftkv_server.process.children import Child
from raftkv_server.process.datadir import LOCK_FD, DirectoryLock, Layout
from raftkv_server.process.error_forwarding import IncidentPipe
from raftkv_server.process.heartbeat_table import HeartbeatTable
from raftkv_server.process.join_credentials import check_join_files
from raftkv_server.process.systemd import NOTIFY_SOCKET

__all__ = [
    "NODE_MODULE",
    "RESOLVED",
    "SERVICE_FAILED",
    "SERVICE_STOP_S",
    "Launch",
    "LogFunction",
    "prepare",
    "without_current_folder",
]

NODE_MODULE: Final = "raftkv_server.node"

SERVICE_FAILED: Final = 75
"""Exit status of a service's process that has reported its failure to the node."""
SERVICE_STOP_S: Final = 5
"""Seconds that a cancelled service gets to stop before its process is killed."""


class LogFunction(Protocol):
    """Writes one log line."""

    def __call__(self, level: str, event: str, **fields: object) -> None: ...


@dataclass(frozen=True)
class Launch:
    """The supervisor's children: their command lines, environment and limits."""

    node: Sequence[str]
    transports: Sequence[tuple[str, Sequence[str]]]
    """Name and command line of each transport that has its own processes."""
    environ: Mapping[str, str]
    waiting: Collection[str] = ()
    """Transports that may start together with the node, because they wait for it."""
    services: Sequence[tuple[str, Sequence[str]]] = ()
    """Name and command line of each service."""
    transport_stop_s: float = 30.0
    """Seconds that transports and services may take to stop."""
    stall_s: float = 0.0
    """Seconds after which a node that is blocked by its disk is killed; 0: never."""
    lock: DirectoryLock | None = None
    """The lock of the data directory, which the node inherits."""
    output: IO[bytes] | None = None
    """Receives the children's output; None means the output of this process."""
    incidents: IncidentPipe | None = None
    """The pipe for reporting problems, which all children inherit."""
    heartbeats: HeartbeatTable | None = None
    """The table in which all processes of the node record their heartbeats."""
    forks: bool = False
    """Children are forks of this process, which has imported their modules (`forks.preload`)."""

    def start(self, command: Sequence[str], environ: Mapping[str, str], pass_fds: Sequence[int]) -> Child:
        """Start a child. Raises OSError."""
        return Child(command, environ=environ, pass_fds=pass_fds, output=self.output, is_fork=self.forks)

    @property
    def fds(self) -> tuple[int, ...]:
        return () if self.incidents is None else self.incidents.ends

    @property
    def node_environ(self) -> dict[str, str]:
        handed_down = {} if self.lock is None else {LOCK_FD: ",".join(map(str, self.lock.descriptors))}
        if NOTIFY_SOCKET in os.environ:
            handed_down[NOTIFY_SOCKET] = os.environ[NOTIFY_SOCKET]
        return {**self.environ, **handed_down}

    @property
    def node_fds(self) -> tuple[int, ...]:
        return self.fds if self.lock is None else (*self.fds, *self.lock.descriptors)

    @property
    def own_fds(self) -> tuple[int, ...]:
        """All file descriptors that this object holds open."""
        return self.node_fds if self.heartbeats is None else (*self.node_fds, self.heartbeats.descriptor)

    def close(self) -> None:
        """Release the data directory. Call this after all children have exited."""
        if self.lock is not None:
            self.lock.close()
        if self.incidents is not None:
            self.incidents.close()
        if self.heartbeats is not None:
            self.heartbeats.close()


def prepare(config: Config, registry: Registry, *, output: IO[bytes] | None = None) -> Launch:
    """Prepare the start of a node's processes: lock the data directory, and write the configuration for them.

    Returns their command lines and shared resources. Raises DirectoryLocked or DirectoryFull, or ConfigError before
    anything is written.
    """
    layout = Layout(config.node.data_dir)
    _require_data_or_bootstrap(config, registry, layout)
    check_join_files(config.node, layout)
    check_machine(config, registry, prepare=True)
    transports, waiting_for_node, stop_timeout_s = _plan_transports(config, registry)
    service_names = [selected.name for selected in config.extensions.get("service", ())]
    if service_names:
        # A service gets a second to exit after its own stop timeout.
        stop_timeout_s = max(stop_timeout_s, SERVICE_STOP_S + 1.0)

    lock = DirectoryLock.acquire(layout)
    layout.run.mkdir(mode=0o700, exist_ok=True)
    layout.write_running(layout.resolved_file, config.to_json())
    incidents = IncidentPipe()
    heartbeats = HeartbeatTable.create(config.node.hang_timeout_s)

    return Launch(
        node=_module_command(NODE_MODULE, str(layout.resolved_file)),
        transports=transports,
        environ={
            # Only the node process may notify systemd, and it gets that variable separately.
            **{name: value for name, value in os.environ.items() if name != NOTIFY_SOCKET},
            **incidents.environ,
            **heartbeats.environ,
            RESOLVED: str(layout.resolved_file),
            FILES: ",".join(config.plugin_files),
        },
        waiting=waiting_for_node,
        services=[(name, _module_command("raftkv_server.services", name)) for name in service_names],
        transport_stop_s=stop_timeout_s,
        stall_s=config.log.stall_s,
        lock=lock,
        incidents=incidents,
        heartbeats=heartbeats,
        output=output,
    )


def _require_data_or_bootstrap(config: Config, registry: Registry, layout: Layout) -> None:
    """Raise ConfigError if an empty node may neither start a cluster nor get data from other members."""
    if not (config.node.bootstrap or layout.holds_data() or "replicated" in capabilities(config, registry)):
        raise ConfigError(
            f"data directory {layout.path} is empty, and the configuration does not start a new cluster; "
            "set node.bootstrap = true (or BOOTSTRAP=true) once, or correct node.data_dir"
        )


def _plan_transports(config: Config, registry: Registry) -> tuple[list[tuple[str, Sequence[str]]], list[str], float]:
    """Plan the transports that have their own processes.

    Returns their names and command lines, the names of those that wait for the node, and the longest stop timeout.
    """
    commands: list[tuple[str, Sequence[str]]] = []
    waiting_for_node = []
    stop_timeout_s = 0.0
    for selected in config.transports:
        plugin = registry.transport(selected.name)
        settings = registry.settings(plugin, selected.settings)
        if plugin.command is not None:
            commands.append((plugin.name, without_current_folder(plugin.command(settings))))
            stop_timeout_s = max(stop_timeout_s, plugin.stop_s(settings))
            if plugin.waits:
                waiting_for_node.append(plugin.name)
    return commands, waiting_for_node, stop_timeout_s


def _module_command(module: str, *arguments: str) -> Sequence[str]:
    return without_current_folder((sys.executable, "-m", module, *arguments))


def without_current_folder(command: Sequence[str]) -> Sequence[str]:
    """Keep `python -m` from importing modules from the working directory. Python 3.10 has no option for that."""
    if not hasattr(sys.flags, "safe_path") or tuple(command[:2]) != (sys.executable, "-m"):
        return command
    return (command[0], "-P", *command[1:])
