"""Converts etcd key ranges, and applies a RangeRequest's filters, sort order and limit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from raftkv_core.commands import decode_record
from raftkv_core.errors import InvalidRequest
from raftkv_core.limits import LONG_KEY_BYTES_MAX
from raftkv_core.values import Record
from raftkv_server.frontend.requests import KeyRange, above_prefix
from raftkv_transport_etcd.generated.etcd_pb2 import KeyValue, RangeRequest, RangeResponse

__all__ = [
    "ORDERS",
    "Row",
    "add_rows",
    "check_range",
    "decoded",
    "fill",
    "filtered",
    "is_in_key_order",
    "is_one_key",
    "key_value",
    "span_of",
]

Row = tuple[bytes, Record]

_SORT_ORDERS: Final = frozenset(RangeRequest.SortOrder.values())
ORDERS: Final[dict[int, Callable[[Row], Any]]] = {
    RangeRequest.KEY: lambda row: row[0],
    RangeRequest.VERSION: lambda row: row[1].version,
    RangeRequest.CREATE: lambda row: row[1].create_revision,
    RangeRequest.MOD: lambda row: row[1].mod_revision,
    RangeRequest.VALUE: lambda row: row[1].value,
}


def span_of(key: bytes, range_end: bytes) -> KeyRange:
    """Convert etcd's `key` and `range_end` to (start, exclusive end), where an end of None means no bound.

    In etcd, an empty `range_end` means one key, and a zero byte leaves that side of a range open. If no key can be in
    the range, start and end are equal.
    """
    has_open_start = key == b"\0" and range_end
    start = b"" if has_open_start else _within_key_limit(key)
    if start is None:
        # The key is above all keys that can be stored.
        return key[:LONG_KEY_BYTES_MAX], key[:LONG_KEY_BYTES_MAX]
    if range_end == b"\0":
        return start, None

    end = _within_key_limit(range_end or key + b"\0")
    is_empty = end is not None and end <= start
    return (start, start) if is_empty else (start, end)


def _within_key_limit(bound: bytes) -> bytes | None:
    """Shorten a range bound to an equivalent one within the maximum key length; None if it is above all keys."""
    return bound if len(bound) <= LONG_KEY_BYTES_MAX else above_prefix(bound[:LONG_KEY_BYTES_MAX])


def is_one_key(key: bytes, range_end: bytes) -> bool:
    """Return whether a request addresses a single key. An overlong key counts as an empty range, not an error."""
    return not range_end and len(key) <= LONG_KEY_BYTES_MAX


def check_range(request: RangeRequest) -> None:
    if not request.key:
        raise InvalidRequest("the key must not be empty", code="empty_key")
    if request.sort_target not in ORDERS or request.sort_order not in _SORT_ORDERS:
        raise InvalidRequest("unknown sort order or sort target", code="bad_sort")


def is_in_key_order(request: RangeRequest) -> bool:
    """Return whether the request is unfiltered and sorted by key, so that a scan can stop at the limit."""
    return request.sort_target == RangeRequest.KEY and not _has_filters(request)


def _has_filters(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def fill(response: RangeResponse, request: RangeRequest, rows: list[Row], count: int) -> None:
    """Filter, sort and limit `rows` as an etcd RangeRequest asks, and put them into the response.

    `count` is the number of keys in the whole range. `rows` are in key order. They may omit keys beyond the limit
    only if the request neither filters nor sorts by anything else.
    """
    # etcd's `count` ignores the filters, but its `more` does not.
    response.count = count
    if request.count_only:
        return

    if _has_filters(request):
        rows = filtered(request, rows)
        count = len(rows)

    # A `sort_target` of 0 is the key, by which the rows already ascend.
    if request.sort_target or request.sort_order == RangeRequest.DESCEND:
        rows = sorted(rows, key=ORDERS[request.sort_target], reverse=request.sort_order == RangeRequest.DESCEND)
    if 0 < request.limit < count:
        rows = rows[: request.limit]
        response.more = True
    add_rows(response.kvs, rows, keys_only=request.keys_only)


def filtered(request: RangeRequest, rows: list[Row]) -> list[Row]:
    return [row for row in rows if _passes_filters(request, row[1])] if _has_filters(request) else rows


def _passes_filters(request: RangeRequest, record: Record) -> bool:
    modified = record.mod_revision
    created = record.create_revision
    is_modified_then = request.min_mod_revision <= modified <= (request.max_mod_revision or modified)
    return is_modified_then and request.min_create_revision <= created <= (request.max_create_revision or created)


def add_rows(
    field: RepeatedCompositeFieldContainer[KeyValue], rows: Iterable[Row], *, keys_only: bool = False
) -> None:
    add = field.add
    for key, (created, modified, version, lease, value, _attributes) in rows:
        # Keyword arguments would take twice as long as these assignments.
        row = add()
        row.key = key
        row.create_revision = created
        row.mod_revision = modified
        row.version = version
        if value and not keys_only:
            row.value = value
        if lease:
            row.lease = lease


def key_value(key: bytes, record: Record) -> KeyValue:
    created, modified, version, lease, value, _attributes = record
    return KeyValue(
        key=key, create_revision=created, mod_revision=modified, version=version, value=value, lease=lease
    )


def decoded(rows: Iterable[Sequence[bytes]] | None) -> list[Row]:
    """Decode the rows in the outcome of a command."""
    return [(key, decode_record(row)) for key, row in rows or ()]
