"""Converts between nested settings and keys, for JSON, YAML and TOML: `{"db": {"port": 5432}}` is `db/port`.

A parser passes dicts, lists and text. It marks what the file had without quotes as `Bare`, and never converts it to a
number, which would turn `1.10` into `1.1`. Values are stored as plain text, or with `typed` as JSON.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from decimal import Decimal
from typing import Any, Final

from raftkv_client.cli.formats.json_values import json_values
from raftkv_client.cli.formats.limits import check_key_size
from raftkv_client.cli.formats.shared_types import BadFile, Row, Unfit, key_name

__all__ = ["Bare", "Number", "check_typed_row", "flatten", "has_slash_in_names", "indented", "nest"]

_JSON_LITERAL: Final = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_PORTABLE_LITERAL: Final = re.compile(r"true|false|-?[0-9]{1,15}(\.[0-9]+)?")
"""Matches literals that JSON, YAML and TOML write identically, and that any program reads without loss."""
_JSON_TYPE: Final = {"content_type": "application/json"}
_TYPED_DEPTH_MAX: Final = 100
"""The deepest nesting of a typed document. Exports and pydantic recurse, and fail at a few times this depth."""


class Bare(str):
    """The source text of an unquoted scalar: a number, a boolean or a date."""

    __slots__ = ()


class Number(Bare):
    """The source text of a JSON number. It equals only another `Number` with the same digits, never a string."""

    __slots__ = ()
    __hash__ = Bare.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Number) and self.lower() == other.lower()


def flatten(tree: Any, *, typed: bool) -> list[Row]:
    """Flatten a nested mapping into one row per leaf, joining names with `/`. Raises BadFile for a non-mapping."""
    if not isinstance(tree, dict):
        kind = "a list" if isinstance(tree, list) else "a single value"
        raise BadFile(f"the file holds {kind}, but the top level must map names to values")
    if typed and has_slash_in_names(tree):
        name = next(name for name in tree if "/" in name)
        raise BadFile(
            f"the name {key_name(name.encode())} has a slash, so it would be read back as nested names; rename it, "
            "or move it from the top level into a mapping"
        )
    return list(_rows(tree, "", typed=typed))


def has_slash_in_names(value: Any) -> bool:
    """Return whether a value is a mapping that cannot become one key for each name, as `nest` would split a name."""
    return isinstance(value, dict) and any("/" in name for name in value)


def check_typed_row(row: Row) -> None:
    """Raise BadFile if an export or `SettingsSource` could not read a row of a typed import."""
    try:
        is_too_deep = row.key.count(b"/") + _depth(json.loads(row.value)) > _TYPED_DEPTH_MAX
    except RecursionError:
        is_too_deep = True
    except ValueError:
        raise _overlong_number_error(row.key.decode()) from None
    if is_too_deep:
        raise BadFile(f"{key_name(row.key)} is nested more than {_TYPED_DEPTH_MAX} levels deep; flatten it")


def _overlong_number_error(name: str) -> BadFile:
    return BadFile(f"a number in {name!r} has too many digits for Python's JSON reader; put it in quotes")


def _depth(value: Any) -> int:
    """Return how many levels of lists and mappings a value has."""
    if not isinstance(value, dict | list):
        return 0
    members = value.values() if isinstance(value, dict) else value
    return 1 + max(map(_depth, members), default=0)


def _rows(tree: dict[str, Any], path: str, *, typed: bool) -> Iterator[Row]:
    """Yield a row for each leaf of `tree`, whose keys begin with `path`. An empty mapping counts as a leaf.

    With `typed`, every value is stored as JSON, and a mapping with a slash in one of its names is a leaf too.
    Otherwise text is stored as it is, and only other values as JSON.
    """
    for name, value in tree.items():
        key = f"{path}{name}"
        # Each key below this one would hold a copy of it, so an overlong name must be refused first.
        check_key_size(key.encode())
        is_leaf = not isinstance(value, dict) or not value or (typed and has_slash_in_names(value))
        if not is_leaf:
            yield from _rows(value, f"{key}/", typed=typed)
        elif typed:
            yield Row(key.encode(), _dump_json(_to_strict_json(value, key)).encode(), options=_JSON_TYPE)
        else:
            text = value if isinstance(value, str) else _dump_json(value)
            yield Row(key.encode(), text.encode())


def _to_strict_json(value: Any, name: str) -> Any:
    """Convert all unquoted scalars to JSON literals.

    Raises BadFile if JSON has no equivalent or YAML versions disagree.
    """
    if isinstance(value, list):
        return [_to_strict_json(each, name) for each in value]
    if isinstance(value, dict):
        return {key: _to_strict_json(each, name) for key, each in value.items()}
    if not isinstance(value, Bare) or _JSON_LITERAL.fullmatch(value):
        return value
    return _scalar_to_strict_json(value, name)


def _scalar_to_strict_json(value: Bare, name: str) -> Any:
    """Convert an unquoted YAML or TOML value to what JSON would store. Raises BadFile if it is ambiguous.

    `Bare` marks text that is written without quotes. `name` is the value's key, for the error message.
    """
    word = value.lower().replace("_", "").removeprefix("+")
    is_yaml_null = word in ("", "~")
    if is_yaml_null:
        return None
    if _JSON_LITERAL.fullmatch(word):
        return Bare(word)

    is_hex_octal_or_binary = re.fullmatch(r"-?0(x[0-9a-f]+|o[0-7]+|b[01]+)", word)
    if is_hex_octal_or_binary:
        try:
            return Bare(int(word, 0))
        except ValueError:
            raise _overlong_number_error(name) from None

    is_decimal_fraction = re.fullmatch(r"-?([0-9]+\.[0-9]*|\.[0-9]+)(e[-+]?[0-9]{1,4})?", word)
    if is_decimal_fraction:
        # JSON needs a digit on each side of the point. `Decimal` adds the first, as in `.5`, but not the second.
        lacks_digit_after_point = re.search(r"\.(e|$)", word)
        return Bare(Decimal(word.replace(".", ".0") if lacks_digit_after_point else word))

    is_date_or_time = re.match(r"[0-9]+[-:][0-9]", word)
    if is_date_or_time:
        return str(value)

    raise BadFile(
        f"the value {str(value)!r} of {name!r} is ambiguous in JSON; put it in quotes if it is text, or "
        "write true, false or a decimal number"
    )


def indented(value: Any, indent: str = "") -> str:
    """Serialize a nested mapping as indented JSON, preserving the source text of numbers."""
    if not (isinstance(value, dict) and value):
        return _dump_json(value)
    lines = (f"{indent}  {_dump_json(name)}: {indented(each, indent + '  ')}" for name, each in value.items())
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


def _dump_json(value: Any) -> str:
    """Serialize a value as one line of JSON, preserving the source text of `Bare` literals."""
    if isinstance(value, list):
        return f"[{', '.join(map(_dump_json, value))}]"
    if isinstance(value, dict):
        pairs = (f"{_dump_json(str(name))}: {_dump_json(each)}" for name, each in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, Bare) and _JSON_LITERAL.fullmatch(value):
        return value
    return json.dumps(value, ensure_ascii=False)


def nest(rows: Sequence[Row], *, typed: bool) -> dict[str, Any]:
    """Build nested dicts from rows, splitting each key at `/`. Raises Unfit if the rows cannot be nested.

    With `typed`, each value must be JSON. Otherwise values stay text, unless they are plainly another type.
    """
    tree: dict[str, Any] = {}
    keys = {row.key for row in rows}
    for row in sorted(rows):
        key, value = row.texts()
        *folders, name = key.split("/")
        branch = tree
        for depth, folder in enumerate(folders, 1):
            parent_key = "/".join(folders[:depth]).encode()
            if parent_key in keys:
                raise Unfit(parent_key, "the key has a value and is also the parent of other keys")
            branch = branch.setdefault(folder, {})
        branch[name] = _parse_json_value(row.key, value) if typed else _infer_type(value)

    return tree


def _parse_json_value(key: bytes, text: str) -> Any:
    """Read a value as JSON, with its numbers as `Number`. Raises Unfit."""
    try:
        ((_line, value),) = json_values(text, Number)
        # The results are not needed: this raises for NaN and Infinity, which are not JSON.
        _to_strict_json(value, "")
        # This raises if an escape is half of a surrogate pair.
        _dump_json(value).encode()
    except (BadFile, ValueError, RecursionError):
        raise Unfit(key, "the key's value is not JSON, which --typed needs") from None
    return value


def _infer_type(text: str) -> Any:
    """Parse `text` as a number, boolean or flat list if that round-trips exactly; otherwise return the text."""
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return text

    if isinstance(value, list):
        is_plain = all(_is_printable_text(each) or _is_portable_literal(each) for each in value)
    else:
        is_plain = _is_portable_literal(value)
    return value if is_plain and _dump_json(value) == text else text


def _is_printable_text(value: object) -> bool:
    return isinstance(value, str) and value.isprintable()


def _is_portable_literal(value: object) -> bool:
    return isinstance(value, int | float) and _PORTABLE_LITERAL.fullmatch(json.dumps(value)) is not None
