"""Progress messages of commands on a terminal. For progress in bytes, see `cli/backup.py`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

__all__ = ["progress"]


@contextmanager
def progress(text: str, *, is_shown: bool = True) -> Iterator[Callable[[str], None]]:
    """Show a line on standard error that the caller can change. Does nothing without a terminal or `is_shown`."""
    if not (is_shown and sys.stderr.isatty()):
        yield lambda _text: None
        return
    from rich.console import Console  # noqa: PLC0415 - slow to import, and scripts do not need it
    from rich.text import Text  # noqa: PLC0415

    with Console(stderr=True).status(Text(text)) as status:
        yield lambda text: status.update(Text(text))
