"""Leaves what root writes in a user's folder to that user, whose node could otherwise not open it again.

Root does not become that user, who may be unable to read the backup, the configuration or the program.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftkv_core import system

__all__ = ["Owner", "other_owner"]


class Owner(NamedTuple):
    """A user other than root, and the highest of the folders that it gets."""

    uid: int
    gid: int
    top: Path

    def give_back(self) -> None:
        """Give it all of root's files and folders from `top` down. Raises OSError.

        The user may change the folder meanwhile, so this follows no link, and changes only what it has opened.
        """
        if not self.top.is_dir():
            self._give(str(self.top))
            return
        for _path, _folders, names, folder in os.fwalk(self.top):
            for name in (".", *names):
                self._give(name, folder)

    def _give(self, name: str, folder: int | None = None) -> None:
        with suppress(FileNotFoundError):
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder)
            try:
                found = os.fstat(descriptor)
                is_only_here = stat.S_ISDIR(found.st_mode) or (stat.S_ISREG(found.st_mode) and found.st_nlink == 1)
                if found.st_uid == 0 and is_only_here:
                    os.chown(f"/proc/self/fd/{descriptor}", self.uid, self.gid)
            finally:
                os.close(descriptor)


def other_owner(path: Path) -> Owner | None:
    """Return whose `path` is, or will be by the folder above it; None unless this is root and that is another user.
    Call it before creating `path`. A folder in which everybody may write, such as /tmp, makes nothing its owner's."""
    if not system.IS_LINUX or os.geteuid():
        return None
    top = existing = path.resolve()
    while not existing.exists():
        top, existing = existing, existing.parent
    found = existing.stat()
    if not found.st_uid or (top != existing and found.st_mode & stat.S_IWOTH):
        return None
    return Owner(found.st_uid, found.st_gid, top)
