"""Decodes a page of a list. A node sends it in columns if it can, and otherwise in rows of JSON."""

from __future__ import annotations

import json
import struct
from base64 import b64decode
from collections.abc import Mapping
from itertools import repeat
from typing import Any, Final

from raftkv_client.connections.http_codec import Response, document
from raftkv_client.values import Entry, entry_of

__all__ = ["PAGE_HEADERS", "decode_page"]

_COLUMNS: Final = "application/vnd.raftkv.columns"
PAGE_HEADERS: Final = {"accept": f"{_COLUMNS}, application/json"}


def decode_page(response: Response) -> tuple[Mapping[str, Any], list[Entry]]:
    """Return the page's fields, such as `revision`, and its entries. Raises ValueError."""
    # A proxy may have added a charset parameter.
    media_type = response.headers.get("content-type", "").partition(";")[0]
    if media_type != _COLUMNS:
        page = document(response)
        return page, [entry_of(row) for row in page["rows"]]

    body = response.body
    values_offset = body.index(b"\n") + 1
    page = json.loads(body[:values_offset])
    columns = page["columns"]
    fields = zip(
        _keys_of(columns),
        _cut_values(body, values_offset, columns["value_size"]),
        columns["mod_revision"],
        columns.get("content_type", repeat("")),
        columns["create_revision"],
        columns["version"],
        columns.get("lease", repeat(None)),
        columns.get("writer", repeat("")),
        strict=False,
    )
    # `Entry._make` does the same, but would run Python code for each row.
    return page, list(map(tuple.__new__, repeat(Entry), fields))


def _cut_values(body: bytes | bytearray, offset: int, sizes: list[int]) -> tuple[bytes, ...]:
    """Return the values that fill `body` from `offset` on, without copying the body as a whole. Raises ValueError."""
    if min(sizes, default=0) < 0 or offset + sum(sizes) != len(body):
        raise ValueError("the values of the page do not have the announced size")
    layout = "%ds" * len(sizes) % tuple(sizes)
    return struct.Struct(layout).unpack_from(body, offset)


def _keys_of(columns: Mapping[str, list[str]]) -> list[str]:
    if "key" in columns:
        return columns["key"]
    return [b64decode(key).decode("utf-8", "surrogateescape") for key in columns["key_base64"]]
