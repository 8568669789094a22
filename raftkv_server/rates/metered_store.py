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
from raftkv_server.rates.prefix_usage import Tally
from raftkv_server.rates.watch_count import OpenWatch, WatchCount
from raftkv_server.rates.worker_credit import Allowance, RateLimited

__all__ = ["SKIPPED_PER_READ", "MeteredStore", "begin_request"]

SKIPPED_PER_READ: Final = 10
"""Skipped rows that cost one read: revisions that a watch passes over, or quotas. The caller did not choose them."""
YIELD_S: Final = 0.25
"""Extra wait of a rate-limited stream, so that its user's other requests get some credit."""
LIMIT_POLL_INTERVAL_S: Final = 1.0
"""How often a waiting stream checks whether its limit has changed."""
HELD_BYTES_MAX: Final = 16 << 10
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

    def __init__(self, store: Store, tally: Tally, worker: int) -> None:
        self._store = store
        self._accountant = cast(Accountant, store)
        self.tally = tally
        self.watches = WatchCount(self._accountant, tally, worker)
        self.allowance: Allowance | None = None

    def set_limits(self, limits: Mapping[str, int]) -> None:
        if limits != (self.allowance.limits if self.allowance else {}):
            self.allowance = Allowance(self._accountant, self.tally.name, limits) if limits else None
            self.watches.set_limit(limits.get("watches"))

    def charge(self, key: bytes, writes: int = 0, write_bytes: int = 0, reads: int = 0, scans: int = 0) -> None:
        self.tally.add(key, writes, write_bytes, reads + scans)
        if self.allowance is not None:
            self.allowance.charge(writes=writes, write_bytes=write_bytes, reads=reads, scans=scans)

    async def _refuse(self, allowance: Allowance) -> None:
        self.tally.count_refusal()
        await allowance.hold_refusal()

    async def wait_for_rate(self, what: str, refresh: Callable[[], object]) -> None:
        """Wait until the caller is within its read or write rate limit. `refresh` reloads the caller's limits."""
        kinds = _WRITING if what == "writes" else _READING
        while self.allowance is not None:
            refusal = await self.allowance.check(*kinds)
            if not refusal:
                break
            await asyncio.sleep(min(refusal.retry_after_s + YIELD_S, LIMIT_POLL_INTERVAL_S))
            refresh()
        _admitted.set({what, *_READING})

    # ---------------------------------------------------------------- writes

    async def admit(self, command: Command, cost: Cost) -> Outcome | None:
        """Charge a command to the rate limits, or raise RateLimited.

        For a retry, may return the earlier attempt's result.
        """
        size_bytes = len(command.data)
        allowance = self.allowance
        if allowance is None:
            self.tally.add(cost.key, cost.writes, size_bytes, cost.reads)
            return None

        admitted = _admitted.get()
        sent = command.head + command.data
        exempt_charge = (await self._accountant.waive(sent)).charged if _may_be_free(cost) else None
        if exempt_charge is None and not (admitted and "writes" in admitted):
            # The debt of the request's own reads must not refuse it: each retry would make that debt again.
            read_kind = "scans" if cost.is_scan else "reads"
            has_passed_reads = admitted and read_kind in admitted
            read_kinds = (read_kind,) if cost.has_ranges and not has_passed_reads else ()
            refusal = await allowance.check(*_WRITING, *read_kinds)
            if refusal is not None:
                if isinstance(command.operation, LeaseKeepalive):  # a free one may be due before the debt is paid
                    refusal.retry_after_s = min(refusal.retry_after_s, YIELD_S)
                earlier_outcome = await self._unless_retry(allowance, refusal, cost, sent)
                if earlier_outcome:
                    return earlier_outcome

        if admitted is not None:  # a refusal of a later call would say that nothing was applied
            admitted.update(("writes", *_READING))
        if exempt_charge is None:
            self.charge(cost.key, cost.writes, size_bytes, cost.reads)
            await self._charge_ranges(cost.compared)
        else:
            self.tally.add(cost.key, cost.writes, size_bytes, cost.reads)
            allowance.charge(writes=exempt_charge)

        return None

    async def settle(self, cost: Cost, outcome: Outcome) -> None:
        """Charge the part of a command's cost that is known only from its result."""
        if self.allowance is None:
            return
        if outcome.status == Status.TOO_MANY_LEASES:
            await self._refuse(self.allowance)
        elif (cost.has_ranges or cost.reads) and not outcome.status:
            rows = rows_examined(cost.command.operation, outcome.payload)
            self.charge(cost.key, **{"scans" if cost.is_scan else "reads": rows})
        await self._charge_if_too_large(cost, outcome)

    async def _unless_retry(
        self, allowance: Allowance, refusal: RateLimited, cost: Cost, sent: bytes
    ) -> Outcome | None:
        """Raise the rate limit error, unless the command is a retry of an earlier attempt or is exempt.

        "Not applied" would be wrong for such a retry. Returns the earlier attempt's result, or None to let the
        command pass.
        """
        if len(sent) > HELD_BYTES_MAX:
            refusal.hold_s = allowance.choose_hold_s()
        else:
            await allowance.hold_refusal()

        may_be_claim = any(isinstance(each, PutLeased) for each in cost.command.operation.key_operations())
        if cost.command.idempotency_key is not None or may_be_claim or _may_be_free(cost):
            await self._store.get_many([])  # now this node knows the attempts and claims that others have applied
            waiver = await self._accountant.waive(sent)
            if waiver.remembered is not None or waiver.charged is not None:
                return waiver.remembered
            if waiver.is_in_flight:
                raise OutcomeUnknown(f"an earlier attempt is still under way; this retry was refused: {refusal}")

        self.tally.count_refusal()
        raise refusal

    async def _charge_ranges(self, ranges: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Count the keys in a transaction's `ranges`, and charge them to the caller's read rate limit.

        The transaction's result does not reveal that number. At most a transaction's scan limit is charged.
        """
        left = WIDE_EXAMINED_ROWS_MAX if self.allowance is not None and "reads" in self.allowance.limits else 0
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
            with suppress(RequestError):  # the caller needs the outcome, not this error
                await self._charge_ranges(cost.wide_ranges)

    # ---------------------------------------------------------------- reads

    def get(self, key: bytes, **options: Any) -> Coroutine[Any, Any, tuple[Record | None, ReadInfo]]:
        if self.allowance is not None:
            return self.read_keys(key, 1, partial(self._store.get, key, **options))
        self.tally.count_gets(key, 1)
        return self._store.get(key, **options)

    async def get_many(self, keys: Sequence[bytes], **options: Any) -> tuple[list[Record | None], ReadInfo]:
        first = keys[0] if keys else b""
        count = len(keys) or 1
        if self.allowance is not None:
            return await self.read_keys(first, count, partial(self._store.get_many, keys, **options))
        self.tally.count_gets(first, count)
        return await self._store.get_many(keys, **options)

    async def range(self, start: bytes, end: bytes | None, **options: Any) -> Range:
        if self.allowance is None:
            page = await self._store.range(start, end, **options)
            self.tally.count_gets(start, reads_of_page(page) or 1)
            return page
        return await self.scan(start, partial(self._store.range, start, end, **options), reads_of_page)

    async def query(self, command: Command, timeout_s: float | None) -> Outcome:
        """Run a read-only transaction, charged as gets, or as a scan if it has ranges."""
        cost = cost_of(command)
        query = partial(self._store.query, command.data, timeout_s=timeout_s)
        if not cost.has_ranges:
            outcome = await self.read_keys(cost.key, cost.reads or 1, query)
            if self.tally.name and not outcome.status:
                reads = rows_examined(cost.command.operation, outcome.payload)
                if reads:
                    self.charge(cost.key, reads=reads)
            return outcome

        async def read() -> Outcome:
            await self._charge_ranges(cost.compared)
            outcome = await query()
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
        allowance = self.allowance
        if allowance is None:
            self.tally.count_gets(key, count)
        elif refusal := await _admit_read(allowance, "reads"):
            await self._refuse(allowance)
            raise refusal
        else:
            self.charge(key, reads=count)
        return await read()

    async def scan(
        self, key: bytes, read: Callable[[], Awaitable[ResultT]], rows_of: Callable[[ResultT], int]
    ) -> ResultT:
        """Run a range read, and charge the rows in its result to the rate limit; at least 1, even if it fails."""
        allowance = self.allowance
        if allowance is None or "reads" not in allowance.limits:
            found = await read()
            self.charge(key, reads=max(1, rows_of(found)))
            return found

        kind = "reads" if key.startswith(_CLAIMS) else "scans"
        async with allowance.scanning():
            refusal = await _admit_read(allowance, kind)
            if refusal is None:
                self.charge(key, **{kind: 1})
                found = await read()
                self.charge(key, **{kind: max(1, rows_of(found)) - 1})
                return found

        await self._refuse(allowance)
        raise refusal

    # ---------------------------------------------------------------- watches

    async def open_watch(self) -> OpenWatch:
        """Count a new watch against the caller's limit, or raise Overloaded. See `LimitedStore.open_watch`."""
        allowance = self.allowance
        if allowance is not None:  # it costs a read, or a caller could begin and end watches without a limit
            refusal = await _admit_read(allowance, "reads")
            if refusal:
                await self._refuse(allowance)
                raise refusal
            allowance.charge(reads=1)

        watch = await self.watches.open(allowance)
        if watch is None:
            assert allowance is not None
            await self._refuse(allowance)
            raise self.watches.refusal()
        return watch

    async def watch(self, after: int, **options: Any) -> AsyncIterator[ChangesPage]:
        """Run a watch that counts against the caller's limit on watches. A lowered limit may cancel it."""
        registration = await self.open_watch()
        is_poll = not options.get("is_patient", True)
        guard = registration.guard() if self.tally.name else nullcontext()
        try:
            async with aclosing(
                cast(AsyncGenerator[ChangesPage, None], self._store.watch(after, **options))
            ) as pages:
                while True:
                    with guard:
                        ready = [await anext(pages)]
                    # One change may wake all of a user's long polls, so let them proceed one at a time.
                    if self.allowance is not None and is_poll and ready[0].changes:
                        await self.allowance.take_turn()
                    yield ready.pop()  # no variable keeps the page while a slow client reads it
        finally:
            registration()  # closes it, so that the watch no longer counts


def _may_be_free(cost: Cost) -> bool:
    operation = cost.command.operation
    return isinstance(operation, LeaseKeepalive | LeaseRevoke) or release_of(operation) is not None


async def _admit_read(allowance: Allowance, kind: str) -> RateLimited | None:
    """Check the read limit `kind`, unless this request has passed it already. Returns the refusal, if any."""
    admitted = _admitted.get()
    refusal = None if admitted and kind in admitted else await allowance.check(kind, "reads")
    if refusal is None and admitted is not None:
        admitted.update((kind, "reads"))
    return refusal
