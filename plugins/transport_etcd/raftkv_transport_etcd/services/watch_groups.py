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
    """The state of one watch on a client's watch stream."""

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
                del group.task  # a task cancelled before it starts would keep the group alive

    async def deliver(self, page: ChangesPage, watches: Iterable[Watch], pacer: Pacer) -> None:
        """Send each watch the events of `page` that it has not received yet.

        The page must not start after the watch's revision.
        """
        header = WatchResponse(header=self._node.header(page.revision)).SerializeToString()
        changes = page.changes
        now = monotonic()
        first, last = (changes[0].revision, changes[-1].revision) if changes else (0, 0)
        # Watches with the same options, and the same changes already sent, share the encoded events.
        encoded: dict[tuple[EventOptions, int], list[bytes]] = {}
        for watch in watches:
            while True:  # the watch may advance while its events are encoded
                sent_changes = 0
                if watch.after >= first:
                    sent_changes = bisect_right(changes, watch.after, key=_revision_of)
                runs = encoded.get((watch.options, sent_changes))
                if runs is not None:
                    break
                encoded[watch.options, sent_changes] = await self._events.runs(
                    changes[sent_changes:], watch.options, pacer
                )

            if watch.is_ended:
                continue
            cost = SEND_COST
            if runs:
                watch.sent = last
                watch.quiet_since = now
                for run in runs:
                    watch.call.send(header + watch.encoded_id + run)
                    cost += len(run) >> 10
            elif (
                watch.wants_progress
                and watch.after <= page.revision
                and now - watch.quiet_since >= self._progress_s / 2
            ):
                watch.sent = page.revision
                watch.quiet_since = now
                watch.call.send(header + watch.encoded_id)

            watch.after = max(watch.after, page.revision)
            if watch.held is not None:
                watch.moved.set()
            if pacer.is_due(cost):
                await asyncio.sleep(0)

    async def replay(self, watch: Watch, revision: int, pacer: Pacer) -> None:
        """Deliver the events held back during a progress request, up to `revision`."""
        while (held := watch.held) and watch.after < revision:
            page = held[0]
            if watch.call.is_congested:
                watch.leave()
            elif page.revision <= revision:
                await self.deliver(page, [watch], pacer)
                held.popleft()  # not earlier: `skip_quiet_part` of the next page would skip this one's events
            else:
                part = page.changes[: bisect_right(page.changes, revision, key=_revision_of)]
                await self.deliver(ChangesPage(part, revision), [watch], pacer)

    async def _run_group(self, store: LimitedStore, span: KeyRange, group: _Group, *, is_ahead: bool) -> None:
        """Follow the changes of one key range, and deliver each page to all watches of the group."""
        start, end = span
        pacer = Pacer()
        unreached_revision = group.revision if is_ahead else -1
        try:
            pages = store.follow(group.revision, start=start, end=end, is_patient=False, heartbeat_s=self._progress_s)
            async for page in pages:
                if not group.watches:  # before Python 3.12, a store that waits with a timeout may miss a cancellation
                    return
                # Skip a heartbeat, as no response may name a revision that the node lacks.
                if page.revision == unreached_revision:
                    continue
                group.revision = page.revision
                await self.deliver(page, _synced_watches(group, page), pacer)
        except asyncio.CancelledError:  # re-raising would leave a reference cycle through the task
            return
        except Exception as error:  # noqa: BLE001 - each watch reports it to its client
            self._unregister(store, span, group)
            for watch in group.watches:  # after a compaction, a watch that is further ahead may continue
                watch.leave(None if isinstance(error, Compacted) else error)

    def _unregister(self, store: LimitedStore, span: KeyRange, group: _Group) -> None:
        if self._groups.get((store, span)) is group:
            del self._groups[store, span]


def _synced_watches(group: _Group, page: ChangesPage) -> Iterator[Watch]:
    """Yield the watches that can receive `page` now.

    Watches paused by a progress request buffer it. Those with congested clients leave the group.
    """
    for watch in [*group.watches]:
        if not watch.is_in_group or watch not in group.watches:
            continue
        if watch.held is None and not watch.call.is_congested:
            yield watch
            continue

        if not watch.held:
            watch.skip_quiet_part(page)
            watch.moved.set()

        if watch.after >= page.revision:
            continue
        if watch.held is None:
            watch.leave()
        else:
            watch.held.append(page)
