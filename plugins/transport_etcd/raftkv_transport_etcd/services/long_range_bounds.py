"""Rewrites transactions with range bounds over `KEY_BYTES_MAX` so that they run under the default key limit.

This works as long as the transaction puts no long key.

Among short keys, a long bound can be replaced by a short one. The two differ only in the long keys that begin like
the bound. So the shortened request is nested in a transaction which first compares that no such long keys exist. The
rewritten transaction stays correct if the limits are raised meanwhile, and members on older releases can execute it.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv_core.limits import KEY_BYTES_MAX
from raftkv_server.frontend.requests import above_prefix
from raftkv_transport_etcd.generated import etcd_pb2 as pb

__all__ = ["is_long", "shortened"]

_Ranged = pb.Compare | pb.RangeRequest | pb.DeleteRangeRequest


def is_long(place: _Ranged) -> bool:
    """Return whether a key or range end exceeds `KEY_BYTES_MAX`. A range end may have one extra NUL."""
    return len(place.key) > KEY_BYTES_MAX or place.range_end[KEY_BYTES_MAX:] not in (b"", b"\0")


def shortened(request: pb.TxnRequest) -> pb.TxnRequest | None:
    """Return `request` with short bounds, nested in a guard transaction that does nothing if they are not equivalent.

    Returns None if the request has no long bound, or needs long keys all the same.
    """
    if not any(map(is_long, _ranged_parts(request))) or any(map(_needs_long_keys, _operations(request))):
        return None
    guarded = pb.TxnRequest(success=[pb.RequestOp(request_txn=request)])
    stems = {stem for place in _ranged_parts(guarded) if is_long(place) for stem in _shorten(place)}
    for stem in sorted(stems):
        guarded.compare.add(key=stem + b"\0", range_end=above_prefix(stem) or b"\0", version=0)
    return guarded


def _shorten(place: _Ranged) -> list[bytes]:
    """Shorten the bounds in place, covering the same short keys. Return the truncated prefixes of the old bounds."""
    key = place.key
    end = place.range_end
    start = _above(key)
    if start is None or not end:
        place.key = place.range_end = key[:KEY_BYTES_MAX]  # an empty range, as no short key can match
    else:
        place.key = start
        place.range_end = _above(end) or b"\0"
    return [bound[:KEY_BYTES_MAX] for bound in (key, end) if len(bound) > KEY_BYTES_MAX]


def _above(bound: bytes) -> bytes | None:
    return bound if len(bound) <= KEY_BYTES_MAX else above_prefix(bound[:KEY_BYTES_MAX])


def _needs_long_keys(operation: pb.RequestOp) -> bool:
    """Return whether an operation puts a long key, or reads a past revision with a long bound.

    A compare cannot guard the latter, because it only sees the current keys.
    """
    read = operation.request_range
    return len(operation.request_put.key) > KEY_BYTES_MAX or (read.revision > 0 and is_long(read))


def _ranged_parts(request: pb.TxnRequest) -> Iterator[_Ranged]:
    yield from request.compare
    for each in (*request.success, *request.failure):
        match each.WhichOneof("request"):
            case "request_range":
                yield each.request_range
            case "request_delete_range":
                yield each.request_delete_range
            case "request_txn":
                yield from _ranged_parts(each.request_txn)


def _operations(request: pb.TxnRequest) -> Iterator[pb.RequestOp]:
    for each in (*request.success, *request.failure):
        yield each
        if each.HasField("request_txn"):
            yield from _operations(each.request_txn)
