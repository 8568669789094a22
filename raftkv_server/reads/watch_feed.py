"""Delivers changes to the watches of one process.

The node reports which watched ranges changed at which revisions (`node.reads.watch_registry`). The feed reads these
changes once and passes each to the watches of its key; other watches are not woken, and a compaction does not cancel
them. Watches of the same range get the same page object, so a transport can encode it once. A watch reads storage
itself until it has caught up, and again if it fell too far behind the feed. Most changes arrive sooner, in pages that
the node sends before the storage commit (`node.reads.watch_fast_path`), and the feed does not read those again.

    feed = Feed(subscribe, notifier.hurry)
    feed.changes = store.changes
    async for page in feed.follow(after, b"jobs/", b"jobs0", is_patient=True, heartbeat_s=15.0): ...
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final, Protocol

from raftkv_core.errors import Compacted, Overloaded, Unavailable, node_stopping
from raftkv_core.values import Change, ChangesPage
from raftkv_server.reads.changed_revisions import RevisionSpan, RevisionSpans
from raftkv_server.reads.pacing import Pacer
from raftkv_server.reads.revision_notifier import RevisionNotifier
from raftkv_server.reads.watch_position import WatchPosition
from raftkv_server.reads.watch_range_index import KeyRange, Ranges

__all__ = ["Feed", "bytes_of"]

PAGE_CHANGES: Final = 100
"""Limit on changes read in one step of a watch; each may hold a value of the largest size."""

HELD_BYTES: Final = 8 << 20
"""How far a watch may lag, in bytes delivered, before its queue is dropped and it reads from storage."""

CHANGE_BYTES: Final = 500
"""Memory that a change takes in addition to its key and values."""

MATCHES_MAX: Final = 2_000_000
"""Limit on the changes in the pages of all ranges for one read. Beyond it, watches read at their clients' pace."""

WAKE_COST: Final = 20
"""The work of waking a watch that then sends a page, in the units of `Pacer`."""

EARLY_WATCHES_MAX: Final = 16
"""Maximum watches per range for fast-path delivery.

With more, they wait for a storage commit, so that a busy range wakes them once for many changes.
"""

RECENT_PAGES: Final = 64
"""Number of fast-path pages kept until storage commits them, for watches that start or catch up meanwhile."""

LINGER_S: Final = 1.0
"""How long a range stays subscribed after its last watch, because a long poll is usually followed by another."""

RETRY_INTERVAL_S: Final = 0.2
"""Delay before reading storage again while the node restarts, or storage lacks the announced revision."""
RETRY_INTERVAL_S_MAX: Final = 2.0

STARTING_S: Final = 30.0
"""How long `is_patient` watches wait for a restarted node to serve reads, before clients should switch nodes."""


class ReadChanges(Protocol):
    """The signature of `Store.changes`."""

    async def __call__(
        self, after: int, *, start: bytes = b"", end: bytes | None = None, limit: int = 1_000
    ) -> ChangesPage: ...


class _Subscription:
    """A key range subscribed at the node, and the local watches on it."""

    __slots__ = ("is_confirmed", "last", "lingering", "watches")

    def __init__(self) -> None:
        self.watches: dict[WatchPosition, None] = {}
        self.is_confirmed = False
        """Whether the node has confirmed the subscription on the current connection."""
        self.last: int | None = None
        """The range has no change between this revision and the last revision that the feed has delivered.

        None until the node first confirms the subscription.
        """
        self.lingering: asyncio.TimerHandle | None = None
        """Ends the subscription. Set while it has no watches."""


