"""Encodes results: rows and changes as JSON or msgpack, and the headers that go with them.

In JSON, bytes that are valid UTF-8 are text in `key` or `value`; others are base64 in `key_base64` or `value_base64`.
So every byte string has exactly one form, and text needs no decoding. In msgpack, `key` and `value` are binary.
"""

from __future__ import annotations

import binascii
from collections.abc import Mapping
from typing import Any, Final

import falcon.asgi
import msgspec

from raftkv_core.interfaces.transport import Change, ReadInfo, Record
from raftkv_transport_http_falcon.accept_weights import weigh
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.problems import Problem

__all__ = [
    "EVENTS",
    "JSON",
    "MSGPACK",
    "NDJSON",
    "OCTETS",
    "TEXT",
    "Response",
    "change_row",
    "content_type_of",
    "key_row",
    "put_bytes",
    "read_headers",
    "respond",
    "row_of",
    "wants_msgpack",
]

EVENTS: Final = "text/event-stream"
JSON: Final = "application/json"
MSGPACK: Final = "application/msgpack"
NDJSON: Final = "application/x-ndjson"
OCTETS: Final = "application/octet-stream"
TEXT: Final = "text/plain; charset=utf-8"

CONTENT_TYPE: Final = "content_type"
"""The record attribute with the content type."""

_TYPES_THAT_ALLOW_JSON: Final = ("*/*", "application/*", JSON, "application/problem+json")
_TYPES_THAT_MATCH_A_FORMAT: Final = frozenset(("*/*", "application/*", JSON, MSGPACK, "application/x-msgpack"))


class Response(falcon.asgi.Response):
    """Falcon's response, with direct access to two of its slots, which is faster than Falcon's properties."""

    __slots__ = ()

    fields: dict[str, str] = falcon.asgi.Response._headers
    """Header fields by their lower-case names."""
    data: bytes | None = falcon.asgi.Response._data


def wants_msgpack(req: Request) -> bool:
    """Whether Accept prefers msgpack to JSON, which is the default. Raises Problem 406 if it allows neither."""
    accept = req.text_field(b"accept").lower()
    if not accept:
        return False

    types = [entry.partition(";")[0].strip() for entry in accept.split(",")]
    if "q=" in accept:
        json_weight, msgpack_weight = weigh(accept.replace("/x-msgpack", "/msgpack"), JSON, MSGPACK)
        if json_weight != msgpack_weight:
            return msgpack_weight > json_weight
        are_both_refused = json_weight == 0 and not _TYPES_THAT_MATCH_A_FORMAT.isdisjoint(types)
        if are_both_refused:
            raise _not_acceptable()

    # Without weights, or with equal ones, the first type decides.
    for media_type in types:
        if media_type in (MSGPACK, "application/x-msgpack"):
            return True
        if media_type in _TYPES_THAT_ALLOW_JSON:
            return False

    if any(media_type.startswith(("text/", "*")) for media_type in types):
        # A browser, or a client with a careless default, is better served with JSON than with an error.
        return False
    raise _not_acceptable()


def _not_acceptable() -> Problem:
    return Problem(406, "not_acceptable", f"the response is only available as {JSON} or {MSGPACK}")


def respond(req: Request, resp: falcon.asgi.Response, document: Mapping[str, Any]) -> None:
    """Set `document` as the response body, in JSON or msgpack according to the Accept header."""
    if wants_msgpack(req):
        resp.data = msgspec.msgpack.encode(document)
        resp.content_type = MSGPACK
    else:
        resp.data = msgspec.json.encode(document) + b"\n"
        resp.content_type = JSON


def put_bytes(row: dict[str, Any], name: str, data: bytes, *, binary: bool) -> None:
    """Store `data` in `row[name]`. For JSON, bytes that are not UTF-8 go into `<name>_base64` instead."""
    if binary:
        row[name] = data
        return
    try:
        row[name] = data.decode()
    except UnicodeDecodeError:
        row[f"{name}_base64"] = binascii.b2a_base64(data, newline=False).decode()


def key_row(key: bytes, *, binary: bool) -> dict[str, Any]:
    row: dict[str, Any] = {}
    put_bytes(row, "key", key, binary=binary)
    return row


def row_of(key: bytes, record: Record, *, binary: bool, with_value: bool = True) -> dict[str, Any]:
    """Build the response dictionary of a key, with its value, revisions, and whichever metadata it has.

    `binary` keeps the key and value as bytes, for msgpack; otherwise they become text or base64, for JSON.
    """
    row: dict[str, Any] = {}
    put_bytes(row, "key", key, binary=binary)
    if with_value:
        put_bytes(row, "value", record.value, binary=binary)

    row["create_revision"] = record.create_revision
    row["mod_revision"] = record.mod_revision
    row["version"] = record.version
    if record.lease:
        row["lease"] = f"{record.lease:x}"

    if record.attributes:
        if CONTENT_TYPE in record.attributes:
            row["content_type"] = record.attributes[CONTENT_TYPE]
        writer = record.writer
        if writer:
            row["writer"] = writer

    return row


def change_row(change: Change, *, binary: bool, with_previous: bool = False) -> dict[str, Any]:
    """Build the response dictionary of a watch event."""
    row: dict[str, Any] = {"type": "delete" if change.record is None else "put", "revision": change.revision}
    if change.record is None:
        row.update(key_row(change.key, binary=binary))
    else:
        row.update(row_of(change.key, change.record, binary=binary))
    if with_previous and change.previous is not None:
        row["previous"] = row_of(change.key, change.previous, binary=binary)
    return row


def read_headers(info: ReadInfo) -> dict[str, str]:
    return {"raftkv-revision": str(info.revision), "raftkv-level": info.level}


def content_type_of(attributes: Mapping[str, str]) -> str:
    """Return a value's stored content type, or `application/octet-stream` if it is missing or not a valid header.

    Other transports may store invalid ones.
    """
    content_type = attributes.get(CONTENT_TYPE, OCTETS)
    return content_type if is_header_text(content_type) else OCTETS


def is_header_text(text: str) -> bool:
    return 0 < len(text) <= CONTENT_TYPE_BYTES_MAX and text.isascii() and text.isprintable()


CONTENT_TYPE_BYTES_MAX: Final = 256
