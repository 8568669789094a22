"""Gives the supervisor's child processes access to the node's resolved configuration and plugins."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec

from raftkv_core.config import Config
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_core.registry.single_file_plugins import files_in_environment

__all__ = ["RESOLVED", "keep_registry", "node_registry", "own_config", "resolved_config"]

RESOLVED: Final = "RAFTKV_RESOLVED"
"""Environment variable of a node's processes: the path of the resolved configuration."""

_kept: Final[dict[tuple[frozenset[str], frozenset[str]], Registry]] = {}
"""Cached registries by disabled plugins and plugin files, because the nodes of `raftkv up` may differ."""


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
    """Return the configuration of the node that this process belongs to; None if there is none, as in a test."""
    return resolved_config() if os.environ.get(RESOLVED) else None


def keep_registry(config: Config) -> Registry:
    """Discover a node's plugins and cache the registry for forked children, which saves each 3 MiB."""
    key = frozenset(config.disabled), frozenset(config.plugin_files)
    if key not in _kept:
        _kept[key] = Registry.discover(config.disabled)
        _kept[key].add_files(config.plugin_files)
    return _kept[key]


def node_registry(disabled: Collection[str]) -> Registry:
    """Return the node's plugin registry: the one cached before the fork, or else a newly discovered one."""
    return _kept.get((frozenset(disabled), frozenset(files_in_environment()))) or Registry.discover(disabled)
