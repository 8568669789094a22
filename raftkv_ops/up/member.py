"""One node of `raftkv up`: its processes, latest status and log."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO

from raftkv_core.registry import Registry
from raftkv_ops.up.layout import Node
from raftkv_ops.up.ports import accepts, url
from raftkv_ops.up.view import Row
from raftkv_ops.up.write_rate_and_digests import Samples, next_round
from raftkv_server.process.address_wait import bound
from raftkv_server.process.datadir import Layout
from raftkv_server.process.launch_commands import prepare
from raftkv_server.process.structured_logging import supervisor_logger
from raftkv_server.process.supervisor import REFUSALS, NodeSupervisor, Phase

if TYPE_CHECKING:
    from raftkv_ops.up.status_polling import StatusProbe

__all__ = ["LocalMember"]

ANSWER_S: Final = 3.0
"""Seconds after which a node's last status is considered out of date."""
STARTING_S: Final = 0.03
"""Seconds between polls while a node starts."""
RESTART_S: Final = 2.0
"""Seconds between the end of a node's last process and its restart."""
LOG_BYTES_MAX: Final = 8 << 20
"""At start, a larger log is rotated; one old file is kept."""
LAST_LINES: Final = 5

_STATE_BY_PHASE: Final = {
    Phase.STARTING: "starting",
    Phase.RESTARTING: "restarting",
    Phase.DRAINING: "stopping",
    Phase.STOPPING: "stopping",
    Phase.ENDED: "stopped",
}


