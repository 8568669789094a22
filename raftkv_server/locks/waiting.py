"""Lets any number of tasks wait for a lock with one copy of its queue, which one watch keeps current.

    outcome = await store.propose(queues.join_command(put, prefix))
    queue = await queues.read_after_put(prefix, outcome)
    with queues.follow(queue) as followed:
        while rank in followed.queue and followed.queue.is_blocked(terms, rank):
            with followed.wake_when_unblocked(terms, rank) as wakeup:
                await wakeup

A release wakes only the tasks that it unblocks, and those tasks need not read the queue again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import Final

from raftkv_core import commands
from raftkv_core.errors import Compacted, RaftkvError, Unavailable
from raftkv_core.interfaces.transport import Range, Store
from raftkv_core.limits import WIDE_BYTES_MAX
from raftkv_core.values import Outcome
from raftkv_server.locks.layout import Claim, end_of, listed_claims, put_and_list
from raftkv_server.locks.queue import CLAIMS_MAX, ClaimQueue, QueueTooLong, Rank, Terms, rank_of
from raftkv_server.locks.wakeups import Wakeups

__all__ = ["FollowedQueue", "LockQueues"]

RETRY_INTERVAL_S: Final = 0.2
"""Delay before a queue is read again after its watch has failed."""
LINGER_S: Final = 1.0
"""How long a queue is kept after its last use. Otherwise each new holder of a shared lock would read all others."""
CATCH_UP_TIMEOUT_S: Final = 5.0
FOLLOWED_BYTES_MAX: Final = 2 * WIDE_BYTES_MAX
"""Limit on a queue's memory. It is above the limit of a read, so that a burst of refused claims fails no waiter."""
NOT_READ: Final = -1
"""The revision of a queue before its first read."""


class LockQueues:
    """Follows the queue of each lock for which tasks of this process wait. Use it only on the event loop's thread.

    It checks no permissions. The queues that it returns may change at each `await`, and callers must not change them.
    """

    def __init__(self, store: Store, *, is_patient: bool = True) -> None:
        """Follow queues in `store`. If the node fails, waiters get its error, unless `is_patient` is set."""
        self._store = store
        self._is_patient = is_patient
        self._followed: dict[bytes, FollowedQueue] = {}

    def join_command(self, put: commands.Operation, prefix: bytes) -> bytes:
        """Build the transaction that adds a claim to a lock's queue. Pass its outcome to `read_after_put`.

        It also lists the queue, unless this process has waiters for the lock, whose watch will report the new claim.
        """
        followed = self._followed.get(prefix)
        if followed is not None and followed.has_waiters:
            return commands.txn([], [put])
        return put_and_list(put, prefix)

    async def read_after_put(self, prefix: bytes, outcome: Outcome) -> ClaimQueue:
        """Return a lock's queue as of a successful `join_command` with this `outcome`, or later."""
        rows = listed_claims(outcome)
        if rows is not None:
            return ClaimQueue(prefix, rows, outcome.revision)
        with self._use(prefix, outcome.revision) as followed:
            return await followed.catch_up(outcome.revision)

    async def complete(self, prefix: bytes, first_page: Range) -> ClaimQueue:
        """Return a lock's whole queue as of the read of its `first_page`, or later."""
        if not first_page.more:
            return ClaimQueue(prefix, first_page.rows, first_page.info.revision)
        with self._use(prefix, first_page.info.revision) as followed:
            # The read's revision need not have changed this lock, so its watch may never report that revision.
            await self._store.progress()
            return await followed.catch_up(first_page.info.revision)

    @contextmanager
    def follow(self, queue: ClaimQueue) -> Iterator[FollowedQueue]:
        """Keep a lock's queue current during the block. It starts at least as new as `queue`."""
        with self._use(queue.prefix, queue.revision) as followed:
            followed.replace_if_newer(queue)
            yield followed

    def _use(self, prefix: bytes, revision: int) -> AbstractContextManager[FollowedQueue]:
        followed = self._followed.get(prefix)
        if followed is None:
            forget = partial(self._followed.pop, prefix)
            followed = FollowedQueue(self._store, prefix, is_patient=self._is_patient, on_close=forget)
            self._followed[prefix] = followed
        return followed.use(revision)


