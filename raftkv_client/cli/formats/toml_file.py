"""Imports and exports TOML configuration files. tomlkit keeps the text of numbers and dates; `tomllib` would turn
`0o644` into 420.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import tomlkit
from tomlkit.exceptions import ParseError, TOMLKitError
from tomlkit.parser import Parser

from raftkv_client.cli.formats.nesting import Bare, Number, flatten, nest
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row, Unfit, unix_lines

__all__ = ["read", "write"]


def read(text: str, *, typed: bool) -> Contents:
    parser = Parser(unix_lines(text))
    try:
        return Contents(Format.toml, flatten(_from_tomlkit(parser.parse()), typed=typed))
    except ParseError as error:
        raise BadFile(f"not valid TOML: {str(error).rpartition(' at line ')[0]}", error.line) from error
    except TOMLKitError as error:
        raise BadFile(f"not valid TOML, on or before this line: {error}", parser.parse_error().line) from error


def _from_tomlkit(item: Any) -> Any:
    """Convert a tomlkit item to plain dicts, lists and scalars. Numbers and dates keep their text, as `Bare`."""
    if isinstance(item, dict):
        return {str(name): _from_tomlkit(each) for name, each in item.items()}
    if isinstance(item, list):
        return [_from_tomlkit(each) for each in item]
    if isinstance(item, str):
        return str(item)
    return item if isinstance(item, bool) else Bare(item.as_string())


def write(rows: Sequence[Row], *, typed: bool) -> str:
    return "\n".join(_sections(_to_tomlkit(nest(rows, typed=typed), ""), path=()))


def _sections(table: dict[str, Any], path: tuple[str, ...], *, is_in_array: bool = False) -> Iterator[str]:
    """Yield the text of a table, and then of each table inside it. `path` has the quoted names that lead to it.

    tomlkit gets one value at a time, because its time for a table grows with the square of the number of values.
    """
    children = {name: each for name, each in table.items() if isinstance(each, dict) or _is_array_of_tables(each)}
    values = "".join(tomlkit.dumps({name: each}) for name, each in table.items() if name not in children)
    is_implied_by_children = bool(children) and not values
    if is_in_array:
        yield f"[[{'.'.join(path)}]]\n{values}"
    elif path and not is_implied_by_children:
        yield f"[{'.'.join(path)}]\n{values}"
    elif values:
        yield values

    for name, child in children.items():
        child_path = (*path, tomlkit.key(name).as_string())
        if isinstance(child, dict):
            yield from _sections(child, child_path)
        else:
            for element in child:
                yield from _sections(element, child_path, is_in_array=True)


def _is_array_of_tables(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(each, dict) for each in value)


def _to_tomlkit(value: Any, path: str) -> Any:
    """Convert a nested value for tomlkit, preserving the source text of numbers. Raises Unfit for null.

    `path` is the value's place in the document, such as `/db/port`, for the error.
    """
    if isinstance(value, dict):
        return {name: _to_tomlkit(each, f"{path}/{name}") for name, each in value.items()}
    if isinstance(value, list):
        return [_to_tomlkit(each, path) for each in value]
    if value is None:
        raise Unfit(path.removeprefix("/").encode(), "TOML has no null, so it cannot represent this value")
    return tomlkit.value(str(value)) if isinstance(value, Number) else value
