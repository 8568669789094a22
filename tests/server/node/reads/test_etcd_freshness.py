"""etcd's transport on a real node, where answers and events arrive before storage shows them."""

import asyncio
from contextlib import closing
from copy import copy
from functools import partial
from unittest.mock import Mock

import pytest

from raftkv_core import commands
from raftkv_core.addresses import Address
from raftkv_core.errors import Compacted, RequestError
from raftkv_core.interfaces.storage import Space
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_testing.ports import free_ports


@pytest.mark.parametrize("question", ["serializable read", "progress", "older watch"])
def test_reads_are_never_older_than_a_delivered_event(run, connected, question):
    """Storage would not commit by itself for an hour, so each question must ask for the commit."""
    from raftkv_transport_etcd.plugin import EtcdSettings

    from plugins.transport_etcd.tests.clients import Grpc
    from plugins.transport_etcd.tests.hosting import Hosted

    settings = EtcdSettings(bind=f"127.0.0.1:{free_ports(1)[0]}")

    async def progress_then_write(store, progress):
        """Let a write overtake the request that asks for the revision."""
        revision = await progress()
        await store.propose(commands.put(b"a", b"2"))
        await store.status()  # its event has arrived before this answer
        return revision

    def client(machine):
        with (
            closing(Grpc(Address.parse(settings.bind))) as etcd,
            closing(Grpc(Address.parse(settings.bind))) as other,
        ):
            stream = etcd.stream("Watch/Watch")
            for key in b"a", b"quiet":
                assert next(stream.send(create_request={"key": key})).created
            while True:  # until the subscription is confirmed, and commits for earlier reads have ended
                revision = other("KV/Put", key=b"a", value=b"1").header.revision
                assert next(stream).events[0].kv.mod_revision == revision
                if machine.visible_revision < revision:
                    break
            if question == "serializable read":
                assert other("KV/Range", key=b"a", serializable=True).kvs[0].mod_revision == revision
            elif question == "progress":
                progress, event = next(stream.send(progress_request={})), next(stream)
                assert (progress.watch_id, progress.header.revision) == (-1, revision)
                assert event.events[0].kv.mod_revision == revision + 1
            else:
                assert next(stream.send(create_request={"key": b"a", "start_revision": revision})).created
                assert next(stream).events[0].kv.mod_revision == revision

    async def work():
        async with connected() as (node, store):
            node.parts.state.committer._delay_s = 3_600.0
            store.progress = partial(progress_then_write, store, store.progress)
            transport = Hosted(store, settings)
            await transport.start()
            try:
                await asyncio.to_thread(client, node.parts.machine)
            finally:
                await transport.stop(1.0)

    run(work())


def test_serializable_read_sees_writes_made_through_another_worker(run, connected):
    """A client with several connections reads its own writes, and the changes that its watch has reported."""
    from raftkv_transport_etcd.generated import etcd_pb2 as pb
    from raftkv_transport_etcd.services.kv_writes import Keys
    from raftkv_transport_etcd.services.ranges import Ranges
    from raftkv_transport_etcd.services.response_header import Node

    async def work():
        async with connected() as (node, store):
            node.parts.state.committer._delay_s = 3_600.0
            figures = SharedMetrics(["_revision"], 2)
            other = copy(figures)
            other.enter(1)
            writer, reader = Keys(Node(store, "node1", figures), 128), Ranges(Node(store, "node1", other), 1 << 20)
            for value in b"1", b"2":
                await writer.put(store, pb.PutRequest(key=b"a", value=value))
                assert (await reader.range(store, pb.RangeRequest(key=b"a", serializable=True))).kvs[0].value == value
            assert figures.totals() == {}

    run(work())


def test_watch_progress_request_returns_the_newest_revision_without_reading_the_store(run, connected):
    """Quiet watches reach the newest revision although only other keys changed, and these changes are compacted."""
    from raftkv_transport_etcd.plugin import EtcdSettings

    from plugins.transport_etcd.tests.clients import Grpc
    from plugins.transport_etcd.tests.hosting import Hosted

    settings = EtcdSettings(bind=f"127.0.0.1:{free_ports(1)[0]}", progress_s=3_600.0)

    def client(node):
        with closing(Grpc(Address.parse(settings.bind))) as etcd:
            stream = etcd.stream("Watch/Watch")
            for number in range(10):
                assert next(stream.send(create_request={"key": b"quiet%d" % number})).created
            assert next(stream.send(progress_request={})).watch_id == -1
            node.store._reading = reading = Mock(wraps=node.store._reading)
            for _ in range(3):
                revision = etcd("KV/Put", key=b"other").header.revision
                etcd("KV/Compact", revision=revision)
                revision = etcd("KV/Put", key=b"other").header.revision
                reading.reset_mock()
                answer = next(stream.send(progress_request={}))
                assert (answer.watch_id, answer.header.revision, reading.mock_calls) == (-1, revision, [])

    async def work():
        async with connected() as (node, store):
            node.parts.state.committer._delay_s = 3_600.0
            transport = Hosted(store, settings)
            await transport.start()
            try:
                await asyncio.to_thread(client, node)
            finally:
                await transport.stop(1.0)

    run(work())


def test_watches_and_stale_reads_see_a_compaction_as_soon_as_it_is_acknowledged(run, connected):
    """A member of a cluster commits the compaction first, although its gets need no commit."""
    from raftkv_transport_etcd.generated import etcd_pb2 as pb
    from raftkv_transport_etcd.services.kv_writes import Keys
    from raftkv_transport_etcd.services.response_header import Node

    async def work():
        async with connected() as (node, store):
            node.parts.state.committer._delay_s = 3_600.0
            for _ in range(4):
                await store.propose(commands.put(b"a", b""))
            await store.get_many([])
            node.parts.node_machine.on_alone(False)
            keys = Keys(Node(store, "node1", SharedMetrics(["_revision"])), 128)
            await keys.compact(Mock(wraps=store, require=Mock()), pb.CompactionRequest(revision=3))
            with pytest.raises(Compacted):
                await store.changes(1, is_early=True)
            with pytest.raises(Compacted):
                await store.get(b"a", level="stale", revision=1)

    run(work())


def test_compaction_works_on_a_full_store(run, connected):
    """A store that refuses puts for lack of space accepts a compaction, and refuses its repeat as compacted."""
    from raftkv_transport_etcd.generated import etcd_pb2 as pb
    from raftkv_transport_etcd.services.kv_writes import Keys
    from raftkv_transport_etcd.services.response_header import Node

    async def work():
        async with connected() as (node, store):
            keys = Keys(Node(store, "node1", SharedMetrics(["_revision"], 1)), 128)
            request = pb.CompactionRequest(revision=(await store.propose(commands.put(b"a", b"1"))).revision)
            space = node.parts.writes.space
            space._storage.space = lambda: Space(used_bytes=1 << 20, free_bytes=0)
            space.measure()
            with pytest.raises(RequestError, match="space"):
                await keys.put(store, pb.PutRequest(key=b"b", value=bytes(10_000)))
            store.require = Mock()
            await keys.compact(store, request)
            with pytest.raises(Compacted):
                await keys.compact(store, request)

    run(work())
