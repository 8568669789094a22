"""Follows this process's terminal, to tell whether a SIGHUP means that the terminal has closed. For Linux only."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from raftkv_client import system

__all__ = ["Hangup", "find_foreground_group"]

_HANG_UP_EARLY_S: Final = 1.0
"""How long before a terminal closes its SIGHUP may come. A shell signals its jobs before it exits."""
_HANG_UP_LATE_S: Final = 5.0
"""How long after a terminal has closed its SIGHUP may come."""
_POLL_INTERVAL_S: Final = 0.5


class Hangup:
    """Distinguishes the SIGHUP of a closed terminal, which ends all processes, from a request to reload.

    Only their times tell them apart, as a background job may outlive its terminal and be reloaded later.
    """

    def __init__(self, on_hangup: Callable[[], None]) -> None:
        """Start following the terminal. `on_hangup` is called at most once, on another thread."""
        self.received_at = -math.inf
        """The time of the last SIGHUP, which the caller's signal handler sets."""
        self._is_from_terminal = False
        self._on_hangup = on_hangup
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._follow_terminal, daemon=True)
        self._thread.start()

    def _follow_terminal(self) -> None:
        """Wait for the terminal to close. If a SIGHUP comes at about that time, report the hangup.

        A signal handler stores the time of the last SIGHUP in `received_at`. `close` sets `_is_over` to end the wait.
        """
        if not _has_terminal():
            return
        while _has_terminal():
            if self._is_over.wait(_POLL_INTERVAL_S):
                # A shell sends SIGHUP before it exits, so after a recent one the terminal may be about to close.
                may_close_until = self.received_at + _HANG_UP_EARLY_S
                time.sleep(max(0.0, may_close_until - system.clock()))
                if _has_terminal():
                    return

        # The SIGHUP may come shortly before or after the terminal closes, and polling notices the closing late.
        closed_at = system.clock()
        earliest_signal_at = closed_at - _HANG_UP_EARLY_S - _POLL_INTERVAL_S
        while self.received_at < earliest_signal_at:
            if self._is_over.is_set() or system.clock() > closed_at + _HANG_UP_LATE_S:
                return
            self._is_over.wait(_POLL_INTERVAL_S)

        self._is_from_terminal = True
        self._on_hangup()

    def close(self) -> None:
        """Stop following the terminal. It does not wait, as another SIGHUP would kill us with the lock still held."""
        self._is_over.set()

    def asks_to_exit(self, *, has_survived: bool) -> bool:
        """After `close`, return whether a SIGHUP came that was no reload. It may wait for the terminal to close."""
        if not has_survived:
            return self.received_at > -math.inf
        self._thread.join()
        return self._is_from_terminal


def _has_terminal() -> bool:
    return find_foreground_group() is not None


def find_foreground_group() -> int | None:
    """Return the process group in the foreground of this process's terminal, or None if it has no open terminal."""
    with suppress(OSError), ExitStack() as undo:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY)
        undo.callback(os.close, terminal)
        return os.tcgetpgrp(terminal)
    return None
