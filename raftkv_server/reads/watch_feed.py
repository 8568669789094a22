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

SPAN_COST: Final = 3
"""The work of checking whether any watch needs a span."""

LOOKUP_COST: Final = 2
"""The work of looking up the watched ranges of a key, plus one unit for each range found."""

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

    __slots__ = ("is_confirmed", "lingering", "unchanged_since", "watches")

    def __init__(self) -> None:
        self.watches: dict[WatchPosition, None] = {}
        self.is_confirmed = False
        """Whether the node has confirmed the subscription on the current connection."""
        self.unchanged_since: int | None = None
        """The range has no change between this revision and the last revision that the feed has delivered.

        None until the node first confirms the subscription.
        """
        self.lingering: asyncio.TimerHandle | None = None
        """Ends the subscription. Set while it has no watches."""

    def confirm(self, revision: int) -> None:
        """Record that the node reports all changes after `revision`, and tell the watches that waited for this."""
        self.is_confirmed = True
        for watch in self.watches:
            if watch.live_after is None:
                # The watch now knows how far it must read storage, before the feed takes over.
                watch.live_after = revision
                watch.wake()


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
        self._raise_if_unreachable = check
        self._subscriptions: dict[KeyRange, _Subscription] = {}
        self._ranges = Ranges()
        """Finds the subscribed ranges that contain a key."""
        self._to_subscribe: list[KeyRange] = []
        self._to_unsubscribe: list[KeyRange] = []
        self._progress_requests: list[asyncio.Future[int]] = []
        """Calls of `progress` that have not been sent to the node yet."""
        self._unconfirmed: deque[tuple[list[KeyRange], list[asyncio.Future[int]]]] = deque()
        """Calls of `subscribe` without a confirmation, in order."""

        self._connection_number = 0
        self._connected_at = 0.0
        self._is_closed = False
        self._reported_revision = 0
        """The node has reported all watched changes up to this revision."""
        self._delivered = RevisionNotifier(check=check)
        """The feed has delivered all changes up to its revision."""
        self._early_revision = 0
        """The revision of the newest page received ahead of its storage commit."""
        self._early_pages: deque[tuple[KeyRange, int, ChangesPage]] = deque(maxlen=RECENT_PAGES)
        """The arguments of the newest calls of `applied`."""
        self._undelivered = RevisionSpans()
        self._delivery_task: asyncio.Task[None] | None = None
        self._delivered_bytes = 0
        self._watches_with_pages: dict[WatchPosition, None] = {}
        """Watches with undelivered pages, roughly ordered by the age of their first page."""

    # ---------------------------------------------------------------- watches

    async def follow(
        self, after: int, start: bytes, end: bytes | None, *, is_patient: bool, heartbeat_s: float
    ) -> AsyncIterator[ChangesPage]:
        """Run a watch: yield pages of the changes to the keys in [start, end) after revision `after`, indefinitely.

        After `heartbeat_s` without a change, an empty page reports progress. If the node restarts, a watch waits if
        it `is_patient`, and otherwise raises Unavailable.
        """
        key_range = (start, end)
        watch = self._add_watch(after, key_range, is_patient=is_patient)
        connection_at_start = self._connection_number
        try:
            while True:
                # The page is not kept in a variable, so that the caller can free it while this generator waits.
                yield await self._next_page(watch, key_range, connection_at_start, heartbeat_s)
        except Compacted:
            if watch.after > watch.sent_revision:
                # Before failing, tell the caller up to which revision it has missed nothing.
                yield ChangesPage([], watch.after)
            raise
        finally:
            self._remove_watch(watch, key_range)

    async def _next_page(
        self, watch: WatchPosition, key_range: KeyRange, connection_at_start: int, heartbeat_s: float
    ) -> ChangesPage:
        """Wait for the next page of changes to send to a watch's client. An empty page is a heartbeat.

        A watch reads storage until it has caught up (`is_live`). From then on, new changes are queued in its `pages`.
        Each of the three sources returns None if it has nothing to send, and the watch is then examined again.
        """
        page = None
        while page is None:
            if not watch.is_live:
                page = await self._page_from_storage(watch, key_range, connection_at_start, heartbeat_s)
            elif watch.pages:
                page = self._page_from_queue(watch)
            else:
                page = await self._heartbeat_unless_woken(watch, key_range, heartbeat_s)
        return page

    async def _page_from_storage(
        self, watch: WatchPosition, key_range: KeyRange, connection_at_start: int, heartbeat_s: float
    ) -> ChangesPage | None:
        """Read the next page for a watch that is catching up, and advance the watch. An empty page is a heartbeat.

        The watch has all changes up to revision `after`. It reads storage up to revision `live_after`, and later
        changes are queued in its `pages`. Returns None if there is nothing to send, but the caller should look again.
        """
        goal_before_read = watch.live_after
        page = await self._catch_up(watch, key_range, connection_at_start, heartbeat_s)
        if page is None:
            # The node is restarting, so send only a heartbeat.
            return ChangesPage([], watch.after)
        if page.revision > watch.after:
            watch.sent_revision = watch.after = page.revision
            return page

        has_goal_moved = watch.live_after != goal_before_read
        has_queued_pages = watch.is_live and bool(watch.pages)
        if has_goal_moved or has_queued_pages:
            # This happened during the read, when no wake-up could reach the watch, so it must not wait for one.
            return None
        return await self._heartbeat_unless_woken(watch, key_range, heartbeat_s)

    async def _heartbeat_unless_woken(
        self, watch: WatchPosition, key_range: KeyRange, heartbeat_s: float
    ) -> ChangesPage | None:
        """Wait until an idle watch is woken, and return None. After `heartbeat_s`, return an empty page instead."""
        if not watch.is_patient:
            self._raise_if_unreachable()
        was_woken = await watch.woken(heartbeat_s)
        if was_woken:
            return None
        start, end = key_range
        watch.sent_revision = watch.after = self.quiet_until(watch.after, start=start, end=end)
        return ChangesPage([], watch.after)

    async def _catch_up(
        self, watch: WatchPosition, key_range: KeyRange, connection_at_start: int, wait_s: float
    ) -> ChangesPage | None:
        """Read the watch's next page from storage.

        A watch that `is_patient` retries with backoff while the node restarts, and gets None after `wait_s`.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + wait_s
        backoff_s = RETRY_INTERVAL_S
        start, end = key_range
        while True:
            try:
                return await self.changes(watch.after, start=start, end=end, limit=PAGE_CHANGES)
            except (Unavailable, Overloaded) as error:
                may_retry = watch.is_patient and self._is_node_restarting(error, connection_at_start)
                if self._is_closed or not may_retry:
                    raise

            await asyncio.sleep(min(backoff_s, deadline - now()))
            backoff_s = min(2 * backoff_s, RETRY_INTERVAL_S_MAX)
            if now() >= deadline:
                return None

    def _is_node_restarting(self, error: Unavailable | Overloaded, connection_at_start: int) -> bool:
        """Return whether a read failed because the node is stopping, is down, or has only just restarted."""
        # The error of a stopping node has no code of its own, so only its text identifies it.
        is_down = error.code == "node_away" or str(error) == str(node_stopping())
        has_reconnected = connection_at_start != self._connection_number
        is_starting = has_reconnected and asyncio.get_running_loop().time() < self._connected_at + STARTING_S
        return is_down or is_starting

    async def progress(self) -> int:
        """Return the node's latest applied revision, once all changes up to it are queued for this process's watches.

        Implements `Store.progress`.
        """
        self._raise_if_unreachable()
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
        if subscription is None or subscription.unchanged_since is None or subscription.unchanged_since > after:
            return after
        return max(after, self._delivered.revision)

    def _add_watch(self, after: int, wanted: KeyRange, *, is_patient: bool) -> WatchPosition:
        """Add a watch to the subscription of its range, and subscribe to the range if it is new."""
        subscription = self._subscriptions.get(wanted)
        if subscription is None:
            subscription = self._subscriptions[wanted] = _Subscription()
            self._ranges.add(wanted)
            self._send_soon()
            self._to_subscribe.append(wanted)
        elif subscription.lingering is not None:
            subscription.lingering.cancel()
            subscription.lingering = None

        watch = WatchPosition(
            after, self._reported_revision if subscription.is_confirmed else None, is_patient=is_patient
        )
        subscription.watches[watch] = None
        if subscription.is_confirmed:
            # For a new subscription, the node either sends the uncommitted changes or commits them.
            self._queue_early_changes(watch, wanted)
            self._hurry_for(watch)
        return watch

    def _queue_early_changes(self, watch: WatchPosition, key_range: KeyRange) -> int:
        """Queue, as one page, the uncommitted changes in `key_range` that `watch` lacks, up to the first gap.

        The node sends such changes ahead of their storage commit, and the feed keeps the newest. Without them, a
        watch of a busy range that once fell back to reading storage would always stay behind.

        Returns the revision up to which the watch then lacks no change.
        """
        # The watch has every change up to this revision, either sent to its client or waiting in its queue.
        complete_until = max(watch.after, watch.queued)
        if complete_until >= self._early_revision or not watch.is_live:
            # Either the watch has all those changes, or it is still catching up from storage.
            return complete_until
        changes: list[Change] = []
        # Each kept page has the changes to one key range in the revisions (`page_after`, `page.revision`].
        for page_range, page_after, page in self._early_pages:
            continues_without_gap = page_range == key_range and page_after <= complete_until < page.revision
            if continues_without_gap and len(changes) < PAGE_CHANGES:
                changes += [change for change in page.changes if change.revision > complete_until]
                complete_until = page.revision
        if changes:
            self._queue(watch, ChangesPage(changes, complete_until))
        return complete_until

    def _remove_watch(self, watch: WatchPosition, wanted: KeyRange) -> None:
        watch.close()
        self._watches_with_pages.pop(watch, None)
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
            self._to_unsubscribe.append(wanted)
        else:
            # The pending confirmation could be mistaken for that of the range's next subscription, so wait for it.
            self._forget_later(wanted)

    def _page_from_queue(self, watch: WatchPosition) -> ChangesPage | None:
        """Take the watch's next queued page, and advance the watch.

        Leaves out the changes that its client already has. Returns None if the client has the whole page.
        """
        _delivered_bytes, page = watch.pages.popleft()
        del self._watches_with_pages[watch]
        if watch.pages:
            self._watches_with_pages[watch] = None

        if page.revision <= watch.after:
            return None
        if page.changes[0].revision <= watch.after:
            page = ChangesPage([change for change in page.changes if change.revision > watch.after], page.revision)
        watch.sent_revision = watch.after = page.revision
        return page

    def _watches_of(self, wanted: KeyRange) -> list[WatchPosition]:
        subscription = self._subscriptions.get(wanted)
        return [] if subscription is None else [*subscription.watches]

    def _all_watches(self) -> list[WatchPosition]:
        return [watch for subscription in self._subscriptions.values() for watch in subscription.watches]

    # ---------------------------------------------------------------- the node

    def _send_soon(self) -> None:
        """Batch subscription changes and progress requests, and send them at the end of this event loop iteration."""
        if not self._to_subscribe and not self._to_unsubscribe and not self._progress_requests:
            asyncio.get_running_loop().call_soon(self._send_subscriptions)

    def _send_subscriptions(self) -> None:
        begin = self._to_subscribe
        self._to_subscribe = []
        end = self._to_unsubscribe
        self._to_unsubscribe = []
        progress_requests = self._progress_requests
        self._progress_requests = []
        self._unconfirmed.append((begin, progress_requests))
        self._subscribe(begin, end, bool(progress_requests))

    def connected(self) -> None:
        """Resubscribe all ranges after connecting to the node."""
        self._unconfirmed.clear()
        self._to_subscribe.clear()
        self._to_unsubscribe.clear()
        self._connection_number += 1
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
        """Handle the node's confirmation of the oldest pending request to subscribe. Implements `Watcher.watching`.

        The node will report all changes to those key ranges after `revision`. `applied`, its newest revision, is the
        answer to the progress requests that were sent along.
        """
        key_ranges, progress_requests = self._unconfirmed.popleft()
        possibly_missed = []
        for key_range in key_ranges:
            subscription = self._subscriptions[key_range]
            is_first_confirmation = subscription.unchanged_since is None
            if is_first_confirmation:
                subscription.unchanged_since = revision
            else:
                # This process has reconnected, and the range may have changed since the node's last report.
                possibly_missed.append(RevisionSpan(key_range, self._reported_revision, revision))
            subscription.confirm(revision)

        # Treating those revisions as reported changes makes the feed read and deliver whatever was missed.
        self.changed(revision, possibly_missed)
        for request in progress_requests:
            if not request.done():
                request.set_result(applied)
        self._queue_first_pages(key_ranges)

    def _queue_first_pages(self, key_ranges: list[KeyRange]) -> None:
        """Queue the early pages that came ahead of the confirmation of `key_ranges`, or else request one commit."""
        needs_commit = False
        for key_range in key_ranges:
            watches = self._watches_of(key_range)
            for watch in watches:
                takes_early_pages = len(watches) <= EARLY_WATCHES_MAX
                complete_until = self._queue_early_changes(watch, key_range) if takes_early_pages else watch.after
                if self._early_revision > max(complete_until, self._reported_revision):
                    needs_commit = True

        if needs_commit:
            # A progress request causes a single commit, whereas `_hurry` would cause commits for a whole second.
            self._unconfirmed.append(([], []))
            self._subscribe([], [], True)

    def changed(self, revision: int, spans: Sequence[RevisionSpan]) -> None:
        """Handle the node's report that storage has reached `revision`, and start delivering the watched changes.

        `spans` says which watched key ranges have changed at which revisions.
        """
        self._reported_revision = revision
        if revision >= self._early_revision:
            # Storage now has all the pages that were sent ahead of their commit.
            self._early_pages.clear()

        for span in spans:
            self._undelivered.add(span)
        if self._delivery_task is not None:
            # The running task will pick up the new spans.
            return

        if self._undelivered:
            self._delivery_task = asyncio.get_running_loop().create_task(self._deliver_all())
        else:
            # No watched key has changed, so all watches are up to date at this revision already.
            self._delivered.announce(revision)

    def applied(self, wanted: KeyRange, after: int, page: ChangesPage) -> None:
        """Queue a page sent ahead of its storage commit, for the watches that can take it without a gap."""
        self._early_revision = page.revision
        self._early_pages.append((wanted, after, page))
        subscription = self._subscriptions.get(wanted)
        if subscription is None or not subscription.is_confirmed:
            # The page is queued when the node confirms the subscription.
            return

        watches = [*subscription.watches]
        if len(watches) > EARLY_WATCHES_MAX:
            self._hurry()
            return

        self._delivered_bytes += sum(map(bytes_of, page.changes))
        follows_on = after <= self._delivered.revision
        for watch in watches:
            if watch.is_live and (follows_on or not watch.needs(after)):
                self._queue(watch, page)
            else:
                self._queue_early_changes(watch, wanted)
                self._hurry_for(watch)

        self._drop_slow_watches()

    def _hurry_for(self, watch: WatchPosition) -> None:
        """Request a storage commit if the watch may have missed events that were sent ahead of the commit.

        The node does not expedite commits for changes that it has already sent.
        """
        if self._early_revision > max(watch.after, watch.queued, self._reported_revision):
            self._hurry()

    def fail(self, error: Exception, *, also_patient: bool = True) -> None:
        """Fail the waiting watches and progress requests with `error`.

        Without `also_patient`, watches that wait out a restart of the node (`is_patient`) are left alone.
        """
        waiters: list[asyncio.Future[int] | asyncio.Future[bool] | None] = [*self._progress_requests]
        waiters += [request for _ranges, progress_requests in self._unconfirmed for request in progress_requests]
        waiters += [watch.waiter for watch in self._all_watches() if also_patient or not watch.is_patient]
        for waiter in waiters:
            if waiter is not None and not waiter.done():
                waiter.set_exception(error)
        self._delivered.fail(error)

    def close(self) -> None:
        self._is_closed = True
        if self._delivery_task is not None:
            self._delivery_task.cancel()

    # ---------------------------------------------------------------- changes

    async def _deliver_all(self) -> None:
        """Deliver reported changes to the watches until none are left, and announce each revision that is complete.

        A span says that a watched key range has changed in an interval of revisions. More may arrive meanwhile.
        """
        try:
            while True:
                revision = self._reported_revision
                spans = self._undelivered.take(revision)
                if not spans:
                    break
                connection_before = self._connection_number
                try:
                    await self._deliver(spans, revision)
                except Unavailable:
                    # The node is unreachable. Its first report after reconnecting starts this task again.
                    for span in spans:
                        self._undelivered.add(span)
                    return

                # After a reconnect, `revision` may be incomplete: a restarted node can report more changes up to it.
                has_reconnected = connection_before != self._connection_number
                if not has_reconnected:
                    self._delivered.announce(revision)

            self._delivered.announce(self._reported_revision)
        finally:
            self._delivery_task = None

    async def _deliver(self, spans: Sequence[RevisionSpan], revision: int) -> None:
        """Read the changes up to `revision` from storage once, and queue them for all watches. Raises Unavailable.

        Each span says that a watched key range has changed in the revisions (`after`, `last`].
        """
        # The pacer makes the steps below let the event loop run regularly.
        pacer = Pacer()
        needed = await self._spans_that_watches_lack(spans, pacer)
        if not needed:
            return

        # One scan covers all needed revisions and keys.
        after = min([span.after for span in needed])
        last = max([span.last for span in needed])
        key_ranges = {span.wanted for span in needed}
        start, end = _enclosing_range(key_ranges)
        while after < last:
            try:
                page = await self.changes(after, start=start, end=end, limit=PAGE_CHANGES)
            except Exception as error:  # noqa: BLE001 - each watch will meet the error itself and report it
                self._raise_if_unreachable()
                # An empty page skips the unreadable revisions. Watches that need them must read storage themselves.
                page = ChangesPage([], _unreadable_until(error, revision))
                await self._leave_to_watches(needed, after, page.revision, pacer)

            if page.revision <= after:
                # Storage lacks revisions that the node has reported, because it is being replaced.
                await asyncio.sleep(RETRY_INTERVAL_S)
                continue

            # Changes beyond `revision` wait for the next call, whose spans may name key ranges that this scan omits.
            page_end = min(page.revision, revision)
            fits_in_memory = await self._distribute(page.changes, key_ranges, page_end, pacer)
            if not fits_in_memory:
                await self._leave_to_watches(needed, after, page_end, pacer)
            after = page_end

    async def _spans_that_watches_lack(self, spans: Sequence[RevisionSpan], pacer: Pacer) -> list[RevisionSpan]:
        """Return the spans whose changes some watch still lacks. Of the others, record only that they changed."""
        needed = []
        for span in spans:
            if any(watch.needs(span.last) for watch in self._watches_of(span.wanted)):
                needed.append(span)
            else:
                self._note_last_change_of_range(span.wanted, span.last)
            if pacer.is_due(SPAN_COST):
                await asyncio.sleep(0)
        return needed

    async def _distribute(
        self, changes: Sequence[Change], key_ranges: set[KeyRange], revision: int, pacer: Pacer
    ) -> bool:
        """Queue the changes up to `revision` for the watches of `key_ranges`, as one shared page per range.

        Returns False, and queues nothing, if that would take too much memory.
        """
        changes_by_range = await self._group_by_range(changes, key_ranges, revision, pacer)
        if changes_by_range is None:
            return False
        for key_range, range_changes in changes_by_range.items():
            await self._queue_for_range(key_range, ChangesPage(range_changes, revision), pacer)

        # Let the watches take their pages first, so that prompt ones are not mistaken for slow ones.
        await asyncio.sleep(0)
        self._drop_slow_watches()
        return True

    async def _group_by_range(
        self, changes: Sequence[Change], key_ranges: set[KeyRange], revision: int, pacer: Pacer
    ) -> dict[KeyRange, list[Change]] | None:
        """Group the changes up to `revision` by the `key_ranges` that contain them, and count them as delivered.

        Ranges may overlap, so the result can be huge. Returns None if it would exceed `MATCHES_MAX` elements.
        """
        changes_by_range: dict[KeyRange, list[Change]] = {}
        watched_bytes = 0
        match_count = 0
        for change in changes:
            if change.revision > revision:
                break
            containing_ranges = self._ranges.of(change.key)
            for key_range in containing_ranges:
                if key_range in key_ranges:
                    changes_by_range.setdefault(key_range, []).append(change)

            if containing_ranges:
                # The total of delivered bytes is the measure of how far a slow watch lags behind.
                watched_bytes += bytes_of(change)
            match_count += len(containing_ranges)
            if match_count > MATCHES_MAX:
                return None
            if pacer.is_due(LOOKUP_COST + len(containing_ranges)):
                await asyncio.sleep(0)

        self._delivered_bytes += watched_bytes
        return changes_by_range

    async def _queue_for_range(self, key_range: KeyRange, page: ChangesPage, pacer: Pacer) -> None:
        """Queue a page for each watch of `key_range` that lacks its changes, letting the event loop run regularly."""
        last_change_revision = page.changes[-1].revision
        # Heartbeats must no longer claim that the range was unchanged before this revision.
        self._note_last_change_of_range(key_range, last_change_revision)
        watches = self._watches_of(key_range)
        for watch in watches:
            if watch.needs(last_change_revision):
                self._queue(watch, page)
                if len(watches) <= EARLY_WATCHES_MAX:
                    # Also queue newer changes that await their storage commit. With many watches, that would wake
                    # them all too often, so they wait for the commit.
                    self._queue_early_changes(watch, key_range)
                if pacer.is_due(WAKE_COST):
                    await asyncio.sleep(0)

    async def _leave_to_watches(self, spans: Sequence[RevisionSpan], after: int, revision: int, pacer: Pacer) -> None:
        """Give up delivering the changes in the revisions (`after`, `revision`], which were unreadable or too many.

        `spans` lists when each watched range changed. Watches that need one of those changes fall back to reading
        storage themselves; other watches are unaffected.
        """
        for key_range, span_after, span_last in spans:
            overlap_after = max(span_after, after)
            overlap_last = min(span_last, revision)
            if overlap_after >= overlap_last:
                continue
            self._note_last_change_of_range(key_range, overlap_last)
            for watch in self._watches_of(key_range):
                if watch.needs(overlap_last):
                    self._fall_back_to_storage(watch, quiet_until=overlap_after)
                if pacer.is_due(WAKE_COST):
                    # Let the event loop run.
                    await asyncio.sleep(0)

    def _note_last_change_of_range(self, wanted: KeyRange, revision: int) -> None:
        subscription = self._subscriptions.get(wanted)
        if subscription is not None and subscription.unchanged_since is not None:
            subscription.unchanged_since = max(subscription.unchanged_since, revision)

    def _queue(self, watch: WatchPosition, page: ChangesPage) -> None:
        watch.pages.append((self._delivered_bytes, page))
        watch.queued = page.revision
        self._watches_with_pages[watch] = None
        watch.wake()

    def _drop_slow_watches(self) -> None:
        """Free the queued events of watches that are too far behind; those watches then catch up from storage."""
        while self._watches_with_pages:
            watch = next(iter(self._watches_with_pages))
            if self._delivered_bytes - watch.pages[0][0] <= HELD_BYTES:
                return
            self._fall_back_to_storage(watch, watch.after)

    def _fall_back_to_storage(self, watch: WatchPosition, quiet_until: int) -> None:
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

        watch.live_after = max(watch.live_after or 0, self._reported_revision)
        watch.pages.clear()
        watch.queued = 0
        self._watches_with_pages.pop(watch, None)
        self._hurry_for(watch)
        watch.wake()


def _enclosing_range(key_ranges: set[KeyRange]) -> KeyRange:
    """Return the smallest key range that contains all the given ones. An end of None is unbounded."""
    start = min([start for start, _end in key_ranges])
    ends = [end for _start, end in key_ranges if end is not None]
    is_bounded = len(ends) == len(key_ranges)
    return start, max(ends) if is_bounded else None


def _unreadable_until(error: Exception, revision: int) -> int:
    """Return up to which revision to skip after a failed read: the compacted one if known, else `revision`."""
    if isinstance(error, Compacted) and error.compacted:
        return error.compacted
    return revision


def bytes_of(change: Change) -> int:
    """Estimate the memory that a change takes."""
    _revision, _sub, key, record, previous = change
    return CHANGE_BYTES + len(key) + (len(record.value) if record else 0) + (len(previous.value) if previous else 0)
