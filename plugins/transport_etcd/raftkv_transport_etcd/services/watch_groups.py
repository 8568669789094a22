"""Serves all synced watches on one key range from a single store subscription, without a task wakeup each.

A watch whose client reads too slowly leaves its group, so no events pile up for it. It then catches up from the
history at its client's pace, and rejoins (`watches.py`).
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from operator import attrgetter
from time import monotonic
from typing import Final

from raftkv_core.errors import Compacted
from raftkv_core.values import ChangesPage
from raftkv_server.auth import LimitedStore
from raftkv_server.frontend.requests import KeyRange, Pacer
from raftkv_transport_etcd.generated.etcd_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftkv_transport_etcd.services.events import EventOptions, Events
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.rpc_types import Call

__all__ = ["SEND_COST", "Watch", "WatchGroups"]

SEND_COST: Final = 10
"""The work of sending a small response, in the units of `Pacer`. Each KiB costs one more."""

_revision_of: Final = attrgetter("revision")


class Watch:
    """The state of one watch on a client's watch stream.

    A watch first catches up from the history. It then `is_in_group`, and gets live events until its client falls
    behind, when it leaves to catch up again. During a progress request, its events are `held` back. Once it
    `is_ended`, it gets nothing more.
    """

    __slots__ = (
        "after",
        "began_after",
        "call",
        "encoded_id",
        "held",
        "is_ended",
        "is_in_group",
        "left",
        "moved",
        "options",
        "quiet_since",
        "sent",
        "skips",
        "span",
        "wants_progress",
    )

    def __init__(
        self,
        call: Call[WatchRequest],
        watch_id: int,
        request: WatchCreateRequest,
        span: KeyRange,
        *,
        revision: int,
        moved: asyncio.Event,
    ) -> None:
        """Create a watch at the store's current `revision`.

        `moved` wakes the task that serves the stream's progress requests when the watch changes state.
        """
        self.call = call
        self.span = span
        self.moved = moved
        self.options = EventOptions.of(request)
        self.wants_progress = request.progress_notify
        self.encoded_id = WatchResponse(watch_id=watch_id).SerializeToString()

        self.skips = request.start_revision - 1
        """Events up to this revision (`start_revision - 1`) are not sent. It may be in the future."""
        self.after = self.skips if request.start_revision > 0 else revision
        """The revision up to which all matching events were sent. This node may not have reached it yet."""
        self.began_after = self.after
        self.sent = 0
        """The revision of the last event or progress notification."""
        self.quiet_since = monotonic()
        self.held: deque[ChangesPage] | None = None
        """Event pages held back while a progress request is being served; otherwise None."""
        self.is_in_group = False
        self.is_ended = False
        self.left: asyncio.Future[None]
        """Resolves when the watch leaves its group of synced watches."""

    @property
    def resumes_after(self) -> int:
        """The revision after which the client would resume on a new stream."""
        return self.sent or self.began_after

    def skip_quiet_part(self, page: ChangesPage) -> None:
        """Advance the watch's revision to just before the first change in `page` that it has not sent.

        A compaction up to that revision then cannot cancel the watch.
        """
        first = bisect_right(page.changes, self.after, key=_revision_of)
        self.after = max(self.after, page.changes[first].revision - 1 if first < len(page.changes) else page.revision)

    def leave(self, error: Exception | None = None) -> None:
        """Leave the group of synced watches, either to catch up from the history or to fail with `error`."""
        if self.held:
            self.skip_quiet_part(self.held[0])
        self.is_in_group = False
        self.held = None
        self.moved.set()
        if self.left.done():
            return

        if error is None:
            self.left.set_result(None)
        else:
            self.left.set_exception(error)


class _Group:
    __slots__ = ("revision", "task", "watches")

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.watches: dict[Watch, None] = {}
        self.task: asyncio.Task[None]


class WatchGroups:
    """Groups synced watches by key range and by credentials, so that each client's permissions are checked."""

    def __init__(self, node: Node, progress_s: float) -> None:
        self._node = node
        self._progress_s = progress_s
        self._events = Events()
        self._groups: dict[tuple[LimitedStore, KeyRange], _Group] = {}

    async def join(self, store: LimitedStore, watch: Watch, revision: int) -> None:
        """Add a watch to its group for live events.

        Returns when the watch falls behind; raises the store's errors.

        `revision` is a recent revision of this node. A watch that starts after `revision` gets its own group, which
        skips the changes before its start.
        """
        group_key = store, watch.span
        group = self._groups.get(group_key)
        is_ahead = watch.after > revision and watch.after == watch.skips
        # Under steady writes, a watch reading from storage never catches up with a group that gets its pages before
        # the storage commit, so it starts a new group.
        if is_ahead or group is None or watch.after < group.revision:
            group = _Group(watch.after)
            group.task = asyncio.ensure_future(self._run_group(store, watch.span, group, is_ahead=is_ahead))
            if not is_ahead:
                self._groups[group_key] = group

        watch.left = asyncio.get_running_loop().create_future()
        watch.is_in_group = True
        watch.moved.set()
        group.watches[watch] = None
        try:
            await watch.left
        finally:
            watch.leave()
            del group.watches[watch]
            if not group.watches:
                self._unregister(store, watch.span, group)
                group.task.cancel()
                # A task that is cancelled before it starts would keep the group alive.
                del group.task

    async def deliver(self, page: ChangesPage, watches: Iterable[Watch], pacer: Pacer) -> None:
        """Send each watch the events of `page` that lie after `watch.after`, the revision that it has reached.

        The page must not start after that revision. `pacer` says when to yield to other clients.
        """
        header = WatchResponse(header=self._node.header(page.revision)).SerializeToString()
        changes = page.changes
        now = monotonic()
        first_revision = changes[0].revision if changes else 0
        # Watches with the same options, and the same number of changes already sent, share the encoded events.
        encoded: dict[tuple[EventOptions, int], list[bytes]] = {}
        for watch in watches:
            # Encoding yields, and the watch may advance meanwhile, so its position is looked up again afterwards.
            while True:
                # This is how many of the page's changes the watch has already received.
                sent_count = 0
                if watch.after >= first_revision:
                    sent_count = bisect_right(changes, watch.after, key=_revision_of)
                batches = encoded.get((watch.options, sent_count))
                if batches is not None:
                    break
                encoded[watch.options, sent_count] = await self._events.encode_batches(
                    changes[sent_count:], watch.options, pacer
                )

            if watch.is_ended:
                continue
            # The pacer counts work in units: a fixed number for each watch, and one for each KiB that is sent.
            work = SEND_COST
            if batches:
                watch.sent = changes[-1].revision
                watch.quiet_since = now
                for batch in batches:
                    watch.call.send(header + watch.encoded_id + batch)
                    work += len(batch) // 1024
            elif watch.wants_progress and self._is_progress_due(watch, page.revision, now):
                # A response without events is a progress notification.
                watch.sent = page.revision
                watch.quiet_since = now
                watch.call.send(header + watch.encoded_id)

            watch.after = max(watch.after, page.revision)
            is_in_progress_request = watch.held is not None
            if is_in_progress_request:
                # The task that serves that request is waiting for this watch to advance.
                watch.moved.set()
            if pacer.is_due(work):
                await asyncio.sleep(0)

    def _is_progress_due(self, watch: Watch, revision: int, now: float) -> bool:
        """Return whether the watch has been quiet for long enough, and `revision` would not take it back."""
        return watch.after <= revision and now - watch.quiet_since >= self._progress_s / 2

    async def replay(self, watch: Watch, revision: int, pacer: Pacer) -> None:
        """Deliver the events held back during a progress request, up to `revision`."""
        while (held := watch.held) and watch.after < revision:
            page = held[0]
            if watch.call.is_congested:
                watch.leave()
            elif page.revision <= revision:
                await self.deliver(page, [watch], pacer)
                # The page is removed only now, or `skip_quiet_part` of the next page could skip its events.
                held.popleft()
            else:
                part = page.changes[: bisect_right(page.changes, revision, key=_revision_of)]
                await self.deliver(ChangesPage(part, revision), [watch], pacer)

    async def _run_group(self, store: LimitedStore, span: KeyRange, group: _Group, *, is_ahead: bool) -> None:
        """Follow the changes of one key range, and deliver each page to all watches of the group.

        `is_ahead` says that the group starts at a revision that this node has not reached yet.
        """
        start, end = span
        pacer = Pacer()
        unreached_revision = group.revision if is_ahead else None
        try:
            # Without `is_patient`, the watches fail while this node is down, so that their clients use another.
            pages = store.follow(group.revision, start=start, end=end, is_patient=False, heartbeat_s=self._progress_s)
            async for page in pages:
                if not group.watches:
                    # The task was cancelled. Before Python 3.12, a wait with a timeout can swallow that.
                    return
                if page.revision == unreached_revision:
                    # This page is only a heartbeat, and no response may name a revision that the node lacks.
                    continue
                group.revision = page.revision
                await self.deliver(page, _watches_ready_for(group, page), pacer)
        except asyncio.CancelledError:
            # Raising it again would leave a reference cycle through the task.
            return
        except Exception as error:  # noqa: BLE001 - each watch reports it to its client
            self._unregister(store, span, group)
            # After a compaction, each watch tries the history itself, because one that is further ahead may continue.
            watch_error = None if isinstance(error, Compacted) else error
            for watch in group.watches:
                watch.leave(watch_error)

    def _unregister(self, store: LimitedStore, span: KeyRange, group: _Group) -> None:
        if self._groups.get((store, span)) is group:
            del self._groups[store, span]


def _watches_ready_for(group: _Group, page: ChangesPage) -> Iterator[Watch]:
    """Yield the group's watches that can receive `page` now, and deal with those that cannot."""
    for watch in [*group.watches]:
        # The caller yields to the event loop between watches, so this one may have left meanwhile.
        if not watch.is_in_group or watch not in group.watches:
            continue
        is_paused = watch.held is not None
        if is_paused or watch.call.is_congested:
            _defer_page(watch, page)
        else:
            yield watch


def _defer_page(watch: Watch, page: ChangesPage) -> None:
    """Hold a page back for a watch that a progress request has paused, or let a congested watch leave its group."""
    if not watch.held:
        watch.skip_quiet_part(page)
        watch.moved.set()

    if watch.after >= page.revision:
        return
    if watch.held is None:
        watch.leave()
    else:
        watch.held.append(page)
