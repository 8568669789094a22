"""The reads, writes and watches of one caller: counted for `raftkv top`, and held to its limits if it has any.

Most callers have no limits. Their puts and gets are only added up, and now and then one is sampled for its prefix.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import aclosing, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, TypeVar, cast

from raftkv_core.commands.typed.keys import PutLeased
from raftkv_core.commands.typed.leases import LeaseKeepalive, LeaseRevoke
from raftkv_core.errors import OutcomeUnknown, RequestError
from raftkv_core.interfaces.transport import ChangesPage, History, Lease, Range, ReadInfo, Record, Store
from raftkv_core.limits import WIDE_EXAMINED_ROWS_MAX
from raftkv_core.values import Outcome, Status
from raftkv_server.fsm.parsed_command import Command
from raftkv_server.rates.costs import Cost, cost_of, reads_of_page, reads_of_values, release_of, rows_examined
from raftkv_server.rates.messages import Accountant
from raftkv_server.rates.prefix_usage import UsageCounters
from raftkv_server.rates.watch_count import OpenWatch, WatchCount
from raftkv_server.rates.worker_credit import RateLimited, RateLimiter

__all__ = ["SKIPPED_PER_READ", "MeteredStore", "begin_request"]

SKIPPED_PER_READ: Final = 10
"""Skipped rows that cost one read: revisions that a watch passes over, or quotas. The caller did not choose them."""
YIELD_S: Final = 0.25
"""Extra wait of a rate-limited stream, so that its user's other requests get some credit."""
LIMIT_POLL_INTERVAL_S: Final = 1.0
"""How often a waiting stream checks whether its limit has changed."""
DELAYED_BYTES_MAX: Final = 16 << 10
"""Largest command whose rejection is delayed here. A delay would keep a larger command in memory."""

_CLAIMS: Final = (b"locks/", b"elections/", b"semaphores/")
"""Key prefixes of locks. Range reads of these count as gets, so that debt from scans never delays a lock."""
_READING: Final = ("reads", "scans")
_WRITING: Final = ("writes", "write_bytes")

ResultT = TypeVar("ResultT")

_admitted: Final[ContextVar[set[str] | None]] = ContextVar("admitted", default=None)
"""The limits that this request has already passed: "reads", "scans", "writes". None if each call is checked."""


def begin_request() -> None:
    """Treat this task's following calls as one request for rate limiting. See `LimitedStore.begin_request`."""
    _admitted.set(set())


