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
from raftkv_core.registry import PluginRow, Registry

__all__ = ["Loader", "choose_plugins", "settings_of"]

_ALL_SECTIONS = {**SECTIONS, **PLUGIN_SECTIONS}
_UNKNOWN_KIND = "plugin"
"""The kind that the registry lists for a plugin that it could not import."""


def choose_plugins(path: Path | None, environ: Mapping[str, str], registry: Registry) -> None:
    """Apply only the `[plugins]` table to the registry, even if the rest of the configuration is invalid."""
    Loader(path, environ, {}, registry).choose_plugins()


class Loader:
    """Merges the file, the environment and command-line options into a `Config`. Single use."""

    def __init__(
        self, path: Path | None, environ: Mapping[str, str], options: Mapping[str, Any], registry: Registry
    ) -> None:
        self._file = File(path) if path is not None else None
        self._environment = Environment(environ, _ALL_SECTIONS)
        self._options = options
        self._registry = registry
        self._base = self._file.base if self._file else Path.cwd()
        self._given: dict[KeyPath, Given] = {}
        self._origins: dict[str, str] = {}
        self._warnings: list[str] = []
        self._refuse_unknown_sections()

    def _refuse_unknown_sections(self) -> None:
        """Raise ConfigError if the file or a command-line option names a top-level table that does not exist."""
        file_sections = self._file.table if self._file else {}
        for section in file_sections:
            if section not in _ALL_SECTIONS:
                raise ConfigError(
                    f"{self._locate((section,))}: unknown table {section}; {choices(section, _ALL_SECTIONS)}"
                )

        for option in self._options:
            section = option.split(".")[0]
            if section not in _ALL_SECTIONS:
                raise ConfigError(f"option {option} is not known; {choices(option, _ALL_SECTIONS)}")

    def choose_plugins(self) -> dict[str, list[str]]:
        """Apply `[plugins]` to the registry, and return it as fields of `Config`."""
        self._collect_given_values("plugins", tree_of(SECTIONS["plugins"]))
        table = self._read_table(("plugins",), SECTIONS["plugins"])
        given = self._given.get(("plugins", "files"))
        base = given.base if given else self._base
        files = [os.path.normpath(base / Path(file).expanduser()) for file in table["files"]]
        self._registry.add_files(files)
        self._registry.disable(table["disabled"])
        return {"disabled": table["disabled"], "plugin_files": files}

    def load(self) -> Resolution:
        """Read the core's tables, select the plugins and read theirs, then check the whole configuration."""
        tables = self._read_core_tables()
        node = tables["node"]
        if node["auto_join"] and self._origins["node.id"] == "default":
            node["id"] = find_node_id(Path(node["data_dir"]), node["raft_advertise"] or node["raft_bind"])

        plugins = self.choose_plugins()
        self._refuse_broken_plugin_files(plugins["plugin_files"])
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
        self._warnings += check_config(config, self._registry, self._where, self._base)
        return Resolution(config, self._origins, self._warnings)

    def _read_core_tables(self) -> dict[str, Any]:
        """Validate and return the core's own tables, except `[plugins]`, which `choose_plugins` reads."""
        tables: dict[str, Any] = {}
        for section, schema in SECTIONS.items():
            if section == "plugins":
                continue
            self._collect_given_values(section, tree_of(schema))
            if section == "security":
                self._resolve_audit_file(Path(tables["node"]["data_dir"]))
            tables[section] = self._read_table((section,), schema)
        return tables

    def _refuse_broken_plugin_files(self, plugin_files: list[str]) -> None:
        """Raise PluginError if a listed file is broken. An installed plugin may be broken, as it may go unused."""
        for row in self._registry.rows:
            if row.status == "broken" and row.distribution in plugin_files:
                raise PluginError(f"{self._locate(('plugins', 'files'))}: plugin {row.distribution}: {row.reason}")

    def _resolve_audit_file(self, data_dir: Path) -> None:
        """Make a relative `audit_file` relative to the data directory, if it would be on a read-only file system.

        Relative paths normally start at the configuration file, whose directory is read-only under systemd.
        """
        given = self._given.get(("security", "audit_file"))
        if not system.IS_LINUX or given is None:
            return
        audit_file = _convert(given)
        if not audit_file:
            return

        # If the directory is missing, the node reports that when it opens the file.
        with suppress(OSError):
            file_or_directory = audit_file if Path(audit_file).exists() else Path(audit_file).parent
            is_read_only = os.statvfs(file_or_directory).f_flag & os.ST_RDONLY
            if is_read_only:
                self._given[given.path] = given._replace(base=data_dir)

    def _collect_given_values(self, section: str, tree: Tree) -> None:
        """Record the values that are set in one section. A later source overrides an earlier one."""
        if self._file:
            self._given.update((given.path, given) for given in self._file.values(section, tree))
        for source in (
            self._environment.values(section, tree),
            option_values(self._options, section, tree),
        ):
            self._given.update((given.path, given) for given in source)

    def _read_table(self, prefix: KeyPath, schema: type[msgspec.Struct]) -> dict[str, Any]:
        """Validate the configuration table at `prefix`, and return it as plain values with defaults filled in.

        Also records where each value was set.
        """
        values: dict[str, Any] = {}
        for key_path, field in leaves(schema, prefix):
            given = self._given.get(key_path)
            self._origins[".".join(key_path)] = given.origin if given else "default"
            key_in_table = key_path[len(prefix) :]
            if given is not None:
                _set_nested(values, key_in_table, _convert(given))
            elif field.is_path and isinstance(field.default, str | Path) and field.default:
                # msgspec fills in the other defaults, but would leave a default path relative.
                _set_nested(values, key_in_table, with_absolute_paths(field, field.default, self._base))

        try:
            plain: dict[str, Any] = to_plain(to_typed(values, schema))
        except msgspec.ValidationError as error:
            raise ConfigError(f"{self._locate(prefix)}: [{'.'.join(prefix)}]: {error}") from None
        return plain

    def _select(self, kind: str) -> list[Selected]:
        """Return the plugins of a kind, such as "storage", that its key `use` selects, each with its settings.

        The tables of the other installed plugins are only validated.
        """
        allowed_keys = self._plugin_tree(kind)
        self._collect_given_values(kind, allowed_keys)
        use = self._given.get((kind, "use"))
        selected_names = self._read_selected_names(kind, use)

        selected = []
        for name in selected_names:
            try:
                plugin = self._registry.plugin(kind, name)
                # This call only checks that the plugin's schema is readable.
                settings_of(plugin)
            except PluginError as error:
                raise PluginError(f"{use.origin}: {error}" if use else str(error)) from None
            selected.append(Selected(name=name, settings=self._read_table((kind, name), plugin.settings)))

        for name in self._registry.names(kind):
            if name not in selected_names and allowed_keys[name] is not None:
                self._check_unused_table(kind, name)

        return selected

    def _read_selected_names(self, kind: str, use: Given | None) -> list[str]:
        """Return the plugin names in the key `use` of the table `kind`, or the defaults if `use` is not set."""
        self._origins[f"{kind}.use"] = use.origin if use else "default"
        if use is None:
            defaults = self._registry.defaults(kind)
            if defaults == ["memory"]:
                self._warn_if_lmdb_is_unusable()
            return defaults

        name_or_names = _convert(use)
        names: list[str] = [name_or_names] if isinstance(name_or_names, str) else name_or_names
        for name in names:
            if names.count(name) > 1:
                raise ConfigError(f"{use.origin}: {kind}.use names {name!r} twice; once is enough")
        return names

    def _warn_if_lmdb_is_unusable(self) -> None:
        lmdb = self._registry.find("storage", "lmdb")
        if lmdb is not None and lmdb.status != "disabled":
            self._warnings.append(f"storage 'lmdb' is unusable, so memory is used instead: {lmdb.reason}")

    def _check_unused_table(self, kind: str, name: str) -> None:
        """Validate any values set for a plugin that is not selected, without recording their origins."""
        if any(path[:2] == (kind, name) for path in self._given):
            origins = dict(self._origins)
            self._read_table((kind, name), self._registry.plugin(kind, name).settings)
            self._origins = origins

    def _plugin_tree(self, kind: str) -> Tree:
        """Return the keys allowed in a configuration table such as `[storage]`, with a subtable for each plugin.

        An unusable plugin's subtable is None, so that leftover settings cause only a warning.
        Raises PluginError if an unknown plugin is configured.
        """
        allowed_keys = tree_of(PLUGIN_SECTIONS[kind])
        file_table = self._file.table.get(kind, {}) if self._file else {}
        environment_tables = self._environment.tables(kind)
        for row in self._candidate_plugins(kind):
            if row.name in allowed_keys:
                # A better candidate has the same name.
                continue
            subtable, why_unusable = self._load_subtable(kind, row)
            allowed_keys[row.name] = subtable
            if subtable is None and (row.name in file_table or row.name in environment_tables):
                self._warnings.append(f"[{kind}.{row.name}] is ignored: {row.distribution}: {why_unusable}")

        self._refuse_unknown_plugins(kind, allowed_keys, file_table, environment_tables)
        return allowed_keys

    def _candidate_plugins(self, kind: str) -> list[PluginRow]:
        """Return the plugins that may be of `kind`, best first, so that a broken one cannot hide its namesake."""
        candidates = [row for row in self._registry.rows if row.kind in {kind, _UNKNOWN_KIND}]
        return sorted(candidates, key=lambda row: (row.kind == _UNKNOWN_KIND, row.status != "ok"))

    def _load_subtable(self, kind: str, row: PluginRow) -> tuple[Tree | None, str]:
        """Return a plugin's allowed keys, or None and the reason why the plugin is unusable."""
        if row.status != "ok":
            return None, row.reason
        try:
            return settings_of(self._registry.plugin(kind, row.name)), ""
        except PluginError as error:
            return None, str(error)

    def _refuse_unknown_plugins(
        self, kind: str, allowed_keys: Tree, file_table: Any, environment_tables: Mapping[str, str]
    ) -> None:
        """Raise PluginError if the file or the environment has a table for a plugin that is not installed.

        `environment_tables` maps each table that the environment sets to one variable that sets it.
        """
        if isinstance(file_table, dict):
            for name, value in file_table.items():
                is_subtable = isinstance(value, dict)
                if is_subtable and name not in allowed_keys:
                    location = self._locate((kind, name))
                    raise PluginError(f"{location}: [{kind}.{name}]: {self._registry.unknown(kind, name)}")

        # Names are compared as variables, which lose their case and their dashes.
        allowed_variables = {variable((key,)) for key in allowed_keys}
        for name, variable_name in environment_tables.items():
            if variable((name,)) not in allowed_variables:
                raise PluginError(f"environment {variable_name}: {self._registry.unknown(kind, name)}")

    def _locate(self, path: KeyPath) -> str:
        """Return where a key or table was set, such as `FILE:12`, to begin an error message."""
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


def _set_nested(table: dict[str, Any], path: KeyPath, value: Any) -> None:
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
