"""Converts between nested settings and keys, for JSON, YAML and TOML: `{"db": {"port": 5432}}` is `db/port`.

A reader hands over dicts, lists and text. It marks what the file had without quotes as `Bare`, and never converts it
to a number, which would turn `1.10` into `1.1`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from raftkv_client.cli.formats.contents import BadFile, Row, Unfit

__all__ = ["Bare", "flatten", "nest"]

_JSON_LITERAL: Final = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_PORTABLE_LITERAL: Final = re.compile(r"true|false|-?[0-9]{1,15}(\.[0-9]+)?")
"""What all three formats write alike, and any program reads without loss."""


class Bare(str):
    """A number, a truth value or a date, as it was typed."""

    __slots__ = ()


def flatten(tree: Any) -> list[Row]:
    """Return a row for each value. Raises BadFile if the top is not a mapping."""
    if not isinstance(tree, dict):
        kind = "a list" if isinstance(tree, list) else "a single value"
        raise BadFile(f"it holds {kind}, but keys need names with values at the top")
    return list(_rows(tree, ""))


def _rows(tree: dict[str, Any], path: str) -> Iterator[Row]:
    for name, value in tree.items():
        if isinstance(value, dict) and value:
            yield from _rows(value, f"{path}{name}/")
        else:
            yield Row(f"{path}{name}".encode(), (value if isinstance(value, str) else _json(value)).encode())


def _json(value: Any) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_json, value))}]"
    if isinstance(value, dict):
        pairs = (f"{_json(str(name))}: {_json(each)}" for name, each in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, Bare) and _JSON_LITERAL.fullmatch(value):
        return value
    return json.dumps(value, ensure_ascii=False)


def nest(rows: Sequence[Row]) -> dict[str, Any]:
    """Return the tree that `flatten` turns into these rows. Raises Unfit."""
    tree: dict[str, Any] = {}
    for row in sorted(rows):  # a key comes before those below it
        key, value = row.texts()
        *folders, name = key.split("/")
        branch = tree
        for depth, folder in enumerate(folders, 1):
            branch = branch.setdefault(folder, {})
            if not isinstance(branch, dict):
                raise Unfit("/".join(folders[:depth]).encode(), "it has both a value and keys below it")
        branch[name] = _typed(value)
    return tree


def _typed(text: str) -> Any:
    """Return a number, a truth value or a plain list if it is written as exactly this text, else the text."""
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return text
    is_plain = all(
        (isinstance(each, str) and each.isprintable() and isinstance(value, list))
        or (isinstance(each, int | float) and _PORTABLE_LITERAL.fullmatch(json.dumps(each)))
        for each in (value if isinstance(value, list) else [value])
    )
    return value if is_plain and _json(value) == text else text
