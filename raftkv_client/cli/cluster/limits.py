"""Parses and formats per-user limits, such as `200/s`, for the command line."""

from __future__ import annotations

import re
from collections.abc import Mapping

from raftkv_client.cli.sizes import parse_size
from raftkv_client.errors import InvalidRequest
from raftkv_client.health import size

__all__ = ["describe_limits", "parse_limits"]


def parse_limits(**given: str | None) -> dict[str, int | None]:
    """Return the limits that were given, with None for `none`. Raises InvalidRequest."""
    limits = {kind: _parse(kind, text) for kind, text in given.items() if text is not None}
    if not limits:
        raise InvalidRequest("no limit given, such as --writes 200/s; `raftkv token list` shows the current limits")
    return limits


def _parse(kind: str, text: str) -> int | None:
    """Parse a user's limit of a `kind` such as "writes": a count, a rate such as `200/s`, or a size per second.

    Returns None for `none`, which removes the limit.
    """
    if text == "none":
        return None

    is_rate = kind not in ("watches", "leases")
    amount = text.removesuffix("/s") if is_rate else text
    has_other_time_unit = "/" in amount
    if kind == "write_bytes" and not has_other_time_unit:
        return parse_size(amount)

    if not re.fullmatch(r"[0-9]{1,13}", amount):
        expected = "a whole number per second, such as 200/s" if is_rate else "a whole number, such as 1000"
        raise InvalidRequest(f"--{kind.replace('_', '-')} takes {expected}, or none; got {text!r}")
    return int(amount)


def describe_limits(limits: Mapping[str, int]) -> str:
    """Return `200 writes/s, 100 KiB/s written, 1,000 watches`; "" without limits."""
    return ", ".join(_describe_limit(kind, maximum) for kind, maximum in limits.items())


def _describe_limit(kind: str, maximum: int) -> str:
    if kind == "write_bytes":
        return f"{size(maximum)}/s written"
    if kind in ("writes", "reads"):
        return f"{maximum:,} {kind}/s"
    return f"{maximum:,} {kind}"