class FollowedQueue:
    """The queue of one lock, the task that keeps it current, and the tasks that wait for it to change.

    After a wake-up, read `queue` and check the awaited condition again.
    """

    def __init__(self, store: Store, prefix: bytes, *, is_patient: bool, on_close: Callable[[], object]) -> None:
        self._store = store
        self._start = prefix
        self._end = end_of(prefix)
        self._is_patient = is_patient
        self._on_close = on_close
        self._queue = ClaimQueue(prefix, [], NOT_READ)
        self._waiters: dict[Terms, Wakeups[Rank]] = {}
        """The blocked claims. Among those with the same terms, an older claim is never unblocked later."""
        self._readers: Wakeups[int] = Wakeups()
        """The tasks in `catch_up`, by the revision that they need."""
        self._observers: Wakeups[int] = Wakeups()
        self._announced_token = 0
        """The oldest holder's token when the observers were last woken."""
        self._user_count = 0
        self._task: asyncio.Task[None] | None = None
        """Keeps the queue current while it has users."""
        self._linger_timer: asyncio.TimerHandle | None = None
        self._error: Exception | None = None

    @property
    def queue(self) -> ClaimQueue:
        """The newest known state of the queue. Raises the error that has ended the watch, if there is one."""
        if self._error is not None:
            # All waiters raise the same object, whose traceback would otherwise grow with each of them.
            raise self._error.with_traceback(None)
        return self._queue

    @property
    def has_waiters(self) -> bool:
        return any(self._waiters.values())

    @contextmanager
    def use(self, revision: int) -> Iterator[FollowedQueue]:
        """Keep the queue current during the block, for a caller that needs it as of `revision` or later."""
        if not self._user_count:
            self._start_following(revision)
        self._user_count += 1
        try:
            yield self
        finally:
            self._user_count -= 1
            if not self._user_count and self._task is not None:
                self._task.cancel()
                self._task = None
                self._linger_timer = asyncio.get_running_loop().call_later(LINGER_S, self._on_close)

    def wake_when_unblocked(self, terms: Terms, rank: Rank) -> AbstractContextManager[asyncio.Future[None]]:
        """Provide a future that completes when the blocked claim at `rank` is unblocked or deleted."""
        if terms not in self._waiters:
            self._waiters[terms] = Wakeups()
        return self._waiters[terms].register(rank)

    def wake_on_new_holder(self) -> AbstractContextManager[asyncio.Future[None]]:
        """Provide a future that completes when the queue's `first_token` changes."""
        return self._observers.register(self._announced_token)

    async def catch_up(self, revision: int) -> ClaimQueue:
        """Return the queue once it has reached `revision`. Raises Unavailable if that takes too long."""
        self._skip_quiet_revisions()
        if self.queue.revision < revision:
            with self._readers.register(revision) as wakeup:
                await asyncio.wait([wakeup], timeout=CATCH_UP_TIMEOUT_S)
        if self.queue.revision < revision:
            raise Unavailable("this node could not read the lock's queue in time; retry, or use another node")
        return self.queue

    def replace_if_newer(self, queue: ClaimQueue) -> None:
        if queue.revision > self._queue.revision:
            deleted = [claim for claim in self._queue.claims if rank_of(claim) not in queue]
            self._queue = queue
            self._wake_due_tasks(deleted)

    # ---------------------------------------------------------------- following

    def _start_following(self, revision: int) -> None:
        if self._linger_timer is not None:
            self._linger_timer.cancel()
        is_reading_cheaper_than_catching_up = revision - self._queue.revision > len(self._queue.claims)
        if is_reading_cheaper_than_catching_up:
            self._queue = ClaimQueue(self._start, [], NOT_READ)
        self._task = asyncio.ensure_future(self._run())

    async def _run(self) -> None:
        try:
            if self._queue.revision == NOT_READ:
                await self._read()
            while True:
                await self._watch_until_interrupted()
                # The watch may have missed changes, so the queue is read again.
                await self._read_after_interruption()
        except Exception as error:  # noqa: BLE001 - each waiter raises it
            self._raise_if_cancelled()
            self._task = None
            self._error = error
            self._readers.wake_all()
            self._observers.wake_all()
            for waiters in self._waiters.values():
                waiters.wake_all()
            self._on_close()

    def _raise_if_cancelled(self) -> None:
        """End a task that has outlived its cancellation, which a wait with a timeout can swallow before Python 3.12.

        Its watch would otherwise change a queue that has been started anew.
        """
        if asyncio.current_task() is not self._task:
            raise asyncio.CancelledError

    async def _read(self) -> None:
        page = await self._store.range(
            self._start, self._end, level="stale", limit=CLAIMS_MAX, bytes_max=WIDE_BYTES_MAX
        )
        if page.more:
            raise QueueTooLong(self._start)
        self.replace_if_newer(ClaimQueue(self._start, page.rows, page.info.revision))

    async def _watch_until_interrupted(self) -> None:
        with self._suppress_temporary_errors():
            after = self._queue.revision
            async for page in self._store.watch(after, start=self._start, end=self._end, is_patient=self._is_patient):
                self._raise_if_cancelled()
                deleted = self._queue.apply(page)
                if self._queue.size_bytes > FOLLOWED_BYTES_MAX:
                    raise QueueTooLong(self._start)
                self._wake_due_tasks(deleted)

    async def _read_after_interruption(self) -> None:
        while True:
            await asyncio.sleep(RETRY_INTERVAL_S)
            with self._suppress_temporary_errors():
                return await self._read()

    @contextmanager
    def _suppress_temporary_errors(self) -> Iterator[None]:
        """Suppress the errors that waiters outlast: a compaction and, for patient ones, a failure of the node."""
        try:
            with suppress(Compacted):
                yield
        except RaftkvError as error:
            if isinstance(error, QueueTooLong) or not self._is_patient:
                raise

    def _skip_quiet_revisions(self) -> None:
        """Advance the queue over the revisions that are known not to have changed it."""
        if self._queue.revision != NOT_READ:
            self._queue.revision = self._store.quiet_until(self._queue.revision, start=self._start, end=self._end)

    def _wake_due_tasks(self, deleted: list[Claim]) -> None:
        """Wake the tasks for which the queue's latest change matters, which has removed the `deleted` claims."""
        queue = self._queue
        if self._readers:
            self._skip_quiet_revisions()
            self._readers.wake_while(lambda revision: revision <= queue.revision)

        if deleted:
            self._wake_waiters(deleted)

        if queue.first_token != self._announced_token:
            self._announced_token = queue.first_token
            self._observers.wake_all()

    def _wake_waiters(self, deleted: list[Claim]) -> None:
        """Wake the waiters whose claims were `deleted`, and those that these deletions have unblocked."""
        for terms, waiters in [*self._waiters.items()]:
            for claim in deleted:
                waiters.wake(rank_of(claim))
            waiters.wake_while(partial(self._is_unblocked, terms))
            if not waiters:
                del self._waiters[terms]

    def _is_unblocked(self, terms: Terms, rank: Rank) -> bool:
        return not self._queue.is_blocked(terms, rank)
