"""Metrics that `raftkv up` computes from the nodes' statuses: writes per second, and whether digests agree.

It polls all nodes at the same moments (`next_round`); otherwise their statuses could not be compared.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from raftkv_ops.up.view import Row

__all__ = ["POLL_INTERVAL_S", "Samples", "compare", "next_round"]

POLL_INTERVAL_S: Final = 1.0
"""Seconds between polls."""
_DIGESTS_KEPT: Final = 60
"""Nodes under load rarely report the same index, so a minute of digests is kept to find one in common."""

Place = tuple[str, int]
"""Epoch and applied index. Two nodes at the same position must hold the same data."""


def next_round(now: float) -> float:
    """Return the time of the next poll, the same for all nodes."""
    return (math.floor(now / POLL_INTERVAL_S) + 1) * POLL_INTERVAL_S


class Samples:
    """The recent digests and write rate of one node, derived from its status responses."""

    def __init__(self) -> None:
        self.digests: dict[Place, str] = {}
        self.writes_s: float | None = None
        """Changes per second since the previous poll; None before the second one."""
        self._history = ""
        self._since: tuple[float, int] | None = None
        """Time and revision of the last rate calculation."""

    def take(self, status: Mapping[str, Any], now: float) -> None:
        """Record a node's status that arrived at `now`.

        The write rate is reset when a new Raft log (epoch) begins, because the revision then jumps without writes.
        """
        if status["history_id"] != self._history:
            self._history = status["history_id"]
            self.forget_rate()
            self.digests.clear()

        self.digests[self._history, status["applied_index"]] = status["digest"]
        while len(self.digests) > _DIGESTS_KEPT:
            del self.digests[next(iter(self.digests))]

        began, revision = self._since = self._since or (now, status["revision"])
        if now - began >= POLL_INTERVAL_S / 2:
            self.writes_s = max(0, status["revision"] - revision) / (now - began)
            self._since = (now, status["revision"])

    def forget_rate(self) -> None:
        """Restart the rate calculation after the node was down: replayed entries are not new writes."""
        self._since = self.writes_s = None


def compare(rows: Sequence[Row], digests: Mapping[str, dict[Place, str]]) -> list[Row]:
    """Return the status table's rows, with `digest` showing whether each node's data matches the majority's.

    `digests` holds the data hashes of the responding nodes, by node name.
    """
    return [replace(row, digest=_agreement(digests.get(row.name, {}), digests.values())) for row in rows]


def _agreement(own: dict[Place, str], of_all: Collection[dict[Place, str]]) -> str:
    """Compare a node's digest with the majority's at the newest shared log position.

    Return `same`, `DIFFERS`, or "" if no position is shared.
    """
    for place in reversed(own):
        counts = Counter(digests[place] for digests in of_all if place in digests)
        if counts.total() > 1:
            commonest, count = counts.most_common(1)[0]
            return "same" if own[place] == commonest and count > 1 else "DIFFERS"
    return ""
