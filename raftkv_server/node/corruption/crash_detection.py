"""Detects whether storage has crashed the node process.

An engine that maps a corrupt file may die of a signal, where Python can catch nothing. So each process leaves its
traceback in a file, for the next one to read.
"""

from __future__ import annotations

import faulthandler
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

__all__ = ["read_crashes", "recording_crashes"]

WINDOW_S: Final = 600.0
"""The record of earlier crashes is deleted at startup if the last crash is older than this."""
_LOGGED_MARKER: Final = b"\n(logged)\n"
_FILE: Final = re.compile(r'^  File "(.*)"', re.MULTILINE)


@contextmanager
def recording_crashes(path: Path, logger: Any) -> Iterator[None]:
    """While the block runs, append a traceback to `path` if this process dies of a signal such as SIGBUS.

    Logs the traceback that the previous process left. The file is removed if the block ends in any other way.
    """
    # A full disk must not keep the node from starting.
    with suppress(OSError):
        _start_recording(path, logger)
    try:
        yield
    finally:
        with suppress(OSError):
            path.unlink()


def _start_recording(path: Path, logger: Any) -> None:
    """Log the newest crash traceback in `path`, unless an earlier start has, and send future ones there too."""
    recorded = path.read_bytes() if path.exists() else b""
    _already_logged, _marker, rest = recorded.rpartition(_LOGGED_MARKER)
    new_traceback = rest.strip()
    if new_traceback:
        logger.error("the previous node process crashed", stack=new_traceback.decode(errors="replace"))
    is_outdated = path.exists() and time.time() - path.stat().st_mtime > WINDOW_S
    if is_outdated:
        # Only recent crashes count as a sign of a corrupt store.
        path.unlink()

    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    faulthandler.enable(descriptor, all_threads=False)
    if new_traceback:
        # The traceback stays in the file to be counted, but the next start must not log it again.
        os.write(descriptor, _LOGGED_MARKER)


def read_crashes(path: Path, package: str) -> list[set[str]]:
    """Return the names of the files in the traceback of each recent process that died in the code of a package."""
    with suppress(FileNotFoundError):
        tracebacks = path.read_text("utf-8", "replace").split("Fatal Python error")
        stacks = [[Path(file) for file in _FILE.findall(each)] for each in tracebacks]
        in_package = [stack for stack in stacks if stack and package in (*stack[0].parts, stack[0].stem)]
        return [{file.name for file in stack} for stack in in_package]
    return []
