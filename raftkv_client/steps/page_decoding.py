"""Decodes a page of a list. A node sends it in columns if it can; earlier releases always send rows of JSON."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Mapping
from io import BytesIO
from itertools import repeat
from typing import Any, Final

from raftkv_client.connections.http_codec import Response, document
from raftkv_client.values import Entry, entry_of

__all__ = ["PAGE_HEADERS", "decode_page"]

_COLUMNS: Final = "application/vnd.raftkv.columns"
PAGE_HEADERS: Final = {"accept": f"{_COLUMNS}, application/json"}


def decode_page(response: Response) -> tuple[Mapping[str, Any], list[Entry]]:
    """Return the page's fields, such as `revision`, and its entries. Raises ValueError."""
    media_type = response.headers.get("content-type", "").partition(";")[0]  # a proxy may add a charset
    if media_type != _COLUMNS:
        page = document(response)
        return page, [entry_of(row) for row in page["rows"]]

    body = BytesIO(response.body)
    page = json.loads(body.readline())
    columns = page["columns"]
    if body.tell() + sum(columns["value_size"]) != len(response.body):
        raise ValueError("the values of the page do not have the announced size")

    fields = zip(
        _keys_of(columns),
        map(body.read, columns["value_size"]),
        columns["mod_revision"],
        columns.get("content_type", repeat("")),
        columns["create_revision"],
        columns["version"],
        columns.get("lease", repeat(None)),
        columns.get("writer", repeat("")),
        strict=False,
    )
    return page, list(map(Entry._make, fields))


def _keys_of(columns: Mapping[str, list[str]]) -> list[str]:
    if "key" in columns:
        return columns["key"]
    return [b64decode(key).decode("utf-8", "surrogateescape") for key in columns["key_base64"]]
