"""Ranges beyond a worker's memory are answered whole, as fast as the client reads, or fail; none is cut short."""

import json
import random
import tracemalloc
from http.client import HTTPConnection

import pytest
from raftkv_transport_etcd.connections.exchange import CONGESTED_BYTES
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services import ranges, sorted_ranges

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_server.frontend import paging
from raftkv_testing.waiting import wait_for

ALL = {"key": b"k", "range_end": b"l"}
MEMORY_BYTES = 4 << 20
FIRST_WINDOW_BYTES = 1 << 16
KEYS = [b"k%03d" % number for number in range(24)]


def value_of(key):
    return key * (64 << 10)


@pytest.fixture
def server(serve):
    """It stores 6 MiB."""
    server = serve(answers_bytes_max=MEMORY_BYTES)
    for key in KEYS:
        server.put(key, value=value_of(key))
    return server


def reads(server):
    return sum(what == "range" for what, _asked in server.store.asked)


def unread_bytes(server):
    return server.call(lambda: sum(each.unread_bytes for each in server.worker.unread.behind))


def stalled_range(server, **fields):
    """Begin a range whose client reads nothing for now, and wait until the server has stopped reading rows."""
    client = server.grpc(reads=False)
    call = client.stream("KV/Range").send(end=True, **ALL, **fields)
    # The client's first window may still drain an answer that is only just congested.
    wait_for(lambda: unread_bytes(server) > CONGESTED_BYTES + FIRST_WINDOW_BYTES, "a congested answer")
    return call


def sort_within(large_bytes, monkeypatch):
    memory = sorted_ranges.SortMemory(large_bytes)
    monkeypatch.setattr(ranges, "Selection", lambda *arguments: sorted_ranges.Selection(*arguments[:-1], memory))
    return memory


def read_on(call):
    call.client.reads = True
    call.client.h2.increment_flow_control_window(1 << 16)
    call.client.h2.increment_flow_control_window(1 << 16, call.id)
    call.client.flush()
    return next(call)


@pytest.mark.parametrize("way", ["grpc", "json"])
def test_range_larger_than_the_memory_limit_is_returned_whole(server, way):
    """Only the request's limit ends it."""
    found = getattr(server, way)()("KV/Range", **ALL, limit=20)
    assert [(each.key, each.value) for each in found.kvs] == [(key, value_of(key)) for key in KEYS[:20]]
    assert (found.more, found.count, found.header.revision) == (True, 24, 24)


def test_range_response_to_a_slow_client_is_consistent_and_uses_bounded_memory(server):
    """The rest is read only when the client has room, and later writes do not show in it."""
    call = stalled_range(server)
    before = reads(server)
    server.put(KEYS[-1], b"k999")
    assert server.grpc()("KV/Range", key=b"k999").count == 1
    assert reads(server) == before
    assert unread_bytes(server) < 3 << 20
    found = read_on(call)
    assert [(each.key, each.value) for each in found.kvs] == [(key, value_of(key)) for key in KEYS]
    assert (found.more, found.count, found.header.revision) == (False, 24, 24)


@pytest.mark.parametrize(("revision", "code"), [(0, "overtaken"), (24, "compacted")])
def test_compaction_during_a_range_response_fails_the_call(server, revision, code):
    """The client gets no message at all, and so none that it could take for the whole range."""
    call = stalled_range(server, revision=revision)
    server.put(b"other")
    server.apply(commands.compact(25))
    with pytest.raises(Failed) as failed:
        read_on(call)
    assert failed.value.code == code


def test_json_response_interrupted_by_compaction_does_not_parse(server, monkeypatch):
    """Its status is already sent, so the body must not parse."""
    read_again = ranges._read_again

    async def compacting(*arguments):
        async for part in read_again(*arguments):
            yield part
            server.store.put(b"other", b"")
            server.store.apply(commands.compact(server.store.revision))

    monkeypatch.setattr(ranges, "_read_again", compacting)
    connection = server.keep(HTTPConnection(*server.address))
    connection.request("POST", "/v3/kv/range", '{"key": "aw==", "range_end": "bA=="}')
    body = connection.getresponse().read()
    assert b"compacted while the range was read" in body
    with pytest.raises(json.JSONDecodeError):
        json.loads(body)


