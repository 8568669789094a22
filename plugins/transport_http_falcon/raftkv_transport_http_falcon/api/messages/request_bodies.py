"""Decodes request bodies in JSON or msgpack. Extension types and duplicate fields are refused."""

from __future__ import annotations

import json
from itertools import count
from typing import Any, Final

import msgpack
import msgspec

from raftkv_core.limits import TXN_OPERATIONS_MAX
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import JSON, MSGPACK
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["decode_json", "decode_msgpack", "read_document"]

_MAPS_MAX: Final = 1 + 3 * TXN_OPERATIONS_MAX
"""The number of maps in the largest transaction, with its conditions and both lists of operations."""
_FIELDS_MAX: Final = 1_000
_ALL_FIELDS_MAX: Final = 16 * _MAPS_MAX
_ELEMENTS_MAX: Final = 250_000
"""Maximum list elements in a body: more than the number of lease ids that fit the default body size."""
_MARKS_MAX: Final = {b"[": _MAPS_MAX, b"{": _MAPS_MAX, b":": _ALL_FIELDS_MAX, b",": _ELEMENTS_MAX}
"""The characters by which JSON's lists, maps, fields and elements are counted."""


async def read_document(req: Request) -> Any:
    """Decode the body by its Content-Type. Raises Problem 400, 415."""
    body = req.body()
    media_type = req.text_field(b"content-type").partition(";")[0].strip().lower()
    try:
        if media_type == JSON:
            return decode_json(body)
        if media_type in (MSGPACK, "application/x-msgpack"):
            return decode_msgpack(body)
    except (ValueError, msgspec.DecodeError, msgpack.UnpackException, RecursionError) as error:
        raise Problem(400, "malformed_body", f"the body is not valid {media_type}: {error}") from error
    raise Problem(415, "content_type", f"send the body as {JSON} or {MSGPACK}, with that Content-Type")


def decode_json(data: bytes) -> Any:
    """Decode JSON, refusing duplicate fields and bodies with so many items that decoding would be slow.

    Raises ValueError, DecodeError, RecursionError, Problem.
    """
    if len(data) > _MAPS_MAX and any(data.count(mark) > maximum for mark, maximum in _MARKS_MAX.items()):
        # The quick count included punctuation inside strings. Remove the strings, and count again.
        unescaped = data.replace(rb"\\", b"").replace(rb"\"", b"")
        _check_number(elements=unescaped.count(b'"') // 2)
        outside_strings = b"".join(unescaped.split(b'"')[::2])
        lists, maps, fields, elements = map(outside_strings.count, _MARKS_MAX)
        _check_number(lists, maps, fields, elements)

    msgspec.json.decode(data)  # stricter than json, but accepts duplicate fields
    return _JSON.decode(data.decode())


def no_extension(code: int, _data: bytes) -> Any:
    """msgpack hook that rejects extension types with ValueError."""
    raise ValueError(f"msgpack extension type {code} is not supported")


def decode_msgpack(data: bytes, **limits: int) -> Any:
    """Decode msgpack, refusing extension types, duplicate fields and bodies with too many items.

    `limits` are passed to `msgpack.unpackb`. Raises ValueError, UnpackException, RecursionError, Problem.
    """
    lists = count(1)
    maps = count(1)
    fields = 0

    def few_lists(entries: list[Any]) -> list[Any]:
        _check_number(lists=next(lists), elements=len(entries))
        return entries

    def few_maps(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
        nonlocal fields
        fields += len(pairs)
        _check_number(maps=next(maps), fields=fields)
        return unique_fields(pairs)

    try:
        return msgpack.unpackb(
            data,
            ext_hook=no_extension,
            list_hook=few_lists,
            object_pairs_hook=few_maps,
            **{"max_map_len": _FIELDS_MAX, **limits},
        )
    except msgpack.StackError as error:
        # This error and the next have no message.
        raise ValueError("its lists or maps are nested too deeply") from error
    except msgpack.FormatError as error:
        raise ValueError("it has a byte that begins no msgpack value") from error


def _check_number(lists: int = 0, maps: int = 0, fields: int = 0, elements: int = 0) -> None:
    """Raise ValueError or Problem 413 if a body has too many lists, maps, fields or elements.

    An empty item takes only one to three bytes, but costs as much to decode as a long string.
    """
    if maps > _MAPS_MAX:
        raise Problem(413, "txn_too_large", f"a request body may contain at most {_MAPS_MAX} maps")
    if lists > _MAPS_MAX:
        raise ValueError(f"the body has more than {_MAPS_MAX} lists")
    if fields > _ALL_FIELDS_MAX or elements > _ELEMENTS_MAX:
        raise ValueError(
            f"the body has more than {_ALL_FIELDS_MAX} fields or {_ELEMENTS_MAX} elements; send it in parts"
        )


def unique_fields(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """Decoder hook that builds a dictionary.

    Raises ValueError for a duplicate field, because parsers disagree on which value counts.
    """
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("a field is given twice in the request body")
    return fields


_JSON: Final = json.JSONDecoder(object_pairs_hook=unique_fields)
