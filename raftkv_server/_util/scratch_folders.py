"""Temporary directories for data that is not encrypted. The next run removes those that a killed process has left."""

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
_CONTENT: Final = f"{SCRATCH_PREFIX}content"
"""The subdirectory with the data.

It is created after the lock file and removed before it, so the next run can lock whatever a killed process leaves.
Nothing else has this name, so replacing the directory by a symlink cannot make the cleanup delete other files.
"""


@contextmanager
def scratch_folder(parent: Path | None = None) -> Iterator[Path]:
    """Create a private directory in `parent`, by default in TMPDIR, and remove it after the block."""
    _remove_abandoned(parent or Path(gettempdir()))

    with (
        TemporaryDirectory(prefix=SCRATCH_PREFIX, dir=parent) as name,
        _lock_file(Path(name), os.O_CREAT) as descriptor,
    ):
        # A network share may not support locks. Then no other run can lock and remove the folder either.
        with suppress(OSError):
            system.lock(descriptor)

        content = Path(name, _CONTENT)
        content.mkdir(mode=0o700)
        try:
            yield content
        finally:
            # Errors are ignored here, because TemporaryDirectory tries again and raises them.
            shutil.rmtree(content, ignore_errors=True)


def _remove_abandoned(parent: Path) -> None:
    """Remove the scratch directories in `parent` that no process has locked, as killed processes leave them."""
    for folder in parent.glob(SCRATCH_PREFIX + "?" * 8):
        # Skip a folder that is in use, or belongs to another user.
        with suppress(OSError):
            # A folder without content may be new, and not locked yet.
            if not folder.is_symlink() and (folder / _CONTENT).exists():
                with _lock_file(folder) as descriptor:
                    system.lock(descriptor)
                    shutil.rmtree(folder / _CONTENT)
                shutil.rmtree(folder)


@contextmanager
def _lock_file(folder: Path, flags: int = 0) -> Iterator[int]:
    """Open a scratch directory's lock file.

    Only the directory's own process may create the file; another could do so just before the directory is removed.
    """
    descriptor = system.open_file(folder / _LOCK, os.O_RDWR | flags | getattr(os, "O_NOFOLLOW", 0))
    try:
        yield descriptor
    finally:
        os.close(descriptor)
