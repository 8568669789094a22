"""Changes the owner of files that root creates in a user's directory, so that the user's node can open them.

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
    """The non-root owner of a directory, and the top of the tree whose files should belong to that owner."""

    uid: int
    gid: int
    top: Path

    def restore_ownership(self) -> None:
        """Recursively chown root's files and directories under `top` to this user. Raises OSError.

        The user may change the directory meanwhile, so this follows no link, and changes only what it has opened.
        """
        if not self.top.is_dir():
            self._chown(str(self.top))
            return
        for _path, _folders, names, folder in os.fwalk(self.top):
            for name in (".", *names):
                self._chown(name, folder)

    def _chown(self, name: str, folder: int | None = None) -> None:
        """Give one of root's files or directories to this user, unless it is a link or has other hard links."""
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
    """When running as root, return the non-root owner of `path` or of its nearest existing parent; else None.

    Call this before creating `path`. The owner of a world-writable parent, such as /tmp, does not count.
    """
    if not system.IS_LINUX or os.geteuid():
        return None
    top = existing = path.resolve()
    while not existing.exists():
        top = existing
        existing = existing.parent
    found = existing.stat()
    is_shared_parent = top != existing and found.st_mode & stat.S_IWOTH
    if found.st_uid == 0 or is_shared_parent:
        return None
    return Owner(found.st_uid, found.st_gid, top)
