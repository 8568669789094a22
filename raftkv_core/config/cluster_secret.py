"""The shared secret with which cluster members authenticate each other.

    make_secret(Path("cluster.secret"))     # once per cluster: every node gets a copy
    read_secret("cluster.secret")           # cluster.secret_file

Engines receive it in their `ConsensusContext`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from raftkv_core._util.files import saving
from raftkv_core._util.text_files import read_text
from raftkv_core.errors import ConfigError

__all__ = ["fresh_secret", "make_secret", "read_secret"]

_BYTES: Final = 32
_BYTES_MIN: Final = 16


def fresh_secret() -> bytes:
    """Generate a secret: 64 hex digits and a newline."""
    return os.urandom(_BYTES).hex().encode() + b"\n"


def make_secret(path: Path) -> bool:
    """Write a new secret that only its owner can read. Return False, and change nothing, if the file exists."""
    if path.exists():
        return False
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        with saving(path, replace=False) as file:
            file.write(fresh_secret())
    except FileExistsError:
        return False
    return True


def read_secret(file: str, key: str = "secret_file") -> bytes:
    """Read the cluster secret from `file`; b"" if no file is set.

    Raises ConfigError if it is missing or too short.
    """
    if not file:
        return b""
    remedy = "`raftkv config secret` creates one; use the same on all nodes"
    try:
        secret = read_text(Path(file)).strip().encode()
    except ConfigError as error:
        raise ConfigError(f"cluster.{key}: {error}; {remedy}") from error

    if len(secret) < _BYTES_MIN:
        raise ConfigError(
            f"cluster.{key} {file} has {len(secret)} bytes; at least {_BYTES_MIN} are required: {remedy}"
        )
    return secret