class LocalMember:
    """Supervises and polls one node of `raftkv up`.

    Holds the data directory's lock from construction until the node has ended for good, or until `close`.
    """

    def __init__(self, node: Node, registry: Registry, *, restart: bool) -> None:
        """Lock the node's data directory and open its log file, without starting the node yet.

        Raises DirectoryLocked if the node is already running.
        """
        self.node = node
        self._restart = restart
        self._listeners = [each for each in bound(node.config, registry) if each.transport]
        self.urls: Final = [(each.what, url(node.config, each)) for each in self._listeners]
        self._log = _open_log(node.log_file)
        self._launch = prepare(node.config, registry, output=self._log.buffer)
        self._supervisor = NodeSupervisor(
            self._launch, supervisor_logger(node.config.logging, self._log, node=node.name), restart=restart
        )

        self._probe: StatusProbe | None = None
        """Set while the node runs."""
        self._status: dict[str, Any] | None = None
        """The latest status response."""
        self._last_response_at = 0.0
        """Time of the latest status response, or of the node's start before the first one."""
        self.samples: Final = Samples()
        self._accepts_clients = False
        """Whether its transports have accepted connections since the start."""
        self._next_poll_at = 0.0
        self._ended_at: float | None = None
        self._stopping = False
        self.down = False
        """The node stopped, or is stopping, without being asked to."""
        self.failures: list[str] = []
        """Messages about unexpected stops and low space. The caller removes each one that it prints."""

    @property
    def own_fds(self) -> tuple[int, ...]:
        """The file descriptors held for this node before it starts."""
        return self._log.fileno(), *self._launch.own_fds

    def use_forks(self) -> None:
        """Start the node's processes by forking this process. Call `forks.preload` first."""
        self._supervisor.launch = replace(self._launch, forks=True)

    def use_node_module(self, module: str) -> None:
        """Run `module` as the node process, in place of `raftkv_server.node`."""
        command = [module if word == "raftkv_server.node" else word for word in self._launch.node]
        self._supervisor.launch = replace(self._launch, node=command)

    def start(self) -> None:
        self._accepts_clients = False
        self._ended_at = None
        self.down = False
        self._supervisor.start()

    def stop(self) -> None:
        self._stopping = True
        self._supervisor.stop()

    def force(self) -> None:
        self._stopping = True
        self._supervisor.force()

    @property
    def ended(self) -> bool:
        """Whether all of the node's processes have exited and it will not be restarted."""
        return self._ended_at is not None and not self._will_restart

    @property
    def _will_restart(self) -> bool:
        """Whether the node is restarted after it exits.

        A node that rejected its configuration or data would fail again.
        """
        return self._restart and not self._stopping and self.exit_code not in REFUSALS

    @property
    def exit_code(self) -> int:
        return self._supervisor.exit_code

    @property
    def descriptors(self) -> list[int]:
        return [*self._supervisor.descriptors, *([] if self._probe is None else [self._probe.descriptor])]

    @property
    def wake_at(self) -> float | None:
        """The time at which the caller must next call `step`, even if no process or socket event occurs."""
        if self._ended_at is not None:
            return self._ended_at + RESTART_S if self._will_restart else None
        asks = self._supervisor.state is Phase.RUNNING
        times = [self._supervisor.wake_at, self._next_poll_at if asks else None]
        return min((time for time in times if time is not None), default=None)

    def step(self, now: float) -> None:
        """Advance the supervision of this local node: notice its exit, restart it when due, and poll its status."""
        if self._ended_at is not None:
            # The node's processes have exited.
            if self._will_restart and now >= self._ended_at + RESTART_S:
                self.start()
            return

        supervisor = self._supervisor
        supervisor.step()
        has_failed = supervisor.exit_code and not self._stopping
        if has_failed:
            self.down = True

        if supervisor.state is Phase.RUNNING:
            self._poll(now)
        else:
            self._drop_status()

        if supervisor.state is Phase.ENDED:
            self._ended_at = now
            if self.down and not self._stopping:
                # Show the user why the node failed.
                self.failures += _last_log_lines(self.node)
            if not self._will_restart and self._launch.lock is not None:
                # Without the lock, `raftkv serve` can start this node while the others keep running.
                self._launch.lock.close()

    def _poll(self, now: float) -> None:
        """Request the node's status when that is due, and record a response that has arrived. Never blocks for it."""
        if self._probe is None:
            from raftkv_ops.up.status_polling import StatusProbe  # noqa: PLC0415  (slow, and by now the nodes run)

            self._probe = StatusProbe(Layout(self.node.config.node.data_dir), self.node.name)
            self._last_response_at = now

        if now >= self._next_poll_at:
            self._accepts_clients = self._accepts_clients or all(accepts(each.address) for each in self._listeners)
            self._probe.ask()
            # A starting node is polled often, so that it shows as ready without delay.
            is_ready = self._accepts_clients and self._status is not None and self._status.get("ready")
            self._next_poll_at = next_round(now) if is_ready else now + STARTING_S

        status = self._probe.step()
        if status is not None:
            self._warn_of_low_space(status["space"])
            self._status = status
            self._last_response_at = now
            self.samples.take(status, now)

    def _warn_of_low_space(self, space: dict[str, Any]) -> None:
        """Warn when the node runs low on space, because its state is still "ready"."""
        was_low = self._status is not None and self._status["space"]["low"]
        if space["low"] and not was_low:
            self.failures.append(
                f"warning: {self.node.name} has only {space['free_bytes'] >> 20} MiB of free space, so puts are "
                "refused. Free some space, choose another --data-dir, or lower limits.space_low_bytes in "
                f"{self.node.config_file}."
            )

    def _drop_status(self) -> None:
        """Drop the connection and the last status, because the node is no longer running."""
        if self._probe is not None:
            self._probe.close()
            self._probe = self._status = None
            self.samples.forget_rate()

    def row(self, now: float) -> Row:
        """Return the node's row for the status table of `raftkv up`, without the comparison of data hashes."""
        silent = now - self._last_response_at > ANSWER_S
        status = None if silent else self._status
        state, detail = self._state(status, silent=silent)
        row = Row(self.node.name, state, detail, urls=self.urls, pid=self._supervisor.node_pid)
        if status is None:
            return row
        fields = {name: status[name] for name in ("role", "term", "revision", "lag")}
        return replace(row, applied=status["applied_index"], writes_s=self.samples.writes_s, **fields)

    def _state(self, status: dict[str, Any] | None, *, silent: bool) -> tuple[str, str]:
        """Return the node's state and its detail for the status table. `silent`: it has not responded for seconds."""
        if self.down:
            return "down", ""
        if self._supervisor.state is not Phase.RUNNING:
            return _STATE_BY_PHASE[self._supervisor.state], ""
        if status is None or not self._accepts_clients:
            return ("not answering" if silent else "starting"), ""
        if status["ready"]:
            return "ready", ""

        why_not_ready = str(status["reasons"][0])
        summary, _, detail = why_not_ready.partition(": ")
        if summary == "catching up":
            return summary, detail
        return "waiting", why_not_ready

    def close(self) -> None:
        """Release the lock and close the log file. Call this after all of the node's processes have exited."""
        self._drop_status()
        self._launch.close()
        self._log.close()


def _open_log(path: Path) -> TextIO:
    if path.exists() and path.stat().st_size > LOG_BYTES_MAX:
        path.replace(path.with_name(path.name + ".1"))
    return path.open("a", encoding="utf-8")


def _last_log_lines(node: Node) -> list[str]:
    """Return the last log lines of a failed node, which show why it exited."""
    with node.log_file.open("rb") as file:
        file.seek(max(0, file.seek(0, 2) - (16 << 10)))
        lines = file.read().decode(errors="replace").splitlines()[-LAST_LINES:]
    return [f"{node.name} is down; the end of {node.log_file}:", *(f"  {line}" for line in lines)]
