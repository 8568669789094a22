"""The Watch service. Each watch first catches up from the history, then joins a group for live events."""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv_core.errors import Compacted, Overloaded
from raftkv_server.auth import Forbidden, LimitedStore, OpenWatch
from raftkv_server.frontend.connections import CROWDED
from raftkv_server.frontend.requests import KeyRange, Pacer
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.services.idle_watch_progress import IdleWatches
from raftkv_transport_etcd.services.range_options import span_of
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.rpc_types import Call
from raftkv_transport_etcd.services.watch_groups import Watch, WatchGroups
from raftkv_transport_etcd.services.watch_progress import Progress

__all__ = ["Watches"]

NO_WATCH: Final = -1
"""The watch id in responses that address the whole stream or reject a create request."""
REQUEST_COST: Final = 100
"""The work of beginning or ending a watch, in the units of `Pacer`."""

_DENIED: Final = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
_TOO_MANY: Final = "etcdserver: too many requests"
_CANCEL_REASONS: Final = {"forbidden": _DENIED, "too_many_watches": _TOO_MANY}
"""The cancel reason for each error code that cancels one watch rather than the whole stream."""


class Watches:
    """The Watch service, with the state that all watch streams of a worker share."""

    def __init__(self, node: Node, settings: EtcdSettings, metrics: SharedMetrics) -> None:
        self.node = node
        self.groups = WatchGroups(node, settings.progress_s)
        self.idle = IdleWatches(node)
        self.metrics = metrics
        self.watches_max = settings.watches_max

    async def serve(self, store: LimitedStore, call: Call[pb.WatchRequest]) -> None:
        await _WatchStream(self, store, call).serve()


