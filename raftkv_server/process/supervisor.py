"""Starts, monitors and stops the node process and its transports, the processes that serve clients.

start   First the node; when it is ready, the transports. Some are launched early, to import their modules
        (`TransportPlugin.waits`).
watch   A dead node is restarted, after a longer delay each time; transports keep running and report it as
        unavailable. A dead transport is restarted too. If the node refuses its configuration or data directory, or
        fails before it was ever ready, everything stops. The `Watchdog` kills processes that hang.
stop    First the transports, so that no new requests arrive, then the node.

Services, the background processes of plugins, start and stop with the transports. They are always restarted: their
exit never stops another process.

If an upgrade has replaced RaftKV's installed files, a restarted process would run a different release, so the
supervisor stops everything instead. Transports and services that are forked from the supervisor reuse its loaded
code, so they are still restarted.

`NodeSupervisor` never blocks and has no thread. Its owner calls `step` when one of the `descriptors` is readable or
`wake_at` has passed, so one loop can drive several nodes (`raftkv up` does). This module imports no plugin and no
event loop.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from raftkv_server.process import package_change_detection
from raftkv_server.process.children import READY_FD, WAIT_FD, Child
from raftkv_server.process.disk_stalls import StallDetector
from raftkv_server.process.heartbeat_table import INTERVAL_S
from raftkv_server.process.launch_commands import SERVICE_FAILED, Launch, LogFunction
from raftkv_server.process.signals import Signals
from raftkv_server.process.systemd import feed_watchdog
from raftkv_server.process.watchdog import Watchdog

__all__ = ["NodeSupervisor", "Phase", "Timeouts", "run"]

EXIT_FAILED: Final = 1
REFUSALS: Final = frozenset({2, 3, 6})
"""Exit statuses of a node that would fail again after a restart: configuration, data directory, state machine
(`raftkv_core.errors`)."""
CRASH_STATUSES: Final = frozenset(
    -each for each in signal.Signals if each.name in ("SIGBUS", "SIGSEGV", "SIGABRT", "SIGFPE")
)
HUNG: Final = "a hang"
"""The exit reason recorded for a process that the watchdog killed."""
START_CRASHES_MAX: Final = 2
"""Startup crashes to retry. A corrupt store can cause them; after this many, the node detects and reports that."""


class Phase(Enum):
    STARTING = "starting"
    """The node has not been ready yet; no transport serves."""
    RUNNING = "running"
    RESTARTING = "restarting"
    """The node is down, and transports run."""
    DRAINING = "draining"
    """Transports finish their running requests."""
    STOPPING = "stopping"
    """The node stops."""
    ENDED = "ended"


@dataclass(frozen=True)
class Timeouts:
    """The supervisor's stop timeout and restart backoff, in seconds."""

    node_stop: float = 15.0
    restart_first: float = 0.1
    restart_max: float = 10.0
    """A node that never gets ready is restarted after delays that double from `restart_first` to `restart_max`. So
    is a transport that runs for less than `restart_max`."""

    def next_delay(self, last: float) -> float:
        """Return the next restart backoff, given the `last` one (0 for the first restart)."""
        return min(max(self.restart_first, 2 * last), self.restart_max)

    still_starting: float = 10.0
    """Time between log lines about a node that is not ready yet."""


@dataclass
class _Transport:
    name: str
    command: Sequence[str]
    child: Child | None = None
    """The running process; None while it waits for its restart."""
    start_at: float = 0.0
    """Time of the last start, or of the next one."""
    delay: float = 0.0
    """Delay before the last restart."""
    has_served: bool = False
    """The transport has served before, so its failure may be temporary.

    For example, its port is only free after the last process of its predecessor has exited.
    """
    kind: str = "transport"
    """Either "transport" or "service"."""
    unreported: Sequence[str] = ()
    """How a service's previous process exited, if it could not report that itself. Passed to the next process."""

    @property
    def fields(self) -> dict[str, str]:
        """The log fields that identify this transport or service."""
        return {self.kind: self.name}


