"""Counts the time an embedded store is closed against lease TTLs, or short-lived programs would never see expiry.

While leases exist, the node writes a checkpoint of its lease clock and the system clocks with each entry. At the next
start it proposes ticks until the lease clock has caught up, before it serves requests. The checkpoint defines a
target and not an increment, so a crash meanwhile counts nothing twice. If the checkpoint may be outdated, no time is
counted, and leases expire late.

The time for which the program was suspended counts too. Writes wait until the ticks for such a pause are applied, or
those ticks would also shorten the leases that are granted or renewed after the pause.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import ExitStack, suppress
from pathlib import Path
from struct import Struct
from struct import error as StructError
from typing import TYPE_CHECKING, Final, NamedTuple

from raftkv_core import system
from raftkv_core.errors import RequestError
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.writes.lease_clock_jump import advance_lease_clock
from raftkv_server.node.writes.proposer import Proposer

if TYPE_CHECKING:
    from raftkv_server.node.assembly.dependencies import NodeEnvironment

__all__ = ["OfflineLeaseClock"]

TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.002
PAUSE_MIN_S: Final = 1.0
"""A longer time between two readings of `running_time` is a pause. A running node reads it ten times a second."""
_BOOT_ID_FILE: Final = Path("/proc/sys/kernel/random/boot_id")
_CHECKPOINT: Final = Struct(">16sQQQdd36p")


class _ClockReading(NamedTuple):
    """The lease clock, boot clock and wall clock at one moment."""

    clock_ms: int
    boottime_s: float
    now_s: float
    boot_id: bytes
    """The kernel's boot id, or b"" if the system has none."""

    def seconds_since(self, earlier: _ClockReading) -> float:
        """Return the elapsed time, by the boot clock or, after a reboot, by the wall clock.

        Without boot ids a reboot may go unnoticed; the result is then too small, which is safe.
        """
        if self.boot_id == earlier.boot_id and self.boottime_s >= earlier.boottime_s:
            return self.boottime_s - earlier.boottime_s
        return max(0.0, self.now_s - earlier.now_s)


