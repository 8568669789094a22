"""A name's limits on etcd's port."""

import gc
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock, patch

import pytest
from raftkv_transport_etcd.calls import rate_limit_delay, rpc_dispatch

from plugins.transport_etcd.tests.clients import Failed
from raftkv_server.auth import Administration, RateLimited
from raftkv_testing.deployment import wait_for

TOO_MANY = "8: etcdserver: too many requests"


@pytest.fixture
def server(serve):
    return serve(access="names")


def limited(server, **limits):
    names, run = Administration(server.store), server.host.loop.run
    token = run(names.add("red", write=["red/*"]))["token"]
    run(names.limit("red", limits))
    return server.grpc(token=token)


def test_rate_limited_user_can_still_renew_and_release_locks(server):
    """A keep-alive that is not free does not end the stream, which carries the others too."""
    red = limited(server, write_bytes=1_000)
    lease = red("Lease/LeaseGrant", TTL=600).ID
    lock = red("Lock/Lock", name=b"red/lock", lease=lease).key
    leader = red("Election/Campaign", name=b"red/election", lease=lease).leader
    red("KV/Put", key=b"red/a", value=bytes(500_000))
    with pytest.raises(Failed, match=TOO_MANY):
        red("KV/Put", key=b"red/a")
    alive = red.stream("Lease/LeaseKeepAlive").send(ID=77).send(ID=lease)
    assert [next(alive).TTL, next(alive).TTL] == [0, 600]
    red("Lock/Unlock", key=lock)
    red("Election/Resign", leader=leader)
    red("Lease/LeaseRevoke", ID=lease)
    assert red("KV/Range", key=b"red/", range_end=b"red0", keys_only=True).count == 1


def test_refused_request_leaves_no_reference_cycles(server):
    """A flood of them would keep its bodies in memory, and then stall the worker for a collection."""

    def left():
        return sum(isinstance(each, RateLimited) for each in gc.get_objects())

    red = limited(server, write_bytes=1_000)
    red("KV/Put", key=b"red/a", value=bytes(500_000))
    gc.collect()
    before = left()
    gc.disable()
    try:
        with pytest.raises(Failed, match=TOO_MANY):
            red("KV/Put", key=b"red/a")
        wait_for(lambda: left() <= before, "the end of the refusal")
    finally:
        gc.enable()


def test_rate_limit_does_not_interrupt_a_paged_range(server):
    """The next range then pays for it."""
    red = limited(server, reads=1)
    server.put(*(b"red/%d" % number for number in range(300)))
    assert len(red("KV/Range", key=b"red/", range_end=b"red0").kvs) == 300
    with pytest.raises(Failed, match=TOO_MANY):
        red("KV/Range", key=b"red/", range_end=b"red0")


def test_call_over_the_rate_limit_is_delayed_instead_of_refused(server, monkeypatch):
    """etcd's clients would not retry a refusal. The call passes once the limit is raised, unless too many wait."""
    for name, number in (("WRITE_S_MAX", 3_600), ("PAUSE_S_MAX", 0.01)):
        monkeypatch.setattr(rate_limit_delay, name, number)
    red = limited(server, write_bytes=1_000)
    red("KV/Put", key=b"red/a", value=bytes(500_000))
    with patch.object(rate_limit_delay, "DELAYED_MAX", 0), pytest.raises(Failed, match=TOO_MANY):
        red("KV/Put", key=b"red/a")
    monkeypatch.setattr(rpc_dispatch, "delay", delayed := AsyncMock(wraps=rate_limit_delay.delay))
    with ThreadPoolExecutor() as pool:
        put = pool.submit(red, "KV/Put", key=b"red/a", value=b"late")
        wait_for(lambda: delayed.await_count > 1, "the delay")
        server.host.loop.run(Administration(server.store).limit("red", {"write_bytes": None}))
        put.result()
    assert red("KV/Range", key=b"red/a").kvs[0].version == 2


def test_watches_and_leases_count_towards_user_limits(server):
    """Watches of one range count singly, and a cancelled or refused one makes room."""
    red = limited(server, watches=2, leases=1)
    red("Lease/LeaseGrant", TTL=600)
    with pytest.raises(Failed, match=TOO_MANY):
        red("Lease/LeaseGrant", TTL=600)
    stream = red.stream("Watch/Watch")

    def create(key=b"red/a"):
        return next(stream.send(create_request={"key": key})).cancel_reason

    assert "permission denied" in create(b"blue/a")
    assert [create(), create(), create()] == ["", "", "etcdserver: too many requests"]
    assert next(stream.send(cancel_request={"watch_id": 0})).canceled
    assert create() == ""
    server.host.loop.run(Administration(server.store).limit("red", {"watches": 1}))
    ended = next(stream)
    assert (ended.watch_id, ended.cancel_reason) == (2, "etcdserver: too many requests")


def test_per_user_stream_limit_applies_across_new_connections(serve):
    """The first stream of a connection also counts towards its user's share. The refusal is no server error."""
    server = serve(access="names", streams_max=30)
    names, run = Administration(server.store), server.host.loop.run
    red, blue = (run(names.add(name, write=["*"]))["token"] for name in ("red", "blue"))
    watches = (server.grpc(token=red).responses("Watch/Watch", create_request={"key": b"a"}) for _ in range(28))
    assert all(next(next(watches)).created for _ in range(27))
    with pytest.raises(Failed, match=TOO_MANY):
        next(next(watches))
    assert server.worker.metrics["server_errors_total"] == 0
    assert server.grpc(token=blue)("KV/Put", key=b"b").header.revision