@dataclass
class NodeSupervisor:
    """Starts, monitors, restarts and stops one node process and its transport and service processes."""

    launch: Launch
    log: LogFunction
    restart: bool = True
    """Whether to restart a node that exits; otherwise everything stops. A hung node is always restarted."""
    timeouts: Timeouts = field(default_factory=Timeouts)
    clock: Callable[[], float] = time.monotonic

    state: Phase = field(default=Phase.STARTING, init=False)
    exit_code: int = field(default=0, init=False)
    """The supervisor's exit status; final when `state` is ENDED."""
    _node: Child | None = field(default=None, init=False)
    _transports: list[_Transport] = field(default_factory=list, init=False)
    _ready_pipe: int | None = field(default=None, init=False)
    _waiting_pipe: int | None = field(default=None, init=False)
    """Closing this pipe wakes the transports that were started together with the node."""
    _start_crashes: int = field(default=0, init=False)
    _restart_delay: float = field(default=0.0, init=False)
    _wake_at: float | None = field(default=None, init=False)
    """Time of the next action in the current state: a restart, a deadline or a log line."""
    _stall: StallDetector = field(default_factory=StallDetector, init=False)
    _check_at: float | None = field(default=None, init=False)
    """Time of the next check for processes that hang."""
    _watchdog: Watchdog | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        if self.launch.heartbeats is not None and self.launch.heartbeats.timeout_s:
            self._watchdog = Watchdog(self.launch.heartbeats, self.log)

    @property
    def node_pid(self) -> int | None:
        return None if self._node is None else self._node.pid

    @property
    def pids(self) -> list[int]:
        """The pids of all children that have not been reaped."""
        children = [transport.child for transport in self._transports]
        return [child.pid for child in (*children, self._node) if child is not None]

    @property
    def descriptors(self) -> list[int]:
        """The file descriptors to poll. Call `step` when one is readable."""
        return [] if self._ready_pipe is None else [self._ready_pipe]

    @property
    def wake_at(self) -> float | None:
        """The time at which the caller must next call `step`, even if no file descriptor becomes readable."""
        restarts = [each.start_at for each in self._transports if self._should_run_transports and each.child is None]
        return min((at for at in (self._wake_at, self._check_at, *restarts) if at is not None), default=None)

    def start(self) -> None:
        """Start the node and its transports. May be called again after all of them have exited."""
        self.state = Phase.STARTING
        self.exit_code = 0
        self._start_crashes = 0
        if self._stop_if_upgraded():
            self._continue_stop()
            return

        self._start_node()
        self._transports = [_Transport(name, command) for name, command in self.launch.transports]
        self._transports += [_Transport(name, command, kind="service") for name, command in self.launch.services]
        self._prestart_transports()
        self._check_at = None if self.launch.heartbeats is None else self.clock() + INTERVAL_S

    def step(self) -> None:
        """Handle child exits, readiness and expired timers since the last call. Never blocks."""
        self._check_node()
        self._check_ready_pipe()
        self._check_transports()
        if self._check_at is not None and self.clock() >= self._check_at:
            self._check_disk()
            self._check_heartbeats()
            self._check_at = self.clock() + INTERVAL_S

        if self._wake_at is not None and self.clock() >= self._wake_at:
            self._wake_at = None
            self._on_deadline()
        self._continue_stop()

    def stop(self) -> None:
        """Begin a graceful shutdown; keep calling `step` until ENDED. Further calls do nothing."""
        if self.state not in (Phase.DRAINING, Phase.STOPPING, Phase.ENDED):
            self._drain()

    def force(self) -> None:
        """Kill everything now; keep calling `step` until ENDED."""
        self.stop()
        for child in self._transport_children:
            child.kill()
        if self._node is not None:
            self._node.kill()

    # the node

    def _start_node(self) -> None:
        self._ready_pipe, write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            self._node = self.launch.start(
                self.launch.node, {**self.launch.node_environ, READY_FD: str(write)}, (*self.launch.node_fds, write)
            )
        finally:
            os.close(write)
        self._wake_at = self.clock() + self.timeouts.still_starting

    def _check_ready_pipe(self) -> None:
        """Check whether a starting node process has announced on its pipe that it is ready.

        After the node's first start, this starts the transports, the processes that serve clients.
        """
        if self._ready_pipe is None:
            return
        try:
            announcement = os.read(self._ready_pipe, 64)
        except BlockingIOError:
            # The node is still starting.
            return

        self._close_ready_pipe()
        has_exited = not announcement
        is_being_stopped = self.state not in (Phase.STARTING, Phase.RESTARTING)
        if has_exited or is_being_stopped:
            return

        self._restart_delay = 0.0
        self._wake_at = None
        self.log("info", "node ready", pid=self.node_pid)
        is_first_start = self.state is Phase.STARTING
        self.state = Phase.RUNNING
        if is_first_start:
            self._start_transports()

    def _check_node(self) -> None:
        """Reap the node process if it has exited, and handle the exit."""
        if self._node is None:
            return
        code = self._node.poll()
        if code is None:
            return

        has_hung = self._was_killed_as_hung(self._node)
        # The node may have become ready just before it exited, which changes the phase.
        self._check_ready_pipe()
        self._node = None
        self._close_ready_pipe()
        self._on_node_exit(code, has_hung=has_hung)

    def _on_node_exit(self, code: int, *, has_hung: bool) -> None:
        """Restart the node process after its exit, or stop everything. A negative `code` is a signal.

        `has_hung` means that the watchdog killed the process; it is then restarted even if restarts are off.
        """
        ended = _describe_exit(code)
        is_permanent_error = code in REFUSALS
        if self.state in (Phase.DRAINING, Phase.STOPPING):
            # Our SIGTERM may have arrived before the node had installed its handler.
            is_clean_stop = code in (0, -signal.SIGTERM)
            if not is_clean_stop:
                self._fail_with(EXIT_FAILED, "node did not stop cleanly", ended=ended)
        elif is_permanent_error:
            self._fail_with(code, "node exited with a permanent error, not restarting it", ended=ended)
        elif self.state is Phase.STARTING:
            self._on_exit_during_first_start(code, has_hung=has_hung)
        elif has_hung:
            self._schedule_node_restart(HUNG)
        elif self.restart:
            self._schedule_node_restart(ended)
        else:
            self._fail_as_node_ended(code)

    def _on_exit_during_first_start(self, code: int, *, has_hung: bool) -> None:
        """Retry a node that crashed or hung before it was ever ready; after any other exit, stop everything."""
        if code in CRASH_STATUSES and self._start_crashes < START_CRASHES_MAX:
            self._start_crashes += 1
            self.log("error", "node crashed during startup, restarting it", ended=_describe_exit(code))
            self._start_node()
        elif has_hung:
            self._start_node()
        else:
            self._fail_as_node_ended(code)

    def _fail_as_node_ended(self, code: int) -> None:
        self._fail_with(code if code > 0 else EXIT_FAILED, "node ended", ended=_describe_exit(code))

    def _schedule_node_restart(self, ended: str) -> None:
        self._restart_delay = self.timeouts.next_delay(self._restart_delay)
        self._wake_at = self.clock() + self._restart_delay
        self.state = Phase.RESTARTING
        self.log("error", "node exited, restarting it", ended=ended, delay_s=self._restart_delay)
        self._report_crash("node process", ended)

    def _report_crash(self, name: str, ended: str) -> None:
        if self.launch.incidents is not None and ended != HUNG:
            self.launch.incidents.report("crashes", f"its {name} exited ({ended})")

    def _restart_node(self) -> None:
        if self._stop_if_upgraded():
            return
        try:
            self._start_node()
        except OSError as error:
            # The system may be short of memory or processes only for a while.
            self._close_ready_pipe()
            self._schedule_node_restart(str(error))

    def _close_ready_pipe(self) -> None:
        if self._ready_pipe is not None:
            os.close(self._ready_pipe)
            self._ready_pipe = None

    # the transports

    @property
    def _transport_children(self) -> list[Child]:
        return [transport.child for transport in self._transports if transport.child is not None]

    def _prestart_transports(self) -> None:
        """Start transport processes early, so that they import their modules while the node starts.

        Any that fail are started again when the node is ready.
        """
        pipe, self._waiting_pipe = os.pipe2(os.O_CLOEXEC)
        environ = {**self.launch.environ, WAIT_FD: str(pipe)}
        for transport in self._transports:
            if transport.kind == "transport" and transport.name in self.launch.waiting:
                with suppress(OSError):
                    transport.child = self.launch.start(transport.command, environ, (*self.launch.fds, pipe))
        os.close(pipe)

    def _end_waiting(self) -> None:
        if self._waiting_pipe is not None:
            os.close(self._waiting_pipe)
            self._waiting_pipe = None

    def _start_transports(self) -> None:
        self._end_waiting()
        for transport in list(self._transports):
            if self._should_run_transports:
                self._start_transport(transport)

    def _start_transport(self, transport: _Transport) -> None:
        """Start a transport or service, or adopt the process that was started early. A failure counts as an exit."""
        if transport.child is None and not self.launch.forks and self._stop_if_upgraded():
            return
        transport.start_at = self.clock()
        try:
            transport.child = transport.child or self.launch.start(
                [*transport.command, *transport.unreported], self.launch.environ, self.launch.fds
            )
        except OSError as error:
            self._on_transport_exit(transport, EXIT_FAILED, str(error))
        else:
            self.log("info", f"{transport.kind} started", **transport.fields, pid=transport.child.pid)

    def _check_transports(self) -> None:
        """Reap the transport and service processes that have exited, and start those whose restart is due."""
        if self.state is Phase.STARTING:
            # Wait for the node's own result, because its error may explain why a transport exited.
            return

        for transport in list(self._transports):
            if transport.child is not None:
                self._reap_if_exited(transport, transport.child)
            elif self._should_run_transports and self.clock() >= transport.start_at:
                self._start_transport(transport)

    def _reap_if_exited(self, transport: _Transport, child: Child) -> None:
        """Handle the exit of a transport's process, if it has exited. During a shutdown, the transport is dropped."""
        code = child.poll()
        if code is None:
            return
        ended = HUNG if self._was_killed_as_hung(child) else _describe_exit(code)
        transport.child = None
        if not self._should_run_transports:
            self._transports.remove(transport)
            return

        # A transport that cannot start exits soon, and by itself. Any other exit shows that it has served.
        was_killed_by_signal = code < 0
        transport.has_served = transport.has_served or was_killed_by_signal or self._lived_long(transport)
        self._on_transport_exit(transport, code, ended)

    @property
    def _should_run_transports(self) -> bool:
        """Whether transports should run."""
        return self.state in (Phase.RUNNING, Phase.RESTARTING)

    def _lived_long(self, transport: _Transport) -> bool:
        return self.clock() - transport.start_at >= self.timeouts.restart_max

    def _on_transport_exit(self, transport: _Transport, code: int, ended: str) -> None:
        """Handle the exit of a transport, which serves clients, or of a background service. `ended` says how.

        A service is always restarted. So is a transport that hung, or that has served before if restarts are on. The
        exit of any other transport stops the node.
        """
        if transport.kind == "service":
            # If the process could not report its own failure, its successor gets the cause as an argument.
            needs_no_report = code in (0, SERVICE_FAILED)
            transport.unreported = () if needs_no_report else (ended,)
            self._schedule_transport_restart(transport, ended, log_level="error" if code else "info")
        elif ended == HUNG or (self.restart and transport.has_served):
            self._report_crash(f"transport {transport.name}", ended)
            self._schedule_transport_restart(transport, ended, log_level="error")
        else:
            self._transports.remove(transport)
            is_permanent_error = code in REFUSALS
            status = code if is_permanent_error else EXIT_FAILED
            self._fail_with(status, "transport exited, stopping the node", transport=transport.name, ended=ended)

    def _schedule_transport_restart(self, transport: _Transport, ended: str, *, log_level: str) -> None:
        """Schedule a restart with exponential backoff, which starts over after a long run."""
        previous_delay = 0.0 if self._lived_long(transport) else transport.delay
        transport.delay = self.timeouts.next_delay(previous_delay)
        transport.start_at = self.clock() + transport.delay
        event = f"{transport.kind} exited, restarting it"
        self.log(log_level, event, **transport.fields, ended=ended, delay_s=transport.delay)

    # hangs

    def _check_disk(self) -> None:
        """Kill a node that is blocked by its disk. A node that can still run notices by itself and exits."""
        if self._node is not None and 0 < self.launch.stall_s < self._stall.seconds(self._node.pid, self.clock()):
            self.log("error", "killing the node: blocked on disk I/O", pid=self._node.pid)
            # The signal takes effect only when the disk wait ends.
            self._node.kill()
            self._stall = StallDetector()

    def _check_heartbeats(self) -> None:
        """Send the supervisor's heartbeat, let the watchdog kill hung processes, and report those."""
        assert self.launch.heartbeats is not None
        self.launch.heartbeats.beat()
        # systemd watches the supervisor itself, unless hang detection is off.
        feed_watchdog(is_wanted=self._watchdog is not None)
        if self._watchdog is None:
            return
        if self.state in (Phase.DRAINING, Phase.STOPPING):
            # A shutdown has its own deadlines.
            return

        names_by_pid = {each.child.pid: f"{each.kind} {each.name}" for each in self._transports if each.child}
        if self._node is not None:
            names_by_pid[self._node.pid] = "node process"
        is_node_starting = self._ready_pipe is not None
        starting_pid = self.node_pid if is_node_starting else None

        killed = self._watchdog.check(self.clock(), names_by_pid, starting_pid)
        if killed and self.launch.incidents is not None:
            self.launch.incidents.report("hangs", f"its {' and its '.join(killed)} hung, and had to be killed")

    def _was_killed_as_hung(self, child: Child) -> bool:
        return self._watchdog is not None and self._watchdog.has_killed(child.pid)

    # stopping

    def _fail_with(self, code: int, event: str, **fields: object) -> None:
        """Stop everything. The first failure determines the exit status."""
        self.exit_code = self.exit_code or code
        self.log("error", event, **fields)
        self.stop()

    def _stop_if_upgraded(self) -> bool:
        is_upgraded = package_change_detection.was_replaced()
        if is_upgraded:
            self._fail_with(EXIT_FAILED, "raftkv was upgraded while running, so the node stops; start it again")
        return is_upgraded

    def _drain(self) -> None:
        self.state = Phase.DRAINING
        self._wake_at = self.clock() + self.launch.transport_stop_s
        self._transports = [transport for transport in self._transports if transport.child is not None]
        for child in self._transport_children:
            child.terminate()
        self._end_waiting()

    def _continue_stop(self) -> None:
        """Advance a shutdown: stop the node once the transports have exited, and end once the node has."""
        if self.state is Phase.DRAINING and not self._transports:
            self.state = Phase.STOPPING
            self._wake_at = self.clock() + self.timeouts.node_stop
            if self._node is not None:
                self._node.terminate()
        if self.state is Phase.STOPPING and self._node is None:
            self.state = Phase.ENDED
            self._wake_at = self._check_at = None

    def _on_deadline(self) -> None:
        """Handle the phase's timer: kill children that are slow to stop, restart the node, or log a slow start.

        A shutdown first waits for the transport processes (DRAINING), and then for the node process (STOPPING).
        """
        if self.state is Phase.DRAINING:
            for transport in self._transports:
                self.log("warning", f"{transport.kind} did not stop in time, killing it", **transport.fields)
            for child in self._transport_children:
                child.kill()
        elif self.state is Phase.STOPPING and self._node is not None:
            self.log("warning", "node did not stop in time, killing it", pid=self._node.pid)
            self._node.kill()
        elif self._node is None:
            # The backoff after the node's exit has elapsed.
            self._restart_node()
        elif self._ready_pipe is not None:
            # The pipe stays open until the node announces that it is ready.
            self.log("info", "node is still starting", pid=self._node.pid)
            self._wake_at = self.clock() + self.timeouts.still_starting