def test_failed_ranges_release_their_memory_budget(server, etcd, monkeypatch):
    """Answers give their room back when they end, fail or lose their client."""
    monkeypatch.setattr(paging, "PAGE_BYTES", 1)
    stalled_range(server, limit=7).client.close()
    wait_for(lambda: "running" not in server.in_use(), "the end of the abandoned answer")
    monkeypatch.setattr(ranges, "RANGE_BYTES_MAX", MEMORY_BYTES // 2)
    with pytest.raises(Failed, match="3: raftkv: the range has more than 2 GiB; read it in parts"):
        etcd("KV/Range", **ALL)
    for _ in range(2):
        before = reads(server)
        found = etcd("KV/Range", **ALL, limit=7)
        assert (len(found.kvs), found.count) == (7, len(KEYS))
        assert reads(server) - before == 7  # the count comes with a page


@pytest.mark.parametrize("order", ["ASCEND", "DESCEND"])
@pytest.mark.parametrize("target", ["VERSION", "VALUE"])
def test_multi_pass_sort_matches_a_single_pass_sort(serve, monkeypatch, target, order):
    """Many rows are equal, and no scan can hold more than a few."""
    server, chance = serve(), random.Random(1)
    for _ in range(60):
        server.put(b"k%d" % chance.randrange(30), value=b"%d" % chance.randrange(4))
    etcd = server.grpc()
    requests = [
        {**ALL, "sort_target": target, "sort_order": order, "limit": limit, "min_mod_revision": least}
        for limit, least in [(0, 0), (1, 0), (4, 0), (9, 30), (99, 30)]
    ]
    expected = [etcd("KV/Txn", success=[{"request_range": each}]).responses[0].response_range for each in requests]
    sort_within(700, monkeypatch)
    monkeypatch.setattr(paging, "QUICK_ROWS", 5)
    monkeypatch.setattr(paging, "ROWS_MAX", 5)
    for request, wanted in zip(requests, expected, strict=True):
        found = etcd("KV/Range", **request)
        assert ([*found.kvs], found.more, found.count) == ([*wanted.kvs], wanted.more, wanted.count), request
    scans = [asked for what, asked in server.store.asked if what == "range" and asked["start"] == b"k"]
    assert len(scans) > len(requests)


@pytest.mark.long
@pytest.mark.parametrize("fields", [{}, {"sort_target": "MOD", "sort_order": "DESCEND"}, {"min_mod_revision": 2}])
def test_memory_does_not_grow_with_the_range(server, fields):
    """A worker that may hold 4 MiB sends 32 MiB, to a client that drops what it reads."""
    server.put(*(b"k%d" % number for number in range(1_000, 1_104)), value=bytes(256 << 10))
    client, received = server.grpc(), 0
    tracemalloc.start()
    try:
        answer = client.stream("KV/Range").send(end=True, **ALL, **fields).answer
        while not answer.is_over:
            client.read()
            received += len(answer.body)
            answer.body.clear()
        _now, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert answer.headers["grpc-status"] == "0"
    assert peak < 12 << 20 < 31 << 20 < received


@pytest.mark.parametrize(
    "fields",
    [
        ALL,
        {**ALL, "limit": 9, "revision": 20},
        {**ALL, "count_only": True},
        {**ALL, "keys_only": True, "sort_order": "DESCEND", "max_mod_revision": 5},
        {"key": KEYS[3], "serializable": True},
        {"key": b"none"},
    ],
)
def test_streamed_range_chunks_equal_the_full_range(server, etcd, fields):
    """Only the last has header, count and `more`, and each is within gRPC's usual limit on a message."""
    parts = [each.range_response for each in etcd.responses("KV/RangeStream", **fields)]
    whole = pb.RangeResponse()
    for part in parts:
        assert part.ByteSize() < 4 << 20
        assert part is parts[-1] or [field.name for field, _value in part.ListFields()] == ["kvs"]
        whole.MergeFrom(part)
    assert whole == etcd("KV/Range", **fields)


def test_only_two_concurrent_sorts_get_a_large_memory_budget(server, monkeypatch):
    """A third one scans more often and gives the same rows. Clients that leave give their memory back."""
    monkeypatch.setattr(paging, "PAGE_BYTES", 64 << 10)
    memory = sort_within(8 << 20, monkeypatch)
    by_value = {"key": b"k", "range_end": KEYS[8], "sort_target": "VALUE", "sort_order": "DESCEND"}

    def reads_of_a_sort():
        before = reads(server)
        assert [each.key for each in server.grpc()("KV/Range", **by_value, keys_only=True).kvs] == KEYS[7::-1]
        return reads(server) - before

    alone = reads_of_a_sort()
    for _ in range(2):
        server.grpc(reads=False).responses("KV/RangeStream", **by_value)
    wait_for(lambda: unread_bytes(server) > 1 << 20 and len(memory.large_sorts) == 2, "two stalled sorts")
    assert reads_of_a_sort() > 4 * alone
    server.hang_up()
    wait_for(lambda: not memory.large_sorts, "the release of their memory")


def test_range_stream_pauses_for_a_slow_client(server):
    """It reads no further page meanwhile, and a compaction then ends it with an error."""
    call = server.grpc(reads=False).responses("KV/RangeStream", **ALL)
    wait_for(lambda: unread_bytes(server) > CONGESTED_BYTES + FIRST_WINDOW_BYTES, "a congested stream")
    server.put(b"other")
    server.apply(commands.compact(25))
    assert reads(server) <= 3
    assert read_on(call).range_response.kvs[0].key == KEYS[0]
    with pytest.raises(Failed, match="14: raftkv: history was compacted"):
        list(call)


@pytest.mark.parametrize(("limit", "rows", "more"), [(0, 3, False), (2, 2, True), (3, 3, False)])
def test_single_page_range_is_encoded_only_once(serve, monkeypatch, limit, rows, more):
    """Most ranges fit in one page, and the code path for long ranges would make them a tenth slower."""
    server = serve()
    server.put(*KEYS[:3])
    monkeypatch.delattr(ranges, "encode_rows")
    found = server.grpc()("KV/Range", **ALL, limit=limit)
    assert ([each.key for each in found.kvs], found.more, found.count) == (KEYS[:rows], more, 3)


def test_range_fails_with_a_retryable_error_if_compaction_interrupts_its_key_count(serve, monkeypatch):
    """The client named no revision, so none of its own was compacted."""
    server, count_rest = serve(), paging.Pages._count_rest
    server.put(*KEYS[:3])

    async def compacting(pages):
        server.store.put(b"other", b"")
        server.store.apply(commands.compact(server.store.revision))
        return await count_rest(pages)

    monkeypatch.setattr(paging.Pages, "_count_rest", compacting)
    with pytest.raises(Failed) as failed:
        server.grpc()("KV/Range", **ALL, limit=2)
    assert failed.value.code == "overtaken"
