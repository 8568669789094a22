"""The output of `etcdctl get -w json`, or its rows alone, from `jq '.kvs[]'`. Keys and values are base64."""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from raftkv_client.cli.formats.json_values import base64_field, json_values, row_object
from raftkv_client.cli.formats.line_numbers import UNKNOWN_LINE
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row, key_name

__all__ = ["START", "leased_note", "read", "read_parts", "write"]

START: Final = re.compile(rb'\s*\{\s*"header":\s*\{[^{}]*\},\s*"kvs":\s*\[\s*\{\s*"key":')
"""Matches the start of the output of `etcdctl get -w json`, if that output contains any keys."""
_ROW: Final = re.compile(rb'(\{\s*"key":[^{}]*\})\s*,?\s*')
"""A row has only numbers and base64, and so no braces."""
_NO_VALUES: Final = (
    'no key has a value; run `etcdctl get` without --keys-only. If all are empty, add "value":"" to one'
)


def read_parts(parts: Iterable[bytes], take: Callable[[Row], None]) -> int:
    """Parse `etcdctl get -w json` output in chunks, pass each row to `take`, and return etcd's revision.

    The input must match `START`. `read` validates the JSON envelope that remains without the rows. Raises BadFile.
    """
    envelope = bytearray()
    rest = b""
    has_values = False

    def cut(found: re.Match[bytes]) -> bytes:
        """Pass a matched row to `take`, and replace it with nothing."""
        nonlocal has_values
        [(_line, fields)] = json_values(found[1].decode(errors="replace"))
        has_values = has_values or "value" in fields
        take(_row(fields, UNKNOWN_LINE))
        return b""

    for part in parts:
        # The text from the last opening brace on may be an incomplete row, so it waits for the next chunk.
        whole, brace, rest = (rest + part).rpartition(b"{")
        envelope += _ROW.sub(cut, whole)
        rest = brace + rest

    contents = read((envelope + _ROW.sub(cut, rest)).decode(errors="replace"))
    for row in contents.rows:
        take(row)

    if not has_values:
        raise BadFile(_NO_VALUES)
    return contents.revision


def leased_note(row: Row) -> str:
    return f"{key_name(row.key)} is left out, because it has a lease"


def _row(fields: dict[str, Any], line: int) -> Row:
    is_leased = fields.get("lease", 0) not in (0, "0")
    return Row(base64_field(fields, "key", line), base64_field(fields, "value", line), line, is_leased)


def read(text: str) -> Contents:
    """Parse a sequence of JSON values, each a whole response of etcd, a list of rows or a row. Raises BadFile."""
    contents = Contents(Format.etcd, [])
    raw_rows: list[tuple[int, Any]] = []
    for line, value in json_values(text):
        is_whole_response = isinstance(value, dict) and ("kvs" in value or "header" in value)
        if is_whole_response:
            if value.get("more"):
                raise BadFile("etcd has more keys than the file; run `etcdctl get` without --limit")
            contents.revision = max(contents.revision, _revision_of(value))
            raw_rows += _with_line_numbers(value.get("kvs", []), line)
        else:
            if isinstance(value, dict):
                contents.truncation_warning = "bare rows have no end marker. Import the whole output of etcdctl"
            raw_rows += _with_line_numbers(value, line)

    contents.rows += [_row(row_object(fields, line), line) for line, fields in raw_rows]
    contents.notes += [leased_note(row) for row in contents.rows if row.is_leased]
    # etcd omits empty values, so only a file without any value suggests an export with --keys-only.
    if raw_rows and not any("value" in fields for _line, fields in raw_rows):
        raise BadFile(_NO_VALUES)
    return contents


def _revision_of(response: dict[str, Any]) -> int:
    """Return the revision in the header of etcd's response, or 0 if it has no valid one."""
    match response:
        case {"header": {"revision": revision}} if re.fullmatch("[0-9]{1,19}", str(revision)):
            return int(revision)
    return 0


def _with_line_numbers(row_or_rows: Any, start_line: int) -> list[tuple[int, Any]]:
    """Pair each row with its line number, which is unknown for the rows inside a list."""
    if isinstance(row_or_rows, list):
        return [(UNKNOWN_LINE, row) for row in row_or_rows]
    return [(start_line, row_or_rows)]


def write(rows: Sequence[Row]) -> str:
    kvs = [{"key": b64encode(row.key).decode(), "value": b64encode(row.value).decode()} for row in rows]
    return json.dumps({"kvs": kvs, "count": len(kvs)}) + "\n"