def _describe_exit(code: int) -> str:
    """Describe a process's exit status or terminating signal."""
    if code >= 0:
        return f"exit status {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"


def run(supervisor: NodeSupervisor) -> int:
    """Run one node until all its processes have exited, as `raftkv serve` does; return the exit status.

    The first SIGTERM or SIGINT stops gracefully, the second one at once. SIGHUP needs no action: listeners compare
    their TLS files at every new connection.
    """
    with Signals(reloads=True) as signals:
        supervisor.start()
        handled_stops = 0
        while supervisor.state is not Phase.ENDED:
            signals.wait(supervisor.descriptors, until=supervisor.wake_at)
            if signals.stops > handled_stops:
                # Copy the count before acting, so that a signal that arrives meanwhile is not lost.
                handled_stops = signals.stops
                if handled_stops == 1:
                    supervisor.log("info", "stopping")
                    supervisor.stop()
                else:
                    supervisor.log("warning", "stopping at once")
                    supervisor.force()

            if signals.reloads:
                signals.reloads = 0
                supervisor.log("info", "SIGHUP: new connections use the current TLS files; settings need a restart")

            supervisor.step()
            _reap_orphans(own=supervisor.pids)

    return supervisor.exit_code


def _reap_orphans(own: Collection[int]) -> None:
    """Reap orphans of other processes: as process 1 of a container, this process inherits them."""
    while True:
        try:
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return
        if ended is None or ended.si_pid in own:
            # No process has exited, or a direct child has, which `step` handles.
            return
        os.waitpid(ended.si_pid, 0)
