"""The Lock and Election services, and how they meet RaftKV's own locks."""

import pytest
from raftkv_transport_etcd.services import locks_and_elections

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_core.values import LeaderState
from raftkv_server.locks import Claims, Held, HolderInfo
from raftkv_server.locks.layout import LISTED_MAX
from raftkv_testing.waiting import wait_for


@pytest.fixture(autouse=True)
def _leases(server):
    for lease in (1, 2, 3):
        server.apply(commands.lease_grant(lease, 60_000))


def wait(server, etcd, lease, method="Lock/Lock", name=b"locks/x", **more):
    """Begin a call, and return it once it waits for the lock."""
    server.call(server.store.reset)
    stream = etcd.stream(method).send(name=name, lease=lease, **more, end=True)
    wait_for(lambda: "changes" in dict(server.store.asked) and server.store.record(name + b"/%x" % lease), "a waiter")
    return stream


def test_a_lock_goes_to_its_waiters_in_order(server, etcd):
    """The next waiter gets the lock after an unlock, or when the holder's lease ends."""
    first = etcd("Lock/Lock", name=b"locks/x", lease=1)
    third, second = wait(server, etcd, 3), wait(server, etcd, 2)
    assert etcd("Lock/Lock", name=b"locks/x", lease=1).key == first.key == b"locks/x/1"
    released = etcd("Lock/Unlock", key=first.key).header.revision
    assert next(third).header.revision == released
    revoked = etcd("Lease/LeaseRevoke", ID=3).header.revision
    assert next(second).header.revision == revoked


def test_long_queue_is_served_in_order_without_reading_it(server, etcd):
    """The queue is longer than what a put lists, and its keys sort in the reverse order of their arrival."""
    first, *others = range(0xFF, 0xFF - 2 * LISTED_MAX, -1)
    for lease in (first, *others):
        server.apply(commands.lease_grant(lease, 60_000))
    key = etcd("Lock/Lock", name=b"locks/x", lease=first).key
    waiters = [wait(server, etcd, lease) for lease in others]
    assert etcd("Election/Leader", name=b"locks/x").kv.key == key

    server.call(server.store.reset)
    for waiter in waiters:
        released = etcd("Lock/Unlock", key=key).header.revision
        granted = next(waiter)
        assert granted.header.revision == released
        key = granted.key
    assert "range" not in dict(server.store.asked)


def test_waiter_at_a_node_that_is_cut_off_gets_an_error(server, etcd, monkeypatch):
    """That node would never see the release, so the client must try another."""
    monkeypatch.setattr(locks_and_elections, "NODE_CHECK_INTERVAL_S", 0.01)
    etcd("Lock/Lock", name=b"locks/x", lease=1)
    waiting = wait(server, etcd, 2)
    server.call(lambda: server.store.leader_monitor().update(LeaderState.CUT_OFF))
    with pytest.raises(Failed, match="no leader"):
        next(waiting)


def test_uncontended_lock_takes_one_write_and_no_read(server, etcd):
    """A read would wait for a quorum and for a storage commit."""
    server.call(server.store.reset)
    etcd("Lock/Lock", name=b"locks/x", lease=1)
    asked = [method for method, _options in server.store.asked]
    assert (asked.count("propose"), asked.count("range")) == (1, 0)


def test_election_leader_call_fails_if_the_candidate_keys_exceed_the_size_limit(server, etcd, monkeypatch):
    """Large claims need a second page. Beyond the limit the call fails, as the oldest claim may be missing."""
    for lease in (3, 2, 1):
        server.apply(commands.txn([], [commands.op_put(b"x/%d" % lease, bytes(600_000), lease=lease)]))
    assert etcd("Election/Leader", name=b"x").kv.key == b"x/3"
    monkeypatch.setattr(locks_and_elections, "WIDE_BYTES_MAX", 1 << 20)
    with pytest.raises(Failed, match="too many requests"):
        etcd("Election/Leader", name=b"x")


