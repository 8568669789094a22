"""Lets the periodic lease renewals of many clients share a log entry, and thus its sync on every member.

    window = RenewalWindow()              # one for each worker
    renewals = ClientRenewals(window)     # one for each connection or stream

    await renewals.wait_for_others(leases)
    ttls_ms = ...                         # propose the keep-alive as usual
    renewals.record(leases, ttls_ms)

Renewals that a worker proposes at the same moment share an entry anyway, so this module only delays them until a
common moment. Each is still checked for its own caller, and is in the log before its response. A renewal waits only
if that cannot matter to its client; `frontend/DESIGN.md` gives the reasons.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from math import inf
from time import monotonic
from typing import Final

__all__ = ["ClientRenewals", "RenewalWindow"]

WINDOW_S: Final = 0.05
"""The longest that a renewal waits for others."""
PAUSE_S: Final = 0.5
"""How long no renewal waits after one has waited alone."""
SILENCE_MIN_S: Final = 0.5
"""A client that was active more recently may send its requests in a loop, which each wait would slow down."""
TIME_LEFT_MIN_S: Final = 2.0
"""A renewal waits only if its leases, and its own timeout, have at least this much time left."""
KNOWN_LEASES_MAX: Final = 32
"""How many leases to remember for one client. A request with more leases is worth a log entry of its own."""


class RenewalWindow:
    """Releases the renewals that arrive within `WINDOW_S` together. The first one after a quiet time never waits."""

    def __init__(self) -> None:
        self._closes_at = -inf
        self._closed: asyncio.Event | None = None
        """Exists while renewals are waiting."""
        self._waiting_count = 0
        self._paused_until = -inf

    async def wait(self) -> None:
        if self._closed is None:
            now = monotonic()
            if now < self._paused_until:
                return
            if now >= self._closes_at:
                self._closes_at = now + WINDOW_S
                return
            self._closed = asyncio.Event()
            asyncio.get_running_loop().call_later(self._closes_at - now, self._close, self._closed)
        self._waiting_count += 1
        await self._closed.wait()

    def _close(self, closed: asyncio.Event) -> None:
        """Release the waiting renewals, and open the next window."""
        now = monotonic()
        # One client that renews on several streams in turn would otherwise wait alone in every window.
        if self._waiting_count == 1:
            self._paused_until = now + PAUSE_S
        self._waiting_count = 0
        self._closed = None
        self._closes_at = now + WINDOW_S
        closed.set()


class ClientRenewals:
    """Remembers the renewals of one connection or stream, to decide whether the next one may wait."""

    __slots__ = ("_active_at", "_expiries", "_requested_at", "_window")

    def __init__(self, window: RenewalWindow) -> None:
        self._window = window
        self._active_at = -inf
        self._requested_at = -inf
        self._expiries: dict[int, float] = {}
        """For each lease that this client has renewed, the earliest time at which it can expire."""

    async def wait_for_others(self, leases: Collection[int], timeout_s: float | None = None) -> float | None:
        """Wait for other clients' renewals if that is harmless, and return what is left of the request's timeout."""
        now = monotonic()
        may_wait = self._may_wait(leases, timeout_s, now)
        self._active_at = self._requested_at = now
        if not may_wait:
            return timeout_s

        await self._window.wait()
        return None if timeout_s is None else timeout_s - WINDOW_S

    def _may_wait(self, leases: Collection[int], timeout_s: float | None, now: float) -> bool:
        if now - self._active_at < SILENCE_MIN_S:
            return False
        if timeout_s is not None and timeout_s < TIME_LEFT_MIN_S:
            return False
        # The first renewal of a lease never waits: its TTL is unknown, and it may be the last step of taking a lock.
        return all(self._expiries.get(lease, now) - now >= TIME_LEFT_MIN_S for lease in leases)

    def record(self, leases: Collection[int], ttls_ms: Iterable[int]) -> None:
        """Record the result of the renewal for which `wait_for_others` was last called."""
        self.record_activity()
        if len(self._expiries) > KNOWN_LEASES_MAX:
            self._expiries.clear()
        if len(leases) <= KNOWN_LEASES_MAX:
            for lease, ttl_ms in zip(leases, ttls_ms, strict=True):
                self._expiries[lease] = self._requested_at + ttl_ms / 1_000

    def record_activity(self) -> None:
        """Record that the client has just received a response, to any request."""
        self._active_at = monotonic()
