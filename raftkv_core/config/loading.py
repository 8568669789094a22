"""Resolves file, environment and options into one `Config` (see `config.load_config`).

The order matters. First come the core's tables, because `[plugins]` decides which plugins are imported. Then each
plugin's own schema reads its table. Finally, the whole configuration is checked.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from raftkv_core import system
from raftkv_core._util.schema import choices, convert_value, leaves, to_plain, to_typed, with_absolute_paths
from raftkv_core.config import EXTENSION_KINDS, PLUGIN_SECTIONS, SECTIONS, Config, Resolution, Selected
from raftkv_core.config.checks import check_config
from raftkv_core.config.node_id import find_node_id
from raftkv_core.config.sources import (
    Environment,
    File,
    Given,
    KeyPath,
    Tree,
    option_values,
    refuse,
    tree_of,
    variable,
)
from raftkv_core.errors import ConfigError, PluginError
from raftkv_core.registry import Registry

__all__ = ["Loader", "choose_plugins", "settings_of"]


def choose_plugins(path: Path | None, environ: Mapping[str, str], registry: Registry) -> None:
    """Apply only the `[plugins]` table to the registry, even if the rest of the configuration is invalid."""
    Loader(path, environ, {}, registry).choose_plugins()


class Loader:
    """Merges the file, the environment and command-line options into a `Config`. Single use."""

    def __init__(
        self, path: Path | None, environ: Mapping[str, str], options: Mapping[str, Any], registry: Registry
    ) -> None:
        sections = {**SECTIONS, **PLUGIN_SECTIONS}
        self._file = File(path) if path is not None else None
        self._environment = Environment(environ, sections)
        self._options = options
        self._registry = registry
        self._base = self._file.base if self._file else Path.cwd()
        self._given: dict[KeyPath, Given] = {}
        self._origins: dict[str, str] = {}
        self._warnings: list[str] = []
        for section in self._file.table if self._file else ():
            if section not in sections:
                raise ConfigError(f"{self._at((section,))}: unknown table {section}; {choices(section, sections)}")

        for option in options:
            if option.split(".")[0] not in sections:
                raise ConfigError(f"option {option} is not known; {choices(option, sections)}")

    def choose_plugins(self) -> dict[str, list[str]]:
        """Apply `[plugins]` to the registry, and return it as fields of `Config`."""
        self._collect("plugins", tree_of(SECTIONS["plugins"]))
        table = self._table(("plugins",), SECTIONS["plugins"])
        given = self._given.get(("plugins", "files"))
        base = given.base if given else self._base
        files = [os.path.normpath(base / Path(file).expanduser()) for file in table["files"]]
        self._registry.add_files(files)
        self._registry.disable(table["disabled"])
        return {"disabled": table["disabled"], "plugin_files": files}

    def load(self) -> Resolution:
        """Read the core's tables, select the plugins and read theirs, then check the whole configuration."""
        tables: dict[str, Any] = {}
        for section, schema in SECTIONS.items():
            if section != "plugins":
                self._collect(section, tree_of(schema))
                if section == "security":
                    self._resolve_audit_file(Path(tables["node"]["data_dir"]))
                tables[section] = self._table((section,), schema)

        node = tables["node"]
        if node["auto_join"] and self._origins["node.id"] == "default":
            node["id"] = find_node_id(Path(node["data_dir"]), node["raft_advertise"] or node["raft_bind"])

        plugins = self.choose_plugins()
        for row in self._registry.rows:  # a broken file is an error; an installed plugin may go unused
            if row.status == "broken" and row.distribution in plugins["plugin_files"]:
                raise PluginError(f"{self._at(('plugins', 'files'))}: plugin {row.distribution}: {row.reason}")

        self._warnings += [
            f"[plugins] disabled names {name!r}, which is not installed" for name in self._registry.unknown_disabled
        ]

        [storage] = self._select("storage")
        [consensus] = self._select("consensus")
        transports = self._select("transport")
        extensions = {kind: self._select(kind) for kind in EXTENSION_KINDS}
        tables["extensions"] = {kind: selected for kind, selected in extensions.items() if selected}

        chosen = {"storage": storage, "consensus": consensus, "transports": transports, **plugins}
        config = msgspec.convert({**tables, **chosen}, Config)
        self._warnings += check_config(config, self._registry, self._where)
        return Resolution(config, self._origins, self._warnings)

    def _resolve_audit_file(self, data_dir: Path) -> None:
        """Resolve a relative `audit_file` against the data directory if it would land on a read-only file system.

        That is the case under systemd.
        """
        given = self._given.get(("security", "audit_file"))
        if not system.IS_LINUX or given is None:
            return
        path = _convert(given)
        if not path:
            return

        with suppress(OSError):  # the node reports a missing directory
            existing = path if Path(path).exists() else Path(path).parent
            if os.statvfs(existing).f_flag & os.ST_RDONLY:
                self._given[given.path] = given._replace(base=data_dir)

    def _collect(self, section: str, tree: Tree) -> None:
        """Record the values that are set in one section. A later source overrides an earlier one."""
        if self._file:
            self._given.update((given.path, given) for given in self._file.values(section, tree))
        for source in (
            self._environment.values(section, tree),
            option_values(self._options, section, tree),
        ):
            self._given.update((given.path, given) for given in source)

    def _table(self, prefix: KeyPath, schema: type[msgspec.Struct]) -> dict[str, Any]:
        """Validate the configuration table at `prefix`, and return it as plain values with defaults filled in.

        Also records where each value was set.
        """
        values: dict[str, Any] = {}
        for path, field in leaves(schema, prefix):
            given = self._given.get(path)
            self._origins[".".join(path)] = given.origin if given else "default"
            if given is not None:
                _put(values, path[len(prefix) :], _convert(given))
            elif field.is_path and isinstance(field.default, str | Path) and field.default:
                _put(values, path[len(prefix) :], with_absolute_paths(field, field.default, self._base))

        try:
            plain: dict[str, Any] = to_plain(to_typed(values, schema))
        except msgspec.ValidationError as error:
            raise ConfigError(f"{self._at(prefix)}: [{'.'.join(prefix)}]: {error}") from None
        return plain

    def _select(self, kind: str) -> list[Selected]:
        """Return the chosen plugins of a kind with their settings. The tables of the others are only validated."""
        tree = self._plugin_tree(kind)
        self._collect(kind, tree)
        given = self._given.get((kind, "use"))
        self._origins[f"{kind}.use"] = given.origin if given else "default"
        chosen = _convert(given) if given else self._registry.defaults(kind)
        if not given and chosen == ["memory"]:
            row = self._registry.find(kind, "lmdb")
            if row is not None and row.status != "disabled":
                self._warnings.append(f"storage 'lmdb' is unusable, so memory is used instead: {row.reason}")

        names: list[str] = [chosen] if isinstance(chosen, str) else chosen
        for name in names:
            if names.count(name) > 1:
                raise ConfigError(f"{self._at((kind, 'use'))}: {kind}.use names {name!r} twice; once is enough")

        selected = []
        for name in names:
            try:
                plugin = self._registry.plugin(kind, name)
                settings_of(plugin)
            except PluginError as error:
                raise PluginError(f"{given.origin}: {error}" if given else str(error)) from None
            selected.append(Selected(name=name, settings=self._table((kind, name), plugin.settings)))

        for name in self._registry.names(kind):
            if name not in names and tree[name] is not None:
                self._check_unused_table(kind, name)

        return selected

    def _check_unused_table(self, kind: str, name: str) -> None:
        """Validate any values set for a plugin that is not selected, without recording their origins."""
        if any(path[:2] == (kind, name) for path in self._given):
            origins = dict(self._origins)
            self._table((kind, name), self._registry.plugin(kind, name).settings)
            self._origins = origins

    def _plugin_tree(self, kind: str) -> Tree:
        """Return the known keys of a table such as `[storage]`; None stands for an unusable plugin's table.

        Warns if an unusable plugin is configured, and raises PluginError if an unknown one is.
        """
        tree = tree_of(PLUGIN_SECTIONS[kind])
        in_file = self._file.table.get(kind, {}) if self._file else {}
        in_environment = self._environment.tables(kind)
        # The first row with a name counts, so rows of a known kind and usable rows come first.
        for row in sorted(self._registry.rows, key=lambda row: (row.kind == "plugin", row.status != "ok")):
            if row.kind not in {kind, "plugin"} or row.name in tree:
                continue
            reason = row.reason
            if row.status == "ok":
                try:
                    tree[row.name] = settings_of(self._registry.plugin(kind, row.name))
                    continue
                except PluginError as error:
                    reason = str(error)

            tree[row.name] = None
            if row.name in in_file or row.name in in_environment:
                self._warnings.append(f"[{kind}.{row.name}] is ignored: {row.distribution}: {reason}")

        self._refuse_unknown_plugins(kind, tree, in_file, in_environment)
        return tree

    def _refuse_unknown_plugins(self, kind: str, tree: Tree, in_file: Any, in_environment: Mapping[str, str]) -> None:
        """Raise PluginError if the file or the environment has a table for a plugin that is not installed."""
        for name, value in in_file.items() if isinstance(in_file, dict) else ():
            if name not in tree and isinstance(value, dict):
                raise PluginError(f"{self._at((kind, name))}: [{kind}.{name}]: {self._registry.unknown(kind, name)}")

        for name, source in in_environment.items():
            if not any(variable((key,)) == variable((name,)) for key in tree):
                raise PluginError(f"environment {source}: {self._registry.unknown(kind, name)}")

    def _at(self, path: KeyPath) -> str:
        given = self._given.get(path)
        if given is not None:
            return given.origin
        return self._file.at(path) if self._file else "configuration"

    def _where(self, key: str) -> str:
        """Return where the option `key` was set, such as ` (FILE:12)`, for error messages; "" for a default."""
        origin = self._origins.get(key, "default")
        return "" if origin == "default" else f" ({origin})"


def _convert(given: Given) -> Any:
    try:
        return convert_value(given.field, given.value, text=given.text, base=given.base)
    except ValueError as error:
        raise refuse(given, error) from None


def _put(table: dict[str, Any], path: KeyPath, value: Any) -> None:
    for key in path[:-1]:
        table = table.setdefault(key, {})
    table[path[-1]] = value


def settings_of(plugin: Any) -> Tree:
    """Return the keys of a plugin's settings. Raise PluginError if its schema is unreadable."""
    try:
        return tree_of(plugin.settings)
    except Exception as error:
        schema = plugin.settings.__name__
        raise PluginError(
            f"{plugin.kind} {plugin.name!r} is unusable: its settings schema cannot be read ({schema}: "
            f"{type(error).__name__}: {error})"
        ) from error
