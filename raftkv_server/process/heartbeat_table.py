"""A shared table in which each process of a node records heartbeats, and sees which others have stopped.

It is a file in memory, which the supervisor makes. A process owns a row by locking its first byte. So the kernel
frees the row when the process exits, and names the owner's pid, which is never out of date. Further on in the file,
each row has space for a stack dump. The sidecar writes its row in Go (`internal/heartbeat`).
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import IntEnum
from itertools import takewhile
from operator import itemgetter
from typing import Final, NamedTuple

from raftkv_server._util.memory_files import create_memory_file

# A single-process node imports this module too, also on Windows.
if sys.platform != "win32":
    import fcntl

__all__ = ["HEARTBEATS", "INTERVAL_S", "STACK_SIGNAL", "HeartbeatTable", "Kind", "Silence"]

HEARTBEATS: Final = "RAFTKV_HEARTBEATS"
"""Environment variable of a child: the table's path and inode, and `node.hang_timeout_s`."""
INTERVAL_S: Final = 1.0
STEP_S_MAX: Final = 1.5
"""The most that one poll adds to a measured silence.

A later poll means that this process was paused, perhaps with all others.
"""
STACK_SIGNAL: Final = 50
"""The signal that makes a process dump its stack. It is a real-time signal, as gunicorn and Go use the usual ones."""
ROWS_MAX: Final = 1_000
TABLE_BYTES: Final = 64 << 10
"""The rows, and behind them the memory of `map_shared`."""
NEW_ROWS_MAX: Final = 32
"""Rows that one poll reads beyond the known ones."""
STACK_BYTES_MAX: Final = 256 << 10

_ROW: Final = struct.Struct("<QB55s")
"""Row layout: the heartbeat count, the `Kind`, and the process name."""
_Row = tuple[int, int, bytes]
_STUCK: Final = 0x80
"""Added to the kind of a process that reports a hung thread."""
_FLOCK: Final = struct.Struct("hhqqi4x")


class Kind(IntEnum):
    SUPERVISOR = 1
    NODE = 2
    WORKER = 3
    OTHER = 4


class Silence(NamedTuple):
    """A live process that has sent no heartbeat since the last poll."""

    pid: int
    kind: int
    name: str
    beats: int
    """The number of heartbeats so far; 0 while the process starts."""
    row: int | None
    """The process's row in the heartbeat table; None if it has none."""
    seconds: float


