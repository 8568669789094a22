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
from decimal import Decimal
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

_SIZE = re.compile(
    r"(?P<number>-?\d{1,20}(?P<fraction>\.\d{1,20})?)\s*((?P<unit>[KMGTP]i?)?B)?",
    re.IGNORECASE | re.ASCII,
)
"""The client's commands accept the same sizes, in `raftkv_client/cli/sizes.py`."""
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
        return bool(_SIZED.search(self.key)) and _allows_type(self.type, inspect.IntType)

    @property
    def is_path(self) -> bool:
        return _is_path_type(self.type) or (
            self.key.endswith(("_file", "_dir")) and _allows_type(self.type, inspect.StrType)
        )


@cache
def fields(schema: type[msgspec.Struct]) -> Mapping[str, Field]:
    """Return the schema's fields in order, keyed by their names in the configuration file."""
    return {info.encode_name: _to_field(info) for info in msgspec.structs.fields(schema)}


def _to_field(info: msgspec.structs.FieldInfo) -> Field:
    """Describe one field of a msgspec struct as a configuration key, or as a nested table if it is a struct."""
    annotated_type = inspect.type_info(info.type)
    description = ""
    if isinstance(annotated_type, inspect.Metadata) and annotated_type.extra_json_schema:
        description = annotated_type.extra_json_schema.get("description", "")

    has_default_factory = info.default_factory is not msgspec.NODEFAULT
    default = info.default_factory() if has_default_factory else info.default

    bare_type = _unwrap_type(annotated_type)
    table = bare_type.cls if isinstance(bare_type, inspect.StructType) else None
    return Field(key=info.encode_name, annotation=info.type, description=description, default=default, table=table)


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
    # `Path` would turn an empty string into the current directory.
    if value == "":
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
    """Validate one option's value and convert it to plain data. Raises ValueError describing the valid values.

    `text` says that the value comes from the environment or the command line, where everything is a string.
    Relative paths are resolved against `base`, if it is given.
    """
    if field.is_size and isinstance(value, str):
        value = _parse_size(field, value)
    elif text and isinstance(value, str):
        value = _parse_text(field.type, value)

    try:
        value = to_plain(to_typed(value, field.annotation, strict=not text))
    except msgspec.ValidationError as error:
        raise ValueError(f"expected {expected(field)}{_point_to_invalid_item(error)}") from None

    return value if base is None else with_absolute_paths(field, value, base)


def _point_to_invalid_item(error: msgspec.ValidationError) -> str:
    """Return ` (see [2])` if msgspec's message ends with the path of a nested item, such as `$[2]`; otherwise ""."""
    item_path = re.search(r"`\$(.+)`$", str(error))
    return f" (see {item_path[1]})" if item_path else ""


def with_absolute_paths(field: Field, value: Any, base: Path) -> Any:
    """Resolve the paths in an option's value against `base`, including those nested in lists and tables."""

    def resolve(path: str) -> str:
        return os.path.normpath(base.absolute() / Path(path).expanduser())

    return map_paths(field, value, resolve, by_name=True)


def map_paths(field: Field, value: Any, change: Callable[[str], object], *, by_name: bool) -> Any:
    """Return an option's value with `change` applied to each path in it, at any depth.

    A path is a value of type `Path`. With `by_name`, so is a string whose key ends in `_file` or `_dir`.
    """

    def type_of(field: Field) -> inspect.Type:
        return inspect.CustomType(Path) if by_name and field.is_path else field.type

    def change_paths(value_type: inspect.Type, value: Any) -> Any:
        """Return a configuration value with `change` applied to each part that its msgspec type declares a path."""
        value_type = _unwrap_type(value_type)
        if not value:
            # An empty path or None means "not set", and must stay so.
            return value
        if _is_path_type(value_type):
            return change(value)
        if isinstance(value_type, inspect.CollectionType):
            return type(value)(change_paths(value_type.item_type, item) for item in value)
        if isinstance(value_type, inspect.DictType):
            return {key: change_paths(value_type.value_type, item) for key, item in value.items()}
        if isinstance(value_type, inspect.StructType) and not value_type.array_like:
            given_fields = [each for each in fields(value_type.cls).values() if each.key in value]
            return value | {each.key: change_paths(type_of(each), value[each.key]) for each in given_fields}
        return value

    return change_paths(type_of(field), value)


def expected(field: Field) -> str:
    """Describe the valid values in words: `an integer from 1 to 64`."""
    return _describe_type(field.type, size=field.is_size)


