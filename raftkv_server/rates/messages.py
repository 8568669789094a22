"""The messages about usage and rate limits that workers exchange with their node."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from raftkv_core.values import Outcome

__all__ = ["COUNTS", "Accountant", "Use", "Waiver", "add_counts", "summed"]

COUNTS: Final = ("writes", "write_bytes", "reads")
"""The metered quantities, in the order of each prefix's counter list."""


class Use(Struct, array_like=True):
    """One caller's usage over an interval.

    The caller is a user, an address, or (with neither) all remaining callers.
    """

    name: str
    address: str
    prefixes: dict[str, list[int]] = {}
    """The `COUNTS` of each prefix."""
    refusals: int = 0
    watches: int = 0
    leases: int = 0
    limits: dict[str, int] = {}
    scan_debt_s: float = 0.0
    """Seconds until the caller's next range read is allowed."""

    @property
    def totals(self) -> list[int]:
        return [sum(counts[index] for counts in self.prefixes.values()) for index in range(len(COUNTS))]

    def add(self, other: Use) -> None:
        """Merge in the usage from another report.

        Leases and limits are the same on all members, so they are not summed.
        """
        for prefix, counts in other.prefixes.items():
            add_counts(self.prefixes, prefix, counts)
        self.refusals += other.refusals
        self.watches += other.watches
        self.leases = max(self.leases, other.leases)
        self.limits = self.limits or other.limits
        self.scan_debt_s = max(self.scan_debt_s, other.scan_debt_s)


def add_counts(prefixes: dict[str, list[int]], prefix: str, counts: Iterable[int]) -> None:
    known = prefixes.setdefault(prefix, [0, 0, 0])
    for index, count in enumerate(counts):
        known[index] += count


def summed(uses: Iterable[Use]) -> list[Use]:
    """Merge usage reports into one new `Use` per caller."""
    callers: dict[tuple[str, str], Use] = {}
    for use in uses:
        callers.setdefault((use.name, use.address), Use(use.name, use.address)).add(use)
    return [*callers.values()]


class Waiver(NamedTuple):
    """The node's decision on whether a command is exempt from rate limits, or is a retry."""

    charged: int | None = None
    """If set, the command passes despite the rate limit, and counts as this many writes."""
    remembered: Outcome | None = None
    """The stored result of an earlier attempt with the same idempotency key."""
    is_in_flight: bool = False
    """An earlier attempt still waits for its outcome."""


class Accountant(Protocol):
    """The node's rate accounting API, which every store of this release offers in addition to `Store`.

    A `worker` is a random id. All methods may raise Unavailable or Overloaded.
    """

    async def tell_use(self, worker: int, uses: list[Use]) -> None:
        """Report a worker's usage since its last report, including all callers that have watches.

        Keep reporting while any watch is open, or the node considers the worker dead.
        """

    async def draw(self, name: str, kind: str, rate: int, owed: int) -> tuple[int, float]:
        """Settle a user's rate limit debt `owed`, and request more credit from the node's token bucket.

        Returns (credit, seconds). If the new credit is 0, the seconds say how long until credit is available.
        """

    async def count_watches(self, worker: int, name: str, watches: int) -> int:
        """Report a user's open and requested watches at this worker, and return its count at all other workers."""

    async def waive(self, command: bytes) -> Waiver:
        """Check whether a command is exempt from rate limits or is a retry.

        `command` includes its user prefix. A granted exemption counts as used.
        """
