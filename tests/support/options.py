"""A node's configuration as data: `{"log.keep_entries": 0}`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftkv_ops.init.toml_editing import dump, parse
from raftkv_testing.deployment import Deployment

__all__ = ["Options", "both_transports", "section", "set_options"]

Options = Mapping[str, Any]
"""Values by dotted name. None removes an option, or a whole section."""


def section(name: str, /, **values: Any) -> dict[str, Any]:
    """Return options of one section: `section("log", sync=False)` is `{"log.sync": False}`."""
    return {f"{name}.{key}": value for key, value in values.items()}


def both_transports(**values: Any) -> dict[str, Any]:
    """Return the same options for the HTTP API and for etcd's port."""
    return section("transport.http", **values) | section("transport.etcd", **values)


def set_options(node: Deployment, options: Options) -> None:
    """Change these options in the node's file, and keep the others."""
    values = parse(node.config.read_bytes(), node.config)
    for name, value in options.items():
        path = tuple(name.split("."))
        values = {key: kept for key, kept in values.items() if key[: len(path)] != path}
        if value is not None:
            values[path] = str(value) if isinstance(value, Path) else value
    node.config.write_bytes(dump(values))