class _WatchStream:
    def __init__(self, shared: Watches, store: LimitedStore, call: Call[pb.WatchRequest]) -> None:
        self._shared = shared
        self._node = shared.node
        self._store = store
        self._call = call
        self._watches: dict[int, Watch] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._slot_releasers: dict[int, OpenWatch] = {}
        """For each watch id, the callback that releases its slot in the user's watch limit."""
        self._progress = Progress(store, shared.groups, call, self._watches.values(), self._send_progress)
        self._pacer = Pacer()
        self._next_id = 0
        self._reading = asyncio.Lock()
        """Lets one watch at a time read the history, so that the stream buffers only one page."""

    async def serve(self) -> None:
        """Handle the stream's create, cancel and progress requests in order, and end all its watches at the end."""
        try:
            while requests := await self._call.receive():
                for request in requests:
                    await self._call.drained()
                    await self._handle(request)
                    if self._pacer.is_due(REQUEST_COST):
                        await asyncio.sleep(0)

            # The client sends no more requests, but still receives events.
            tasks = list(self._tasks.values())
            if self._progress.task is not None:
                tasks.append(self._progress.task)
            if tasks:
                await asyncio.wait(tasks)
        finally:
            if self._progress.task is not None:
                self._progress.task.cancel()
            await self._end_all()

    async def _end_all(self) -> None:
        """Cancel all watches, yielding to other clients in between. If interrupted, cancel the rest at once."""
        try:
            while self._watches:
                self._remove_watch(next(reversed(self._watches))).cancel()
                if self._pacer.is_due(REQUEST_COST):
                    await asyncio.sleep(0)
        finally:
            # Watches are left here only if the worker is stopping, and has interrupted the loop above.
            for watch_id in [*self._watches]:
                self._remove_watch(watch_id).cancel()

    # ---------------------------------------------------------------- requests

    async def _handle(self, request: pb.WatchRequest) -> None:
        match request.WhichOneof("request_union"):
            case "create_request":
                await self._create(request.create_request)
            case "cancel_request":
                self._cancel(request.cancel_request.watch_id)
            case "progress_request":
                self._progress.request()

    async def _create(self, request: pb.WatchCreateRequest) -> None:
        """Start a watch on this stream, or send the client the reason why it is refused."""
        await self._store.wait_for_rate("reads")
        # A watch that starts "now" needs the cluster's newest revision. For any other, a local one is enough.
        starts_now = request.start_revision <= 0
        revision = await (self._node.revision() if starts_now else self._node.local_revision())
        span = span_of(request.key or b"\0", request.range_end)
        try:
            release_slot = await self._store.open_watch()
        except Overloaded:
            # The user has reached its limit on watches.
            self._refuse(revision, _TOO_MANY)
            return

        watch_id = None
        try:
            # A progress request needs all watches at one revision, so no watch may begin during it.
            async with self._progress.holding:
                reason = self._find_refusal_reason(request, *span)
                if reason:
                    self._refuse(revision, reason)
                else:
                    watch_id = self._begin(request, span, revision)
                    self._slot_releasers[watch_id] = release_slot
        finally:
            if watch_id is None:
                release_slot()

    def _refuse(self, revision: int, reason: str) -> None:
        self._send(revision, pb.WatchResponse(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason))

    def _begin(self, request: pb.WatchCreateRequest, span: KeyRange, revision: int) -> int:
        """Register a watch, confirm it to the client and start its task. Returns its id."""
        watch_id = request.watch_id or self._free_id()
        watch = Watch(self._call, watch_id, request, span, revision=revision, moved=self._progress.moved)
        self._send(revision, pb.WatchResponse(watch_id=watch_id, created=True))
        self._watches[watch_id] = watch
        self._shared.idle.add(watch, self._store)
        self._tasks[watch_id] = asyncio.ensure_future(self._run(watch_id, watch, revision))
        self._shared.metrics["watches"] += 1
        return watch_id

    def _find_refusal_reason(self, request: pb.WatchCreateRequest, start: bytes, end: bytes | None) -> str:
        """Return why a watch on [start, end) cannot be created, in etcd's words where it has some; "" if it can."""
        if request.start_revision < 0:
            return "etcdserver: mvcc: required revision has been compacted"
        if start == end:
            return "mvcc: watcher range is empty"
        has_chosen_id = request.watch_id != 0
        if has_chosen_id and (request.watch_id in self._watches or request.watch_id == NO_WATCH):
            return "mvcc: duplicate watch ID provided on the WatchStream"

        watch_count = self._shared.metrics["watches"]
        if not self._has_capacity(watch_count):
            return f"raftkv: this worker has {watch_count:.0f} watches; retry later, or raise watches_max"

        try:
            self._store.require_range("read", start, end)
        except Forbidden:
            return _DENIED
        return ""

    def _has_capacity(self, watch_count: float) -> bool:
        """Return whether the worker can take another watch. Near its limit, no user may hold more than are free."""
        limit = self._shared.watches_max
        if watch_count >= limit:
            return False
        is_crowded = self._store.share and watch_count > CROWDED * limit
        return not (is_crowded and self._store.count_watches() > limit - watch_count)

    def _free_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        if watch_id in self._watches:
            self._remove_watch(watch_id).cancel()
            self._send(self._node.newest_sent, pb.WatchResponse(watch_id=watch_id, canceled=True))

    def _send_progress(self, revision: int) -> None:
        self._send(revision, pb.WatchResponse(watch_id=NO_WATCH))

    # ---------------------------------------------------------------- one watch

    async def _run(self, watch_id: int, watch: Watch, revision: int) -> None:
        """Serve one watch, which was created at `revision`, until it is cancelled or fails.

        It catches up from the history, and then gets live events in a group. It leaves the group if it falls behind.
        """
        try:
            # The guard ends the watch with an error if an admin lowers the user's limit on watches.
            with self._slot_releasers[watch_id].guard():
                while True:
                    await self._catch_up(watch, revision)
                    # This returns when the watch leaves its group: it has fallen behind, or met a compaction.
                    await self._shared.groups.join(self._store.common, watch, revision)
                    revision = await self._node.local_revision()
        except Compacted as error:
            self._remove_watch(watch_id)
            # Clients resume at this revision, so it must be later than the one that this watch could not get.
            next_revision = watch.after + 1
            resume_revision = max(error.compacted, next_revision + 1)
            response = pb.WatchResponse(watch_id=watch_id, canceled=True, compact_revision=resume_revision)
            self._send(self._node.newest_sent, response)
        except Exception as error:  # noqa: BLE001 - clients resume all their watches on a new stream
            cancel_reason = _CANCEL_REASONS.get(getattr(error, "code", ""))
            affects_whole_stream = cancel_reason is None
            if affects_whole_stream:
                # etcd has no way to report this error for one watch.
                self._call.fail(error)
            elif not watch.is_ended:
                self._remove_watch(watch_id)
                response = pb.WatchResponse(watch_id=watch_id, canceled=True, cancel_reason=cancel_reason)
                self._send(self._node.newest_sent, response)

    async def _catch_up(self, watch: Watch, revision: int) -> None:
        """Deliver pages of the history until the watch has reached `revision`, or there are no more."""
        while await self._deliver_history_page(watch) and watch.after < revision:  # noqa: ASYNC110 - no polling
            # Reading a page does not always yield to other clients.
            await asyncio.sleep(0)

    async def _deliver_history_page(self, watch: Watch) -> bool:
        """Deliver the next page of the history. Returns False if there was none.

        Like etcd, this serves a watch that starts exactly at the compacted revision.
        """
        async with self._reading:
            await self._call.drained()
            await self._store.wait_for_rate("reads")
            after = watch.after
            start, end = watch.span
            page = await self._store.changes(after, start=start, end=end, from_compacted=True, is_early=True)
            if page.revision > after:
                await self._shared.groups.deliver(page, [watch], self._pacer)
            return page.revision > after

    def _remove_watch(self, watch_id: int) -> asyncio.Task[None]:
        """Remove a watch and free its slot in the limits. Returns its task, which the caller may cancel."""
        self._shared.metrics["watches"] -= 1
        self._slot_releasers.pop(watch_id)()
        watch = self._watches.pop(watch_id)
        watch.is_ended = True
        self._shared.idle.remove(watch)
        self._progress.moved.set()
        return self._tasks.pop(watch_id)

    def _send(self, revision: int, response: pb.WatchResponse) -> None:
        response.header.CopyFrom(self._node.header(revision))
        self._call.send(response.SerializeToString())
