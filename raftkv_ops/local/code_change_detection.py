"""Notices that a deploy has removed or changed the code of this process, so that its later imports may fail."""

from __future__ import annotations

import sys
from pathlib import Path

__all__ = ["LoadedCode"]


class LoadedCode:
    """Records the size and mtime of every imported module's file, to detect later changes."""

    def __init__(self) -> None:
        files = [getattr(module, "__file__", None) for module in sys.modules.copy().values()]
        self._stamps = {file: _read_stamp(file) for file in files if isinstance(file, str)}

    def has_changed(self) -> bool:
        return any(_read_stamp(file) != stamp for file, stamp in self._stamps.items())


def _read_stamp(file: str) -> tuple[int, int] | None:
    try:
        found = Path(file).stat()
    except OSError:
        return None
    return found.st_size, found.st_mtime_ns
