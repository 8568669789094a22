"""Keeps a process running when nobody reads its output: a full pipe or a stopped terminal would block it.

    make_nonblocking(partial(log, "warning"))       # once, first thing; then print and log to sys.stderr as usual

A thread writes the output. If too much is waiting, further lines are dropped and counted, and the count is logged
once somebody reads again. Regular files are written directly: they never block, and then hold the last lines of a
process that was killed.
"""

from __future__ import annotations

import atexit
import io
import os
import re
import signal
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Event, Thread
from typing import Final, Literal

__all__ = ["WRITER", "NonblockingWriter", "make_nonblocking"]

PIECES_MAX: Final = 4096
"""Maximum number of queued writes; a log line is one write."""
END_S: Final = 1.0
"""Seconds to wait at exit for queued output to be written."""
WRITER: Final = "output"
"""The name of the writer thread."""
_LEVEL: Final = re.compile(r'\S+Z \[(\w+) *\] |\{"timestamp": ?"[^"]*", ?"level": ?"(\w+)"')
_PRIORITIES: Final = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}


def make_nonblocking(log: Callable[..., object], stream: Literal["stderr", "stdout"] = "stderr") -> None:
    """Replace `sys.stderr` or `sys.stdout` with a non-blocking writer, unless it is already replaced.

    `log(event, lines=7)` logs how many lines were dropped.
    """
    own = getattr(sys, f"__{stream}__")
    if own is not None and getattr(sys, stream) is own and not stat.S_ISREG(os.fstat(own.fileno()).st_mode):
        setattr(sys, stream, NonblockingWriter(own.fileno(), log))


def _with_priority(event: str) -> str:
    """Mark each line of an event with its level, as systemd's journal expects."""
    found = _LEVEL.match(event)
    if not found:
        return event
    priority = _PRIORITIES.get(found[1] or found[2])
    if priority:
        return re.sub(r"(?m)^(?=.)", f"<{priority}>", event)
    return event


class NonblockingWriter(io.TextIOBase):
    """Writes to a descriptor in a separate thread, also in processes that this one forks."""

    def __init__(self, number: int, log: Callable[..., object]) -> None:
        self._descriptor = number
        self._log = log
        stream = os.fstat(number)
        self._is_journal = os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"
        self._begin()
        os.register_at_fork(after_in_child=self._begin)
        atexit.register(self._finish)

    def _begin(self) -> None:
        self._queue: SimpleQueue[str | Event] = SimpleQueue()
        self._dropped = self._reported = 0
        """Total lines dropped, and how many of them have been reported."""
        self._thread: Thread | None = None

    def _finish(self) -> None:
        if self._thread is not None:
            written = Event()
            self._queue.put(written)
            written.wait(END_S)

    def write(self, text: str) -> int:
        """Queue `text` for the writer thread, which starts on first use. If the queue is full, drop and count it."""
        if self._queue.qsize() >= PIECES_MAX:
            self._dropped += text.count("\n")
            return len(text)
        self._queue.put(text)
        if self._thread is None:
            self._thread = Thread(target=self._write_loop, name=WRITER, daemon=True)
            self._thread.start()
        return len(text)

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        return True

    def _write_loop(self) -> None:
        """In the writer thread, write out the queued text. An Event in the queue is a flush request, and gets set."""
        # Signals must be delivered to the main thread.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while True:
            item = self._queue.get()
            if isinstance(item, str):
                text = _with_priority(item) if self._is_journal else item
                self._write_out(text.encode(errors="backslashreplace"))
                if self._has_unreported_drops() and self._queue.empty():
                    self._report_dropped_lines()
            elif self._has_unreported_drops():
                self._report_dropped_lines()
                # The report has been queued as a log line, so the flush request must queue again behind it.
                self._queue.put(item)
            else:
                item.set()

    def _has_unreported_drops(self) -> bool:
        return self._dropped > self._reported

    def _report_dropped_lines(self) -> None:
        lines = self._dropped - self._reported
        self._reported = self._dropped
        self._log("log lines were dropped, as stderr was not being read", lines=lines)

    def _write_out(self, left: bytes) -> None:
        # If the reader is gone, the output is discarded.
        with suppress(OSError):
            while left:
                left = left[os.write(self._descriptor, left) :]
