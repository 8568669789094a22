"""A raftkv.toml as flat options, which can be compared and merged, and written back without losing comments."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any, Final

import msgspec
import tomlkit
from tomlkit.exceptions import TOMLKitError

from raftkv_core._util.masking import MASK, is_secret, mask_secrets
from raftkv_core._util.text_files import decode_text
from raftkv_core.errors import ConfigError

__all__ = [
    "ETC",
    "PLUGIN_FILES",
    "ZONE",
    "Key",
    "Options",
    "describe",
    "differing",
    "dump",
    "edit",
    "holds_secret",
    "is_founding",
    "is_local",
    "named_files",
    "parse",
    "reorder",
    "reordered_tables",
]

Key = tuple[str, ...]
Options = dict[Key, Any]
"""Values by path. Files in `ETC` have relative names."""

ZONE: Final = ("node", "zone")
ETC: Final = "/etc/raftkv/"
PLUGIN_FILES: Final = ("plugins", "files")


def parse(content: bytes, name: object) -> Options:
    """Parse TOML into flat options. Raises ConfigError with a message that has the file's `name`."""
    try:
        return dict(_flatten(msgspec.toml.decode(decode_text(content, name)), ()))
    except msgspec.DecodeError as error:
        raise ConfigError(f"{name} is not valid TOML: {error}") from None


def edit(content: bytes, changes: Options) -> bytes:
    """Return the TOML `content` with `changes` applied and comments preserved. None removes an option."""
    wanted = {key: value for key, value in (parse(content, "") | changes).items() if value is not None}
    edited = content
    with suppress(TOMLKitError, ConfigError, TypeError, ValueError):
        for key, value in changes.items():
            edited = _edit_in_place(edited, key, value)
        if parse(edited, "") == wanted:
            return edited
    # tomlkit misplaces some values among dotted keys and scattered tables. Then the file gets a plain layout.
    comments = (line + b"\n" for line in content.splitlines() if line.lstrip().startswith(b"#"))
    return b"".join(comments) + dump(wanted)


def dump(options: Options) -> bytes:
    """Render flat options as the content of a TOML file, with a header for each table."""
    tables: dict[Key, str] = {(): ""}
    for key, value in options.items():
        before = tables[key[:-1]] if key[:-1] in tables else f"\n[{_name(key[:-1])}]\n"
        tables[key[:-1]] = f"{before}{_name(key[-1:])} = {_text(value)}\n"
    return "".join(tables.values()).encode()


def differing(old: Options, new: Options) -> Options:
    """Return the options that differ between `old` and `new`, with their new values; None for a removed option."""
    return {key: new.get(key) for key in {**old, **new} if _ordered(old.get(key)) != _ordered(new.get(key))}


def reordered_tables(old: Options, new: Options) -> list[Key]:
    """Return the tables in plugin options whose common entries were reordered.

    Order can matter: in an authentication plugin's `names`, the first match wins.
    """
    tables = dict.fromkeys(key[:-1] for key in new if len(key) > 3)
    return [table for table in tables if _entries(old, table, new) != _entries(new, table, old)]


def reorder(content: bytes, model: Options) -> bytes:
    """Return `content` with the tables in plugin options ordered as in `model`.

    Entries missing from `model` keep their positions.
    """
    options = parse(content, "")
    for table in reordered_tables(options, model):
        common = iter(_entries(model, table, options))
        keys = _entries(options, table, options)
        wanted = [next(common) if key in model else key for key in keys]
        without_entries = edit(content, dict.fromkeys(keys))
        content = edit(without_entries, {key: options[key] for key in wanted})
    return content


def _entries(options: Options, table: Key, among: Options) -> list[Key]:
    return [key for key in options if key[:-1] == table and key in among]


def _ordered(value: Any) -> Any:
    """Convert a value so that comparisons also detect reordered entries in tables nested within an array of
    tables.
    """
    if isinstance(value, dict):
        return {name: [*each.items()] if isinstance(each, dict) else _ordered(each) for name, each in value.items()}
    return [*map(_ordered, value)] if isinstance(value, list) else value


