"""Configuration as TOML text: new files that explain every key, and the resolved configuration.

Both are generated from the schemas, so they are always up to date.

    print(render(registry, {"cluster.id": "…", "storage.use": "lmdb", "node.data_dir": "data"}, title="…"))

`values`, by dotted key, are written as set; all other keys appear as comments with their defaults.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

import msgspec

from raftkv_core._util.masking import mask_secrets
from raftkv_core._util.schema import Field, choices, convert_value, fields, hint, size_text, to_plain
from raftkv_core.config import EXTENSION_KINDS, PLUGIN_SECTIONS, SECTIONS, Config, Resolution
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry

__all__ = [
    "SECRET_FILE",
    "as_tables",
    "consensus_engines",
    "default_of",
    "fresh_cluster_id",
    "render",
    "show",
    "toml_value",
]

_WIDTH = 100
_ORDER = ("cluster", "node", *PLUGIN_SECTIONS, "log", "limits", "security", "logging", "plugins")
SECRET_FILE = "cluster.secret"  # noqa: S105 - the name of its file


def consensus_engines(registry: Registry, capability: str = "replicated") -> list[str]:
    """Return the installed engines that have a capability with their default settings."""
    return [
        row.name
        for row in registry.rows
        if row.kind == "consensus" and row.status == "ok" and capability in row.capabilities
    ]


def fresh_cluster_id() -> str:
    """Return an id for a new cluster: 32 hex digits."""
    import uuid  # noqa: PLC0415  (only needed to create a cluster)

    return uuid.uuid4().hex


def render(registry: Registry, values: Mapping[str, Any], *, title: str = "") -> str:
    """Render a complete TOML configuration that sets `values` (by dotted key), and selects default plugins as needed.

    All other keys are commented out.
    Raises ConfigError for an unknown key or an invalid value, PluginError for an unusable plugin.
    """
    writer = _Writer(values)
    lines = list(_comment(title)) if title else []
    for section in _ORDER:
        if section in PLUGIN_SECTIONS:
            lines += _render_plugin_section(writer, registry, section)
        else:
            lines += writer.table((section,), SECTIONS[section])

    for key in values:
        if key not in writer.rendered_keys:
            raise ConfigError(f"{key} is not known; {choices(key, dict.fromkeys(writer.rendered_keys))}")
    return "\n".join(lines).strip() + "\n"


def _render_plugin_section(writer: _Writer, registry: Registry, kind: str) -> list[str]:
    """Render a table such as `[storage]`, and a subtable for each plugin that its `use` key or default selects."""
    use_key = f"{kind}.use"
    is_unused_optional_kind = kind in EXTENSION_KINDS and use_key not in writer.values
    if is_unused_optional_kind:
        # The header is commented out too, so that you can append the table to the file.
        return [re.sub(r"^\[", "# [", line) for line in writer.table((kind,), PLUGIN_SECTIONS[kind])]

    defaults = registry.defaults(kind)
    takes_one_plugin = kind in {"storage", "consensus"}
    selected = writer.values.setdefault(use_key, defaults[0] if takes_one_plugin else defaults)
    lines = list(writer.table((kind,), PLUGIN_SECTIONS[kind]))
    plugin_names = [selected] if isinstance(selected, str) else selected
    for name in plugin_names:
        lines += writer.table((kind, name), registry.plugin(kind, name).settings)
    return lines


def as_tables(config: Config) -> dict[str, Any]:
    """Return the resolved configuration in the shape of a file, with secrets masked."""
    tables = {section: msgspec.to_builtins(getattr(config, section)) for section in SECTIONS if section != "plugins"}
    tables["plugins"] = {"files": config.plugin_files, "disabled": config.disabled}
    for kind, chosen in (("storage", config.storage), ("consensus", config.consensus)):
        tables[kind] = {"use": chosen.name, chosen.name: mask_secrets(chosen.settings)}
    for kind, selected in {"transport": config.transports, **config.extensions}.items():
        settings = {each.name: mask_secrets(each.settings) for each in selected}
        tables[kind] = {"use": list(settings), **settings}
    return {section: tables[section] for section in _ORDER if section in tables}


def show(resolution: Resolution, *, origins: bool = False) -> str:
    """Return the resolved configuration as TOML; `origins` adds the origin of each value."""
    lines: list[str] = []
    for section, table in as_tables(resolution.config).items():
        lines += _show_table((section,), table, resolution.origins, origins)
    return "\n".join(lines).strip() + "\n"


def toml_value(value: Any) -> str:
    """Return one value in TOML syntax."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        # A JSON string is valid TOML, except that TOML also requires the DEL character to be escaped.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, Mapping):
        inner = ", ".join(f"{_key(key)} = {toml_value(item)}" for key, item in value.items())
        return f"{{ {inner} }}" if inner else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(toml_value(item) for item in value)}]"
    return repr(value)


