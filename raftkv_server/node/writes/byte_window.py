"""Limits the bytes in flight to what the members can replicate in a short time.

Nothing overtakes an entry that the engine has. On a slow link, a few large entries would hold back the renewal of a
lease for longer than the lease lives. So large commands wait in the proposer's queue, where others can pass them.
"""

from __future__ import annotations

from collections import deque
from statistics import median_low
from typing import Final

from raftkv_server.node.writes.batches import Batch, Proposal, take_entry

__all__ = ["BYTES_MIN", "ByteWindow"]

TARGET_S: Final = 0.5
"""The window is sized so that replicating all entries in flight takes about this long."""
BYTES_MIN: Final = 256 << 10
"""The minimum window size. While less is waiting, the proposer does not use this window."""
GROWTH_MAX: Final = 2.0
RECENT_ENTRIES: Final = 4
LATENCY_AGE_S_MAX: Final = 5.0
"""Recent entries' latencies are forgotten once the window has been empty for this long."""
LATENCY_MARGIN: Final = 2.0
"""A large command yields to newer ones if its remaining time is below this multiple of the recent latency."""
BURST_S: Final = 1.0
"""Commands whose deadlines are closer than this belong to one burst, so neither counts as newer."""
SMALL_BYTES: Final = 4 << 10
"""Batches up to this size overtake larger ones that wait."""
PASSING_BYTES: Final = 32 << 10
PASSING_ENTRIES: Final = 4
"""Limits on the size and number of overtaking entries."""


class ByteWindow:
    """A congestion window for proposed bytes. Create a new one for each leader, whose links may be slower."""

    def __init__(self, header_bytes: int) -> None:
        self._header_bytes = header_bytes
        self._size_bytes = BYTES_MIN
        self._used_bytes = 0
        self.in_flight: dict[Proposal, int] = {}
        """Each entry, with the bytes that were in flight once it was sent."""
        self.passing: set[Proposal] = set()
        self._latencies_s = deque([0.0], maxlen=RECENT_ENTRIES)
        self._ended_at = 0.0

    def take_expiring(self, queue: deque[Batch], now: float) -> list[Batch]:
        """Remove and return the large batches at the head of the queue that could not replicate by their deadline.

        Otherwise an overloaded link would carry only writes that time out.
        """
        is_estimate_outdated = not self.in_flight and now - self._ended_at > LATENCY_AGE_S_MAX
        if is_estimate_outdated:
            self._latencies_s = deque([0.0], maxlen=RECENT_ENTRIES)
        latency_s = median_low(self._latencies_s)

        expiring = []
        # The last batch is always sent, because its latency keeps the estimate current.
        while len(queue) > 1 and _would_head_expire(queue, now, latency_s):
            expiring.append(queue.popleft())
        return expiring

    def take_next(self, queue: deque[Batch], now: float) -> Proposal | None:
        """Dequeue at least one command as the next log entry, within the limit on bytes in flight.

        Returns None if that limit is reached, or the queue is empty.
        """
        if not queue or self._used_bytes >= self._size_bytes:
            return None
        proposal = take_entry(queue, now, self._header_bytes, self._size_bytes - self._used_bytes)
        self._used_bytes += proposal.bytes
        self.in_flight[proposal] = self._used_bytes
        return proposal

    def take_priority_entry(self, queue: deque[Batch], now: float) -> Proposal | None:
        """Build an entry that overtakes large batches, from lease renewals first and then other small commands."""
        if len(self.passing) >= PASSING_ENTRIES:
            return None
        small = deque(sorted(filter(_may_overtake, queue), key=lambda batch: not batch.renews))
        if not small:
            return None

        proposal = take_entry(small, now, self._header_bytes, PASSING_BYTES)
        left = [*(batch for batch in queue if not _may_overtake(batch)), *small]
        queue.clear()
        queue += left
        self.passing.add(proposal)
        return proposal

    def end(self, proposal: Proposal, applied_after_s: float | None, now: float) -> None:
        """Stop counting `proposal` as in flight, and adapt the limit on bytes in flight to its latency.

        `applied_after_s` is None if the entry was not applied, which resets the limit to its minimum.
        """
        self.passing.discard(proposal)
        sent_bytes = self.in_flight.pop(proposal, None)
        if sent_bytes is None:
            return

        self._used_bytes -= proposal.bytes
        self._ended_at = now
        if applied_after_s is None:
            self._size_bytes = BYTES_MIN
            return

        self._latencies_s.append(applied_after_s)
        # The bytes that this rate replicates in `TARGET_S`. Only a slow entry may shrink the window.
        fitting = int(sent_bytes * TARGET_S / max(applied_after_s, TARGET_S / GROWTH_MAX))
        self._size_bytes = max(fitting, BYTES_MIN if applied_after_s > TARGET_S else self._size_bytes)


def _would_head_expire(queue: deque[Batch], now: float, latency_s: float) -> bool:
    """Return whether the queue's first batch is large, and has too little time left for replication."""
    head = queue[0]
    if _may_overtake(head):
        return False
    newest_large = next(batch for batch in reversed(queue) if not _may_overtake(batch))
    # A safety margin is worth its refusals only if a newer write can use the link instead.
    has_newer_write = newest_large.deadline - head.deadline >= BURST_S
    margin = LATENCY_MARGIN if has_newer_write else 1
    return head.deadline < now + margin * latency_s


def _may_overtake(batch: Batch) -> bool:
    return batch.renews or batch.bytes <= SMALL_BYTES
