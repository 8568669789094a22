"""Checks the path to which a command is told to write a backup."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv_core.errors import ConfigError

__all__ = ["refuse_special_file"]

_STANDARD_DESCRIPTORS: Final = (0, 1, 2)


def refuse_special_file(path: Path, remedy: str = "name a regular file") -> None:
    """Raise ConfigError if `path` is a pipe, a device, a directory, or a link such as /dev/stdout.

    A finished backup is renamed to its path. That would replace such a file, and its reader would get nothing.
    """
    if path.exists() and (not path.is_file() or _is_link_to_standard_stream(path)):
        raise ConfigError(f"{path} is not a regular file, so a backup cannot be saved there; {remedy}")


def _is_link_to_standard_stream(path: Path) -> bool:
    """Return whether `path` is a link like /dev/stdout, which a redirection makes look like a regular file."""
    if not path.is_symlink():
        return False
    target = path.stat()
    for descriptor in _STANDARD_DESCRIPTORS:
        # A service may run with a standard descriptor closed.
        with suppress(OSError):
            if os.path.samestat(target, os.fstat(descriptor)):
                return True
    return False