class Feed:
    """Reads each watched change once, and distributes it to this process's watches; see the module docstring.

    It subscribes to the node's `WatchRegistry` as a `Watcher`, directly or through the node socket.
    """

    changes: ReadChanges
    """Reads changes. Set by the store that owns the feed."""

    def __init__(
        self,
        subscribe: Callable[[Sequence[KeyRange], Sequence[KeyRange], bool], None],
        hurry: Callable[[], None],
        check: Callable[[], object] = lambda: None,
    ) -> None:
        """Create a feed without watches.

        `subscribe(begin, end, wants_progress)` must tell the node's `WatchRegistry` which key ranges to start and
        stop watching. The registry confirms each call with `watching`.

        `hurry` requests a storage commit when a watch has missed events that were sent ahead of the commit. `check`
        raises Unavailable while the node cannot be reached.
        """
        self._subscribe = subscribe
        self._hurry = hurry
        self._check = check
        self._subscriptions: dict[KeyRange, _Subscription] = {}
        self._ranges = Ranges()
        """Finds the subscribed ranges that contain a key."""
        self._begin: list[KeyRange] = []
        self._end: list[KeyRange] = []
        self._progress_requests: list[asyncio.Future[int]] = []
        """Calls of `progress` that have not been sent to the node yet."""
        self._unconfirmed: deque[tuple[list[KeyRange], list[asyncio.Future[int]]]] = deque()
        """Calls of `subscribe` without a confirmation, in order."""

        self._connections = 0
        self._connected_at = 0.0
        self._is_closed = False
        self._reported = 0
        """The node has reported all watched changes up to this revision."""
        self._delivered = RevisionNotifier(check=check)
        """The feed has delivered all changes up to its revision."""
        self._ahead = 0
        """The revision of the newest page received ahead of its storage commit."""
        self._recent: deque[tuple[KeyRange, int, ChangesPage]] = deque(maxlen=RECENT_PAGES)
        """The arguments of the newest calls of `applied`."""
        self._due = RevisionSpans()
        self._reading: asyncio.Task[None] | None = None
        self._delivered_bytes = 0
        self._untaken: dict[WatchPosition, None] = {}
        """Watches with undelivered pages, roughly ordered by the age of their first page."""

    # ---------------------------------------------------------------- watches

    async def follow(
        self, after: int, start: bytes, end: bytes | None, *, is_patient: bool, heartbeat_s: float
    ) -> AsyncIterator[ChangesPage]:
        """Run a watch: yield pages of the range's changes after revision `after`, indefinitely.

        Pages come from storage until the watch has caught up, and then from the queue that the feed fills. After
        `heartbeat_s` without a change, an empty page reports the progress.
        """
        watch = self._join(after, (start, end), is_patient=is_patient)
        connections = self._connections
        try:
            while True:
                since = watch.since
                if not watch.is_live:
                    page = await self._catch_up(watch, (start, end), connections, heartbeat_s)
                    if page is None:
                        yield ChangesPage([], watch.after)
                        continue
                elif watch.pages:
                    page = self._take(watch)
                else:
                    page = _NOTHING

                if page.revision > watch.after:
                    after = watch.after = page.revision
                    ready = [page]
                    del page  # the caller can then free the page while its slow client still reads
                    yield ready.pop()
                elif watch.since == since and not (watch.is_live and watch.pages):  # nothing to read or take: wait
                    if not is_patient:
                        self._check()
                    if not await watch.woken(heartbeat_s):
                        after = watch.after = self.quiet_until(watch.after, start=start, end=end)
                        yield ChangesPage([], after)
        except Compacted:
            if watch.after > after:  # report the revision up to which nothing was missed
                yield ChangesPage([], watch.after)
            raise
        finally:
            self._leave(watch, (start, end))

    async def _catch_up(
        self, watch: WatchPosition, wanted: KeyRange, connections: int, wait_s: float
    ) -> ChangesPage | None:
        """Read the watch's next page from storage.

        With `is_patient`, retry while the node restarts, and return None after `wait_s`. `connections` is the feed's
        connection count when the watch started.
        """
        now = asyncio.get_running_loop().time
        until = now() + wait_s
        pause_s = RETRY_INTERVAL_S
        while True:
            try:
                return await self.changes(watch.after, start=wanted[0], end=wanted[1], limit=PAGE_CHANGES)
            except (Unavailable, Overloaded) as error:
                # Clients know a stopping node's error by the general code, so only its text tells it apart.
                is_down = error.code == "node_away" or str(error) == str(node_stopping())
                is_starting = connections != self._connections and now() < self._connected_at + STARTING_S
                may_retry = watch.is_patient and (is_down or is_starting)
                if self._is_closed or not may_retry:
                    raise

            await asyncio.sleep(min(pause_s, until - now()))
            pause_s = min(2 * pause_s, RETRY_INTERVAL_S_MAX)
            if now() >= until:
                return None

    async def progress(self) -> int:
        """Return the node's latest applied revision, once all changes up to it are queued for this process's watches.

        Implements `Store.progress`.
        """
        self._check()
        request: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._send_soon()
        self._progress_requests.append(request)
        revision = await request
        await self._delivered.reached(revision)
        return revision

    def quiet_until(self, after: int, *, start: bytes = b"", end: bytes | None = None) -> int:
        """Return the revision up to which a watched range is known to be unchanged since `after`; at least `after`.

        Implements `Store.quiet_until`.
        """
        subscription = self._subscriptions.get((start, end))
        if subscription is None or subscription.last is None or subscription.last > after:
            return after
        return max(after, self._delivered.revision)

    def _join(self, after: int, wanted: KeyRange, *, is_patient: bool) -> WatchPosition:
        """Add a watch to the subscription of its range, and subscribe to the range if it is new."""
        subscription = self._subscriptions.get(wanted)
        if subscription is None:
            subscription = self._subscriptions[wanted] = _Subscription()
            self._ranges.add(wanted)
            self._send_soon()
            self._begin.append(wanted)
        elif subscription.lingering is not None:
            subscription.lingering.cancel()
            subscription.lingering = None

        watch = WatchPosition(after, self._reported if subscription.is_confirmed else None, is_patient=is_patient)
        subscription.watches[watch] = None
        self._queue_recent(watch, wanted)
        self._hurry_for(watch)
        return watch

    def _queue_recent(self, watch: WatchPosition, wanted: KeyRange) -> None:
        """Queue, as one page, the recent changes in the range `wanted` that `watch` lacks, up to the first gap.

        These changes came over the fast path: the node sent them before committing them to storage. Without this
        step, a watch of a busy range that once fell back to reading storage would never return to the fast path.
        """
        reached = max(watch.after, watch.queued)
        if reached >= self._ahead or not watch.is_live:
            return
        changes: list[Change] = []
        for its_range, after, page in self._recent:
            if its_range == wanted and after <= reached < page.revision and len(changes) < PAGE_CHANGES:
                changes += [change for change in page.changes if change.revision > reached]
                reached = page.revision
        if changes:
            self._queue(watch, ChangesPage(changes, reached))

    def _leave(self, watch: WatchPosition, wanted: KeyRange) -> None:
        watch.close()
        self._untaken.pop(watch, None)
        watches = self._subscriptions[wanted].watches
        del watches[watch]
        if not watches:
            self._forget_later(wanted)

    def _forget_later(self, wanted: KeyRange) -> None:
        self._subscriptions[wanted].lingering = asyncio.get_running_loop().call_later(LINGER_S, self._forget, wanted)

    def _forget(self, wanted: KeyRange) -> None:
        if self._subscriptions[wanted].is_confirmed:
            del self._subscriptions[wanted]
            self._ranges.remove(wanted)
            self._send_soon()
            self._end.append(wanted)
        else:  # otherwise a confirmation of this subscription could be taken for one of the next
            self._forget_later(wanted)

    def _take(self, watch: WatchPosition) -> ChangesPage:
        """Remove and return the watch's next queued page, without the changes that its client already has."""
        _delivered_bytes, page = watch.pages.popleft()
        del self._untaken[watch]
        if watch.pages:
            self._untaken[watch] = None
        if page.changes[0].revision > watch.after:
            return page
        return ChangesPage([change for change in page.changes if change.revision > watch.after], page.revision)

    def _watches_of(self, wanted: KeyRange) -> list[WatchPosition]:
        subscription = self._subscriptions.get(wanted)
        return [] if subscription is None else [*subscription.watches]

    def _all(self) -> list[WatchPosition]:
        return [watch for subscription in self._subscriptions.values() for watch in subscription.watches]

    # ---------------------------------------------------------------- the node

    def _send_soon(self) -> None:
        """Batch subscription changes and progress requests, and send them at the end of this event loop iteration."""
        if not self._begin and not self._end and not self._progress_requests:
            asyncio.get_running_loop().call_soon(self._send_subscriptions)

    def _send_subscriptions(self) -> None:
        begin = self._begin
        self._begin = []
        end = self._end
        self._end = []
        progress_requests = self._progress_requests
        self._progress_requests = []
        self._unconfirmed.append((begin, progress_requests))
        self._subscribe(begin, end, bool(progress_requests))

    def connected(self) -> None:
        """Resubscribe all ranges after connecting to the node."""
        self._unconfirmed.clear()
        self._begin.clear()
        self._end.clear()
        self._connections += 1
        self._connected_at = asyncio.get_running_loop().time()
        for subscription in self._subscriptions.values():
            subscription.is_confirmed = False
        if self._subscriptions:
            self._unconfirmed.append(([*self._subscriptions], []))
            self._subscribe([*self._subscriptions], [], False)

    @property
    def awaits_confirmation(self) -> bool:
        return bool(self._unconfirmed)

    def watching(self, revision: int, applied: int) -> None:
        """Handle the node's confirmation of the oldest unconfirmed subscription. Implements `Watcher.watching`."""
        ranges, progress_requests = self._unconfirmed.popleft()
        unreported = []
        for wanted in ranges:
            subscription = self._subscriptions[wanted]
            subscription.is_confirmed = True
            if subscription.last is None:
                subscription.last = revision
            else:  # it was subscribed on an earlier connection
                unreported.append(RevisionSpan(wanted, self._reported, revision))
            for watch in subscription.watches:
                if watch.since is None:
                    watch.since = revision
                    watch.wake()

        self.changed(revision, unreported)
        for request in progress_requests:
            if not request.done():
                request.set_result(applied)

    def changed(self, revision: int, spans: Sequence[RevisionSpan]) -> None:
        """Note which watched ranges have changed up to `revision`, and start reading those changes."""
        self._reported = revision
        if revision >= self._ahead:
            self._recent.clear()

        for span in spans:
            self._due.add(span)
        if self._reading is not None:
            return

        if self._due:  # also changes that could not be read while the node was down
            self._reading = asyncio.get_running_loop().create_task(self._read())
        else:
            self._delivered.announce(revision)

    def applied(self, wanted: KeyRange, after: int, page: ChangesPage) -> None:
        """Queue a page sent ahead of its storage commit, for the watches that can take it without a gap."""
        self._ahead = page.revision
        self._recent.append((wanted, after, page))
        watches = self._watches_of(wanted)
        if len(watches) > EARLY_WATCHES_MAX:
            self._hurry()
            return

        self._delivered_bytes += sum(map(bytes_of, page.changes))
        follows_on = after <= self._delivered.revision
        for watch in watches:
            if watch.is_live and (follows_on or not watch.needs(after)):
                self._queue(watch, page)
            else:
                self._queue_recent(watch, wanted)
                self._hurry_for(watch)

        self._drop_slow_watches()

    def _hurry_for(self, watch: WatchPosition) -> None:
        """Request a storage commit if the watch may have missed events that were sent ahead of the commit.

        The node does not expedite commits for changes that it has already sent.
        """
        if self._ahead > max(watch.after, watch.queued, self._reported):
            self._hurry()

    def fail(self, error: Exception, *, also_patient: bool = True) -> None:
        """Fail the waiting watches and progress requests with `error`.

        Without `also_patient`, watches that wait out a restart of the node (`is_patient`) are left alone.
        """
        waiters: list[asyncio.Future[int] | asyncio.Future[bool] | None] = [*self._progress_requests]
        waiters += [request for _ranges, progress_requests in self._unconfirmed for request in progress_requests]
        waiters += [watch.waiter for watch in self._all() if also_patient or not watch.is_patient]
        for waiter in waiters:
            if waiter is not None and not waiter.done():
                waiter.set_exception(error)
        self._delivered.fail(error)

    def close(self) -> None:
        self._is_closed = True
        if self._reading is not None:
            self._reading.cancel()

    # ---------------------------------------------------------------- changes

    async def _read(self) -> None:
        """Read and deliver the reported changes, until none are due."""
        try:
            while spans := self._due.take(revision := self._reported):
                connections = self._connections
                try:
                    await self._deliver(spans, revision)
                except Unavailable:  # the node cannot be reached: these changes are read once it is back
                    for span in spans:
                        self._due.add(span)
                    return
                # a restarted node may lag, and report further changes up to `revision`
                if connections == self._connections:
                    self._delivered.announce(revision)

            self._delivered.announce(self._reported)
        finally:
            self._reading = None

    async def _deliver(self, spans: Sequence[RevisionSpan], revision: int) -> None:
        """Read the changes in the given revision intervals, up to `revision`, and queue them for watches.

        Raises Unavailable.
        """
        pacer = Pacer()
        needed = []
        for span in spans:
            if any(watch.needs(span.last) for watch in self._watches_of(span.wanted)):
                needed.append(span)
            else:
                self._record_change(span.wanted, span.last)
            if pacer.is_due(3):
                await asyncio.sleep(0)

        if not needed:
            return

        # Read one range of revisions and keys that covers all needed spans.
        after = min([each.after for each in needed])
        last = max([each.last for each in needed])
        ranges = {each.wanted for each in needed}
        start = min([each[0] for each in ranges])
        ends = [each[1] for each in ranges]
        end = None if None in ends else max([each for each in ends if each is not None])
        while after < last:
            try:
                page = await self.changes(after, start=start, end=end, limit=PAGE_CHANGES)
            except Exception as error:  # noqa: BLE001 - each watch will meet the error itself and report it
                self._check()
                page = ChangesPage([], (error.compacted or revision) if isinstance(error, Compacted) else revision)
                await self._skip(needed, after, page.revision, pacer)

            if page.revision <= after:  # storage is being replaced
                await asyncio.sleep(RETRY_INTERVAL_S)
                continue

            reached = min(page.revision, revision)  # above `revision`, other ranges may have changed
            if not await self._distribute(page.changes, ranges, reached, pacer):
                await self._skip(needed, after, reached, pacer)
            after = reached

    async def _distribute(
        self, changes: Sequence[Change], ranges: set[KeyRange], revision: int, pacer: Pacer
    ) -> bool:
        """Queue the changes up to `revision` for the watches of `ranges`. Returns False, and queues nothing, if that
        would take too much memory."""
        found: dict[KeyRange, list[Change]] = {}
        size = matches = 0
        for change in changes:
            if change.revision > revision:
                break
            containing_ranges = self._ranges.of(change.key)
            for wanted in containing_ranges:
                if wanted in ranges:
                    found.setdefault(wanted, []).append(change)

            size += bytes_of(change) if containing_ranges else 0
            matches += len(containing_ranges)
            if matches > MATCHES_MAX:
                return False
            if pacer.is_due(2 + len(containing_ranges)):
                await asyncio.sleep(0)

        self._delivered_bytes += size
        for wanted, range_changes in found.items():
            page = ChangesPage(range_changes, revision)
            last = range_changes[-1].revision
            self._record_change(wanted, last)
            watches = self._watches_of(wanted)
            for watch in watches:
                if watch.needs(last):
                    self._queue(watch, page)
                    if len(watches) <= EARLY_WATCHES_MAX:
                        self._queue_recent(watch, wanted)
                    if pacer.is_due(WAKE_COST):
                        await asyncio.sleep(0)

        await asyncio.sleep(0)  # prompt watches take their pages
        self._drop_slow_watches()
        return True

    async def _skip(self, spans: Sequence[RevisionSpan], after: int, revision: int, pacer: Pacer) -> None:
        """Give up delivering the changes in the revisions (`after`, `revision`], which were unreadable or too many.

        `spans` lists when each watched range changed. Watches that need one of those changes fall back to reading
        storage themselves; other watches are unaffected.
        """
        for wanted, before, last in spans:
            low = max(before, after)
            high = min(last, revision)
            if low < high:
                self._record_change(wanted, high)
                for watch in self._watches_of(wanted):
                    if watch.needs(high):
                        self._miss(watch, low)
                    if pacer.is_due(WAKE_COST):
                        await asyncio.sleep(0)

    def _record_change(self, wanted: KeyRange, revision: int) -> None:
        subscription = self._subscriptions.get(wanted)
        if subscription is not None and subscription.last is not None:
            subscription.last = max(subscription.last, revision)

    def _queue(self, watch: WatchPosition, page: ChangesPage) -> None:
        watch.pages.append((self._delivered_bytes, page))
        watch.queued = page.revision
        self._untaken[watch] = None
        watch.wake()

    def _drop_slow_watches(self) -> None:
        """Free the queued events of watches that are too far behind; those watches then catch up from storage."""
        while self._untaken:
            watch = next(iter(self._untaken))
            if self._delivered_bytes - watch.pages[0][0] <= HELD_BYTES:
                return
            self._miss(watch, watch.after)

    def _miss(self, watch: WatchPosition, quiet_until: int) -> None:
        """Drop the watch's queued pages, so that it catches up from storage to the node's reported revision.

        Apart from those pages, it has missed nothing up to `quiet_until`.
        """
        if watch.is_live:
            if watch.pages:
                _delivered_bytes, first_page = watch.pages[0]
                complete_until = first_page.changes[0].revision - 1
            else:
                complete_until = quiet_until
            watch.after = max(watch.after, complete_until)

        watch.since = max(watch.since or 0, self._reported)
        watch.pages.clear()
        watch.queued = 0
        self._untaken.pop(watch, None)
        self._hurry_for(watch)
        watch.wake()


_NOTHING: Final = ChangesPage([], -1)


def bytes_of(change: Change) -> int:
    """Estimate the memory that a change takes."""
    _revision, _sub, key, record, previous = change
    return CHANGE_BYTES + len(key) + (len(record.value) if record else 0) + (len(previous.value) if previous else 0)
