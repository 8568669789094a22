"""Atomic file replacement that survives crashes, and free disk space."""

from __future__ import annotations

import errno
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from raftkv_core import system
from raftkv_core.system import free_bytes

__all__ = ["UNFINISHED", "free_bytes", "make_folder", "saving", "sync", "used_bytes", "write_file"]

UNFINISHED: Final = re.compile(r"\.raftkv-[0-9a-f]{8}\.new$")
"""Matches the suffix of the temporary file that `saving` writes before it renames the file."""
ABANDONED_S: Final = 3_600.0
"""Seconds without a write after which a temporary file is assumed to belong to a killed process.

A file lock would reveal that sooner, but backups often go to network shares whose locks other hosts do not see.
"""
_UNSUPPORTED: Final = (errno.EACCES, errno.EPERM, errno.EINVAL, errno.ENOTSUP, errno.ENOSYS)
"""Error numbers that are tolerated when hard-linking a file or syncing a directory.

Not every file system supports these operations, and a writable directory may not be readable.
"""


def used_bytes(directory: Path) -> int:
    """Return the disk space that the files under `directory` take; 0 if it does not exist."""
    total = 0
    for folder, _folders, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += system.allocated_bytes(os.lstat(f"{folder}/{name}"))
    return total


def write_file(path: Path, data: bytes) -> None:
    """Replace a file durably, readable only by its owner. After a crash it has either the old or the new content.

    If the file already has this content, it is not written, which needs no space on a full disk.
    """
    with suppress(FileNotFoundError):
        if path.read_bytes() == data and path.stat().st_mode & 0o777 == 0o600:
            return
    with saving(path) as file:
        file.write(data)


@contextmanager
def saving(path: Path, *, replace: bool = True, mode: int = 0o600) -> Iterator[BinaryIO]:
    """Write a file atomically: yield a temporary file, then sync it and move it to `path` unless the block raises.

    Each writer has its own temporary file, so `path` always holds one writer's complete output. Without `replace`,
    raises FileExistsError if `path` exists by then.

    First removes all temporary files that killed writers have left in the directory, whatever their targets were.
    """
    _remove_abandoned(path.parent)
    unfinished = path.parent / f"{path.name[:56]}.raftkv-{os.urandom(4).hex()}.new"  # within 255 bytes
    try:
        with open(unfinished, "x+b", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            file.flush()
            system.sync_file(file.fileno())
        if replace or not _link(unfinished, path):
            unfinished.replace(path)
    except OSError as error:
        if error.filename in (str(unfinished), unfinished):
            error.filename = str(path)
        raise
    finally:
        with suppress(OSError):  # the file was renamed, or never created
            unfinished.unlink()

    _sync_parent_directory(path)


def make_folder(path: Path) -> None:
    """Create a directory with mode 0700 and any missing parents, and sync them so that they survive a power loss."""
    missing = [each for each in (path, *path.parents) if not each.exists()]
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    for each in missing:
        _sync_parent_directory(each)


def _sync_parent_directory(path: Path) -> None:
    try:
        sync(path.parent)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise


def _remove_abandoned(folder: Path) -> None:
    with suppress(OSError):  # a writable directory may not be readable
        for path in folder.iterdir():
            with suppress(OSError):  # the file belongs to another user, or is gone
                if UNFINISHED.search(path.name) and path.lstat().st_mtime < time.time() - ABANDONED_S:
                    path.unlink()


def _link(source: Path, path: Path) -> bool:
    """Hard-link `source` to `path`; return False if the file system has no hard links. Raises FileExistsError."""
    try:
        os.link(source, path)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:  # Linux reports an existing name first
            raise
        return False
    return True


def sync(path: Path) -> None:
    """Flush a file's content or a directory's entries to disk, so that they survive a power loss."""
    descriptor = system.open_file(path, system.OPEN_TO_SYNC)
    try:
        system.sync_file(descriptor)
    finally:
        os.close(descriptor)
