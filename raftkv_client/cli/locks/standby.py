"""Keeps a waiting `raftkv elect` alive when a reload signal is sent to every instance of a service.

with standing_by() as take_over, election:
    take_over()
    run(command)
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from raftkv_client import system
from raftkv_client.cli.locks.terminal import Hangup

if system.IS_LINUX:
    from raftkv_client.cli.locks.reaper import RELOADING

__all__ = ["standing_by"]


@contextmanager
def standing_by() -> Iterator[Callable[[], None]]:
    """Drop reload signals while the block runs, but raise SystemExit in it for the SIGHUP of a closed terminal.

    Yields a function that the block must call before it starts the command, which then follows the terminal itself.
    """
    if not system.IS_LINUX:
        yield lambda: None
        return

    standby = _Standby()
    with ExitStack() as undo:
        for number in RELOADING:
            # Ignored signals stay ignored, as under nohup. The others get a handler, because the command would
            # inherit SIG_IGN.
            if signal.getsignal(number) == signal.SIG_DFL:
                undo.callback(signal.signal, number, signal.signal(number, standby.note_signal))
        undo.callback(standby.close)
        yield standby.take_over


class _Standby:
    """Ends the wait for an election when the terminal closes."""

    def __init__(self) -> None:
        self._main_thread = threading.get_ident()
        self._is_waiting = True
        self._has_hung_up = False
        self._hangup = Hangup(self._interrupt_wait)

    def note_signal(self, number: int, _frame: object) -> None:
        if self._has_hung_up and self._is_waiting:
            self._exit()
        if number == signal.SIGHUP:
            self._hangup.received_at = system.clock()

    def take_over(self) -> None:
        """End the wait. Raises SystemExit if the terminal is closing, which may be why the last leader has left."""
        self.close()
        if self._hangup.asks_to_exit(has_survived=True):
            self._exit()

    def close(self) -> None:
        self._is_waiting = False
        self._hangup.close()

    def _interrupt_wait(self) -> None:
        """Make the main thread run `note_signal`. Only a signal interrupts the request that it waits for."""
        self._has_hung_up = True
        if self._is_waiting:
            signal.pthread_kill(self._main_thread, signal.SIGHUP)

    def _exit(self) -> None:
        """Raise SystemExit. Later signals are dropped, so that they cannot interrupt the withdrawal of the claim."""
        self.close()
        raise SystemExit(128 + signal.SIGHUP)
