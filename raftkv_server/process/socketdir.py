"""A short path for the node socket.

The path of a UNIX socket is limited to 107 bytes; a data directory's may be longer. So the socket gets its own
private directory with a short name, below XDG_RUNTIME_DIR or a folder for temporary files. If none of these is
writable, it is created in the data directory, which also records the path.
"""

from __future__ import annotations

import os
import stat
import tempfile
from pathlib import Path
from typing import Final

from raftkv_core.errors import DataDirectoryError
from raftkv_server.process.writable_temp_dirs import temporary_places

__all__ = ["create", "read_record", "remove", "reuse"]

PATH_BYTES_MAX: Final = 107
_PREFIX: Final = "raftkv-"
_NAME: Final = "node.sock"


def create(last: Path) -> Path:
    """Return a socket path in a new directory. `last` is the parent directory to use if no other works."""
    tried = []
    for base in temporary_places(last):
        try:
            directory = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=base))
        except OSError as error:
            tried.append(f"{base}: {error.strerror}")
            continue
        if len(os.fsencode(directory / _NAME)) <= PATH_BYTES_MAX:
            return directory / _NAME
        directory.rmdir()
        tried.append(f"{base}: its path is too long for a socket")

    raise DataDirectoryError(
        f"found no directory for the node socket ({'; '.join(tried) or 'no folder is writable'}); set "
        "XDG_RUNTIME_DIR to a folder with a short path that this user can write to"
    )


def read_record(file: Path) -> str:
    """Return the socket path stored in `file`, without validating it; "" if there is no file."""
    try:
        return os.fsdecode(file.read_bytes()).strip()
    except FileNotFoundError:
        return ""


def reuse(recorded: str) -> Path | None:
    """Remove a dead node's socket and return its path; None if the directory is missing or unsafe."""
    path = Path(recorded)
    if not recorded or not _is_ours(path):
        return None
    path.unlink(missing_ok=True)
    return path


def remove(recorded: str) -> None:
    """Remove the socket and its directory, if `create` made them."""
    path = Path(recorded)
    if _is_ours(path):
        path.unlink(missing_ok=True)
        path.parent.rmdir()


def _is_ours(path: Path) -> bool:
    """Return whether this user created the directory and no other user can access it."""
    if path.name != _NAME or not path.parent.name.startswith(_PREFIX):
        return False
    try:
        status = path.parent.lstat()
    except (FileNotFoundError, ValueError):
        # A corrupt record that contains a zero byte causes the ValueError.
        return False
    private = stat.S_ISDIR(status.st_mode) and stat.S_IMODE(status.st_mode) == 0o700
    return private and status.st_uid == os.geteuid()
