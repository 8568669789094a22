"""The reads, writes and watches of one caller: counted for `raftkv top`, and held to its limits if it has any.

Most callers have none. Their puts and gets are only added up, and now and then one is sampled for its prefix.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import aclosing, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, TypeVar, cast

from raftkv_core.commands.operations import Op
from raftkv_core.commands.sequence_numbers import SEQUENCED_HEAD
from raftkv_core.errors import OutcomeUnknown, Overloaded, RequestError
from raftkv_core.interfaces.transport import ChangesPage, History, Lease, Range, ReadInfo, Record, Store
from raftkv_core.limits import WIDE_EXAMINED_ROWS_MAX
from raftkv_core.values import Outcome, Status
from raftkv_server.fsm.parts import operations_of
from raftkv_server.rates.allowance import Allowance, RateLimited
from raftkv_server.rates.costs import Cost, cost_of, release_of, rows_examined
from raftkv_server.rates.messages import Accountant
from raftkv_server.rates.tally import Tally

__all__ = ["SKIPPED_PER_READ", "MeteredStore", "begin_request"]

SKIPPED_PER_READ: Final = 10
"""Rows of others that count as one read: revisions that a watch passes, or quotas. The caller did not choose them."""
YIELD_S: Final = 0.25
"""A stream waits this much longer than it must, so that the other requests of its user get their turn."""
LOOK_AGAIN_S: Final = 1.0
"""A stream that waits notices a changed limit this soon."""
CLOSING_S: Final = 0.1
"""Time in which other workers report the watches that have just ended."""

_PUT_HEADS: Final = (bytes((0x97, Op.PUT)), SEQUENCED_HEAD + bytes((0x97, Op.PUT)))
_WRITING: Final = ("writes", "write_bytes")

ResultT = TypeVar("ResultT")

_admitted: Final[ContextVar[set[str] | None]] = ContextVar("admitted", default=None)
"""What the current request is not refused any more: "reads", "writes". None if its calls count one by one."""


def begin_request() -> None:
    """See `LimitedStore.begin_request`."""
    _admitted.set(set())


class MeteredStore:
    """Its methods are those of `Store`. They also raise RateLimited, and Overloaded for too many watches."""

    def __init__(self, store: Store, tally: Tally, worker: int) -> None:
        self._store = store
        self._accountant = cast(Accountant, store)
        self._tally = tally
        self._worker = worker
        self.allowance: Allowance | None = None

    def set_limits(self, limits: Mapping[str, int]) -> None:
        if limits != (self.allowance.limits if self.allowance else {}):
            self.allowance = Allowance(self._accountant, self._tally.name, limits) if limits else None

    def _charge(self, key: bytes, writes: int = 0, write_bytes: int = 0, reads: int = 0) -> None:
        self._tally.add(key, writes, write_bytes, reads)
        if self.allowance is not None:
            self.allowance.charge(writes, write_bytes, reads)

    async def _refuse(self, allowance: Allowance) -> None:
        self._tally.count_refusal()
        await allowance.hold_refusal()

    async def wait_for_rate(self, what: str, refresh: Callable[[], object]) -> None:
        """See `LimitedStore.wait_for_rate`. `refresh` looks the caller up again."""
        kinds = _WRITING if what == "writes" else ("reads",)
        while self.allowance is not None and (refusal := await self.allowance.check(*kinds)):
            await asyncio.sleep(min(refusal.retry_after_s + YIELD_S, LOOK_AGAIN_S))
            refresh()
        _admitted.set({what, "reads"})

    # ---------------------------------------------------------------- writes

    def propose(
        self, command: bytes, *, timeout_s: float | None = None, head: bytes = b""
    ) -> Coroutine[Any, Any, Outcome]:
        """`head` is the caller's principal."""
        if self.allowance is not None:
            return self._propose_limited(self.allowance, command, head, timeout_s)
        tally = self._tally
        if command.startswith(_PUT_HEADS):
            tally.puts += 1
            tally.put_bytes += len(command)
            if tally.puts >= tally.gap:
                tally.sample_puts(cost_of(command).key)
        else:
            cost = cost_of(command)
            tally.add(cost.key, cost.writes, len(command), cost.reads)
        return self._store.propose(head + command, timeout_s=timeout_s)

    async def _propose_limited(
        self, allowance: Allowance, command: bytes, head: bytes, timeout_s: float | None
    ) -> Outcome:
        cost, admitted, sent = cost_of(command), _admitted.get(), head + command
        charged = (await self._accountant.waive(sent)).charged if _may_be_free(cost) else None
        if charged is None and not (admitted and "writes" in admitted):
            # The debt of the request's own reads must not refuse it: each retry would make that debt again.
            refusal = await allowance.check(*_WRITING, *["reads"] * (cost.has_ranges and not admitted))
            if refusal is not None:
                if cost.decoded[0] == Op.LEASE_KEEPALIVE:  # a free one may be due long before the debt is paid
                    refusal.retry_after_s = min(refusal.retry_after_s, YIELD_S)
                if answer := await self._unless_retry(allowance, refusal, cost, sent):
                    return answer
        if admitted is not None:  # a refusal of a later call would say that nothing was applied
            admitted.update(("writes", "reads"))
        if charged is None:
            self._charge(cost.key, cost.writes, len(command), cost.reads)
            await self._charge_ranges(cost.compared)
        else:
            self._tally.add(cost.key, cost.writes, len(command), cost.reads)
            allowance.charge(charged, 0, 0)
        outcome = await self._store.propose(sent, timeout_s=timeout_s)
        if outcome.status == Status.TOO_MANY_LEASES:
            await self._refuse(allowance)
        elif cost.has_ranges and not outcome.status:
            self._charge(cost.key, reads=rows_examined(cost.decoded, outcome.payload))
        await self._charge_if_too_large(cost, outcome)
        return outcome

    async def _unless_retry(
        self, allowance: Allowance, refusal: RateLimited, cost: Cost, sent: bytes
    ) -> Outcome | None:
        """Raise the refusal, unless "not applied" would be wrong of an earlier attempt, or the command is free after
        all. Then return that attempt's answer, or None to let the command pass."""
        await allowance.hold_refusal()
        may_be_claim = any(each[0] == Op.PUT_LEASED for each in operations_of(cost.decoded))
        if cost.decoded[1] is not None or may_be_claim or _may_be_free(cost):
            await self._store.get_many([])  # now this node knows the attempts and claims that others have applied
            waiver = await self._accountant.waive(sent)
            if waiver.remembered is not None or waiver.charged is not None:
                return waiver.remembered
            if waiver.is_in_flight:
                raise OutcomeUnknown(f"an earlier attempt is still under way; this one was not applied: {refusal}")
        self._tally.count_refusal()
        raise refusal

    async def _charge_ranges(self, ranges: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Count rows that no outcome tells of, up to the most that a transaction may examine."""
        left = WIDE_EXAMINED_ROWS_MAX if self.allowance is not None and "reads" in self.allowance.limits else 0
        for start, end in ranges:
            if left:
                rows = min(left, (await self._store.range(start, end, level="stale", limit=0, count=True)).count or 0)
                self._charge(start, reads=rows)
                left -= rows

    async def _charge_if_too_large(self, cost: Cost, outcome: Outcome) -> None:
        """The costliest transactions are those that examine rows until they are refused."""
        if outcome.status == Status.TOO_LARGE:
            with suppress(RequestError):  # the caller needs the outcome, not this error
                await self._charge_ranges(cost.wide_ranges)

    # ---------------------------------------------------------------- reads

    def get(self, key: bytes, **options: Any) -> Coroutine[Any, Any, tuple[Record | None, ReadInfo]]:
        if self.allowance is not None:
            return self._read_keys(key, 1, partial(self._store.get, key, **options))
        self._tally.count_gets(key, 1)
        return self._store.get(key, **options)

    async def get_many(self, keys: Sequence[bytes], **options: Any) -> tuple[list[Record | None], ReadInfo]:
        first, count = keys[0] if keys else b"", len(keys) or 1
        if self.allowance is not None:
            return await self._read_keys(first, count, partial(self._store.get_many, keys, **options))
        self._tally.count_gets(first, count)
        return await self._store.get_many(keys, **options)

    async def range(self, start: bytes, end: bytes | None, **options: Any) -> Range:
        if self.allowance is None:
            page = await self._store.range(start, end, **options)
            self._tally.count_gets(start, page.count or len(page.rows) or 1)
            return page
        read = partial(self._store.range, start, end, **options)
        return await self.scan(start, read, lambda page: page.count or len(page.rows))

    async def query(self, command: bytes, *, timeout_s: float | None = None) -> Outcome:
        cost = cost_of(command)
        if self.allowance is None and not cost.has_ranges:
            self._tally.count_gets(cost.key, cost.reads or 1)
            return await self._store.query(command, timeout_s=timeout_s)

        async def read() -> Outcome:
            await self._charge_ranges(cost.compared)
            outcome = await self._store.query(command, timeout_s=timeout_s)
            await self._charge_if_too_large(cost, outcome)
            return outcome

        def rows_of(outcome: Outcome) -> int:
            is_known = cost.has_ranges and not outcome.status
            return cost.reads + (rows_examined(cost.decoded, outcome.payload) if is_known else 0)

        return await self.scan(cost.key, read, rows_of)

    async def changes(self, after: int, *, start: bytes = b"", **options: Any) -> ChangesPage:
        def rows_of(page: ChangesPage) -> int:
            return len(page.changes) + max(0, page.revision - after - len(page.changes)) // SKIPPED_PER_READ

        return await self.scan(start, partial(self._store.changes, after, start=start, **options), rows_of)

    async def history(self, key: bytes, **options: Any) -> History:
        return await self.scan(key, partial(self._store.history, key, **options), lambda page: len(page.versions))

    async def lease(self, lease: int, **options: Any) -> tuple[Lease | None, ReadInfo]:
        read = partial(self._store.lease, lease, **options)
        return await self.scan(b"", read, lambda found: len(found[0].keys) if found[0] else 0)

    async def leases(self, first: int = 1, **options: Any) -> tuple[list[Lease], ReadInfo]:
        return await self.scan(b"", partial(self._store.leases, first, **options), lambda found: len(found[0]))

    async def _read_keys(self, key: bytes, count: int, read: Callable[[], Awaitable[ResultT]]) -> ResultT:
        if (allowance := self.allowance) is not None and (refusal := await _admit_read(allowance)):
            await self._refuse(allowance)
            raise refusal
        self._charge(key, reads=count)
        return await read()

    async def scan(
        self, key: bytes, read: Callable[[], Awaitable[ResultT]], rows_of: Callable[[ResultT], int]
    ) -> ResultT:
        """Run a read whose cost shows only in its result. It costs at least 1, also if it fails."""
        allowance = self.allowance
        if allowance is None or "reads" not in allowance.limits:
            found = await read()
            self._charge(key, reads=max(1, rows_of(found)))
            return found
        async with allowance.scanning():
            if (refusal := await _admit_read(allowance)) is None:
                self._charge(key, reads=1)
                found = await read()
                self._charge(key, reads=max(1, rows_of(found)) - 1)
                return found
        await self._refuse(allowance)
        raise refusal

    # ---------------------------------------------------------------- watches

    async def open_watch(self) -> Callable[[], None]:
        """See `LimitedStore.open_watch`."""
        tally, allowance = self._tally, self.allowance
        if allowance is not None:  # it costs a read, or a caller could begin and end watches without a limit
            if refusal := await _admit_read(allowance):
                await self._refuse(allowance)
                raise refusal
            allowance.charge(0, 0, 1)
        if allowance is None or (most := allowance.limits.get("watches")) is None:
            tally.count_watches(1)
            return partial(tally.count_watches, -1)
        close = partial(tally.count_watches, -1, is_urgent=True)
        for pause_s in (0.0, CLOSING_S):
            if tally.watches >= most:
                break
            if pause_s:
                await asyncio.sleep(pause_s)
            tally.count_watches(1)
            wanted, is_open = tally.watches, False
            try:
                has_room = wanted + await self._others_watches(wanted) <= most
                if has_room and allowance.is_flooding:  # not before: workers would refuse for each other's queues
                    await allowance.take_turn()
                is_open = has_room
            finally:
                if not is_open:
                    close()
            if is_open:
                return close
        await self._refuse(allowance)
        raise Overloaded(
            f"{tally.name} may have {most:,} watches at this node; end some, or ask an admin to raise the limit",
            code="too_many_watches",
        )

    async def _others_watches(self, wanted: int) -> int:
        try:
            return await self._accountant.count_watches(self._worker, self._tally.name, wanted)
        except RequestError as error:
            if error.code != "node_away":  # a patient watch waits for the node
                raise
            return 0

    async def watch(self, after: int, **options: Any) -> AsyncIterator[ChangesPage]:
        close, is_poll = await self.open_watch(), not options.get("is_patient", True)
        try:
            async with aclosing(
                cast(AsyncGenerator[ChangesPage, None], self._store.watch(after, **options))
            ) as pages:
                while True:
                    ready = [await anext(pages)]
                    if self.allowance is not None and is_poll and ready[0].changes:  # one may wake all of them
                        await self.allowance.take_turn()
                    yield ready.pop()  # no variable keeps the page while a slow client reads it
        finally:
            close()


def _may_be_free(cost: Cost) -> bool:
    return cost.decoded[0] in (Op.LEASE_KEEPALIVE, Op.LEASE_REVOKE) or release_of(cost.decoded) is not None


async def _admit_read(allowance: Allowance) -> RateLimited | None:
    admitted = _admitted.get()
    refusal = None if admitted else await allowance.check("reads")
    if refusal is None and admitted is not None:
        admitted.add("reads")
    return refusal
