"""Builds the response of `/v1/top` from the `usage` field of each member's status."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from raftkv_server.rates.messages import COUNTS, Use, add_counts, summed

__all__ = ["ADDRESSES_MAX", "WINDOW_S", "shortened", "top_of"]

WINDOW_S: Final = 5
NAMES_MAX: Final = 400
ADDRESSES_MAX: Final = 100
PREFIXES_MAX: Final = 10
"""Maximum prefixes per caller in a status, and in the response."""
BYTES_PER_WRITE: Final = 1_000
READS_PER_WRITE: Final = 10
"""How many bytes or reads weigh as much as one write when callers are ranked."""


def _weight(counts: Sequence[int]) -> float:
    writes, write_bytes, reads = counts
    return writes + write_bytes / BYTES_PER_WRITE + reads / READS_PER_WRITE


def _busiest(prefixes: Mapping[str, list[int]]) -> list[tuple[str, list[int]]]:
    return sorted(prefixes.items(), key=lambda each: (-_weight(each[1]), each[0]))


def shortened(uses: Sequence[Use]) -> list[Use]:
    """Shorten a usage report to the busiest callers, in order, and to the busiest key prefixes of each.

    A caller is a named user or an anonymous client's address. The rest is summed into an entry that has neither.
    """
    kept = []
    others = Use(name="", address="")
    free_rows = {"users": NAMES_MAX, "addresses": ADDRESSES_MAX}
    for use in sorted(uses, key=_busiest_first):
        is_single_caller = bool(use.name or use.address)
        kind = "users" if use.name else "addresses"
        if is_single_caller and free_rows[kind]:
            free_rows[kind] -= 1
            kept.append(use)
        else:
            _add_to_others(others, use)

    has_others = others != Use(name="", address="")
    if has_others:
        kept.append(others)
    for use in kept:
        _keep_busiest_prefixes(use)
    return kept


def _busiest_first(use: Use) -> tuple[float, int, str, str]:
    return -_weight(use.totals) - use.refusals, -use.watches, use.name, use.address


def _add_to_others(others: Use, use: Use) -> None:
    """Add a caller's usage to the entry for all remaining callers, which has no limits."""
    # `add` takes the maximum of the leases, which is right only for reports about the same caller.
    leases = others.leases + use.leases
    others.add(use)
    others.leases = leases
    others.limits = {}


def _keep_busiest_prefixes(use: Use) -> None:
    """Sum all but a caller's busiest key prefixes under the empty prefix."""
    prefixes = _busiest(use.prefixes)
    use.prefixes = dict(prefixes[:PREFIXES_MAX])
    for _prefix, counts in prefixes[PREFIXES_MAX:]:
        add_counts(use.prefixes, "", counts)


def top_of(statuses: Mapping[str, Mapping[str, Any]], only: Use | None) -> dict[str, Any]:
    """Build the `/v1/top` response, the busiest callers and key prefixes, from the members' statuses by node id.

    `only` restricts the response to one caller. It is an empty row, so that the caller appears even when idle.
    """
    usage_by_member = {node_id: status["usage"] for node_id, status in statuses.items() if "usage" in status}
    uses = [use for usage in usage_by_member.values() for use in msgspec.convert(usage, list[Use])]
    if only is not None:
        uses = [only, *(use for use in uses if use.name == only.name)]

    callers = shortened(summed(uses))
    prefixes: dict[str, list[int]] = {}
    for use in uses:
        for prefix, counts in use.prefixes.items():
            add_counts(prefixes, prefix, counts)

    return {
        "window_s": WINDOW_S,
        "members": sorted(usage_by_member),
        "missing": _members_without_usage(statuses),
        "callers": [_describe_caller(use) for use in callers],
        "prefixes": [{"prefix": prefix, **_rates(counts)} for prefix, counts in _busiest(prefixes)[:PREFIXES_MAX]],
    }


def _members_without_usage(statuses: Mapping[str, Mapping[str, Any]]) -> list[dict[str, str]]:
    """List the members that have reported no usage, each with the reason."""
    any_status = next(iter(statuses.values()))
    node_ids = (member["node_id"] for member in any_status["members"])
    return [{"node_id": each, "reason": "it did not answer"} for each in node_ids if not statuses.get(each)]


def _describe_caller(use: Use) -> dict[str, Any]:
    return {
        "name": use.name,
        "address": use.address,
        **_rates(use.totals),
        "refusals": use.refusals / WINDOW_S,
        "watches": use.watches,
        "leases": use.leases,
        "limits": use.limits,
        "scan_debt_s": use.scan_debt_s,
    }


def _rates(counts: Sequence[int]) -> dict[str, float]:
    return {kind: count / WINDOW_S for kind, count in zip(COUNTS, counts, strict=True)}