class HeartbeatTable:
    """One process's handle on the shared heartbeat table.

    Open it only once: closing any descriptor would free the row.
    """

    def __init__(self, descriptor: int, timeout_s: float, now: Callable[[], float] = time.monotonic) -> None:
        self.descriptor = descriptor
        self.timeout_s = timeout_s
        self.silent: Mapping[int, Silence] = {}
        """The processes without a recent heartbeat, by pid, as of the last `beat`."""
        self.stuck: Mapping[int, Silence] = {}
        """The processes that report a hung thread, by pid, whether or not they send heartbeats."""
        self.is_stuck = False
        """Whether this process reports a hung thread with its next heartbeat."""
        self._now = now
        self._polled_at = now()
        self._last_rows: list[_Row] = []
        self._own: tuple[int, Kind, bytes] | None = None
        self._beats = 0

    @classmethod
    def create(cls, timeout_s: float, now: Callable[[], float] = time.monotonic) -> HeartbeatTable:
        """Create the heartbeat table, and register this process as the supervisor."""
        table = cls(create_memory_file(b"raftkv-heartbeats"), timeout_s, now)
        table.join(Kind.SUPERVISOR, "supervisor")
        return table

    @classmethod
    def open(cls, variable: str) -> HeartbeatTable:
        """Open the table described by `variable`, the value of RAFTKV_HEARTBEATS. Raises OSError."""
        path, inode, timeout_s = variable.split(",")
        if os.stat(path).st_ino != int(inode):  # noqa: PTH116
            raise OSError(f"{path} is not the heartbeat file that the supervisor created: its inode differs")
        return cls(os.open(path, os.O_RDWR), float(timeout_s))

    @property
    def environ(self) -> Mapping[str, str]:
        """The environment variable that lets children open the table.

        It holds a path, which also works for grandchildren that inherit no descriptors.
        """
        inode = os.fstat(self.descriptor).st_ino
        return {HEARTBEATS: f"/proc/{os.getpid()}/fd/{self.descriptor},{inode},{self.timeout_s}"}

    @property
    def has_joined(self) -> bool:
        return self._own is not None

    def join(self, kind: Kind, name: str) -> None:
        """Register this process in an unused row of the table. Raises OSError if there is none."""
        for row in range(ROWS_MAX):
            with suppress(BlockingIOError):
                fcntl.lockf(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, row * _ROW.size)
                self._own = row, kind, name.encode()
                self._write_row()
                return
        raise OSError(f"the watchdog's table is full: the node has more than {ROWS_MAX} processes")

    def leave(self) -> None:
        self._own = None
        fcntl.lockf(self.descriptor, fcntl.LOCK_UN)

    def beat(self) -> None:
        """Record a heartbeat of this process, and check the heartbeats of the node's other processes.

        Updates `silent` (processes without a new heartbeat) and `stuck` (processes that report a hung thread).
        """
        self._beats += 1
        self._write_row()
        now = self._now()
        # A longer interval means that this process was paused, which must not count as silence of the others.
        elapsed_s = min(now - self._polled_at, STEP_S_MAX)
        self._polled_at = now
        previous_rows = self._last_rows
        self._last_rows = self._read_used_rows()
        self._find_unhealthy(previous_rows, self._last_rows, elapsed_s)

    def _read_used_rows(self) -> list[_Row]:
        """Read the table up to the first row that was never used, which has no kind."""
        count = min(len(self._last_rows) + NEW_ROWS_MAX, ROWS_MAX)
        rows = _ROW.iter_unpack(os.pread(self.descriptor, count * _ROW.size, 0))
        has_kind = itemgetter(1)
        return [*takewhile(has_kind, rows)]

    def _find_unhealthy(self, previous_rows: list[_Row], rows: list[_Row], elapsed_s: float) -> None:
        """Update `silent` and `stuck` from two readings of the heartbeat table that are `elapsed_s` apart.

        A process is silent if its heartbeat count has not changed, and stuck if it has set that flag in its row.
        """
        silent = {}
        stuck = {}
        for index, ((previous_beats, _, _), row) in enumerate(zip(previous_rows, rows, strict=False)):
            beats, kind_and_flags, _name = row
            is_silent = beats == previous_beats
            is_stuck = kind_and_flags & _STUCK
            if not (is_silent or is_stuck):
                continue
            pid = self._owner_pid(index)
            if not pid:
                # The row's process has exited, or is this one.
                continue
            process = self._describe_silence(pid, index, row, elapsed_s)
            if is_silent:
                silent[pid] = process
            if is_stuck:
                stuck[pid] = process

        self.silent = silent
        self.stuck = stuck

    def _describe_silence(self, pid: int, index: int, row: _Row, elapsed_s: float) -> Silence:
        """Decode a process's row, and add `elapsed_s` to the time for which the process has been silent."""
        beats, kind_and_flags, padded_name = row
        earlier = self.silent.get(pid)
        silent_s = elapsed_s + earlier.seconds if earlier else elapsed_s
        name = padded_name.rstrip(b"\0").decode(errors="replace")
        return Silence(pid, kind_and_flags & ~_STUCK, name, beats, index, silent_s)

    def silence_s(self, kind: Kind) -> float:
        """Return the longest time for which a process of this kind has sent no heartbeat."""
        return max((each.seconds for each in self.silent.values() if each.kind == kind), default=0.0)

    def read_stack(self, row: int) -> str:
        """Return the stack dump that the row's process wrote after `STACK_SIGNAL`; "" if there is none."""
        written = os.pread(self.descriptor, STACK_BYTES_MAX, _stack_offset(row))
        return written.partition(b"\0")[0].decode(errors="replace")

    def drop_stacks(self) -> None:
        os.ftruncate(self.descriptor, TABLE_BYTES)

    def map_shared(self) -> memoryview:
        """Map the memory behind the rows. Keep the result: it has a descriptor, whose closing would free the row."""
        # This extends the file. Unlike ftruncate, it keeps any stack dumps behind the table.
        os.pwrite(self.descriptor, b"\0", TABLE_BYTES - 1)
        return memoryview(mmap.mmap(self.descriptor, TABLE_BYTES))[ROWS_MAX * _ROW.size : -1]

    def close(self) -> None:
        os.close(self.descriptor)

    def _write_row(self) -> None:
        own = self._own
        # The attribute is read only once, because another thread may call `leave`.
        if own is not None:
            row, kind, name = own
            os.pwrite(self.descriptor, _ROW.pack(self._beats, kind | _STUCK * self.is_stuck, name), row * _ROW.size)
            # faulthandler writes a stack dump at the descriptor's current offset.
            os.lseek(self.descriptor, _stack_offset(row), os.SEEK_SET)

    def _owner_pid(self, row: int) -> int:
        """Return the pid of the other process that holds the lock on this row of the heartbeat table, or 0."""
        asked = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, row * _ROW.size, 1, 0)
        lock, *_range, pid = _FLOCK.unpack(fcntl.fcntl(self.descriptor, fcntl.F_GETLK, asked))
        return 0 if lock == fcntl.F_UNLCK else max(0, int(pid))


def _stack_offset(row: int) -> int:
    return (row + 1) * STACK_BYTES_MAX
