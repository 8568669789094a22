"""Show the progress of something that takes minutes: the time so far, and the current step.

    step = ""
    with show_progress("Building it", lambda: step):
        step = "compiling fmt"

On a terminal this is one line, which is updated and removed at the end; elsewhere it prints a line periodically. Uses
only the standard library.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread
from typing import Final

__all__ = ["over_progress", "show_progress"]

REDRAW_INTERVAL_S: Final = 0.5
LOG_INTERVAL_S = 10.0
_CLEAR: Final = "\r\033[K"


@contextmanager
def show_progress(title: str, doing: Callable[[], str] = str) -> Iterator[None]:
    """Show progress on standard error during the block. `doing` returns the current step, "" if unknown."""
    began, ended = time.monotonic(), Event()
    is_terminal = sys.stderr.isatty()

    def show() -> None:
        line = f"==> {title}, {time.monotonic() - began:.0f} s" + (f": {what}" if (what := doing()) else "")
        _print(f"{_CLEAR}{line[: shutil.get_terminal_size().columns - 1]}" if is_terminal else f"{line}\n")

    def repeat() -> None:
        while not ended.wait(REDRAW_INTERVAL_S if is_terminal else LOG_INTERVAL_S):
            show()

    thread = Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        if is_terminal:
            _print(_CLEAR)


def over_progress(line: str) -> str:
    """Return a line in a form that can be printed while progress is shown."""
    return f"{_CLEAR}{line}" if sys.stderr.isatty() and sys.stdout.isatty() else line


def _print(text: str) -> None:
    with suppress(OSError):  # a closed standard error must not end the work
        print(text, end="", file=sys.stderr, flush=True)
