"""Waits until older claims are gone, for any number of tasks with a single watch.

Each waiter counts the older claims that end, and reads the claims again only when it may be its turn. So releasing a
lock, or a place of a semaphore, wakes one waiter, however many there are.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterator

from raftkv_core.errors import RaftkvError
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Change

__all__ = ["ClaimWatcher", "Waiter"]

RETRY_INTERVAL_S = 0.2
"""Delay before a failed watch is started again."""


class Waiter:
    """Counts changes to the claims on one name: the end of claims older than a token, or with token 0, new claims."""

    def __init__(self, token: int) -> None:
        self._token = token
        self._count: list[int] = []
        """Revisions of the counted changes, in order."""
        self._awaited = 0
        self._may_have_missed = False
        self._enough: asyncio.Future[None] | None = None

    def changes(self, after: int, count: int = 1) -> asyncio.Future[None]:
        """Return a future that is done after `count` changes since revision `after`, which the caller has read. It
        may be done earlier."""
        self._count = [revision for revision in self._count if revision > after]
        self._awaited = 0 if self._may_have_missed else count
        self._may_have_missed = False
        self._enough = asyncio.get_running_loop().create_future()
        self._check()
        return self._enough

    def notify(self, change: Change) -> None:
        if change.record is not None:
            counts = not self._token
        else:
            counts = change.previous is None or change.previous.create_revision < self._token
        if counts:
            self._count.append(change.revision)
            self._check()

    def wake(self) -> None:
        """Make the waiter read the claims again, because it may have missed changes."""
        if self._enough is None or self._enough.done():  # it is reading, perhaps an older state
            self._may_have_missed = True
        self._awaited = 0
        self._check()

    def _check(self) -> None:
        if self._enough is not None and not self._enough.done() and len(self._count) >= self._awaited:
            self._enough.set_result(None)


class ClaimWatcher:
    """Watches claims for waiters. Inside `with changes.of(prefix, token, after) as waiter:`, read the claims, then
    await `waiter.changes(...)`."""

    def __init__(self, store: Store, start: bytes, end: bytes) -> None:
        """Watch keys with start <= key < end."""
        self._store = store
        self._start = start
        self._end = end
        self._waiting: defaultdict[bytes, set[Waiter]] = defaultdict(set)
        self._watching: asyncio.Task[None] | None = None

    @contextlib.contextmanager
    def of(self, prefix: bytes, token: int, after: int) -> Iterator[Waiter]:
        """Register a waiter on the claims below `prefix`. `after` is a revision that the caller has read."""
        waiter = Waiter(token)
        self._waiting[prefix].add(waiter)
        if self._watching is None:
            self._watching = asyncio.ensure_future(self._watch(after))
        try:
            yield waiter
        finally:
            self._waiting[prefix].discard(waiter)
            if not self._waiting[prefix]:
                del self._waiting[prefix]
            if not self._waiting and self._watching is not None:
                self._watching.cancel()
                self._watching = None

    async def _watch(self, after: int) -> None:
        while True:
            try:
                async for page in self._store.watch(after, start=self._start, end=self._end):
                    for change in page.changes:
                        for waiter in self._waiting.get(change.key.rpartition(b"/")[0] + b"/", ()):
                            waiter.notify(change)
            except RaftkvError:  # the watch fell behind, the node is unreachable, or storage dropped the snapshot
                after = await self._present()
                for waiters in self._waiting.values():
                    for waiter in waiters:
                        waiter.wake()

    async def _present(self) -> int:
        """Retry a read until it succeeds, and return its revision. Later reads see at least that revision."""
        while True:
            await asyncio.sleep(RETRY_INTERVAL_S)
            with contextlib.suppress(RaftkvError):
                return (await self._store.range(b"", None, level="stale", limit=1, keys_only=True)).info.revision
