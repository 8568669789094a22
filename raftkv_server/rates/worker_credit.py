"""A worker's rate limit credit for one user, fetched in small amounts from the node's token buckets."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from math import inf
from typing import Final

from raftkv_core.errors import Overloaded, RequestError, Unavailable
from raftkv_server.rates.messages import COUNTS, Accountant

__all__ = ["RateLimited", "RateLimiter"]

SCANS_MAX: Final = 4
"""Maximum concurrent range reads per user.

Their cost is known only afterwards, so all of them might pass on one credit.
"""
OVER_S: Final = 1.0
"""How long range reads run one at a time after a rejected read, so that new credit does not start a burst."""
ALONE_S: Final = 0.25
"""How long a serialized range read may block the next one. It could be waiting for a revision, for up to a minute."""
QUICK_REFUSALS: Final = 50
QUICK_REFUSALS_PER_S: Final = 10
HOLD_S: Final = 0.9
"""Maximum delay of rejections beyond `QUICK_REFUSALS`. It is below a second, so the caller loses none of its rate."""
FLOODING_TURN_S: Final = 0.005
"""Spacing of new watches and long-poll wake-ups while a user floods: each may force an early storage commit."""
TURN_WAIT_S_MAX: Final = 0.5
"""A request queued this long skips that spacing, so that a thousand long polls do not exceed their timeouts."""
RETRY_INTERVAL_S: Final = 0.1

_UNITS: Final = {"writes": "writes", "write_bytes": "written bytes", "reads": "reads", "scans": "reads of ranges"}


class RateLimited(Overloaded):
    """The caller has exceeded one of its rate limits."""

    code = "rate_limited"
    retry_after_s = 1.0
    """Seconds until the caller has credit again."""
    hold_s = 0.0
    """Seconds by which a transport should delay the response, after freeing the request's body."""


class RateLimiter:
    """One user's rate limiter in one worker.

    A request passes while there is any credit, and may leave a debt, so a request of any size can pass.
    """

    def __init__(self, accountant: Accountant, name: str, limits: Mapping[str, int]) -> None:
        self._accountant = accountant
        self._user = name
        self.limits = limits
        self._scans = asyncio.Semaphore(SCANS_MAX)
        self._only_scan = asyncio.Lock()
        self._pacing_lock = asyncio.Lock()
        self._rates = {kind: limits[kind] for kind in COUNTS if kind in limits}
        if "reads" in limits:
            # Scans get a credit of their own, so that their debt delays no get and no lock.
            self._rates["scans"] = limits["reads"]

        self._credit = dict.fromkeys(self._rates, 0)
        self._reject_until = dict.fromkeys(self._credit, 0.0)
        self._refill_tasks: dict[str, asyncio.Task[None]] = {}
        self._serialize_scans_until = -inf
        self._quick_until = -inf
        """The time until which the budget of undelayed rejections is spent."""
        self._floods_until = -inf

    async def check(self, *kinds: str) -> RateLimited | None:
        """Return a RateLimited error if one of these rate limits is exhausted, else None.

        Charge the request before the next `await`.
        """
        credit = self._credit
        while lacking := [kind for kind in kinds if credit.get(kind, 1) <= 0]:
            kind = max(lacking, key=self._reject_until.__getitem__)
            wait_s = self._reject_until[kind] - asyncio.get_running_loop().time()
            if wait_s > 0:
                error = RateLimited(
                    f"{self._user} is over its limit of {self._rates[kind]:,} {_UNITS[kind]} a second at this node; "
                    f"retry in {max(wait_s, 0.1):,.1f} s, or ask an admin to raise the limit"
                )
                error.retry_after_s = wait_s
                if kind in ("reads", "scans"):
                    self._serialize_scans_until = self._reject_until[kind] + OVER_S
                return error

            await asyncio.shield(self._start_refill(kind))

        return None

    @asynccontextmanager
    async def scanning(self) -> AsyncIterator[None]:
        """Hold one of the user's slots for concurrent range reads, waiting for it if necessary."""
        loop = asyncio.get_running_loop()
        async with self._scans:
            with ExitStack() as alone:
                # After a recent refusal, scans run one at a time, but each blocks the next for `ALONE_S` at most.
                if loop.time() < self._serialize_scans_until:
                    await self._only_scan.acquire()
                    alone.callback(self._only_scan.release)
                    alone.callback(loop.call_later(ALONE_S, alone.close).cancel)
                yield

    def charge(self, **counts: int) -> None:
        """Deduct from the user's rate limit credit.

        A debt is reported to the node at once, for other workers to see.
        """
        credit = self._credit
        for kind, count in counts.items():
            if count and kind in credit:
                credit[kind] -= count
                if credit[kind] < 0:
                    self._start_refill(kind)

    async def delay_refusal(self) -> None:
        hold_s = self.choose_refusal_delay_s()
        if hold_s:
            await asyncio.sleep(hold_s)

    def choose_refusal_delay_s(self) -> float:
        """Return how long to delay a rejection, to slow down a caller that retries without backoff.

        Rejecting such a caller would cost as much as serving it. The delay is jittered, or its connections would all
        return at once and hold up other clients.
        """
        now = asyncio.get_running_loop().time()
        if self._quick_until < now:
            # The token bucket of undelayed rejections is not empty, so take a token from it.
            self._quick_until = max(self._quick_until, now - QUICK_REFUSALS / QUICK_REFUSALS_PER_S)
            self._quick_until += 1 / QUICK_REFUSALS_PER_S
            return 0.0
        self._floods_until = now + HOLD_S
        return HOLD_S * random.uniform(0.4, 1)  # noqa: S311 - no secret

    @property
    def is_flooding(self) -> bool:
        """Whether the user retries so fast that its rejections are being delayed."""
        return asyncio.get_running_loop().time() < self._floods_until

    async def pace(self) -> None:
        """Let this user's waiting requests proceed one at a time, yielding to the event loop in between."""
        now = asyncio.get_running_loop().time
        late_at = now() + TURN_WAIT_S_MAX
        async with self._pacing_lock:
            await asyncio.sleep(FLOODING_TURN_S if self.is_flooding and now() < late_at else 0)

    def _start_refill(self, kind: str) -> asyncio.Task[None]:
        if kind not in self._refill_tasks:
            self._refill_tasks[kind] = asyncio.ensure_future(self._refill(kind))
        return self._refill_tasks[kind]

    async def _refill(self, kind: str) -> None:
        """Refill this worker's rate limit credit for one `kind` of request from the node's token bucket.

        Negative credit is debt: usage that the worker has allowed but not yet reported to the node.
        """
        credit = self._credit
        now = asyncio.get_running_loop().time
        try:
            while True:
                debt = max(0, -credit[kind])
                granted, wait_s = await self._accountant.draw(self._user, kind, self._rates[kind], debt)
                credit[kind] += debt + granted
                self._reject_until[kind] = now() + wait_s
                has_new_debt = credit[kind] < 0
                if not has_new_debt:
                    return
        except Unavailable:
            # An outage must not look like a rate limit, so one request may pass and meet the real error.
            credit[kind] = 1
        except RequestError:
            # Without a pause, waiting requests would call the refusing node in a busy loop.
            self._reject_until[kind] = now() + RETRY_INTERVAL_S
        finally:
            del self._refill_tasks[kind]
