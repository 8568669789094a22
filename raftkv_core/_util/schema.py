"""Validates configuration tables against their msgspec schema; errors name the key and the expected value.

msgspec validates and converts. This module adds suggestions for misspelt keys, values as text (environment, options),
sizes with a unit, paths relative to the configuration file, and a list of all keys with their descriptions, which the
documentation and new files are generated from.

Conventions for the tables of the core and of plugins:

- an int named `…_bytes` or `…_size`, optionally followed by `_max` or `_min`, is a size: 67108864, "64MiB" or "64MB";
- a `Path`, or a str whose name ends in `_file` or `_dir`, is a path;
- a secret is never a value: the option ends in `_file` and names the file that contains it. If a plugin has a `token`
  or `password` anyway, its value is masked wherever configuration is shown (`masking.py`).
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import inspect

from raftkv_core._util.suggest import did_you_mean
from raftkv_core.errors import ConfigError

__all__ = [
    "Field",
    "convert_table",
    "convert_value",
    "expected",
    "fields",
    "hint",
    "leaves",
    "map_paths",
    "size_text",
    "to_plain",
    "to_typed",
    "with_absolute_paths",
]

_SIZE = re.compile(r"(?P<number>-?\d+)\s*((?P<unit>[KMGTP]i?)?B)?", re.IGNORECASE)
_SIZED = re.compile(r"(^|_)(bytes|size)(_max|_min)?$")
_POWER: Final = {"": 0, "k": 1, "m": 2, "g": 3, "t": 4, "p": 5}


@dataclass(frozen=True)
class Field:
    """One key of a schema, or one nested table (`table` is then its schema)."""

    key: str
    annotation: Any
    description: str = ""
    default: Any = msgspec.NODEFAULT
    table: type[msgspec.Struct] | None = None

    @cached_property
    def type(self) -> inspect.Type:
        return _unwrap_type(inspect.type_info(self.annotation))

    @property
    def is_size(self) -> bool:
        return bool(_SIZED.search(self.key)) and _is(self.type, inspect.IntType)

    @property
    def is_path(self) -> bool:
        return _is_path_type(self.type) or (self.key.endswith(("_file", "_dir")) and _is(self.type, inspect.StrType))


@cache
def fields(schema: type[msgspec.Struct]) -> Mapping[str, Field]:
    """Return the schema's fields in order, keyed by their names in the configuration file."""
    result = {}
    for info in msgspec.structs.fields(schema):
        kind = inspect.type_info(info.type)
        schema_extras = (kind.extra_json_schema or {}) if isinstance(kind, inspect.Metadata) else {}
        bare_type = _unwrap_type(kind)
        default = info.default
        if info.default_factory is not msgspec.NODEFAULT:
            default = info.default_factory()

        result[info.encode_name] = Field(
            key=info.encode_name,
            annotation=info.type,
            description=schema_extras.get("description", ""),
            default=default,
            table=bare_type.cls if isinstance(bare_type, inspect.StructType) else None,
        )

    return result


def leaves(schema: type[msgspec.Struct], prefix: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Field]]:
    """Yield every key that holds a value, with its path. Keys of nested tables come last."""
    nested = []
    for field in fields(schema).values():
        if field.table is None:
            yield (*prefix, field.key), field
        else:
            nested.append(field)
    for field in nested:
        assert field.table is not None
        yield from leaves(field.table, (*prefix, field.key))


def to_typed(value: Any, annotation: Any, *, strict: bool = True) -> Any:
    """Like `msgspec.convert`, with support for `Path`."""
    return msgspec.convert(value, annotation, strict=strict, dec_hook=_decode_path)


def to_plain(value: Any) -> Any:
    """Like `msgspec.to_builtins`, with support for `Path`."""
    return msgspec.to_builtins(value, enc_hook=os.fspath)


def _decode_path(kind: type, value: Any) -> Path:
    if kind is not Path:
        raise TypeError(f"a configuration option cannot have the type {kind.__name__}")
    if value == "":  # `Path` would turn it into the current directory
        raise ValueError("a path cannot be empty")
    return Path(value)