class _Writer:
    """Renders configuration tables as commented TOML, and records the keys it has seen."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self.values = dict(values)
        self.rendered_keys: list[str] = []

    def table(self, path: tuple[str, ...], schema: type[msgspec.Struct]) -> Iterator[str]:
        """Yield the TOML lines of a table: its description, its header, its keys, and then its nested tables."""
        table_fields = fields(schema).values()
        is_empty_subtable = not table_fields and len(path) > 1
        if is_empty_subtable:
            return

        yield ""
        yield from _table_description(schema)
        yield _table_header(path)
        for field in table_fields:
            if field.table is None:
                yield from self._render_key(path, field)

        # In TOML, a key after a nested table's header would belong to that table.
        for field in table_fields:
            if field.table is not None:
                yield from self.table((*path, field.key), field.table)

    def _render_key(self, path: tuple[str, ...], field: Field) -> Iterator[str]:
        """Yield a key's description, then its value if one is set, or else its default as a comment."""
        name = ".".join((*path, field.key))
        self.rendered_keys.append(name)
        limits = hint(field)
        comment_parts = _sentence(field.description), f"({limits})" if limits else ""
        yield from _comment(" ".join(filter(None, comment_parts)))
        if name in self.values:
            yield f"{_key(field.key)} = {toml_value(_checked(name, field, self.values[name]))}"
        elif field.default is msgspec.NODEFAULT:
            yield f"# {_key(field.key)} =   (required)"
        else:
            yield f"# {_key(field.key)} = {toml_value(default_of(field))}"


def _table_description(schema: type[msgspec.Struct]) -> tuple[str, ...]:
    """Return the first line of a schema's docstring as comment lines, unless it only repeats a name."""
    docstring_lines = (schema.__doc__ or "").strip().splitlines()
    if not docstring_lines:
        return ()
    summary = docstring_lines[0]
    is_generated_by_msgspec = summary.startswith(schema.__name__)
    is_table_name = summary.startswith("`[")
    return () if is_generated_by_msgspec or is_table_name else _comment(summary)


def _table_header(path: tuple[str, ...]) -> str:
    return f"[{'.'.join(_key(part) for part in path)}]"


def _checked(name: str, field: Field, value: Any) -> Any:
    """Return `value` unchanged if it is valid for the configuration option `name`; otherwise raise ConfigError."""
    try:
        convert_value(field, value)
    except ValueError as error:
        raise ConfigError(f"{name} = {value!r}: {error}") from None
    return value


def default_of(field: Field) -> Any:
    """Return a default as a person would write it: sizes with their unit."""
    value = to_plain(field.default)
    if field.is_size and isinstance(value, int) and value >= 1024:
        return size_text(value)
    return "" if value is None else value


def _show_table(
    path: tuple[str, ...], table: Mapping[str, Any], origins: Mapping[str, str], with_origins: bool
) -> Iterator[str]:
    """Yield the TOML lines of a table, and then those of the tables inside it. Unset (None) values are left out.

    `origins` maps each setting's dotted name to where its value came from; `with_origins` adds that as a comment.
    """
    if not table:
        return
    subtable_keys = []
    yield ""
    yield _table_header(path)
    for key, value in table.items():
        dotted_name = ".".join((*path, key))
        is_setting = dotted_name in origins
        if isinstance(value, dict) and not is_setting:
            subtable_keys.append(key)
        elif value is not None:
            comment = f"  # {origins.get(dotted_name, '')}" if with_origins else ""
            yield f"{_key(key)} = {toml_value(value)}{comment}"

    for key in subtable_keys:
        yield from _show_table((*path, key), table[key], origins, with_origins)


@cache
def _comment(text: str) -> tuple[str, ...]:
    """Wrap text into TOML comment lines. The result is cached, as the files of all nodes have the same comments."""
    return tuple(f"# {part}".rstrip() for line in text.splitlines() for part in textwrap.wrap(line, _WIDTH) or [""])


def _sentence(text: str) -> str:
    """Turn a description, which may be a phrase, into a sentence."""
    text = text.strip()
    return text and text[0].upper() + text[1:] + ("" if text.endswith((".", ":")) else ".")


def _key(key: str) -> str:
    bare = key and all(letter.isascii() and (letter.isalnum() or letter in "-_") for letter in key)
    return key if bare else json.dumps(key, ensure_ascii=False)
