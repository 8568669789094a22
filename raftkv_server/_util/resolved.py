"""The node's resolved configuration, as the processes that its supervisor starts find it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from raftkv_core.config import Config
from raftkv_core.errors import ConfigError

__all__ = ["RESOLVED", "own_config", "resolved_config"]

RESOLVED: Final = "RAFTKV_RESOLVED"
"""Environment variable of a node's processes: the path of the resolved configuration."""


def resolved_config(path: Path | str | None = None) -> Config:
    """Return the node's complete configuration, from the file in RAFTKV_RESOLVED. Raises ConfigError."""
    path = path or os.environ.get(RESOLVED)
    if not path:
        raise ConfigError(
            f"{RESOLVED} is not set: start this process through `raftkv serve`, or set it to the path "
            "of the resolved configuration"
        )
    try:
        return Config.from_json(Path(path).read_bytes())
    except (OSError, msgspec.MsgspecError) as error:
        raise ConfigError(
            f"the resolved configuration {path} cannot be read: {error}; `raftkv serve` writes it"
        ) from error


def own_config() -> Config | None:
    """Like `resolved_config`, but None in a process that belongs to no node, such as a test's."""
    return resolved_config() if os.environ.get(RESOLVED) else None
