"""Keeps what plugins print while they load out of a command's output, which may be a token or JSON."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from threading import Semaphore

__all__ = ["allow_diversion", "diverting_stdout"]

_permit = Semaphore(0)
allow_diversion = _permit.release
"""Called once by the `raftkv` program. In any other program, `diverting_stdout` does nothing."""


@contextmanager
def diverting_stdout() -> Iterator[None]:
    """Send standard output to standard error. `sys.stdout` stays the same object, as a plugin may keep it."""
    with ExitStack() as undo:
        if sys.stdout and sys.stderr and _permit.acquire(blocking=False):
            undo.callback(_permit.release)
            sys.stdout.flush()
            saved = os.dup(1)  # the callbacks run in reverse: flush, restore descriptor 1, close the copy
            undo.callback(os.close, saved)
            undo.callback(os.dup2, saved, 1)
            undo.callback(sys.stdout.flush)
            os.dup2(2, 1)
        yield