def _is_path_type(kind: inspect.Type) -> bool:
    return isinstance(kind, inspect.CustomType) and kind.cls is Path


def convert_table(schema: type[msgspec.Struct], table: Mapping[str, Any], where: str) -> Any:
    """Convert plain values to an instance of `schema`. `where` names the table in errors: `storage.lmdb`."""
    for key in table:
        if key not in schema.__struct_encode_fields__:
            raise ConfigError(f"{where}.{key} is not known; {choices(key, fields(schema))}")
    try:
        return to_typed(dict(table), schema)
    except msgspec.ValidationError as error:
        raise ConfigError(f"[{where}]: {error}") from None


def choices(key: str, known: Mapping[str, Any]) -> str:
    """Return the suffix of an error message about an unknown key: the valid keys and a suggestion."""
    return f"expected one of: {', '.join(known) or 'nothing'}.{did_you_mean(key, known)}"


def convert_value(field: Field, value: Any, *, text: bool = False, base: Path | None = None) -> Any:
    """Validate one option and convert it to TOML/JSON-compatible data.

    Raises ValueError describing the valid values.

    text: the value comes from the environment or an option, where everything is a string. base: the directory that
    relative paths start from.
    """
    kind = field.type
    if field.is_size and isinstance(value, str):
        value = _size(field, value)
    elif text and isinstance(value, str):
        value = _split(kind, value)

    try:
        value = to_plain(to_typed(value, field.annotation, strict=not text))
    except msgspec.ValidationError as error:
        place = re.search(r"`\$(.+)`$", str(error))  # msgspec ends with the invalid item's path, such as `$[2]`
        see_place = f" (see {place[1]})" if place else ""
        raise ValueError(f"expected {expected(field)}{see_place}") from None

    return value if base is None else with_absolute_paths(field, value, base)


def with_absolute_paths(field: Field, value: Any, base: Path) -> Any:
    """Resolve the paths in an option's value against `base`, including those nested in lists and tables."""

    def resolve(path: str) -> str:
        return os.path.normpath(base.absolute() / Path(path).expanduser())

    return map_paths(field, value, resolve, by_name=True)


def map_paths(field: Field, value: Any, change: Callable[[str], object], *, by_name: bool) -> Any:
    """Apply `change` to each `Path` in an option's value; with `by_name`, also to `*_file` and `*_dir` strings."""

    def type_of(field: Field) -> inspect.Type:
        return inspect.CustomType(Path) if by_name and field.is_path else field.type

    def visit(kind: inspect.Type, value: Any) -> Any:
        """Return `value`, which has the type `kind`, with every path in it changed."""
        kind = _unwrap_type(kind)
        if not value:
            return value
        if _is_path_type(kind):
            return change(value)
        if isinstance(kind, inspect.CollectionType):
            return type(value)(visit(kind.item_type, item) for item in value)
        if isinstance(kind, inspect.DictType):
            return {key: visit(kind.value_type, item) for key, item in value.items()}

        if isinstance(kind, inspect.StructType) and not kind.array_like:
            present = [each for each in fields(kind.cls).values() if each.key in value]
            return value | {each.key: visit(type_of(each), value[each.key]) for each in present}
        return value

    return visit(type_of(field), value)


def expected(field: Field) -> str:
    """Describe the valid values in words: `an integer from 1 to 64`."""
    return _describe_type(field.type, size=field.is_size)


def hint(field: Field) -> str:
    """Describe the option's allowed range or choices; return "" if it has neither."""
    kind = field.type
    if isinstance(kind, inspect.IntType | inspect.FloatType):
        return _range(kind, field.is_size).strip()
    words = expected(field)
    return words if words.startswith("one of ") else ""


def size_text(size: int) -> str:
    """Format a number of bytes with the largest unit that needs no fraction: `64MiB`."""
    for unit, step in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if size and size % step == 0:
            return f"{size // step}{unit}"
    return str(size)


def _size(field: Field, value: str) -> int:
    """Parse a size such as "64MiB" or "64MB" into bytes. Raises ValueError."""
    match = _SIZE.fullmatch(value.strip())
    if match is None:
        raise ValueError(f"expected {expected(field)}")
    unit: str = (match["unit"] or "").lower()
    step = 1024 if unit.endswith("i") else 1000
    return int(match["number"]) * int(step ** _POWER[unit[:1]])


