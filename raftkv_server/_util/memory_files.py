"""Files that live in memory. Other processes of the node open them as `/proc/PID/fd/NUMBER`."""

from __future__ import annotations

import ctypes
import os
from typing import Final

__all__ = ["create_memory_file"]

_MFD_CLOEXEC: Final = 1


def create_memory_file(name: bytes) -> int:
    """Create an empty in-memory file, and return its descriptor.

    Calls the C library, because Pythons that were built for an old C library, such as conda-forge's, lack
    `os.memfd_create`.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name, _MFD_CLOEXEC)
    if descriptor < 0:
        error = ctypes.get_errno()
        raise OSError(error, f"memfd_create: {os.strerror(error)}")
    return descriptor
