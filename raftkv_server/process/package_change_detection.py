"""Notices that an upgrade has replaced the program's files under a running node.

A process that starts after the upgrade would load some or all of the new release, beside processes of the old one.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from raftkv_core._version import VERSION_FILE

__all__ = ["was_replaced"]


def _stamp() -> tuple[int, int] | None:
    """Return the version file's inode and modification time, which change with each pip installation."""
    try:
        found = Path(VERSION_FILE).stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns


_AT_START: Final = _stamp()


def was_replaced() -> bool:
    return _stamp() != _AT_START
