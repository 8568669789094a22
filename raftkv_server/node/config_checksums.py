"""Checksums of the options that all members must share, so that `raftkv doctor` can compare them without the
values.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import msgspec

from raftkv_core._util.masking import is_secret
from raftkv_core._util.schema import fields, map_paths
from raftkv_core.config import Config, Selected
from raftkv_core.hookspecs import Configurable, WriteCheckPlugin
from raftkv_core.registry import Registry
from raftkv_core.registry.loading import CORE
from raftkv_core.values import Finding
from raftkv_server.fsm.state import StateMachine

__all__ = ["shared_options", "unenforced_rules", "write_checks"]

_DIGITS: Final = 4
"""Hex digits per checksum: enough to notice a difference, too few to confirm a guessed password in a URL."""


def shared_options(config: Config, registry: Registry) -> dict[str, dict[str, str]]:
    """Return a checksum of each option, by table. A plugin's version counts as one of its options."""
    tables = {"security": msgspec.to_builtins(config.security), "limits": msgspec.to_builtins(config.limits)}
    for kind, plugins in {
        "consensus": [config.consensus],
        "transport": config.transports,
        **config.extensions,
    }.items():
        for each in plugins:
            tables[f"{kind}.{each.name}"] = {
                **_without_paths(registry, kind, each),
                "the version": _version(config, registry, kind, each.name),
            }

    return {name: dict(_checksums(table)) for name, table in tables.items()}


def _without_paths(registry: Registry, kind: str, selected: Selected) -> dict[str, Any]:
    """Return a plugin's options for comparison between members, with each `Path` replaced by True.

    Paths given as strings stay, so that checksums match those of the previous release.
    """
    settings = dict(selected.settings)
    row = registry.find(kind, selected.name)
    if row is not None and isinstance(row.descriptor, Configurable):
        for key, field in fields(row.descriptor.settings).items():
            if key in settings:
                settings[key] = map_paths(field, settings[key], bool, by_name=False)
    return settings


def _checksums(table: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each option's checksum, except for addresses and worker capacities, which depend on the machine.

    For secrets and paths, only their presence counts.
    """
    for key, value in table.items():
        if not key.endswith(("bind", "advertise", "connections_max", "streams_max")):
            is_hidden = is_secret(key) or key.endswith(("_file", "_dir"))
            yield key, _checksum(bool(value) if is_hidden else _without_secrets(value))[:_DIGITS]


def _version(config: Config, registry: Registry, kind: str, name: str) -> str | bytes:
    """Return a plugin's version: "" for a built-in plugin, and the source text for a single-file plugin."""
    row = registry.find(kind, name)
    if row is None or row.distribution == CORE:
        return ""
    for path in map(Path, config.plugin_files):
        if path.stem == row.entry_point:
            with suppress(FileNotFoundError):  # it has gone since it was loaded
                return path.read_bytes()
    return row.version


def write_checks(config: Config, registry: Registry) -> dict[str, str]:
    """Return the configured write-validation plugins, each with a checksum of its options."""
    found = {}
    for selected in config.extensions.get("write_check", ()):
        row = registry.find("write_check", selected.name)
        version = row.version if row is not None and row.distribution != CORE else ""
        settings = _without_paths(registry, "write_check", selected)
        found[selected.name] = _checksum([version, _without_secrets(settings)])[:8]
    return found


def unenforced_rules(config: Config, registry: Registry, machine: StateMachine) -> Iterator[Finding]:
    """Find stored validation rules whose plugin is installed but not enabled."""
    selected = {each.name for each in config.extensions.get("write_check", ())}
    for plugin in (row.descriptor for row in registry.rows if row.name not in selected):
        if isinstance(plugin, WriteCheckPlugin) and plugin.rules_prefix and machine.has_folder(plugin.rules_prefix):
            summary = f"the store has rules for the write check {plugin.name!r}, which this node does not enforce"
            remedy = (
                f"Add {plugin.name!r} to [write_check] use on all members, or delete the keys under "
                f"{plugin.rules_prefix.decode(errors='replace')}"
            )
            yield Finding("unenforced_rules", "warning", summary, remedy)


def _checksum(value: Any) -> str:
    return sha256(msgspec.json.encode(value, order="sorted")).hexdigest()


def _without_secrets(table: Any) -> Any:
    if not isinstance(table, dict):
        return table
    return {key: _without_secrets(value) for key, value in table.items() if not is_secret(key)}
