"""Writes and reads the process id in the lock file and in `run/node.pid`."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from raftkv_core import system

__all__ = ["note_pid", "read_pid", "write_pid"]

_PID_BYTES: Final = 8
"""Size of the longest pid with a line end."""


def note_pid(path: Path) -> None:
    descriptor = system.open_file(path, os.O_WRONLY | os.O_CREAT)
    try:
        write_pid(descriptor)
    finally:
        os.close(descriptor)


def write_pid(descriptor: int) -> None:
    """Overwrite the pid in place, so that this needs no disk space if the file exists. Always write the same length
    at once, so that no reader sees the rest of an older pid. A shell's `$(cat FILE)` strips the line ends."""
    system.write_at(descriptor, (b"%d" % os.getpid()).ljust(_PID_BYTES, b"\n"), 0)


def read_pid(descriptor: int) -> str | None:
    """Return the pid in a pid file; "" for an empty file, and None for any other content."""
    content = system.read_at(descriptor, _PID_BYTES + 1, 0)
    is_ours = len(content) in (0, _PID_BYTES) and re.fullmatch(rb"\d*\n*", content)
    return content.decode().strip() if is_ours else None
