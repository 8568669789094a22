"""Restricts a `memory:` URL to one process of a program at a time.

Two processes would get separate stores, whose locks would not exclude each other.
"""

from __future__ import annotations

import hashlib
import multiprocessing
import os
import tempfile
from pathlib import Path

from raftkv_client.connections.local import PROGRAM_ID
from raftkv_core import system

__all__ = ["MemoryLock"]


class MemoryLock:
    """An inter-process lock on a `memory:` URL.

    The lock consists of two locked temporary files, each named after a random value. Forked children inherit the
    first value, and spawned children the second.
    """

    def __init__(self, name: str) -> None:
        self._name = os.fsencode(name)
        self._held: dict[Path, int] = {}

    def acquire(self) -> None:
        """Acquire the lock. Raises OSError if another process of this program holds it."""
        self.release()
        for program in (PROGRAM_ID, multiprocessing.current_process().authkey):
            digest = hashlib.sha256(program + self._name).hexdigest()
            path = Path(_find_temporary_directory(), f"raftkv-memory-{digest[:32]}.lock")
            descriptor = system.open_file(path, os.O_RDWR | os.O_CREAT)
            try:
                system.lock(descriptor)
            except BlockingIOError:
                os.close(descriptor)
                self.release()
                raise OSError("another process has this in-memory store; to share a store, use file:FOLDER") from None
            self._held[path] = descriptor

    def release(self) -> None:
        for path in self._held:
            path.unlink(missing_ok=True)
        self.leave_to_parent()

    def leave_to_parent(self) -> None:
        """Close the lock descriptors without deleting the lock files, as a forked child must."""
        while self._held:
            os.close(self._held.popitem()[1])


def _find_temporary_directory() -> str:
    """Return the directory for temporary files. Raises OSError."""
    try:
        return tempfile.gettempdir()
    except FileNotFoundError as error:
        # Python also reports a missing directory if no file at all can be opened. This raises the real error then.
        os.close(os.open(os.devnull, os.O_RDONLY))
        raise OSError(f"{error.strerror}; set TMPDIR to a writable directory with free space") from error
