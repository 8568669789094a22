"""The output of `etcdctl get -w json`, or its rows alone, from `jq '.kvs[]'`. Keys and values are base64."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Sequence
from typing import Any

from raftkv_client.cli.formats.contents import BadFile, Contents, Format, Row
from raftkv_client.cli.formats.json_values import base64_field, json_values, row_object

__all__ = ["read", "write"]


def read(text: str) -> Contents:
    contents = Contents(Format.etcd, [])
    found: list[tuple[int, Any]] = []
    for line, value in json_values(text):
        if isinstance(value, dict) and ("kvs" in value or "header" in value):
            if value.get("more"):
                raise BadFile("etcd has more keys than the file; run `etcdctl get` without --limit")
            value = value.get("kvs", [])  # noqa: PLW2901
        elif isinstance(value, dict):
            contents.maybe_cut = "rows alone do not show where they end. Import the whole output of etcdctl"
        found += [(0, each) for each in value] if isinstance(value, list) else [(line, value)]
    for line, value in found:
        fields = row_object(value, line)
        is_leased = fields.get("lease", 0) not in (0, "0")
        contents.rows.append(
            Row(base64_field(fields, "key", line), base64_field(fields, "value", line), line, is_leased)
        )
    if found and not any("value" in fields for _line, fields in found):  # etcd leaves out empty values
        raise BadFile(
            'no key has a value; run `etcdctl get` without --keys-only. If all are empty, add "value":"" to one'
        )
    return contents


def write(rows: Sequence[Row]) -> str:
    kvs = [{"key": b64encode(row.key).decode(), "value": b64encode(row.value).decode()} for row in rows]
    return json.dumps({"kvs": kvs, "count": len(kvs)}) + "\n"
