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
        await _Stream(self, store, call).serve()


class _Stream:
    def __init__(self, shared: Watches, store: LimitedStore, call: Call[pb.WatchRequest]) -> None:
        self._shared = shared
        self._node = shared.node
        self._store = store
        self._call = call
        self._watches: dict[int, Watch] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._closers: dict[int, OpenWatch] = {}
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
                    match request.WhichOneof("request_union"):
                        case "create_request":
                            await self._create(request.create_request)
                        case "cancel_request":
                            self._cancel(request.cancel_request.watch_id)
                        case "progress_request":
                            self._progress.request()
                    if self._pacer.is_due(REQUEST_COST):
                        await asyncio.sleep(0)

            tasks = [*self._tasks.values(), *filter(None, [self._progress.task])]
            if tasks:
                await asyncio.wait(tasks)  # the client has closed its side and still listens
        finally:
            if self._progress.task is not None:
                self._progress.task.cancel()
            await self._end_all()

    async def _end_all(self) -> None:
        """Cancel all watches, yielding to other clients in between. If interrupted, cancel the rest at once."""
        try:
            while self._watches:
                self._forget(next(reversed(self._watches))).cancel()
                if self._pacer.is_due(REQUEST_COST):
                    await asyncio.sleep(0)
        finally:  # the worker is stopping
            for watch_id in [*self._watches]:
                self._forget(watch_id).cancel()

    # ---------------------------------------------------------------- requests

    async def _create(self, request: pb.WatchCreateRequest) -> None:
        """Start a watch, or send the reason why it is refused."""
        start_revision = request.start_revision
        await self._store.wait_for_rate("reads")
        revision = await (self._node.local_revision() if start_revision > 0 else self._node.revision())
        span = span_of(request.key or b"\0", request.range_end)
        try:
            close = await self._store.open_watch()
        except Overloaded:
            self._refuse(revision, _TOO_MANY)
            return

        watch_id = None
        try:
            async with self._progress.holding:
                reason = self._refusal(request, *span)
                if reason:
                    self._refuse(revision, reason)
                else:
                    watch_id = self._begin(request, span, revision)
                    self._closers[watch_id] = close
        finally:
            if watch_id is None:
                close()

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

    def _refusal(self, request: pb.WatchCreateRequest, start: bytes, end: bytes | None) -> str:
        """Return why a watch cannot be created, in etcd's words where it has some; "" if it can."""
        watch_id = request.watch_id
        if request.start_revision < 0:
            return "etcdserver: mvcc: required revision has been compacted"
        if start == end:
            return "mvcc: watcher range is empty"
        if watch_id and (watch_id in self._watches or watch_id == NO_WATCH):
            return "mvcc: duplicate watch ID provided on the WatchStream"

        used = self._shared.metrics["watches"]
        limit = self._shared.watches_max
        is_crowded = self._store.share and used > CROWDED * limit
        if used >= limit or (is_crowded and self._store.count_watches() > limit - used):
            return f"raftkv: this worker has {used:.0f} watches; retry later, or raise watches_max"

        try:
            self._store.require_range("read", start, end)
        except Forbidden:
            return _DENIED
        return ""

    def _free_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        if watch_id in self._watches:
            self._forget(watch_id).cancel()
            self._send(self._node.newest_sent, pb.WatchResponse(watch_id=watch_id, canceled=True))

    def _send_progress(self, revision: int) -> None:
        self._send(revision, pb.WatchResponse(watch_id=NO_WATCH))

    # ---------------------------------------------------------------- one watch

    async def _run(self, watch_id: int, watch: Watch, revision: int) -> None:
        """Serve one watch, alternating between catching up and live delivery. It was created at `revision`."""
        try:
            with self._closers[watch_id].guard():
                while True:
                    while await self._read(watch) and watch.after < revision:  # noqa: ASYNC110 - no polling
                        await asyncio.sleep(0)  # `_read` may not have yielded
                    await self._shared.groups.join(self._store.common, watch, revision)
                    revision = await self._node.local_revision()
        except Compacted as error:
            self._forget(watch_id)
            # Clients resume at this revision, so it must be one that this node can serve.
            oldest = max(error.compacted, watch.after + 2)
            ended = pb.WatchResponse(watch_id=watch_id, canceled=True, compact_revision=oldest)
            self._send(self._node.newest_sent, ended)
        except Exception as error:  # noqa: BLE001 - clients resume all their watches on a new stream
            reason = _CANCEL_REASONS.get(getattr(error, "code", ""))
            if reason is None:
                self._call.fail(error)
            elif not watch.is_ended:
                self._forget(watch_id)
                ended = pb.WatchResponse(watch_id=watch_id, canceled=True, cancel_reason=reason)
                self._send(self._node.newest_sent, ended)

    async def _read(self, watch: Watch) -> bool:
        """Deliver the next page of the history. Returns False if there was none. Like etcd, this serves a watch
        that starts exactly at the compacted revision."""
        async with self._reading:
            await self._call.drained()
            await self._store.wait_for_rate("reads")
            after = watch.after
            start, end = watch.span
            page = await self._store.changes(after, start=start, end=end, from_compacted=True, is_early=True)
            if page.revision > after:
                await self._shared.groups.deliver(page, [watch], self._pacer)
            return page.revision > after

    def _forget(self, watch_id: int) -> asyncio.Task[None]:
        """Remove a watch and free its slot in the limits. Returns its task, which the caller may cancel."""
        self._shared.metrics["watches"] -= 1
        self._closers.pop(watch_id)()
        watch = self._watches.pop(watch_id)
        watch.is_ended = True
        self._shared.idle.remove(watch)
        self._progress.moved.set()
        return self._tasks.pop(watch_id)

    def _send(self, revision: int, response: pb.WatchResponse) -> None:
        response.header.CopyFrom(self._node.header(revision))
        self._call.send(response.SerializeToString())
