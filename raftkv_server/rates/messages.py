"""What workers and their node tell each other about the use of callers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from raftkv_core.values import Outcome

__all__ = ["COUNTS", "Accountant", "Use", "Waiver", "add_counts", "summed"]

COUNTS: Final = ("writes", "write_bytes", "reads")
"""The kinds of rates, in the order of the counts of a prefix."""


class Use(Struct, array_like=True):
    """What one caller used in some time. It has a name, an address, or neither: then it stands for all others."""

    name: str
    address: str
    prefixes: dict[str, list[int]] = {}
    """The `COUNTS` of each prefix."""
    refusals: int = 0
    watches: int = 0
    leases: int = 0
    limits: dict[str, int] = {}
    scan_debt_s: float = 0.0
    """How long its next scan must wait."""

    @property
    def totals(self) -> list[int]:
        return [sum(counts[place] for counts in self.prefixes.values()) for place in range(len(COUNTS))]

    def add(self, other: Use) -> None:
        """Add what was used elsewhere. Leases and limits are the same on all members, so they are not summed."""
        for prefix, counts in other.prefixes.items():
            add_counts(self.prefixes, prefix, counts)
        self.refusals += other.refusals
        self.watches += other.watches
        self.leases = max(self.leases, other.leases)
        self.limits = self.limits or other.limits
        self.scan_debt_s = max(self.scan_debt_s, other.scan_debt_s)


def add_counts(prefixes: dict[str, list[int]], prefix: str, counts: Iterable[int]) -> None:
    known = prefixes.setdefault(prefix, [0, 0, 0])
    for place, count in enumerate(counts):
        known[place] += count


def summed(uses: Iterable[Use]) -> list[Use]:
    """Return one new row for each caller."""
    callers: dict[tuple[str, str], Use] = {}
    for use in uses:
        callers.setdefault((use.name, use.address), Use(use.name, use.address)).add(use)
    return [*callers.values()]


class Waiver(NamedTuple):
    """The node's answer about a command that may be free, or may be a retry."""

    charged: int | None = None
    """It may pass whatever the rate, and counts as this many writes. None: it needs credit like any other."""
    remembered: Outcome | None = None
    """The answer to an earlier attempt with the same idempotency key."""
    is_in_flight: bool = False
    """An earlier attempt still waits for its outcome."""


class Accountant(Protocol):
    """The node's side, which every store of this release offers beside `Store`. A `worker` is a random id. All
    methods may raise Unavailable or Overloaded."""

    async def tell_use(self, worker: int, uses: list[Use]) -> None:
        """Report the use since the last report, with all callers that have watches. Repeat that while there are any,
        or the node takes the worker for dead."""

    async def draw(self, name: str, kind: str, rate: int, owed: int) -> tuple[int, float]:
        """Pay what a user has spent beyond its credit, and ask for more. Returns the new credit; if that is 0, also
        the seconds until there is some."""

    async def count_watches(self, worker: int, name: str, watches: int) -> int:
        """Report how many watches a user has or wants at this worker. Returns how many it has at the others."""

    async def waive(self, command: bytes) -> Waiver:
        """Ask about a user's command, with its principal. A free one is then counted as sent."""
