"""Reads ranges of keys from a query: `prefix`, or `start` (inclusive) and `end` (exclusive)."""

from __future__ import annotations

from raftkv_core import commands
from raftkv_core.errors import InvalidRequest
from raftkv_core.limits import LONG_KEY_BYTES_MAX
from raftkv_server.frontend.requests import above_prefix
from raftkv_transport_http_falcon.api.requests import Query
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["above", "continued", "read_range"]


def read_range(query: Query) -> tuple[bytes, bytes | None]:
    """Return the start and the end (None: no limit) of the range. Raises Problem 400, InvalidRequest."""
    prefix = query.get("prefix")
    if prefix is not None:
        if "start" in query or "end" in query:
            raise Problem(400, "bad_parameter", "give either prefix, or start and end, not both")
        _check_bounds(prefix, None)
        return prefix, above_prefix(prefix)
    start, end = query.get("start") or b"", query.get("end") or None
    _check_bounds(start, end)
    return start, end


def _check_bounds(start: bytes, end: bytes | None) -> None:
    for bound in (start, end or b""):
        commands.check_range(
            bound.removesuffix(b"\0"), b""
        )  # the range of the longest key alone ends a byte above it
    if end is not None and end <= start:
        raise InvalidRequest("the range ends at or before its start", code="empty_range")


def above(key: bytes) -> bytes | None:
    """The smallest key greater than `key`, as a bound; None if there is none."""
    return key + b"\x00" if len(key) < LONG_KEY_BYTES_MAX else above_prefix(key)


def continued(start: bytes, end: bytes | None, after: bytes, *, reverse: bool) -> tuple[bytes, bytes | None] | None:
    """The rest of a range after the key `after`; None if nothing can be left."""
    commands.check_key(after)
    if reverse:
        end = after if end is None else min(end, after)
    else:
        following = above(after)
        if following is None:
            return None
        start = max(start, following)
    return None if end is not None and end <= start else (start, end)
