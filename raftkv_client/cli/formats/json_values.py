"""A strict JSON parser for the JSON-based formats: errors have a line number, and duplicate names are rejected."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftkv_client.cli.formats.shared_types import BadFile

__all__ = ["base64_field", "json_values", "row_object"]

_SPACE: Final = re.compile(r"\s*")


def json_values(text: str, number: Callable[[str], Any] | None = None) -> Iterator[tuple[int, Any]]:
    """Yield each top-level value with its first line. `number` converts the text of numbers. Raises BadFile."""
    decoder = json.JSONDecoder(object_pairs_hook=_object, parse_int=number, parse_float=number, parse_constant=number)
    line = 1
    lines_counted_to = 0
    end = 0
    while (space := _SPACE.match(text, end)) and (start := space.end()) < len(text):
        line += text.count("\n", lines_counted_to, start)
        lines_counted_to = start
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            raise BadFile(f"not valid JSON: {_cause(error)}", error.lineno) from error
        except ValueError as error:
            raise BadFile(f"invalid JSON value starting on this line: {error}", line) from error
        yield line, value


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        name = Counter(name for name, _value in pairs).most_common(1)[0][0]
        raise ValueError(f"{name!r} occurs twice in one object; remove one")
    return fields


def _cause(error: json.JSONDecodeError) -> str:
    """Explain a JSON syntax error, naming the usual mistakes: truncation, comments and trailing commas."""
    before = error.doc[: error.pos].rstrip()
    after = error.doc[error.pos :].strip()
    if not after or error.msg.startswith("Unterminated"):
        return "the file ends too early, so it is truncated"
    if after.startswith(("//", "/*", "#")):
        return "it allows no comments; remove them"
    if re.match(r",\s*[\]}]", before[-1:] + after) or re.match(r",\s*[\]}]", after):
        return "it allows no comma before a closing bracket; remove it"
    return f"{error.msg.removesuffix(' at').lower()} at {after[:20]!r}"


def row_object(value: Any, line: int) -> dict[str, Any]:
    """Return `value` if it is a JSON object with a key field. Otherwise raise BadFile."""
    if not isinstance(value, dict) or not ("key" in value or "key_base64" in value):
        raise BadFile(f'expected an object with a "key", not {json.dumps(value)[:40]}', line)
    return value


def base64_field(row: dict[str, Any], name: str, line: int) -> bytes:
    """Decode a field; empty if it is missing or null. Raises BadFile."""
    try:
        return b64decode("" if row.get(name) is None else row[name], validate=True)
    except (TypeError, ValueError) as error:
        raise BadFile(f'"{name}" is not base64 in {json.dumps(row)[:80]}', line) from error