def _split(kind: inspect.Type, value: str) -> Any:
    """Split text at commas, into the items of a list or the `key=value` pairs of a table."""
    parts = [part.strip() for part in value.split(",") if part.strip()]
    if isinstance(kind, inspect.ListType | inspect.VarTupleType | inspect.SetType):
        return parts
    if isinstance(kind, inspect.DictType):
        pairs = [part.partition("=") for part in parts]
        return {key: inner if equals else None for key, equals, inner in pairs}
    return value.strip() if not isinstance(kind, inspect.StrType) else value


def _unwrap_type(kind: inspect.Type) -> inspect.Type:
    """Strip the description and an optional None from a type."""
    while isinstance(kind, inspect.Metadata):
        kind = kind.type
    if isinstance(kind, inspect.UnionType):
        others = [_unwrap_type(option) for option in kind.types if not isinstance(option, inspect.NoneType)]
        if len(others) == 1:
            return others[0]
    return kind


def _is(kind: inspect.Type, cls: type[inspect.Type]) -> bool:
    options = kind.types if isinstance(kind, inspect.UnionType) else (kind,)
    return any(isinstance(_unwrap_type(option), cls) for option in options)


def _describe_type(kind: inspect.Type, *, size: bool = False) -> str:  # noqa: PLR0911  (one return per type)
    """Describe the valid values of a type, for an error message."""
    kind = _unwrap_type(kind)
    if isinstance(kind, inspect.FloatType):
        return "a number" + _range(kind, size)
    if isinstance(kind, inspect.IntType):
        what = 'a size like "64MiB"' if size else "an integer"
        return what + _range(kind, size)
    if isinstance(kind, inspect.BoolType):
        return "true or false"
    if isinstance(kind, inspect.StrType):
        return _string(kind)
    if isinstance(kind, inspect.LiteralType):
        return "one of " + ", ".join(str(value) for value in kind.values)
    if isinstance(kind, inspect.EnumType):
        return "one of " + ", ".join(str(value.value) for value in kind.cls)
    if isinstance(kind, inspect.ListType | inspect.VarTupleType | inspect.SetType):
        return f"a list, each {_describe_type(kind.item_type)}"
    if isinstance(kind, inspect.DictType):
        return f"a table, each value {_describe_type(kind.value_type)}"
    if isinstance(kind, inspect.UnionType):
        return " or ".join(_describe_type(option) for option in kind.types)
    if isinstance(kind, inspect.CustomType):
        return "a path" if kind.cls is Path else f"a {kind.cls.__name__}, which no option can be; correct the plugin"
    return "a table" if isinstance(kind, inspect.StructType) else "a value"


def _range(kind: inspect.IntType | inspect.FloatType, size: bool) -> str:
    """Describe a number's bounds, with a leading space; "" if it has none."""

    def shown(limit: float) -> str:
        if size and isinstance(limit, int):
            return size_text(limit)
        return f"{limit:g}" if limit < 1e6 else str(limit)

    if kind.ge is not None and kind.le is not None:
        return f" from {shown(kind.ge)} to {shown(kind.le)}"
    limits = (("at least", kind.ge), ("above", kind.gt), ("at most", kind.le), ("below", kind.lt))
    words = " and ".join(f"{word} {shown(limit)}" for word, limit in limits if limit is not None)
    return f" {words}" if words else ""


def _string(kind: inspect.StrType) -> str:
    """Describe the valid values of a text option."""
    alternatives = re.fullmatch(r"\^\(([\w|]+)\)\$", kind.pattern or "")  # a pattern such as ^(console|json)$
    if alternatives:
        return "one of " + ", ".join(alternatives[1].split("|"))
    if kind.pattern:
        return f"text that matches {kind.pattern}"
    low = kind.min_length
    high = kind.max_length
    if high is not None:
        return f"text of {low or 0} to {high} characters"
    return f"text of at least {low} characters" if low else "text"
