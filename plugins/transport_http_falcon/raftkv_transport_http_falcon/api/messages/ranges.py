"""Reads ranges of keys from a query: `prefix`, or `start` (inclusive) and `end` (exclusive)."""

from __future__ import annotations

from raftkv_core import commands
from raftkv_core.errors import InvalidRequest
from raftkv_server.frontend.requests import above_prefix
from raftkv_transport_http_falcon.api.messages.requests import Query
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["read_range"]


def read_range(query: Query) -> tuple[bytes, bytes | None]:
    """Return the start and the end (None: no limit) of the range. Raises Problem 400, InvalidRequest."""
    prefix = query.get("prefix")
    if prefix is not None:
        if "start" in query or "end" in query:
            raise Problem(400, "bad_parameter", "give either prefix, or start and end, not both")
        _check_bounds(prefix, None)
        return prefix, above_prefix(prefix)
    start = query.get("start") or b""
    end = query.get("end") or None
    _check_bounds(start, end)
    return start, end


def _check_bounds(start: bytes, end: bytes | None) -> None:
    for bound in (start, end or b""):
        # A bound may be the longest key plus a zero byte, which ends the range of just that key.
        commands.check_range(bound.removesuffix(b"\0"), b"")
    if end is not None and end <= start:
        raise InvalidRequest("the range ends at or before its start", code="empty_range")