class MeteredStore:
    """Wraps a `Store` to count one caller's usage and enforce its limits.

    Methods also raise RateLimited, and Overloaded for too many watches.
    """

    def __init__(self, store: Store, usage: UsageCounters, worker: int) -> None:
        self._store = store
        self._accountant = cast(Accountant, store)
        self.usage = usage
        self.watches = WatchCount(self._accountant, usage, worker)
        self.limiter: RateLimiter | None = None

    def set_limits(self, limits: Mapping[str, int]) -> None:
        if limits != (self.limiter.limits if self.limiter else {}):
            self.limiter = RateLimiter(self._accountant, self.usage.name, limits) if limits else None
            self.watches.set_limit(limits.get("watches"))

    def charge(self, key: bytes, writes: int = 0, write_bytes: int = 0, reads: int = 0, scans: int = 0) -> None:
        self.usage.add(key, writes, write_bytes, reads + scans)
        if self.limiter is not None:
            self.limiter.charge(writes=writes, write_bytes=write_bytes, reads=reads, scans=scans)

    async def _count_and_delay_refusal(self, limiter: RateLimiter) -> None:
        self.usage.count_refusal()
        await limiter.delay_refusal()

    async def wait_for_rate(self, what: str, refresh: Callable[[], object]) -> None:
        """Wait until the caller is within its read or write rate limit. `refresh` reloads the caller's limits."""
        kinds = _WRITING if what == "writes" else _READING
        while self.limiter is not None:
            refusal = await self.limiter.check(*kinds)
            if not refusal:
                break
            await asyncio.sleep(min(refusal.retry_after_s + YIELD_S, LIMIT_POLL_INTERVAL_S))
            refresh()
        _admitted.set({what, *_READING})

    # ---------------------------------------------------------------- writes

    async def admit(self, command: Command, cost: Cost) -> Outcome | None:
        """Charge a write command to the caller's rate limits before it is proposed, or raise RateLimited.

        Returns None if the command may be proposed. For a retry, may return the earlier attempt's result instead.
        """
        size_bytes = len(command.data)
        limiter = self.limiter
        if limiter is None:
            # The caller has no limits, so its usage is only counted.
            self.usage.add(cost.key, cost.writes, size_bytes, cost.reads)
            return None

        attributed_command = command.head + command.data
        if _may_be_exempt(cost):
            # Lease renewals and lock releases can pass despite the limit, so that a limited user keeps its locks.
            exemption = await self._accountant.waive(attributed_command)
            if exemption.charged is not None:
                _mark_write_admitted()
                self.usage.add(cost.key, cost.writes, size_bytes, cost.reads)
                limiter.charge(writes=exemption.charged)
                return None

        refusal = await _check_write_limits(limiter, command, cost)
        if refusal is not None:
            earlier_outcome = await self._reject_unless_retry(limiter, refusal, cost, attributed_command)
            if earlier_outcome:
                return earlier_outcome

        _mark_write_admitted()
        self.charge(cost.key, cost.writes, size_bytes, cost.reads)
        await self._charge_ranges(cost.compared)
        return None

    async def charge_outcome(self, cost: Cost, outcome: Outcome) -> None:
        """Charge to the caller's rate limits the part of a command's cost that only its result reveals."""
        if self.limiter is None:
            # The caller has no limits.
            return
        has_succeeded = not outcome.status
        has_read_keys = cost.has_ranges or cost.reads
        if outcome.status == Status.TOO_MANY_LEASES:
            # The state machine enforces the limit on leases. Its refusal is treated like that of any other limit.
            await self._count_and_delay_refusal(self.limiter)
        elif has_succeeded and has_read_keys:
            rows = rows_examined(cost.command.operation, outcome.payload)
            if cost.is_scan:
                self.charge(cost.key, scans=rows)
            else:
                self.charge(cost.key, reads=rows)
        await self._charge_if_too_large(cost, outcome)

    async def _reject_unless_retry(
        self, limiter: RateLimiter, refusal: RateLimited, cost: Cost, attributed_command: bytes
    ) -> Outcome | None:
        """Raise the rate limit error `refusal`, unless the command repeats an earlier attempt or is exempt.

        The error tells the client that nothing was applied, which could be false for a retry. Returns the earlier
        attempt's result, or None for an exempt command, which may be proposed.
        """
        # Refusals are delayed to slow down a client that retries without backoff.
        if len(attributed_command) > DELAYED_BYTES_MAX:
            # Waiting here would keep a large command in memory, so the transport waits after it has freed it.
            refusal.hold_s = limiter.choose_refusal_delay_s()
        else:
            await limiter.delay_refusal()

        may_acquire_lock = any(isinstance(each, PutLeased) for each in cost.command.operation.key_operations())
        may_be_retry = cost.command.idempotency_key is not None or may_acquire_lock
        if may_be_retry or _may_be_exempt(cost):
            # An empty read makes this node catch up, so that it knows attempts made through other nodes.
            await self._store.get_many([])
            verdict = await self._accountant.waive(attributed_command)
            if verdict.remembered is not None:
                return verdict.remembered
            is_exempt = verdict.charged is not None
            if is_exempt:
                return None
            if verdict.is_in_flight:
                raise OutcomeUnknown(f"an earlier attempt is still under way; this retry was refused: {refusal}")

        self.usage.count_refusal()
        raise refusal

    async def _charge_ranges(self, ranges: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Count the keys in a transaction's `ranges`, and charge them to the caller's read rate limit.

        The transaction's result does not reveal that number. At most a transaction's scan limit is charged.
        """
        left = WIDE_EXAMINED_ROWS_MAX if self.limiter is not None and "reads" in self.limiter.limits else 0
        for start, end in ranges:
            if left:
                rows = min(left, (await self._store.range(start, end, level="stale", limit=0, count=True)).count or 0)
                self.charge(start, scans=rows)
                left -= rows

    async def _charge_if_too_large(self, cost: Cost, outcome: Outcome) -> None:
        """If a transaction was rejected as too large, still charge its ranges to the read rate limit.

        Such a transaction has scanned the most rows of all.
        """
        if outcome.status == Status.TOO_LARGE:
            # The caller needs the command's outcome, so an error in the accounting must not replace it.
            with suppress(RequestError):
                await self._charge_ranges(cost.wide_ranges)

    # ---------------------------------------------------------------- reads

    def get(self, key: bytes, **options: Any) -> Coroutine[Any, Any, tuple[Record | None, ReadInfo]]:
        if self.limiter is not None:
            return self.read_keys(key, 1, partial(self._store.get, key, **options))
        self.usage.count_gets(key, 1)
        return self._store.get(key, **options)

    async def get_many(self, keys: Sequence[bytes], **options: Any) -> tuple[list[Record | None], ReadInfo]:
        first = keys[0] if keys else b""
        count = len(keys) or 1
        if self.limiter is not None:
            return await self.read_keys(first, count, partial(self._store.get_many, keys, **options))
        self.usage.count_gets(first, count)
        return await self._store.get_many(keys, **options)

    async def range(self, start: bytes, end: bytes | None, **options: Any) -> Range:
        if self.limiter is None:
            page = await self._store.range(start, end, **options)
            self.usage.count_gets(start, reads_of_page(page) or 1)
            return page
        return await self.scan(start, partial(self._store.range, start, end, **options), reads_of_page)

    async def query(self, command: Command, timeout_s: float | None) -> Outcome:
        """Run a read-only transaction, charged to the rate limit as gets, or as a scan if it has ranges."""
        cost = cost_of(command)
        run_query = partial(self._store.query, command.data, timeout_s=timeout_s)
        if cost.has_ranges:
            return await self._query_ranges(cost, run_query)

        outcome = await self.read_keys(cost.key, cost.reads or 1, run_query)
        # Only named users can have limits, so only their results are examined for large values.
        is_named_user = bool(self.usage.name)
        has_succeeded = not outcome.status
        if is_named_user and has_succeeded:
            extra_reads = rows_examined(cost.command.operation, outcome.payload)
            if extra_reads:
                self.charge(cost.key, reads=extra_reads)
        return outcome

    async def _query_ranges(self, cost: Cost, run_query: Callable[[], Awaitable[Outcome]]) -> Outcome:
        """Run a read-only transaction that has ranges, and charge the rows that it compares and returns."""

        async def read() -> Outcome:
            await self._charge_ranges(cost.compared)
            outcome = await run_query()
            await self._charge_if_too_large(cost, outcome)
            return outcome

        def rows_of(outcome: Outcome) -> int:
            return cost.reads + (0 if outcome.status else rows_examined(cost.command.operation, outcome.payload))

        return await self.scan(cost.key, read, rows_of)

    async def changes(self, after: int, *, start: bytes = b"", **options: Any) -> ChangesPage:
        def rows_of(page: ChangesPage) -> int:
            skipped = max(0, page.revision - after - len(page.changes)) // SKIPPED_PER_READ
            return len(page.changes) + reads_of_values(each.record for each in page.changes) + skipped

        return await self.scan(start, partial(self._store.changes, after, start=start, **options), rows_of)

    async def history(self, key: bytes, **options: Any) -> History:
        def rows_of(page: History) -> int:
            return len(page.versions) + reads_of_values(each.record for each in page.versions)

        return await self.scan(key, partial(self._store.history, key, **options), rows_of)

    async def lease(self, lease: int, **options: Any) -> tuple[Lease | None, ReadInfo]:
        read = partial(self._store.lease, lease, **options)
        return await self.scan(b"", read, lambda found: len(found[0].keys) if found[0] else 0)

    async def leases(self, first: int = 1, **options: Any) -> tuple[list[Lease], ReadInfo]:
        return await self.scan(b"", partial(self._store.leases, first, **options), lambda found: len(found[0]))

    async def read_keys(self, key: bytes, count: int, read: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Charge `count` reads to the rate limit, then run the read."""
        limiter = self.limiter
        if limiter is None:
            self.usage.count_gets(key, count)
        elif refusal := await _admit_read(limiter, "reads"):
            await self._count_and_delay_refusal(limiter)
            raise refusal
        else:
            self.charge(key, reads=count)
        return await read()

    async def scan(
        self, key: bytes, read: Callable[[], Awaitable[ResultT]], rows_of: Callable[[ResultT], int]
    ) -> ResultT:
        """Run a range read, and charge the rows in its result to the rate limit; at least 1, even if it fails."""
        limiter = self.limiter
        if limiter is None or "reads" not in limiter.limits:
            found = await read()
            self.charge(key, reads=max(1, rows_of(found)))
            return found

        kind = "reads" if key.startswith(_CLAIMS) else "scans"
        async with limiter.scanning():
            refusal = await _admit_read(limiter, kind)
            if refusal is None:
                self.charge(key, **{kind: 1})
                found = await read()
                self.charge(key, **{kind: max(1, rows_of(found)) - 1})
                return found

        await self._count_and_delay_refusal(limiter)
        raise refusal

    # ---------------------------------------------------------------- watches

    async def open_watch(self) -> OpenWatch:
        """Count a new watch against the caller's limit, or raise Overloaded. See `LimitedStore.open_watch`."""
        limiter = self.limiter
        if limiter is not None:
            # Opening a watch costs a read, or a caller could open and close watches without any limit.
            refusal = await _admit_read(limiter, "reads")
            if refusal:
                await self._count_and_delay_refusal(limiter)
                raise refusal
            limiter.charge(reads=1)

        watch = await self.watches.open(limiter)
        if watch is None:
            assert limiter is not None
            await self._count_and_delay_refusal(limiter)
            raise self.watches.refusal()
        return watch

    async def watch(self, after: int, **options: Any) -> AsyncIterator[ChangesPage]:
        """Run a watch that counts against the caller's limit on watches. A lowered limit may cancel it."""
        registration = await self.open_watch()
        is_poll = not options.get("is_patient", True)
        guard = registration.guard() if self.usage.name else nullcontext()
        try:
            async with aclosing(
                cast(AsyncGenerator[ChangesPage, None], self._store.watch(after, **options))
            ) as pages:
                while True:
                    with guard:
                        ready = [await anext(pages)]
                    # One change may wake all of a user's long polls, so let them proceed one at a time.
                    if self.limiter is not None and is_poll and ready[0].changes:
                        await self.limiter.pace()
                    # Popping leaves no variable that keeps the page in memory while a slow client reads it.
                    yield ready.pop()
        finally:
            registration.close()


def _may_be_exempt(cost: Cost) -> bool:
    operation = cost.command.operation
    return isinstance(operation, LeaseKeepalive | LeaseRevoke) or release_of(operation) is not None


async def _check_write_limits(limiter: RateLimiter, command: Command, cost: Cost) -> RateLimited | None:
    """Check the limits of a write, except those that this request has passed already. Returns the refusal, if any."""
    passed_limits = _admitted.get() or set()
    if "writes" in passed_limits:
        return None

    # The debt from the request's own reads must not refuse it, because each retry would incur that debt again.
    read_limit = "scans" if cost.is_scan else "reads"
    read_limits = (read_limit,) if cost.has_ranges and read_limit not in passed_limits else ()
    refusal = await limiter.check(*_WRITING, *read_limits)
    if refusal is not None and isinstance(command.operation, LeaseKeepalive):
        # The next exempt renewal may be due before the debt is paid, so the client should retry soon.
        refusal.retry_after_s = min(refusal.retry_after_s, YIELD_S)
    return refusal


def _mark_write_admitted() -> None:
    """Let this request's later calls pass all limits, because a refusal would claim that nothing was applied."""
    passed_limits = _admitted.get()
    if passed_limits is not None:
        passed_limits.update(("writes", *_READING))


async def _admit_read(limiter: RateLimiter, kind: str) -> RateLimited | None:
    """Check the read limit `kind`, unless this request has passed it already. Returns the refusal, if any."""
    admitted = _admitted.get()
    refusal = None if admitted and kind in admitted else await limiter.check(kind, "reads")
    if refusal is None and admitted is not None:
        admitted.update((kind, "reads"))
    return refusal
