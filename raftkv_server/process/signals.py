"""Waits for signals, children and file descriptors at once, in a single thread.

    with Signals() as signals:
        while running:
            signals.wait([pipe], until=clock() + 1.0)
            if signals.stops: ...

A signal only wakes `wait`. The loop then decides what to do, so a signal never interrupts an operation half-way.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Final

__all__ = ["Signals", "exiting_on_sigterm", "ignoring_user_signals", "surviving_sighup"]

_READ_BYTES: Final = 4096


class Signals:
    """Counts SIGTERM, SIGINT and SIGHUP; SIGCHLD only wakes `wait`. Main thread only. Restores the old handlers at
    exit."""

    def __init__(self, *, reloads: bool = False) -> None:
        """Create the signal counters.

        With `reloads`, SIGHUP counts as a reload request, and as a stop signal only if this process's terminal was
        closed.
        """
        self.stops = 0
        """How many stop signals have arrived."""
        self.reloads = 0
        """How many SIGHUPs have arrived that request a reload rather than a stop."""
        self._can_reload = reloads
        self._terminals = _terminals()

    def __enter__(self) -> Signals:
        """Install the handlers, and a pipe through which each signal wakes `wait`."""
        self._wakeup_pipe, self._write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._old_wakeup = signal.set_wakeup_fd(self._write, warn_on_full_buffer=False)
        self._old = {number: signal.signal(number, self._on_stop) for number in (signal.SIGTERM, signal.SIGINT)}
        # Under nohup, SIGHUP must stay ignored.
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
            self._old[signal.SIGHUP] = signal.signal(signal.SIGHUP, self._on_hangup)
        # Python writes to the wake-up descriptor only for signals with a handler
        self._old[signal.SIGCHLD] = signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._old.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._old_wakeup)
        os.close(self._wakeup_pipe)
        os.close(self._write)

    def wait(self, descriptors: Iterable[int] = (), *, until: float | None = None) -> None:
        """Block until a signal arrives, a child exits, a descriptor is readable or closed, or `until` is reached.

        `until` is a `time.monotonic()` value. May return earlier.
        """
        poll = select.poll()
        for descriptor in (self._wakeup_pipe, *descriptors):
            poll.register(descriptor, select.POLLIN)
        timeout_ms = None if until is None else max(0.0, until - time.monotonic()) * 1_000
        poll.poll(timeout_ms)
        # Each signal writes a byte to the pipe. Drain it, or the next call would return at once.
        with suppress(BlockingIOError):
            while os.read(self._wakeup_pipe, _READ_BYTES):
                pass

    def _on_stop(self, _number: int, _frame: FrameType | None) -> None:
        self.stops += 1

    def _on_hangup(self, _number: int, _frame: FrameType | None) -> None:
        if self._can_reload and _terminals() >= self._terminals:
            self.reloads += 1
        else:
            self.stops += 1


@contextmanager
def surviving_sighup() -> Iterator[None]:
    """Ignore SIGHUP while no `Signals` is in use, unless this process's terminal was closed. Main thread only."""
    terminals = _terminals()
    old = signal.getsignal(signal.SIGHUP)

    def on_hangup(number: int, _frame: FrameType | None) -> None:
        if not _terminals() >= terminals:
            signal.signal(number, old)
            signal.raise_signal(number)

    # Under nohup, SIGHUP must stay ignored.
    if old != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, on_hangup)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, old)


@contextmanager
def ignoring_user_signals() -> Iterator[None]:
    """Ignore SIGUSR1 and SIGUSR2, which scripts for gunicorn send. Children inherit that. Main thread only."""
    old = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGUSR1, signal.SIGUSR2)}
    try:
        yield
    finally:
        for number, handler in old.items():
            signal.signal(number, handler)


@contextmanager
def exiting_on_sigterm() -> Iterator[None]:
    """Turn SIGTERM into SystemExit, so that the block cleans up as after Ctrl-C. Main thread only."""
    old = signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, old)


def _terminals() -> set[int]:
    """Return the standard descriptors that are terminals. A closed terminal no longer counts."""
    return set(filter(os.isatty, range(3)))
