"""Atomic file replacement that survives crashes, and free disk space."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

__all__ = ["free_bytes", "sync", "write_file"]

FREE_INODES_MIN: Final = 32
"""Number of free inodes below which a disk counts as full: a node needs a few new files, and so do other programs."""


def free_bytes(directory: Path) -> int:
    """Return the free bytes for this user in `directory`, or 0 if the file system has almost no inodes left."""
    found = os.statvfs(directory)
    if found.f_files and found.f_favail < FREE_INODES_MIN:  # file systems without a limit report 0 of 0
        return 0
    return found.f_bavail * found.f_frsize


def write_file(path: Path, data: bytes) -> None:
    """Replace a file durably, readable only by its owner. After a crash it has either the old or the new content.

    If the file already has this content, it is not written, which needs no space on a full disk.
    """
    with suppress(FileNotFoundError):
        if path.read_bytes() == data and path.stat().st_mode & 0o777 == 0o600:
            return
    temporary = path.with_name(path.name + ".new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        os.fchmod(descriptor, 0o600)
        file.write(data)
        file.flush()
        os.fsync(descriptor)
    temporary.replace(path)
    sync(path.parent)


def sync(path: Path) -> None:
    """Make a file's content survive a power loss, or the names in a folder."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