def hint(field: Field) -> str:
    """Describe the option's allowed range or choices; return "" if it has neither."""
    kind = field.type
    if isinstance(kind, inspect.IntType | inspect.FloatType):
        return _describe_bounds(kind, field.is_size).strip()
    words = expected(field)
    return words if words.startswith("one of ") else ""


def size_text(size: int) -> str:
    """Format a number of bytes with the largest unit that needs no fraction: `64MiB`."""
    for unit, step in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if size and size % step == 0:
            return f"{size // step}{unit}"
    return str(size)


def _parse_size(field: Field, value: str) -> int:
    """Parse a size such as "64MiB" or "1.5GB" into bytes. Raises ValueError."""
    match = _SIZE.fullmatch(value.strip())
    if match is None or (match["fraction"] and not match["unit"]):
        raise ValueError(f"expected {expected(field)}")
    unit: str = (match["unit"] or "").lower()
    step = 1024 if unit.endswith("i") else 1000
    return int(Decimal(match["number"]) * step ** _POWER[unit[:1]])


def _parse_text(option_type: inspect.Type, text: str) -> Any:
    """Prepare an option that was given as text: split `a,b` into a list, or `a=1,b=2` into a dict, by its type."""
    items = [item.strip() for item in text.split(",") if item.strip()]
    if isinstance(option_type, inspect.ListType | inspect.VarTupleType | inspect.SetType):
        return items
    if isinstance(option_type, inspect.DictType):
        pairs = [item.partition("=") for item in items]
        # An item without `=` gets None, which the validation then rejects.
        return {key: value if equals_sign else None for key, equals_sign, value in pairs}
    is_whitespace_significant = isinstance(option_type, inspect.StrType)
    return text if is_whitespace_significant else text.strip()


def _unwrap_type(kind: inspect.Type) -> inspect.Type:
    """Strip the description and an optional None from a type."""
    while isinstance(kind, inspect.Metadata):
        kind = kind.type
    if isinstance(kind, inspect.UnionType):
        others = [_unwrap_type(option) for option in kind.types if not isinstance(option, inspect.NoneType)]
        if len(others) == 1:
            return others[0]
    return kind


def _allows_type(kind: inspect.Type, cls: type[inspect.Type]) -> bool:
    options = kind.types if isinstance(kind, inspect.UnionType) else (kind,)
    return any(isinstance(_unwrap_type(option), cls) for option in options)


def _describe_type(kind: inspect.Type, *, size: bool = False) -> str:  # noqa: PLR0911  (one return per type)
    """Describe the valid values of a msgspec type, for an error message. `size` says that an integer counts bytes."""
    kind = _unwrap_type(kind)
    if isinstance(kind, inspect.FloatType):
        return "a number" + _describe_bounds(kind, size)
    if isinstance(kind, inspect.IntType):
        noun = 'a size like "64MiB"' if size else "an integer"
        return noun + _describe_bounds(kind, size)
    if isinstance(kind, inspect.BoolType):
        return "true or false"
    if isinstance(kind, inspect.StrType):
        return _describe_string(kind)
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


def _describe_bounds(number_type: inspect.IntType | inspect.FloatType, is_size: bool) -> str:
    """Describe a number's bounds as a suffix, such as " from 1 to 64" or " above 0"; "" if it has none."""
    if number_type.ge is not None and number_type.le is not None:
        return f" from {_format_bound(number_type.ge, is_size)} to {_format_bound(number_type.le, is_size)}"
    bounds = {"at least": number_type.ge, "above": number_type.gt, "at most": number_type.le, "below": number_type.lt}
    phrases = [f"{words} {_format_bound(bound, is_size)}" for words, bound in bounds.items() if bound is not None]
    return " " + " and ".join(phrases) if phrases else ""


def _format_bound(bound: float, is_size: bool) -> str:
    if is_size and isinstance(bound, int):
        return size_text(bound)
    # From a million on, the format `g` would use an exponent.
    return f"{bound:g}" if bound < 1e6 else str(bound)


def _describe_string(string_type: inspect.StrType) -> str:
    """Describe the valid values of a text option, for an error message."""
    # A pattern such as ^(console|json)$ reads better as a list of words.
    alternatives = re.fullmatch(r"\^\(([\w|]+)\)\$", string_type.pattern or "")
    if alternatives:
        return "one of " + ", ".join(alternatives[1].split("|"))
    if string_type.pattern:
        return f"text that matches {string_type.pattern}"
    if string_type.max_length is not None:
        return f"text of {string_type.min_length or 0} to {string_type.max_length} characters"
    if string_type.min_length:
        return f"text of at least {string_type.min_length} characters"
    return "text"
