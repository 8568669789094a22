"""The output of `consul kv export`: a JSON list of keys, with their values as base64."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Sequence

from raftkv_client.cli.formats.json_values import base64_field, json_values, row_object
from raftkv_client.cli.formats.shared_types import BadFile, Contents, Format, Row

__all__ = ["read", "write"]


def read(text: str) -> Contents:
    """Parse Consul's export: a JSON list of rows, or bare rows one after the other. Raises BadFile."""
    contents = Contents(Format.consul, [])
    flagged = 0
    for start, value in json_values(text):
        is_bare_row = not isinstance(value, list)
        line = start if is_bare_row else 0  # the lines inside a list are unknown
        if is_bare_row:
            contents.maybe_cut = "bare rows have no end marker. Import the whole output of Consul"

        rows = [value] if is_bare_row else value
        for each in rows:
            fields = row_object(each, line)
            if not isinstance(fields.get("key"), str) or "value" not in fields:
                raise BadFile(f'expected a "key" as text and a "value" in {json.dumps(fields)[:80]}', line)
            contents.rows.append(Row(fields["key"].encode(), base64_field(fields, "value", line), line))
            flagged += bool(fields.get("flags"))

    if flagged:
        contents.notes.append(f"RaftKV does not store Consul's flags; keys that have some: {flagged:,}")
    return contents


def write(rows: Sequence[Row]) -> str:
    entries = [
        {"key": Row(row.key, b"").texts()[0], "flags": 0, "value": b64encode(row.value).decode()} for row in rows
    ]
    return json.dumps(entries, indent="\t") + "\n"
