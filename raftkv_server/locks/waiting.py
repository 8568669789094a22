"""Lets any number of tasks wait for locks with a single watch.

Each waiter tracks the deletions of the keys ahead of it in the lock's queue, and wakes only when it may have acquired
the lock. So releasing a lock or a semaphore slot wakes one waiter, however many there are, and that waiter need not
read the queue again.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections import defaultdict
from collections.abc import Iterator

from raftkv_core.errors import RaftkvError
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Change
from raftkv_server.locks.layout import Claim

__all__ = ["ClaimWatcher", "Waiter"]

RETRY_INTERVAL_S = 0.2
"""Delay before a failed watch is started again."""


class Waiter:
    """Tracks a lock's queue for one waiting task.

    It counts deletions of keys that were created at or before the revision `token`. If `token` is 0, it counts puts
    instead.
    """

    def __init__(self, token: int) -> None:
        self.token = token
        self._changed_keys: dict[bytes, int] = {}
        """The revision of each key's newest change."""
        self._awaited = 0
        self._wakeup: asyncio.Future[None] | None = None

    def drop_deleted(self, claims: list[Claim]) -> list[Claim]:
        """Return `claims` without the lock keys that were deleted since the last call."""
        ended = self._changed_keys
        self._changed_keys = {}
        return [claim for claim in claims if ended.get(claim.key, 0) <= claim.token]

    def changes(self, after: int, count: int = 1) -> asyncio.Future[None]:
        """Return a future that completes after `count` changes to the lock's queue since revision `after`.

        `after` is the revision at which the caller read the queue. The future may also complete earlier.
        """
        self._changed_keys = {key: revision for key, revision in self._changed_keys.items() if revision > after}
        self._awaited = count
        self._wakeup = asyncio.get_running_loop().create_future()
        self._wake_if_due()
        return self._wakeup

    def notify(self, change: Change) -> None:
        """Count a change of the lock's queue if it concerns this waiter, and wake the waiter after enough of them."""
        if change.record is not None:
            counts = not self.token
        else:
            counts = change.previous is None or change.previous.create_revision <= self.token
        if counts:
            self._changed_keys[change.key] = change.revision
            self._wake_if_due()

    def wake(self) -> None:
        self._awaited = 0
        self._wake_if_due()

    def _wake_if_due(self) -> None:
        if self._wakeup is not None and not self._wakeup.done() and len(self._changed_keys) >= self._awaited:
            self._wakeup.set_result(None)


class ClaimWatcher:
    """Shares one watch among all tasks that wait for locks.

    Inside `with watcher.register_waiter(prefix) as waiter:`, read the lock's queue. Then, before each wait for
    `waiter.changes(...)`, call `ensure_watching` to check that the read is recent enough.
    """

    def __init__(self, store: Store, start: bytes, end: bytes) -> None:
        """Prepare to watch the lock keys with start <= key < end. The watch starts with `ensure_watching`."""
        self._store = store
        self._start = start
        self._end = end
        self._waiters_by_lock: defaultdict[bytes, set[Waiter]] = defaultdict(set)
        self._watching: asyncio.Task[None] | None = None
        self._watch_start_revision = 0
        """The revision after which the watch began, or resumed after a failure."""

    @contextlib.contextmanager
    def register_waiter(self, prefix: bytes, token: int = sys.maxsize) -> Iterator[Waiter]:
        """Register a waiter for the lock at `prefix`. This starts no watch."""
        waiter = Waiter(token)
        self._waiters_by_lock[prefix].add(waiter)
        try:
            yield waiter
        finally:
            self._waiters_by_lock[prefix].discard(waiter)
            if not self._waiters_by_lock[prefix]:
                del self._waiters_by_lock[prefix]
            if not self._waiters_by_lock and self._watching is not None:
                self._watching.cancel()
                self._watching = None

    def ensure_watching(self, revision: int) -> int:
        """Start the watch after `revision`, unless it is already running.

        Returns the revision after which waiters learn of all changes; a waiter whose read is older must repeat it.
        """
        if self._watching is None:
            self._watch_start_revision = revision
            self._watching = asyncio.ensure_future(self._watch(revision))
        return self._watch_start_revision

    async def _watch(self, after: int) -> None:
        """Watch all lock keys after revision `after`, and pass each change to the waiters of its lock."""
        while True:
            try:
                async for page in self._store.watch(after, start=self._start, end=self._end):
                    for change in page.changes:
                        lock_prefix = change.key.rpartition(b"/")[0] + b"/"
                        for waiter in self._waiters_by_lock.get(lock_prefix, ()):
                            waiter.notify(change)
            except RaftkvError:
                # The watch fell behind, or the node or its storage was unavailable. Restart it from now.
                after = self._watch_start_revision = await self._current_revision()
                # Changes in between are lost, so every waiter must read its lock's queue again.
                self._wake_all()

    def _wake_all(self) -> None:
        for waiters in self._waiters_by_lock.values():
            for waiter in waiters:
                waiter.wake()

    async def _current_revision(self) -> int:
        """Retry a read until it succeeds, and return its revision. Later reads see at least that revision."""
        while True:
            await asyncio.sleep(RETRY_INTERVAL_S)
            with contextlib.suppress(RaftkvError):
                return (await self._store.range(b"", None, level="stale", limit=1, keys_only=True)).info.revision
