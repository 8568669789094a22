"""Encodes a page of a list in columns, for clients that prefer the media type `COLUMNS`.

The body is one line of JSON, followed by the bytes of all values. In place of `rows`, the JSON has an array for each
field. So neither side creates an object for each row, or converts values to text.
"""

from __future__ import annotations

import binascii
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from raftkv_core.values import WRITER
from raftkv_server.frontend.paging import Columns, Row
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import CONTENT_TYPE, wants_msgpack

__all__ = ["COLUMNS", "encode_columns", "wants_columns"]

COLUMNS: Final = "application/vnd.raftkv.columns"

# Columns are encoded in one step, so a larger page would keep other requests waiting.
_ROWS_MAX: Final = 2_000
_KEYS_BYTES_MAX: Final = 512 << 10
_VALUES_BYTES_MAX: Final = 6 << 20


def wants_columns(req: Request) -> bool:
    """Whether Accept begins with `COLUMNS`, and continues with JSON.

    Rate-limited users get rows, which are encoded in small steps.
    """
    first_type = req.text_field(b"accept").partition(",")[0]
    return first_type == COLUMNS and not wants_msgpack(req) and not req.store.is_limited


def encode_columns(page: Mapping[str, Any], rows: Sequence[Row]) -> bytes | None:
    """Encode a page of keys as one line of JSON with an array for each field, followed by the bytes of all values.

    `page` holds the page's fields other than its rows. Returns None if there are no rows, or if they are too large to
    encode without blocking the event loop; the caller then sends ordinary rows.
    """
    if not 0 < len(rows) <= _ROWS_MAX:
        return None

    table = Columns.from_rows(rows)
    keys = table.keys
    values = table.values
    attributes = table.attributes
    created, modified, versions, leases = (numbers.tolist() for numbers in table.numbers)
    value_sizes = list(map(len, values))
    if sum(map(len, keys)) > _KEYS_BYTES_MAX or sum(value_sizes) > _VALUES_BYTES_MAX:
        return None

    columns = {
        **_key_column(keys),
        "value_size": value_sizes,
        "create_revision": created,
        "mod_revision": modified,
        "version": versions,
    }
    # The optional columns are left out if no row has a value in them.
    if any(leases):
        columns["lease"] = [f"{lease:x}" if lease else None for lease in leases]

    if any(attributes):
        columns["content_type"] = [each.get(CONTENT_TYPE, "") if each else "" for each in attributes]
        columns["writer"] = [each.get(WRITER, "") if each else "" for each in attributes]

    line = msgspec.json.encode({**page, "columns": columns})
    return b"".join((line, b"\n", *values))


def _key_column(keys: Sequence[bytes]) -> dict[str, list[str]]:
    try:
        return {"key": list(map(bytes.decode, keys))}
    except UnicodeDecodeError:
        return {"key_base64": [binascii.b2a_base64(key, newline=False).decode() for key in keys]}