def test_etcd_locks_and_native_locks_exclude_each_other(server, etcd):
    """Each kind of lock blocks the other."""
    ours, run = Claims(server.store, b"locks"), server.host.loop.run
    claim = run(ours.claim("x", HolderInfo(), ttl_ms=60_000))
    waiting = wait(server, etcd, 1)
    run(ours.release("x", claim.lease))
    assert next(waiting).header.revision == server.store.revision
    with pytest.raises(Held):
        run(ours.claim("x", HolderInfo(), ttl_ms=60_000))


def test_cancelled_waiter_leaves_the_queue(server, etcd):
    """The waiter behind it keeps waiting until the holder unlocks."""
    etcd("Lock/Lock", name=b"locks/x", lease=1)
    leaving, staying = wait(server, etcd, 2), wait(server, etcd, 3)
    leaving.cancel()
    wait_for(lambda: server.store.record(b"locks/x/2") is None, "the removal of the claim")
    released = etcd("Lock/Unlock", key=b"locks/x/1").header.revision
    assert next(staying).header.revision == released


def test_retried_lock_call_gets_the_lock_after_the_original_call_is_cancelled(server, etcd):
    """Cancelling the first call does not remove the claim that its retry depends on."""
    etcd("Lock/Lock", name=b"locks/x", lease=1)
    first, again = wait(server, etcd, 2), wait(server, etcd, 2)
    wait_for(lambda: server.store.record(b"locks/x/2").version == 2, "the second put")
    first.cancel()
    wait_for(lambda: len(server.worker.running) == 1, "the end of the first call")
    etcd("Lock/Unlock", key=b"locks/x/1")
    assert next(again).key == b"locks/x/2"


def test_waiter_with_a_revoked_lease_does_not_get_the_lock(server, etcd):
    """A lease that never existed is refused, and a client without one gets one."""
    etcd("Lock/Lock", name=b"locks/x", lease=1)
    waiting = wait(server, etcd, 2)
    for lease in (2, 1):
        etcd("Lease/LeaseRevoke", ID=lease)
    with pytest.raises(Failed, match="session is expired"):
        next(waiting)
    with pytest.raises(Failed, match="requested lease not found"):
        etcd("Lock/Lock", name=b"locks/x", lease=2)
    lease = server.store.record(etcd("Lock/Lock", name=b"locks/x").key).lease
    assert etcd("Lease/LeaseTimeToLive", ID=lease).grantedTTL == 60


def test_shutdown_does_not_wait_for_lock_waiters(server, etcd):
    """The waiter is told to retry, and leaves no claim."""
    etcd("Lock/Lock", name=b"locks/x", lease=1)
    waiting = wait(server, etcd, 2)
    server.host.stop(3_600.0)
    with pytest.raises(Failed, match="14: raftkv: the node is stopping"):
        next(waiting)
    assert server.store.record(b"locks/x/2") is None


def test_election_observers_see_each_leader_until_resignation(server, etcd):
    """Observers see each leader and each of its values, but no waiting candidates."""
    with pytest.raises(Failed, match="election: no leader"):
        etcd("Election/Leader", name=b"e")
    first = etcd("Election/Campaign", name=b"e", lease=2, value=b"one").leader
    observed = etcd.responses("Election/Observe", name=b"e")
    assert next(observed).kv.value == b"one"
    second = wait(server, etcd, 1, "Election/Campaign", b"e", value=b"three")
    etcd("Election/Proclaim", leader=first, value=b"two")
    assert etcd("Election/Leader", name=b"e").kv.value == b"two"
    etcd("Election/Resign", leader=first)
    assert (next(second).leader.key, next(observed).kv.value, next(observed).kv.value) == (b"e/1", b"two", b"three")
    with pytest.raises(Failed, match="election: not leader"):
        etcd("Election/Proclaim", leader=first, value=b"late")
    with pytest.raises(Failed, match='"leader" must be'):
        etcd("Election/Proclaim", leader={"key": b"e/2"}, value=b"forged")
