"""Delivers changes to the watches of one process.

The node reports which stretches of the history contain changes watched here (`node.watched`). The feed reads each
stretch once and passes each change to the watches of its key; other watches are not woken. Watches of the same range
get the same page object, so a transport can encode it once. A watch reads storage itself until it has caught up, and
again if it fell too far behind the feed. Early watches also take pages that the node sends ahead of storage
(`node.early`), and skip those changes when the feed reads them.

    feed = Feed(subscribe, news.hurry)
    feed.changes = store.changes
    async for page in feed.follow(after, b"jobs/", b"jobs0", is_patient=True, heartbeat_s=15.0): ...
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final, Protocol

from raftkv_core.errors import Unavailable
from raftkv_core.reading.ranges import Range, Ranges, Stretch
from raftkv_core.values import Change, ChangesPage

__all__ = ["Feed", "bytes_of"]

PAGE_CHANGES: Final = 100
"""Limit on changes read in one step of a watch; each may hold a value of the largest size."""

HELD_BYTES: Final = 8 << 20
"""A watch that is this many bytes behind the feed loses its pages and reads from storage instead."""

CHANGE_BYTES: Final = 500
"""Memory that a change takes in addition to its key and values."""

LINGER_S: Final = 1.0
"""How long a range stays subscribed after its last watch, because a long poll is usually followed by another."""

AGAIN_S: Final = 0.2
"""Delay before reading storage again when it does not yet show the revision that the node announced."""


class ReadChanges(Protocol):
    """The signature of `Store.changes`."""

    async def __call__(
        self, after: int, *, start: bytes = b"", end: bytes | None = None, limit: int = 1_000
    ) -> ChangesPage: ...


class _Watch:
    """The position of one watch, and the pages it has not taken yet."""

    __slots__ = ("_due", "_loop", "_timer", "after", "is_early", "is_patient", "pages", "since", "waiter")

    def __init__(self, after: int, since: int | None, *, is_patient: bool, is_early: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0
        self.after = after
        """The client has received everything up to this revision."""
        self.since = since
        """The feed delivers all changes above this revision, and the watch reads those up to it. None until the node
        has confirmed the subscription."""
        self.is_patient = is_patient
        self.is_early = is_early
        self.pages: deque[tuple[int, ChangesPage]] = deque()
        """Each with the number of bytes that the feed had delivered before it."""
        self.waiter: asyncio.Future[bool] | None = None

    @property
    def is_live(self) -> bool:
        """Whether the watch has caught up and needs only the feed's pages."""
        return self.since is not None and self.after >= self.since

    def woken(self, timeout_s: float) -> asyncio.Future[bool]:
        """Wait until the watch is woken. The result is False after `timeout_s`, which must be the same each time.

        The timer outlives the wait and moves on when it rings early: a new one would cost more than the event."""
        waiter = self.waiter = self._loop.create_future()
        self._due = self._loop.time() + timeout_s
        if self._timer is None:
            self._timer = self._loop.call_at(self._due, self._ring, self._due)
        return waiter

    def _ring(self, due: float) -> None:
        if self._due > due:
            self._timer = self._loop.call_at(self._due, self._ring, self._due)
        else:
            self._timer = None
            self.wake(has_news=False)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def wake(self, has_news: bool = True) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(has_news)


