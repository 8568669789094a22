"""The reading half of a `Store`: keys, ranges, transactions without writes, leases, history and watches.

Subclasses add commands and everything else that the node must do: the node's own store
(`raftkv_server.node.in_process_store`), and that of a worker that reads storage itself
(`raftkv_server.frontend.worker`).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeVar, cast

from raftkv_core.commands.argument_validation import check_bound, check_key
from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.interfaces.consensus import Level
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.interfaces.transport import ChangesPage, Lease, Range, ReadInfo, Record, Store, Usage
from raftkv_core.values import History, Outcome, Quota, new
from raftkv_server._util.failure_streaks import Streak
from raftkv_server.fsm.keys.read_only_txn import Query
from raftkv_server.fsm.quotas import read_quotas
from raftkv_server.fsm.snapshots.incremental_backup_pages import decode_request, read_page
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.history import read_history
from raftkv_server.fsm.storage.meta import read_meta
from raftkv_server.fsm.storage.prefix_usage import read_usage
from raftkv_server.fsm.storage.range_counts import RangeCounter
from raftkv_server.reads.scheduler import ReadScheduler
from raftkv_server.reads.watch_feed import Feed

__all__ = ["ReadingStore"]

QUICK_ROWS: Final = 128
"""Pages with more rows, or with more changes to search, are read in a thread."""

ResultT = TypeVar("ResultT")


class ReadingStore:
    """Implements the reading half of a `Store` with `ReadScheduler`."""

    def __init__(
        self, reading: ReadScheduler, feed: Feed, failures: Streak, *, node_id: str, timeout_s: float
    ) -> None:
        """Create a store that serves reads through `reading`, and watches through `feed`.

        `timeout_s` applies to requests without their own timeout.
        """
        self._reading = reading
        self._failures = failures
        self._node_id = node_id
        self._feed = feed
        feed.changes = partial(self.changes, is_early=True)
        self.progress = feed.progress
        self.quiet_until = feed.quiet_until
        self._timeout_s = timeout_s
        self.forget_store()

    def forget_store(self) -> None:
        """Drop cached state about the store, which the node may have replaced (with an empty store during a
        repair).
        """
        self._reading.require_data = self._require_data
        self._counter = RangeCounter()

    async def get(
        self,
        key: bytes,
        *,
        level: Level = "linearizable",
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag_s: float | None = None,
        timeout_s: float | None = None,
    ) -> tuple[Record | None, ReadInfo]:
        """Read one key at the consistency `level`, from the newest data or at `revision`.

        The read sees at least `min_revision`, and a stale read is at most `max_lag_s` behind. Simple reads of the
        newest record take one of two fast paths. All others take the general path at the end.
        """
        check_key(key)
        if revision is None and max_lag_s is None:
            read_newest = partial(reads.get, key=key)
            if level == "stale":
                await self._reading.check_data()
                record, state = self._reading.now(read_newest)
                # This is the revision at which the record is known to be current, or 0 if storage may be too old
                # even for a stale read. 0 never passes the test below, so the general path then waits.
                valid_at_revision = self._reading.stale_revision(key, state)
                if valid_at_revision >= (min_revision or 1):
                    return record, ReadInfo(level, valid_at_revision, state.index)
            elif min_revision is None:
                # This counts failures as `_counted` does, but without the cost of a call.
                began = self._failures.now()
                try:
                    # Read at once if storage is known to be current. Otherwise wait for a Raft read index.
                    record, state = self._reading.at_once(read_newest, level) or await self._reading.after_barrier(
                        read_newest, level, self._resolve_timeout(timeout_s), (key,)
                    )
                except BaseException as error:
                    # The node's health check counts consecutive failures of linearizable reads. A success resets it.
                    if level == "linearizable":
                        self._failures.add_error(error, self._failures.now() - began, timeout_s)
                    raise

                if level == "linearizable":
                    self._failures.state.count = 0
                # `new` builds the named tuple faster than its constructor does.
                return record, new(ReadInfo, (level, state.revision, state.index))

        read = self._reading.run(
            lambda txn: reads.get(txn, key, revision),
            level=level,
            revision=revision,
            min_revision=min_revision,
            max_lag_s=max_lag_s,
            timeout_s=self._resolve_timeout(timeout_s),
            # Reading an old revision may take long, so it runs in a thread.
            slow=revision is not None,
            places=[key] if revision is None else (),
        )
        return await self._counted(read, level, timeout_s, min_revision)

    async def get_many(
        self, keys: Sequence[bytes], *, level: Level = "linearizable", timeout_s: float | None = None
    ) -> tuple[list[Record | None], ReadInfo]:
        for key in keys:
            check_key(key)
        read = self._reading.run(
            lambda txn: [reads.get(txn, key, None) for key in keys],
            level=level,
            min_revision=None,
            timeout_s=self._resolve_timeout(timeout_s),
            slow=len(keys) > QUICK_ROWS,
            places=keys if len(keys) <= QUICK_ROWS else (),
        )
        return await (self._counted(read, level, timeout_s) if keys else read)

    async def range(
        self,
        start: bytes,
        end: bytes | None,
        *,
        level: Level = "linearizable",
        revision: int | None = None,
        min_revision: int | None = None,
        max_lag_s: float | None = None,
        limit: int = 100,
        keys_only: bool = False,
        count: bool = False,
        reverse: bool = False,
        bytes_max: int | None = None,
        columns: bool = False,
        timeout_s: float | None = None,
    ) -> Range:
        _check_bounds(start, end)
        _check_limit(limit)

        # Only the current number of all keys is stored.
        must_scan_to_count = count and (revision is not None or start != b"" or end is not None)
        read = self._reading.run(
            lambda txn: reads.range_rows(
                txn,
                start,
                end,
                revision=revision,
                limit=limit,
                keys_only=keys_only,
                count=count,
                reverse=reverse,
                bytes_max=bytes_max,
                columns=columns,
                counter=self._counter,
            ),
            level=level,
            revision=revision,
            min_revision=min_revision,
            max_lag_s=max_lag_s,
            timeout_s=self._resolve_timeout(timeout_s),
            slow=revision is not None or must_scan_to_count or limit > QUICK_ROWS,
            whole_range=must_scan_to_count,
            places=[(start, end)] if revision is None else (),
        )
        (rows, more, total), info = await self._counted(read, level, timeout_s, min_revision)
        return Range(rows, more, total, info)

    async def query(self, command: bytes, *, timeout_s: float | None = None) -> Outcome:
        """Execute a read-only transaction: on the event loop if it is quick, otherwise again in a thread."""
        query = Query(command)
        loop = asyncio.get_running_loop()
        wait_s = self._resolve_timeout(timeout_s)
        deadline = loop.time() + wait_s
        read = self._reading.run(
            lambda txn: query.answer_if_quick(txn, QUICK_ROWS),
            level="linearizable",
            min_revision=None,
            timeout_s=wait_s,
            places=[start if end == start + b"\0" else (start, end) for start, end in query.ranges()],
        )
        quick, info = await self._counted(read, "linearizable", timeout_s)
        if quick is not None:
            return quick

        outcome, _info = await self._reading.run(
            query.answer,
            level="stale",
            min_revision=info.revision,
            timeout_s=deadline - loop.time(),
            slow=True,
            whole_range=True,
        )
        return outcome

    async def lease(
        self, lease: int, *, level: Level = "linearizable", timeout_s: float | None = None, owner: str | None = None
    ) -> tuple[Lease | None, ReadInfo]:
        _check_lease(lease)
        found, info = await self._leases(lease, 1, level, timeout_s, keys=True, owner=owner)
        return (found[0] if found else None), info

    async def leases(
        self,
        first: int = 1,
        *,
        limit: int = 100,
        level: Level = "linearizable",
        timeout_s: float | None = None,
        owner: str | None = None,
    ) -> tuple[list[Lease], ReadInfo]:
        _check_lease(first)
        _check_limit(limit)
        return await self._leases(first, limit, level, timeout_s, keys=False, owner=owner)

    async def _leases(
        self, first: int, limit: int, level: Level, timeout_s: float | None, *, keys: bool, owner: str | None
    ) -> tuple[list[Lease], ReadInfo]:
        return await self._reading.run(
            lambda txn: reads.leases(txn, first, limit, keys=keys, owner=owner),
            level=level,
            min_revision=None,
            timeout_s=self._resolve_timeout(timeout_s),
            slow=keys or limit > QUICK_ROWS or owner is not None,
            whole_range=owner is not None and not keys,
        )

    async def history(
        self, key: bytes, *, before: int | None = None, limit: int = 100, timeout_s: float | None = None
    ) -> History:
        check_key(key)
        return await self._read_slowly(lambda txn: read_history(txn, key, before, limit), timeout_s)

    async def quotas(self, *, level: Level = "linearizable", timeout_s: float | None = None) -> list[Quota]:
        found, _info = await self._reading.run(
            read_quotas, level=level, min_revision=None, timeout_s=self._resolve_timeout(timeout_s), slow=True
        )
        return found

    async def usage(self, prefix: bytes, *, after: bytes | None = None, timeout_s: float | None = None) -> Usage:
        _check_bounds(prefix, after)
        found, _info = await self._reading.run(
            lambda txn: read_usage(txn, prefix, after),
            level="linearizable",
            min_revision=None,
            timeout_s=self._resolve_timeout(timeout_s),
            slow=True,
            whole_range=True,
        )
        return found

    async def increment_page(self, request: bytes, *, timeout_s: float | None = None) -> bytes:
        asked = decode_request(request)
        page, _info = await self._reading.run(
            partial(read_page, request=asked),
            level="linearizable" if asked.cut else "stale",
            min_revision=None,
            timeout_s=self._resolve_timeout(timeout_s),
            slow=True,
        )
        return page

    async def _counted(
        self, read: Awaitable[ResultT], level: Level, timeout_s: float | None, min_revision: int | None = None
    ) -> ResultT:
        """Await a read of keys. If it is linearizable, extend or end the member's failure streak."""
        if level != "linearizable":
            return await read
        began = self._failures.now()
        try:
            result = await read
        except BaseException as error:
            # A caller that gave up on `min_revision` shows no failure, because that revision may not exist yet.
            if not (min_revision and isinstance(error, asyncio.CancelledError)):
                self._failures.add_error(error, self._failures.now() - began, timeout_s)
            raise

        self._failures.state.count = 0
        return result

    async def _read_slowly(self, function: Callable[[ReadTransaction], ResultT], timeout_s: float | None) -> ResultT:
        result, _info = await self._reading.run(
            function, level="linearizable", min_revision=None, timeout_s=self._resolve_timeout(timeout_s), slow=True
        )
        return result

    async def changes(
        self,
        after: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        limit: int = 1_000,
        from_compacted: bool = False,
        is_early: bool = False,
    ) -> ChangesPage:
        """Return a page of the changes after revision `after`: on the event loop if they are few, else in a thread.

        First waits until storage has all changes that the node has already sent to watches, unless `is_early` is set.
        """
        _check_bounds(start, end)
        if limit < 1:
            raise InvalidRequest(f"the limit must be at least 1, not {limit}", code="bad_limit")
        if not is_early:
            # Watches may get changes before storage has them. Without this wait, the page could lack those.
            await self._reading.reach_floor(after, self._timeout_s)

        def read_changes(txn: ReadTransaction) -> ChangesPage:
            return reads.changes(txn, after, start, end, limit, from_compacted=from_compacted)

        def read_changes_if_few(txn: ReadTransaction) -> ChangesPage | None:
            return read_changes(txn) if reads.has_few_changes(txn, after, QUICK_ROWS) else None

        page, _state = self._reading.now(read_changes_if_few)
        return page if page is not None else await self._reading.in_thread(read_changes)

    def watch(
        self,
        after: int,
        *,
        start: bytes = b"",
        end: bytes | None = None,
        is_patient: bool = True,
        heartbeat_s: float = 15.0,
        is_early: bool = False,  # noqa: ARG002 - all watches use the fast path
    ) -> AsyncIterator[ChangesPage]:
        return self._feed.follow(after, start, end, is_patient=is_patient, heartbeat_s=heartbeat_s)

    async def _require_data(self) -> None:
        """Raise Unavailable until a new member has caught up.

        Until then, "no such key" would be wrong, not just stale.
        """
        if self._has_cluster_data():
            return
        store = cast("Store", self)
        status = await store.status() if store.standing().history_id else None
        if status is None or not status["ready"]:
            raise Unavailable(
                "this node does not have the cluster's data yet: it is starting, waits to be added, is catching up "
                "for the first time, or has lost its disk or its store; use another node",
                code="no_data",
            )
        # Storage may not have this revision yet, so stale reads must wait for it.
        await store.raise_floor(status["revision"])

    def _has_cluster_data(self) -> bool:
        """Return whether this node has caught up enough with the cluster's data to serve stale reads.

        That is so if storage holds a restored backup, or this node's member record. The record is logged after all
        writes from before the node joined.
        """
        (meta, report), state = self._reading.now(
            lambda txn: (read_meta(txn), txn.get("members", self._node_id.encode()))
        )
        return report is not None or bool(state.revision and not meta.identity.history_id)

    def _resolve_timeout(self, timeout_s: float | None) -> float:
        return self._timeout_s if timeout_s is None else timeout_s


def _check_lease(lease: int) -> None:
    if not 0 < lease < 1 << 63:
        raise InvalidRequest(f"a lease id must be between 1 and 2**63 - 1, not {lease}", code="bad_lease")


def _check_limit(limit: int) -> None:
    if limit < 0:
        raise InvalidRequest(f"the limit must be 0 or more, not {limit}", code="bad_limit")


def _check_bounds(start: bytes, end: bytes | None) -> None:
    check_bound(start)
    check_bound(end or b"")
