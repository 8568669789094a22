"""The output of `consul kv export`: a JSON list of keys, with their values as base64."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Sequence
from typing import Any

from raftkv_client.cli.formats.json_values import base64_field, json_values, row_object
from raftkv_client.cli.formats.line_numbers import UNKNOWN_LINE
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row

__all__ = ["read", "write"]


def read(text: str) -> Contents:
    """Parse Consul's export: a JSON list of rows, or bare rows one after the other. Raises BadFile."""
    contents = Contents(Format.consul, [])
    keys_with_flags = 0
    for start_line, value in json_values(text):
        if isinstance(value, list):
            items = value
            line = UNKNOWN_LINE
        else:
            items = [value]
            line = start_line
            contents.truncation_warning = "bare rows have no end marker. Import the whole output of Consul"

        for item in items:
            fields = row_object(item, line)
            contents.rows.append(_parse_row(fields, line))
            if fields.get("flags"):
                keys_with_flags += 1

    if keys_with_flags:
        contents.notes.append(f"RaftKV does not store Consul's flags; keys that have some: {keys_with_flags:,}")
    return contents


def _parse_row(fields: dict[str, Any], line: int) -> Row:
    if not isinstance(fields.get("key"), str) or "value" not in fields:
        raise BadFile(f'expected a "key" as text and a "value" in {json.dumps(fields)[:80]}', line)
    return Row(fields["key"].encode(), base64_field(fields, "value", line), line)


def write(rows: Sequence[Row]) -> str:
    entries = [
        {"key": Row(row.key, b"").texts()[0], "flags": 0, "value": b64encode(row.value).decode()} for row in rows
    ]
    return json.dumps(entries, indent="\t") + "\n"
