"""Streams of watches through etcd's Watch service, which runs in the node's process here, without a network.

Beyond the demands of `watchers.py`: a watch from exactly the compacted revision gets all changes of it,
unless its node got that revision in a snapshot stream. The answer to a progress request holds for every watch of
the stream.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.watches import NO_WATCH, Watches

from raftkv_core.values import Change, Record
from raftkv_server.auth import Access, LimitedStore
from raftkv_server.frontend.shared_metrics import SharedMetrics
from tests.simulation.watchers import HEARTBEATS_S, Watch, Watcher, Watchers

if TYPE_CHECKING:
    from raftkv_server.node.assembly import Assembly
    from tests.simulation.node import Host

WATCHES = 4
"""Watches on each stream."""
WAY_MAX_S = 0.05
Services = WeakKeyDictionary[Any, tuple[Watches, LimitedStore]]


def streams_of(watchers: Watchers) -> list[Stream]:
    """Make the plan's streams. Those at one node share its service, as in a worker."""
    services: Services = WeakKeyDictionary()
    return [Stream(watchers, f"stream{number}", services) for number in range(watchers.world.plan.watch_streams)]


class Stream(Watcher):
    """A client that resumes its watches as etcd's own does."""

    def __init__(self, watchers: Watchers, name: str, services: Services) -> None:
        super().__init__(watchers)
        self.watches = [Watch(watchers, f"{name}.{number}", self._random) for number in range(WATCHES)]
        self._services = services
        self._is_slow = self._random.random() < 0.25

    async def _watch(self, host: Host, parts: Assembly) -> None:
        choice = self._random
        if parts not in self._services:
            settings = EtcdSettings(progress_s=choice.choice(HEARTBEATS_S))
            figures = SharedMetrics(settings.figures())
            service = Watches(Node(parts.store, host.node_id, figures), settings, figures)
            self._services[parts] = service, _with_late_progress(Access(parts.store).door().enter(), choice)
        service, store = self._services[parts]
        call = Call(self._watchers, host, parts)
        for watch in self.watches:
            call.create(watch, is_from_now=choice.random() < 0.2, wants_progress=choice.random() < 0.5)
        serving = asyncio.ensure_future(service.serve(store, call))
        try:
            while not serving.done() and call.failure is None:
                await asyncio.sleep(choice.uniform(0, 0.5))
                call.ask_for_progress()
                if self._is_slow:
                    await call.pause(choice.uniform(0, 0.5))
            if call.failure is not None:
                raise call.failure
            serving.result()
        finally:
            call.close()
            if not serving.cancel():
                with suppress(asyncio.CancelledError):
                    serving.exception()


def _with_late_progress(store: LimitedStore, choice: random.Random) -> LimitedStore:
    """Let a progress request take time on its way to the node, as from a busy worker, so that events meet it."""
    progress = store.progress

    async def late() -> int:
        await asyncio.sleep(choice.uniform(0, WAY_MAX_S))
        return await progress()

    store.progress = late  # type: ignore[method-assign]
    return store


class Call:
    """One stream. Implements the service's `Call`, and checks each response as it is sent."""

    user_agent = b"simulation"

    def __init__(self, watchers: Watchers, host: Host, parts: Assembly) -> None:
        self.failure: Exception | None = None
        self._watchers = watchers
        self._host = host
        self._parts = parts
        self._requests: asyncio.Queue[pb.WatchRequest] = asyncio.Queue()
        self._asked: list[tuple[Watch, pb.WatchCreateRequest, int]] = []
        """Each with the newest revision that a client had been told when it was asked for."""
        self._created: dict[int, tuple[Watch, pb.WatchCreateRequest]] = {}
        self._reading = asyncio.Event()
        self._reading.set()
        self._is_closed = False

    # ---------------------------------------------------------------- the client

    def create(self, watch: Watch, *, is_from_now: bool, wants_progress: bool) -> None:
        request = pb.WatchCreateRequest(
            key=watch.span[0],
            range_end=watch.span[1],
            start_revision=0 if is_from_now else watch.reached + 1,
            prev_kv=True,
            progress_notify=wants_progress,
        )
        self._asked.append((watch, request, watch.reached))
        self._requests.put_nowait(pb.WatchRequest(create_request=request))

    def ask_for_progress(self) -> None:
        self._requests.put_nowait(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))

    async def pause(self, seconds: float) -> None:
        """Read nothing for a while. The service may leave the watches behind meanwhile."""
        self._reading.clear()
        for watch, _request in self._created.values():
            watch.reads_history(self._host, self._parts)
        await asyncio.sleep(seconds)
        self._reading.set()
        for watch, _request in self._created.values():
            watch.reads_history(self._host, self._parts)

    def close(self) -> None:
        self._is_closed = True

    def _take(self, response: pb.WatchResponse) -> None:
        revision, seen = response.header.revision, self._watchers.seen
        if response.created:
            self._begin(response)
        elif response.watch_id == NO_WATCH:
            seen["progress requests answered"] += 1
            for watch, _request in self._created.values():
                watch.got([], revision)
        elif response.canceled:
            watch, request = self._created.pop(response.watch_id)
            lost = response.compact_revision - 1
            if self._parts.machine.compacted == lost > self._watchers.streamed.get(self._host, 0):
                watch.complain(f"is refused the compacted revision {lost}, which its node has applied")
            watch.compacted(lost)
            self.create(watch, is_from_now=False, wants_progress=request.progress_notify)
        elif response.events:
            watch, _request = self._created[response.watch_id]
            watch.got([*map(self._change, response.events)], response.events[-1].kv.mod_revision)
        else:
            self._created[response.watch_id][0].got([], revision)

    def _begin(self, response: pb.WatchResponse) -> None:
        watch, request, known = self._asked.pop(0)
        if not request.start_revision:
            if response.header.revision < known:
                watch.complain(f"watches from now, and begins after revision {response.header.revision}")
            watch.reached = response.header.revision
        watch.reads_history(self._host, self._parts)
        self._created[response.watch_id] = watch, request

    def _change(self, event: pb.Event) -> Change:
        """Convert an event. The model adds what etcd's protocol leaves out: the number within the revision, and the
        previous record once the revision is compacted."""
        model, revision, key = self._watchers.model, event.kv.mod_revision, event.kv.key
        record = None if event.type == pb.Event.DELETE else _record(event.kv)
        previous = _record(event.prev_kv) if event.HasField("prev_kv") else None
        known = next(iter(model.between(revision - 1, revision, (key, key + b"\0"))), None)
        if known is None:
            return Change(revision, 0, key, record, previous)
        if revision == self._parts.machine.visible_compacted and record is None:
            self._watchers.seen["deletes of the compacted revision"] += 1
        if previous is None and revision <= model.compacted:
            previous = known.previous
        return Change(revision, known.sub, key, record, previous)

    # ---------------------------------------------------------------- the service

    async def receive(self) -> list[pb.WatchRequest]:
        return [await self._requests.get()]

    def send(self, response: bytes) -> None:
        if not self._is_closed and self.failure is None:
            self._take(pb.WatchResponse.FromString(response))

    @property
    def is_congested(self) -> bool:
        return not self._reading.is_set()

    async def drained(self) -> None:
        await self._reading.wait()

    def fail(self, error: Exception) -> None:
        self.failure = error


def _record(row: pb.KeyValue) -> Record:
    return Record(row.create_revision, row.mod_revision, row.version, row.lease, row.value)
