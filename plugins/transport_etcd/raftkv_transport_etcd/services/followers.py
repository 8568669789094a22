"""Serves all watches of one range that are up to date with one `Store.watch`, without waking a task for each.

A watch whose client is far behind leaves its group, so nothing piles up for it. It then reads the history by itself,
as fast as its client takes it, and joins again (`watches.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from time import monotonic

from raftkv_core.errors import Compacted
from raftkv_core.interfaces.transport import Store
from raftkv_core.reading.ranges import Range
from raftkv_core.values import ChangesPage
from raftkv_transport_etcd.generated.etcd_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from raftkv_transport_etcd.services.events import Events, Taste
from raftkv_transport_etcd.services.kinds import Call
from raftkv_transport_etcd.services.node import Node

__all__ = ["Followers", "Watch"]


class Watch:
    """One watch of a client."""

    __slots__ = (
        "after",
        "call",
        "is_held",
        "left",
        "name",
        "quiet_since",
        "sent",
        "skips",
        "span",
        "taste",
        "wants_progress",
    )

    def __init__(
        self, call: Call[WatchRequest], watch_id: int, request: WatchCreateRequest, span: Range, revision: int
    ) -> None:
        self.call = call
        self.span = span
        self.taste = Taste.of(request)
        self.wants_progress = request.progress_notify
        self.name = WatchResponse(watch_id=watch_id).SerializeToString()
        self.skips = request.start_revision - 1
        """The client wants no event up to this revision, which may lie in the future."""
        self.after = min(self.skips, revision) if request.start_revision > 0 else revision
        """The client has every event that it wants up to this revision of the store."""
        self.sent = 0
        """The revision of the last event."""
        self.quiet_since = monotonic()
        self.is_held = False
        """It leaves its group instead of taking the next page."""
        self.left: asyncio.Future[None]
        """Done when it has left its group."""


class _Group:
    __slots__ = ("revision", "task", "watches")

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.watches: dict[Watch, None] = {}
        self.task: asyncio.Task[None]


class Followers:
    """Clients with different credentials never share a group, so the store checks the rights of each."""

    def __init__(self, node: Node, progress_s: float) -> None:
        self._node = node
        self._progress_s = progress_s
        self._events = Events()
        self._groups: dict[tuple[Store, Range], _Group] = {}

    async def follow(self, store: Store, watch: Watch) -> None:
        """Deliver changes as they happen. Returns when the watch must read by itself; raises the store's errors."""
        name = store, watch.span
        group = self._groups.get(name)
        if group is None:
            group = self._groups[name] = _Group(watch.after)
            group.task = asyncio.ensure_future(self._lead(store, watch.span, group))
        if watch.after < group.revision:
            return
        watch.left = asyncio.get_running_loop().create_future()
        group.watches[watch] = None
        try:
            await watch.left
        finally:
            del group.watches[watch]
            if not group.watches:
                self._dissolve(store, watch.span, group)
                group.task.cancel()

    def deliver(self, page: ChangesPage, watches: Iterable[Watch]) -> None:
        """Send each watch the changes that it lacks. The page must not begin after the watch's revision."""
        header = WatchResponse(header=self._node.header(page.revision)).SerializeToString()
        changes, now = page.changes, monotonic()
        first, last = (changes[0].revision, changes[-1].revision) if changes else (0, 0)
        shared: dict[Taste, list[bytes]] = {}
        runs: Sequence[bytes] | None
        for watch in watches:
            if watch.after >= first or watch.skips >= first:
                known = max(watch.after, watch.skips)
                runs = self._events.runs([each for each in changes if each.revision > known], watch.taste)
            elif (runs := shared.get(watch.taste)) is None:
                runs = shared[watch.taste] = self._events.runs(changes, watch.taste)
            if runs:
                watch.sent, watch.quiet_since = last, now
                for run in runs:
                    watch.call.send(header + watch.name + run)
            elif (
                watch.wants_progress
                and max(watch.after, watch.skips) <= page.revision
                and now - watch.quiet_since >= self._progress_s / 2
            ):
                watch.quiet_since = now
                watch.call.send(header + watch.name)
            if page.revision > watch.after:  # noqa: PLR1730 - each event passes here, and `max` is slower
                watch.after = page.revision

    async def _lead(self, store: Store, span: Range, group: _Group) -> None:
        start, end = span
        try:
            pages = store.watch(
                group.revision, start=start, end=end, is_patient=False, heartbeat_s=self._progress_s, is_early=True
            )
            async for page in pages:
                if not group.watches:  # before Python 3.12, a store that waits with a timeout may miss a cancellation
                    return
                group.revision = page.revision
                self.deliver(page, _keeping_up(group))
        except Exception as error:  # noqa: BLE001 - each watch reports it to its client
            self._dissolve(store, span, group)
            for watch in group.watches:
                if watch.left.done():
                    continue
                if isinstance(error, Compacted):  # a watch that is further ahead may go on
                    watch.left.set_result(None)
                else:
                    watch.left.set_exception(error)

    def _dissolve(self, store: Store, span: Range, group: _Group) -> None:
        if self._groups.get((store, span)) is group:
            del self._groups[store, span]


def _keeping_up(group: _Group) -> Iterator[Watch]:
    """Yield the watches whose clients have room at that moment, and dismiss the others."""
    for watch in group.watches:
        if watch.left.done():
            continue
        if watch.is_held or watch.call.is_congested:
            watch.left.set_result(None)
        else:
            yield watch
