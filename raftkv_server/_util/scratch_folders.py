"""Temporary folders for data that is not encrypted. The next run removes those that a killed process has left."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final

from raftkv_core import system

__all__ = ["SCRATCH_PREFIX", "scratch_folder"]

SCRATCH_PREFIX: Final = ".raftkv-fetch-"
_LOCK: Final = ".lock"


@contextmanager
def scratch_folder(parent: Path | None = None) -> Iterator[Path]:
    """Make a private folder in `parent`, by default in TMPDIR, and remove it after the block."""
    for other in (parent or Path(gettempdir())).glob(SCRATCH_PREFIX + "?" * 8):
        with suppress(OSError):  # it is in use, or another user's
            if not other.is_symlink() and any(each.name != _LOCK for each in other.iterdir()):  # else it may be new
                with _lock_file(other) as descriptor:
                    system.lock(descriptor)
                    _empty(other)
                shutil.rmtree(other)
    with (
        TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=parent) as name,
        _lock_file(Path(name), os.O_CREAT) as descriptor,
    ):
        with suppress(OSError):  # a share without locks; then no other run removes the folder either
            system.lock(descriptor)
        try:
            yield Path(name)
        finally:
            with suppress(OSError):  # TemporaryDirectory tries again, and raises
                _empty(Path(name))


def _empty(folder: Path) -> None:
    """Remove all but the lock file. That goes last, so that a kill leaves a folder that the next run can lock."""
    for each in folder.iterdir():
        if each.is_dir() and not each.is_symlink():
            shutil.rmtree(each)
        elif each.name != _LOCK:
            each.unlink()


@contextmanager
def _lock_file(folder: Path, flags: int = 0) -> Iterator[int]:
    """Only the folder's own run may create the file. Another could do so just before the folder is removed."""
    descriptor = system.open_file(folder / _LOCK, os.O_RDWR | flags | getattr(os, "O_NOFOLLOW", 0))
    try:
        yield descriptor
    finally:
        os.close(descriptor)
