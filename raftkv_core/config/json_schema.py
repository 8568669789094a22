"""The configuration file as a JSON Schema, for completion and checks in editors."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec import inspect

from raftkv_core._util.schema import Field, fields, to_plain
from raftkv_core.config import PLUGIN_SECTIONS, SECTIONS
from raftkv_core.config.loading import settings_of
from raftkv_core.errors import PluginError
from raftkv_core.registry import Registry

__all__ = ["config_schema"]

_SIZE_TEXT: Final = {"type": "string", "pattern": r"^\s*-?\d+\s*(([KMGTPkmgtp][Ii]?)?[Bb])?\s*$"}

Schema = dict[str, Any]


def config_schema(registry: Registry) -> Schema:
    """Return the JSON Schema of the configuration file, including all usable plugins.

    No key is required: the environment may set it.
    """
    tables = {name: _describe_table(struct, f"#/properties/{name}") for name, struct in SECTIONS.items()}
    # `plugins = [...]` is short for `[plugins] files = [...]`.
    tables["plugins"] = {"anyOf": [tables["plugins"], tables["plugins"]["properties"]["files"]]}
    tables |= {kind: _describe_kind(kind, registry) for kind in PLUGIN_SECTIONS}
    return {
        # Draft 7 is the newest that TOML editors commonly read.
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "RaftKV node configuration",
        "type": "object",
        "properties": tables,
        "additionalProperties": False,
    }


def _describe_kind(kind: str, registry: Registry) -> Schema:
    """Return the schema of a table such as `[storage]`, with a table for each installed plugin."""
    table = _describe_table(PLUGIN_SECTIONS[kind], f"#/properties/{kind}")
    keys = table["properties"]
    names = sorted({row.name for row in registry.rows if row.kind == kind})
    for name in names:
        try:
            plugin = registry.plugin(kind, name)
            settings_of(plugin)
        except PluginError as error:
            # A node ignores the table of an unusable plugin, so any keys are allowed there.
            keys[name] = {"type": "object", "description": str(error)}
        else:
            keys[name] = _describe_table(plugin.settings, f"#/properties/{kind}/properties/{name}")

    if names:
        # `use` is either a list of names or a single name.
        one_name = keys["use"].get("items", keys["use"])
        one_name["enum"] = names
    return table


def _describe_table(struct: type[msgspec.Struct], pointer: str) -> Schema:
    """Return the JSON Schema of one table. `pointer` is the table's JSON Pointer in the whole schema."""
    keys = {key: _describe_key(field, f"{pointer}/properties/{key}") for key, field in fields(struct).items()}
    return {
        "type": "object",
        "description": (struct.__doc__ or "").strip().partition("\n")[0],
        "properties": keys,
        "additionalProperties": False,
    }


def _describe_key(field: Field, pointer: str) -> Schema:
    """Return the JSON Schema of one configuration key. `pointer` is the key's JSON Pointer in the whole schema."""
    if field.table is not None:
        return _describe_table(field.table, pointer)
    schema = _describe_type(field, pointer)
    if field.is_size:
        # A size may also be written as text, such as "64MiB".
        schema = {"anyOf": [schema, _SIZE_TEXT]}
    if field.description:
        schema["description"] = field.description
    if field.default not in (msgspec.NODEFAULT, None):
        schema["default"] = to_plain(field.default)
    return schema


def _describe_type(field: Field, pointer: str) -> Schema:
    """Return the JSON Schema of a key's type. Nested structs are defined in place, under `pointer`."""
    if isinstance(field.type, inspect.CustomType):
        return {"type": "string"}
    try:
        (schema,), definitions = msgspec.json.schema_components(
            [field.annotation],
            schema_hook=lambda _path_type: {"type": "string"},
            ref_template=pointer + "/definitions/{name}",
        )
    except TypeError:
        # msgspec cannot encode a `Path` as the default of an inner table, so allow any value.
        return {}

    _translate_patterns([schema, definitions])
    return {"allOf": [schema], "definitions": definitions} if definitions else schema


def _translate_patterns(part: Any) -> None:
    """Replace Python's anchors in each `pattern` of a JSON Schema, in place, with those of JavaScript's regexes."""
    if isinstance(part, dict):
        if isinstance(part.get("pattern"), str):
            part["pattern"] = part["pattern"].replace(r"\A", "^").replace(r"\Z", "$")
        _translate_patterns(list(part.values()))
    elif isinstance(part, list):
        for inner in part:
            _translate_patterns(inner)
