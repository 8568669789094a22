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
                shutil.rmtree(other)
    with TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=parent) as name, _lock_file(Path(name)) as descriptor:
        with suppress(OSError):  # a share without locks; then no other run removes the folder either
            system.lock(descriptor)
        yield Path(name)


@contextmanager
def _lock_file(folder: Path) -> Iterator[int]:
    descriptor = system.open_file(folder / _LOCK, os.O_RDWR | os.O_CREAT | getattr(os, "O_NOFOLLOW", 0))
    try:
        yield descriptor
    finally:
        os.close(descriptor)