class Feed:
    """Delivers changes to watches; see the module docstring. It is a `Watcher` of the node's `Watched`, directly or
    through the node socket."""

    changes: ReadChanges
    """Reads changes. Set by the store that owns the feed."""

    def __init__(
        self,
        subscribe: Callable[[Sequence[Range], Sequence[Range], bool], None],
        hurry: Callable[[], None],
        check: Callable[[], object] = lambda: None,
    ) -> None:
        """`subscribe(begin, end, is_early)` asks the node to start and stop watching ranges; the node confirms new
        ones with `watching`. `hurry` asks for a storage commit, when a watch did not get an early page. `check`
        raises Unavailable while the node cannot be reached."""
        self._subscribe = subscribe
        self._hurry = hurry
        self._check = check
        self._watches: dict[Range, dict[_Watch, None]] = {}
        self._ranges: Ranges[Range] = Ranges()
        """Finds the keys of `_watches` that contain a key."""
        self._subscribed: dict[Range, bool] = {}
        """Ranges subscribed at the node, and whether it has confirmed them."""
        self._begin: list[Range] = []
        self._end: list[Range] = []
        self._asked: deque[list[Range]] = deque()
        """Subscriptions without a confirmation, in order."""
        self._is_early = False
        """This process has had an early watch, so new subscriptions ask for early pages."""
        self._resumes = False
        """The next confirmation is the first of a new connection."""
        self._told = 0
        """The node has reported all watched changes up to this revision."""
        self._revision = 0
        """The feed has delivered all changes up to this revision."""
        self._ahead = 0
        """The revision of the newest early page."""
        self._due: Stretch | None = None
        self._reading: asyncio.Task[None] | None = None
        self._handed_bytes = 0
        self._untaken: dict[_Watch, None] = {}
        """Watches with undelivered pages, roughly ordered by the age of their first page."""

    # ---------------------------------------------------------------- watches

    async def follow(
        self, after: int, start: bytes, end: bytes | None, *, is_patient: bool, heartbeat_s: float, is_early: bool
    ) -> AsyncIterator[ChangesPage]:
        """Yield pages of changes, without end. This is the whole of a watch."""
        watch = self._join(after, (start, end), is_patient=is_patient, is_early=is_early)
        try:
            while True:
                since = watch.since
                if not watch.is_live:
                    page = await self.changes(watch.after, start=start, end=end, limit=PAGE_CHANGES)
                elif watch.pages:
                    page = self._take(watch)
                else:
                    page = _NOTHING
                if page.revision > watch.after:
                    watch.after = page.revision
                    ready = [page]
                    del page  # the caller can then free the page while its slow client still reads
                    yield ready.pop()
                elif watch.since == since and not (watch.is_live and watch.pages):
                    if not is_patient:
                        self._check()
                    if not await watch.woken(heartbeat_s):
                        if watch.is_live and not watch.pages:
                            watch.after = max(watch.after, self._revision)
                        yield ChangesPage([], watch.after)
        finally:
            self._leave(watch, (start, end))

    def _join(self, after: int, wanted: Range, *, is_patient: bool, is_early: bool) -> _Watch:
        self._is_early |= is_early
        if wanted not in self._subscribed:
            self._subscribed[wanted] = False
            self._tell_soon()
            self._begin.append(wanted)
        since = self._told if self._subscribed[wanted] else None
        watch = _Watch(after, since, is_patient=is_patient, is_early=is_early)
        self._ranges.add(*wanted, wanted)
        self._watches.setdefault(wanted, {})[watch] = None
        self._hurry_for(watch)
        return watch

    def _leave(self, watch: _Watch, wanted: Range) -> None:
        watch.close()
        self._untaken.pop(watch, None)
        del self._watches[wanted][watch]
        if not self._watches[wanted]:
            del self._watches[wanted]
            self._ranges.remove(*wanted, wanted)
            asyncio.get_running_loop().call_later(LINGER_S, self._forget, wanted)

    def _forget(self, wanted: Range) -> None:
        if wanted in self._watches or wanted not in self._subscribed:
            return
        if self._subscribed[wanted]:
            del self._subscribed[wanted]
            self._tell_soon()
            self._end.append(wanted)
        else:  # otherwise a confirmation of this subscription could be taken for one of the next
            asyncio.get_running_loop().call_later(LINGER_S, self._forget, wanted)

    def _take(self, watch: _Watch) -> ChangesPage:
        _handed_before, page = watch.pages.popleft()
        del self._untaken[watch]
        if watch.pages:
            self._untaken[watch] = None
        if page.changes[0].revision > watch.after:
            return page
        return ChangesPage([change for change in page.changes if change.revision > watch.after], page.revision)

    # ---------------------------------------------------------------- the node

    def _tell_soon(self) -> None:
        """Send the subscriptions at the end of this event loop iteration, together with others."""
        if not self._begin and not self._end:
            asyncio.get_running_loop().call_soon(self._tell)

    def _tell(self) -> None:
        begin, self._begin = self._begin, []
        end, self._end = self._end, []
        if begin:
            self._asked.append(begin)
        self._subscribe(begin, end, self._is_early)

    def connected(self) -> None:
        """Subscribe all ranges again, at a node that does not know them yet."""
        self._asked.clear()
        if self._subscribed:
            self._resumes = True
            self._subscribed = dict.fromkeys(self._subscribed, False)
            self._asked.append([*self._subscribed])
            self._subscribe([*self._subscribed], [], self._is_early)

    def watching(self, revision: int) -> None:
        for wanted in self._asked.popleft():
            if wanted in self._subscribed:
                self._subscribed[wanted] = True
                for watch in self._watches.get(wanted, ()):
                    if watch.since is None:
                        watch.since = revision
                        watch.wake()
        if self._resumes:  # changes since the last connection were not reported
            self._resumes = False
            self.changed(Stretch(revision, min(self._told, revision), b"", None))
        else:
            self.changed(Stretch(revision, revision, b"", b""))

    def changed(self, stretch: Stretch) -> None:
        self._told = stretch.revision
        if stretch.after < stretch.revision:
            self._due = stretch.joined(self._due)
        if self._reading is not None:
            return
        if self._due is None:
            self._revision = stretch.revision
        else:  # also changes that could not be read while the node was down
            self._reading = asyncio.get_running_loop().create_task(self._read())

    def applied(self, wanted: Range, after: int, page: ChangesPage) -> None:
        shared, self._ahead = (self._handed_bytes, page), page.revision
        for watch in self._watches.get(wanted, ()):
            reached = watch.pages[-1][1].revision if watch.pages else self._revision
            if watch.is_early and watch.is_live and after <= max(watch.after, reached):
                self._untaken[watch] = None
                watch.pages.append(shared)
                watch.wake()
            else:
                self._hurry_for(watch)
        self._handed_bytes += sum(map(bytes_of, page.changes))
        self._let_go(self._told)

    def _hurry_for(self, watch: _Watch) -> None:
        """Ask for a commit if the watch may lack an early page, because the node does not hurry with those."""
        if self._ahead > max(watch.after, self._told):
            self._hurry()

    def fail(self, error: Exception, *, also_patient: bool = True) -> None:
        """End all waits with the error."""
        for watch in self._all():
            if watch.waiter is not None and not watch.waiter.done() and (also_patient or not watch.is_patient):
                watch.waiter.set_exception(error)

    def _all(self) -> list[_Watch]:
        return [watch for watches in self._watches.values() for watch in watches]

    def close(self) -> None:
        if self._reading is not None:
            self._reading.cancel()

    # ---------------------------------------------------------------- changes

    async def _read(self) -> None:
        try:
            while self._due is not None:
                stretch, self._due = self._due, None
                try:
                    await self._hand_on(stretch)
                    self._revision = stretch.revision
                except Exception:  # noqa: BLE001 - each watch will meet the error itself and report it to its client
                    self._due = stretch.joined(self._due)
                    self._check()
                    self._due = None
                    for watch in self._all():
                        self._miss(watch, self._told)
            self._revision = self._told
        except Unavailable:
            pass  # the node cannot be reached: pending changes are read once it is back
        finally:
            self._reading = None

    async def _hand_on(self, stretch: Stretch) -> None:
        revision, after, start, end = stretch
        while after < revision:
            page = await self.changes(after, start=start, end=end, limit=PAGE_CHANGES)
            if page.revision <= after:  # storage is being replaced
                await asyncio.sleep(AGAIN_S)
                continue
            after = min(page.revision, revision)  # above `revision`, only this range was read
            found: dict[Range, list[Change]] = {}
            size = 0
            for change in page.changes:
                if change.revision <= revision and (ranges := self._ranges.of(change.key)):
                    size += bytes_of(change)
                    for wanted in ranges:
                        found.setdefault(wanted, []).append(change)
            for wanted, changes in found.items():
                shared = self._handed_bytes, ChangesPage(changes, after)
                self._untaken.update(self._watches[wanted])
                for watch in self._watches[wanted]:
                    watch.pages.append(shared)
                    watch.wake()
            self._handed_bytes += size
            self._let_go(after)

    def _let_go(self, revision: int) -> None:
        """Drop the pages of watches that are too far behind."""
        while self._untaken:
            watch = next(iter(self._untaken))
            if self._handed_bytes - watch.pages[0][0] <= HELD_BYTES:
                return
            self._miss(watch, revision)

    def _miss(self, watch: _Watch, revision: int) -> None:
        """Make the watch read storage itself up to `revision`."""
        if watch.is_live and watch.pages:
            watch.after = max(watch.after, watch.pages[0][1].changes[0].revision - 1)
        if watch.since is not None:
            watch.since = max(watch.since, revision)
        watch.pages.clear()
        self._untaken.pop(watch, None)
        self._hurry_for(watch)
        watch.wake()


_NOTHING: Final = ChangesPage([], -1)


def bytes_of(change: Change) -> int:
    """Estimate the memory that a change takes."""
    records = (change.record, change.previous)
    return CHANGE_BYTES + len(change.key) + sum(len(record.value) for record in records if record is not None)