class OfflineLeaseClock:
    """Advances the lease clock by the time an embedded store was closed or suspended.

    Create it before the engine starts. Call `write_checkpoint` after the replay and before each response, and
    `catch_up` once. Then run `count_pauses`, and call `wait_until_pauses_are_counted` before each write.
    """

    def __init__(self, env: NodeEnvironment, machine: StateMachine, proposer: Proposer, opened: ExitStack) -> None:
        """Read the clocks at startup, to compute later how long the store was closed.

        The clock checkpoint file is registered with `opened` for closing.
        """
        self._env = env
        self._machine = machine
        self._proposer = proposer
        self._opened = opened
        self._boot_id = _read_boot_id()
        self._reading_at_start = self._read_clocks()
        self._has_replayed = False
        self._reading_at_close: _ClockReading | None = None
        """The last reading before the store was closed, until the clock has caught up with it."""
        self._descriptor: int | None = None
        self._has_leases = False
        self._has_failed = False

        self._last_running_s = self._reading_at_start.boottime_s
        self._paused_s = 0.0
        self._uncounted_pause_s = 0.0
        self._has_paused = asyncio.Event()
        self._are_pauses_counted = asyncio.Event()
        self._are_pauses_counted.set()

    def _read_clocks(self) -> _ClockReading:
        return _ClockReading(
            self._machine.state.clock_ms, self._env.clock.boottime(), self._env.now_s(), self._boot_id
        )

    def write_checkpoint(self) -> None:
        """While leases exist, save the clocks to a file, from which the next start computes the store's downtime.

        The first call, which follows the replay of the log, loads the checkpoint of the previous run.
        """
        if not self._has_replayed:
            self._reading_at_close = self._read_checkpoint()
            self._has_replayed = True

        had_leases = self._has_leases
        self._has_leases = bool(self._machine.state.leases)
        if self._has_failed:
            return
        if self._has_leases:
            # The previous run's reading must survive a crash until its downtime has been counted.
            reading = self._reading_at_close or self._read_clocks()
            self._write_file(_CHECKPOINT.pack(self._machine.history_id, *self._machine.applied, *reading))
        elif had_leases:
            # The lease clock stops without leases, so an old checkpoint would count that time as downtime.
            self._write_file(bytes(_CHECKPOINT.size))

    def _write_file(self, checkpoint: bytes) -> None:
        """Overwrite the checkpoint file. After an error, this process writes no more checkpoints."""
        path = self._env.data.clock_file
        try:
            if self._descriptor is None:
                self._descriptor = system.open_file(path, os.O_WRONLY | os.O_CREAT)
                self._opened.callback(os.close, self._descriptor)
            system.write_at(self._descriptor, checkpoint, 0)
        except OSError as error:
            self._has_failed = True
            self._env.logger.warning("lease TTLs will not count down while the store is closed", reason=str(error))
            # If the old checkpoint cannot be erased, the next start ignores it because of its earlier term.
            with suppress(OSError):
                os.truncate(path, 0)

    def _read_checkpoint(self) -> _ClockReading | None:
        """Read the clock checkpoint; return None if it is missing or may be outdated.

        A checkpoint from another term predates a server's use of the directory. The file is not synced, so after a
        power loss it may be older than the last leases; only unacknowledged entries may follow it.
        """
        try:
            history_id, index, term, *clocks = _CHECKPOINT.unpack(self._env.data.clock_file.read_bytes())
        except (OSError, StructError):
            return None
        reading = _ClockReading(*clocks)
        applied = self._machine.applied
        is_same_boot = reading.boot_id and reading.boot_id == self._boot_id
        is_current = index == applied.index or (is_same_boot and index < applied.index)
        return reading if is_current and (history_id, term) == (self._machine.history_id, applied.term) else None

    async def catch_up(self, term: int) -> None:
        """As the leader of `term`, count the time for which the store was closed against the leases' TTLs."""
        if not self._has_replayed:
            # No entry has been acknowledged, which means that the engine takes no writes.
            return
        try:
            if self._reading_at_close is not None:
                await self._count_downtime(term, self._reading_at_close)
        except RequestError as error:
            self._env.logger.warning("cannot deduct the store's full downtime from lease TTLs", reason=str(error))

        self._reading_at_close = None
        self.write_checkpoint()

    async def _count_downtime(self, term: int, at_close: _ClockReading) -> None:
        """Advance the lease clock by the time since `at_close`, and wait until the expired leases are removed."""
        downtime_ms = int(self._reading_at_start.seconds_since(at_close) * 1_000)
        goal_ms = at_close.clock_ms + downtime_ms
        while self._machine.state.leases:
            has_advanced = await self._advance_clock(term, goal_ms - self._machine.state.clock_ms)
            if not has_advanced:
                break
            await self._wait_for_expiries()
        await self._wait_for_expiries()

    def running_time(self) -> float:
        """Return the boot time minus all pauses, for the `Ticker`. A new pause is passed on to `count_pauses`."""
        now_s = self._env.clock.boottime()
        gap_s = now_s - self._last_running_s
        self._last_running_s = now_s
        # Until `catch_up` is done, the gaps are the node's start, which has its own goal for the lease clock.
        is_starting = not self._has_replayed or self._reading_at_close is not None
        if gap_s > PAUSE_MIN_S and self._machine.state.leases and not is_starting:
            self._paused_s += gap_s
            self._uncounted_pause_s += gap_s
            self._are_pauses_counted.clear()
            self._has_paused.set()
        return now_s - self._paused_s

    async def wait_until_pauses_are_counted(self) -> None:
        """Check for a pause of the program, and return once the lease clock includes all pauses."""
        self.running_time()
        await self._are_pauses_counted.wait()

    async def count_pauses(self) -> None:
        """Advance the lease clock by each pause that `running_time` finds, until cancelled."""
        while True:
            await self._has_paused.wait()
            self._has_paused.clear()
            goal_ms = self._machine.state.clock_ms + int(self._uncounted_pause_s * 1_000)
            self._uncounted_pause_s = 0.0
            try:
                await self._advance_clock_to(goal_ms)
            except RequestError as error:
                self._env.logger.warning("cannot deduct the program's full pause from lease TTLs", reason=str(error))
            if not self._has_paused.is_set():
                self._are_pauses_counted.set()

    async def _advance_clock_to(self, goal_ms: int) -> None:
        """Advance the lease clock without waiting for the expiries, so that the waiting renewals follow at once."""
        machine = self._machine
        has_advanced = True
        while has_advanced and machine.state.leases:
            has_advanced = await self._advance_clock(machine.applied.term, goal_ms - machine.state.clock_ms)

    async def _advance_clock(self, term: int, left_ms: int) -> bool:
        return await advance_lease_clock(self._machine, self._proposer, self._env.clock, term, left_ms)

    async def _wait_for_expiries(self) -> None:
        """Wait until `LeaseExpirer` has removed all expired leases.

        `LeaseExpirer` skips corrupt leases, so the wait also ends if no entry is applied for `TIMEOUT_S`.
        """
        clock = self._env.clock
        machine = self._machine
        deadline = 0.0
        index = -1
        while (due := machine.leases.due(1)) and machine.leases.is_readable(due[0][0]):
            if machine.applied.index != index:
                deadline = clock.monotonic() + TIMEOUT_S
                index = machine.applied.index
            elif clock.monotonic() > deadline:
                return
            await clock.sleep(POLL_INTERVAL_S)


def _read_boot_id() -> bytes:
    try:
        return _BOOT_ID_FILE.read_bytes().replace(b"-", b"").strip()
    except OSError:
        return b""
