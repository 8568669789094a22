"""Parks the event loops of daemon threads before Python ends.

uvloop waits without the GIL. If it wakes up after the interpreter is gone, but before the process has ended, its
request for the GIL is a segmentation fault. A thread that is parked on a lock never wakes up.
"""

from __future__ import annotations

import atexit
import inspect
import os
import threading
from asyncio import AbstractEventLoop
from contextlib import suppress
from typing import Final
from weakref import WeakKeyDictionary

__all__ = ["park_at_exit"]

_PARK_TIMEOUT_S: Final = 1.0
"""How long to wait for a loop to park. A slower loop is inside a callback, where Python stops its thread safely."""

_PROCESS_OF: Final[WeakKeyDictionary[AbstractEventLoop, int]] = WeakKeyDictionary()


def park_at_exit(loop: AbstractEventLoop) -> None:
    """Block the loop's thread for ever after the last handler of `atexit`, unless the loop is closed by then."""
    _PROCESS_OF[loop] = os.getpid()


def _park(loop: AbstractEventLoop) -> None:
    is_parked = threading.Event()

    def block() -> None:
        is_parked.set()
        threading.Event().wait()

    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(block)
        is_parked.wait(_PARK_TIMEOUT_S)


class _AfterLastHandler:
    """Parks the loops when CPython drops the handlers of `atexit`, which it does after it has called them all.

    An ordinary handler would run before those that were registered earlier, and these may still use a store.
    """

    def __call__(self) -> None:
        """Register again as the newest `atexit` handler, so that finalizers of objects held by other handlers can
        still use a store.

        CPython drops the oldest handler first.
        """
        atexit.register(id, self)

    def __del__(self) -> None:
        frame = inspect.currentframe()
        has_caller = frame and frame.f_back  # also at a real exit from C, as in a slot of Qt
        if has_caller and threading.main_thread().is_alive():
            return  # the program has dropped the handlers itself, and runs on without this guard
        for loop, process in list(_PROCESS_OF.items()):
            if process == os.getpid():  # a forked child lacks the threads of its parent
                _park(loop)


atexit.register(_AfterLastHandler())
