"""Rate limit for members that are catching up, so that feeding them does not slow down the rest of the cluster.

No client waits for a member to receive entries that are already committed, so those can be slow. Uncommitted entries
are never held up, nor are members that the cluster needs for a majority (`Replicator.throttle_wait_s`). A member that
catches up gets `catch_up_rate_bytes` a second plus twice the rate of new writes, so it gains under any load.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raftkv_core.interfaces.consensus import Clock

__all__ = ["Throttle"]

WRITE_RATE_FACTOR: Final = 2
EARNED_MAX_S: Final = 10.0
"""New writes add at most this many seconds' worth of allowance, in case a member cannot use it yet."""


@dataclass
class _Bucket:
    free_at: float
    """Monotonic time from which more may be sent."""
    earned_bytes: int = 0
    """Allowance from new writes; used first."""


class Throttle:
    """Limits the rate at which the leader sends old entries to lagging members.

    Each member has its own limit, as two members seldom catch up at the same time.
    """

    def __init__(self, clock: Clock, rate_bytes: int, *, burst_s: float) -> None:
        """Allow each lagging member `rate_bytes` per second of catch-up traffic.

        Up to `burst_s` seconds of unused allowance carry over, because callers check only now and then.
        """
        self._clock = clock
        self._rate_bytes = rate_bytes
        self._burst_s = burst_s
        self.buckets: dict[str, _Bucket] = {}
        """Token buckets of the members that were sent something lately."""

    def wait_s(self, peer: str) -> float:
        """Seconds until the peer may be sent more, unless new writes add to its allowance; 0.0: now."""
        bucket = self.buckets.get(peer)
        if bucket is None or bucket.earned_bytes:
            return 0.0
        return max(0.0, bucket.free_at - self._clock.monotonic())

    def sent(self, peer: str, size_bytes: int) -> None:
        """Subtract `size_bytes` of catch-up traffic from a peer's allowance."""
        burst_begin = self._clock.monotonic() - self._burst_s
        bucket = self.buckets.setdefault(peer, _Bucket(burst_begin))
        earned_bytes = min(bucket.earned_bytes, size_bytes)
        bucket.earned_bytes -= earned_bytes
        bucket.free_at = max(bucket.free_at, burst_begin) + (size_bytes - earned_bytes) / self._rate_bytes

    def written(self, size_bytes: int) -> None:
        """Increase every peer's catch-up allowance in proportion to `size_bytes` of new writes."""
        burst_begin = self._clock.monotonic() - self._burst_s
        for peer, bucket in list(self.buckets.items()):
            if bucket.free_at < burst_begin:  # nothing was sent lately, so the peer is no longer catching up
                del self.buckets[peer]
            else:
                earned_bytes = bucket.earned_bytes + WRITE_RATE_FACTOR * size_bytes
                bucket.earned_bytes = min(earned_bytes, round(EARNED_MAX_S * self._rate_bytes))
