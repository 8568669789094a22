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

    The remaining callers and prefixes are summed into catch-all entries.
    """
    kept = []
    others = Use("", "")
    free_rows = {"users": NAMES_MAX, "addresses": ADDRESSES_MAX}
    for use in sorted(
        uses, key=lambda use: (-_weight(use.totals) - use.refusals, -use.watches, use.name, use.address)
    ):
        kind = "users" if use.name else "addresses"
        if (use.name or use.address) and free_rows[kind]:
            free_rows[kind] -= 1
            kept.append(use)
        else:
            leases = others.leases + use.leases  # `add` takes the maximum, which suits only reports of one caller
            others.add(use)
            others.leases = leases
            others.limits = {}

    if others != Use("", ""):
        kept.append(others)

    for use in kept:
        prefixes = _busiest(use.prefixes)
        use.prefixes = dict(prefixes[:PREFIXES_MAX])
        for _prefix, counts in prefixes[PREFIXES_MAX:]:
            add_counts(use.prefixes, "", counts)

    return kept


def top_of(statuses: Mapping[str, Mapping[str, Any]], only: Use | None) -> dict[str, Any]:
    """Build the `/v1/top` response. `only`, an empty row for one caller, restricts the response to that caller."""
    counted = {node_id: status["usage"] for node_id, status in statuses.items() if "usage" in status}
    uses = [use for usage in counted.values() for use in msgspec.convert(usage, list[Use])]
    if only is not None:
        uses = [only, *(use for use in uses if use.name == only.name)]

    callers = shortened(summed(uses))
    prefixes: dict[str, list[int]] = {}
    for use in uses:
        for prefix, counts in use.prefixes.items():
            add_counts(prefixes, prefix, counts)

    members = [member["node_id"] for member in next(iter(statuses.values()))["members"]]
    return {
        "window_s": WINDOW_S,
        "members": sorted(counted),
        "missing": [
            {"node_id": each, "reason": "it runs a release before 0.1.4" if each in statuses else "it did not answer"}
            for each in members
            if each not in counted
        ],
        "callers": [
            {
                "name": use.name,
                "address": use.address,
                **_rates(use.totals),
                "refusals": use.refusals / WINDOW_S,
                "watches": use.watches,
                "leases": use.leases,
                "limits": use.limits,
                "scan_debt_s": use.scan_debt_s,
            }
            for use in callers
        ],
        "prefixes": [{"prefix": prefix, **_rates(counts)} for prefix, counts in _busiest(prefixes)[:PREFIXES_MAX]],
    }


def _rates(counts: Sequence[int]) -> dict[str, float]:
    return {kind: count / WINDOW_S for kind, count in zip(COUNTS, counts, strict=True)}