def describe(key: Key, value: Any) -> str:
    if value is None:
        return f"no {'.'.join(key)}"
    # From the third part on, the key names a plugin's option and the tables within it.
    for name in key[2:]:
        value = mask_secrets(value, name)
    return f"{'.'.join(key)} = {MASK if holds_secret(key, value) else _text(value)}"


def holds_secret(key: Key, value: Any) -> bool:
    return any(is_secret(part) for path, _value in _all_options({key: value}) for part in path)


def is_founding(key: Key) -> bool:
    """Return whether an option is only for a cluster's initial members: `node.bootstrap` or `cluster.members`."""
    return key[:2] in [("node", "bootstrap"), ("cluster", "members")]


def is_local(key: Key) -> bool:
    """Return whether an option is node-specific: identity, data directory, addresses or bootstrap settings."""
    return (
        is_founding(key) or key in [("node", "id"), ("node", "data_dir")] or key[-1].endswith(("bind", "advertise"))
    )


def named_files(options: Options) -> list[str]:
    """Return the files that the node reads from its configuration's folder."""
    names = [value for key, value in _all_options(options) if key[-1].endswith("_file") and key[-1] != "audit_file"]
    paths = [PurePosixPath(name) for name in (*names, *options.get(PLUGIN_FILES, ())) if isinstance(name, str)]
    return sorted({str(path) for path in paths if path.parts and {"/", "..", "~"}.isdisjoint(path.parts)})


def _all_options(options: Options) -> Iterator[tuple[Key, Any]]:
    """Yield (key, value) for each option, and recursively for the options inside TOML arrays of tables."""
    for key, value in options.items():
        yield key, value
        if not isinstance(value, list):
            continue
        for item in value:
            if isinstance(item, dict):
                yield from _all_options(dict(_flatten(item, key)))


def _name(key: Key) -> str:
    return ".".join(tomlkit.key(part).as_string() for part in key)


def _text(value: Any) -> str:
    # Inside an array, tomlkit writes tables inline.
    line = tomlkit.array()
    line.append(value)
    return line.as_string()[1:-1]


def _edit_in_place(content: bytes, key: Key, value: Any) -> bytes:
    """Set one option of a TOML file, or remove it if `value` is None. Comments and layout are kept."""
    document = tomlkit.parse(content)
    tables = _find_existing_tables(document, key)
    if value is None:
        _remove_option(tables, key)
    else:
        first_missing, *further_missing = key[len(tables) - 1 :]
        for name in reversed(further_missing):
            value = {name: value}
        tables[-1][first_missing] = value
    return tomlkit.dumps(document).encode()


def _find_existing_tables(document: Any, key: Key) -> list[Any]:
    """Return the document and the nested tables on the way to an option, as far as they exist."""
    tables = [document]
    for name in key[:-1]:
        if name not in tables[-1]:
            break
        tables.append(tables[-1][name])
    return tables


def _remove_option(tables: list[Any], key: Key) -> None:
    """Remove an option and the tables that it leaves empty, as that of an uninstalled plugin would be rejected."""
    for table, name in reversed([*zip(tables, key, strict=False)]):
        table.pop(name, None)
        if table:
            break


def _flatten(table: Mapping[str, Any], path: Key) -> Iterator[tuple[Key, Any]]:
    """Yield each option of a parsed TOML table by its full key, with file names made relative to /etc/raftkv."""
    for name, value in table.items():
        key = (*path, name)
        # `plugins = […]` is short for `plugins.files`.
        names_plugins = key in (PLUGIN_FILES, ("plugins",))
        if isinstance(value, dict):
            yield from _flatten(value, key)
        elif names_plugins and isinstance(value, list):
            yield PLUGIN_FILES, [str(each).removeprefix(ETC).removeprefix("./") for each in value]
        else:
            yield key, _relative(name, value)


def _relative(name: str, value: Any) -> Any:
    """Strip the configuration directory from the file names in an option's value."""
    if isinstance(value, list):
        return [_relative("", each) for each in value]
    if isinstance(value, dict):
        return {key: _relative(key, each) for key, each in value.items()}
    return value.removeprefix(ETC) if name.endswith("_file") and isinstance(value, str) else value
