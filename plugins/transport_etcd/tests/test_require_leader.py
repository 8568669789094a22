"""Calls with `hasleader` fail with "no leader" if the node has none, and never otherwise: clients give up on it."""

import pytest
from raftkv_transport_etcd.calls import rpc_dispatch

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_core.errors import Unavailable, node_stopping
from raftkv_core.values import LeaderState
from raftkv_testing.waiting import wait_for

HAS_LEADER = "hasleader", "true"
NO_LEADER = "14: etcdserver: no leader"
CALLS = {
    "KV/Range": {"key": b"a", "serializable": True},
    "KV/Put": {"key": b"a"},
    "Watch/Watch": {"create_request": {"key": b"a"}},
    "Lease/LeaseKeepAlive": {"ID": 1},
    "Election/Observe": {"name": b"x"},
    "Lock/Lock": {"name": b"x", "lease": 1},
}


def set_state(server, state):
    server.call(lambda: server.store.set_leader_state(state))


@pytest.mark.parametrize("state", [LeaderState.ELECTION, LeaderState.CUT_OFF])
def test_require_leader_calls_are_refused_without_a_leader(server, etcd, state, monkeypatch):
    """The store is not asked, and calls without the metadata are served."""
    monkeypatch.setattr(rpc_dispatch, "ELECTION_WAIT_S", 0.0)
    set_state(server, state)
    for method, request in CALLS.items():
        with pytest.raises(Failed, match=NO_LEADER):
            next(etcd.stream(method, HAS_LEADER).send(**request, end=True))
    assert server.store.asked == []
    etcd("KV/Put", key=b"a")


def test_new_stream_waits_for_a_running_election_to_finish(server, etcd, monkeypatch):
    """The watches of a leader that stops move to a follower during the election that it causes."""

    class Election:
        @staticmethod
        async def sleep(_seconds):
            server.store.set_leader_state(LeaderState.PRESENT)

    monkeypatch.setattr(rpc_dispatch, "asyncio", Election)
    set_state(server, LeaderState.ELECTION)
    assert next(etcd.stream("Watch/Watch", HAS_LEADER).send(**CALLS["Watch/Watch"])).created


@pytest.mark.parametrize("error", [node_stopping(), Unavailable("the node did not answer in time; retry")], ids=str)
def test_node_shutdown_and_timeouts_are_not_reported_as_no_leader_errors(server, etcd, error):
    """Clients resume watches and keep-alives at another node after any other text."""
    server.store.error = error
    for method, request in CALLS.items():
        with pytest.raises(Failed, match=f"14: raftkv: {error}"):
            next(etcd.stream(method, HAS_LEADER).send(**request, end=True))


@pytest.mark.parametrize("method", ["Watch/Watch", "Lease/LeaseKeepAlive", "Election/Observe", "Lock/Lock"])
def test_waiting_calls_fail_with_no_leader_on_a_partitioned_node(server, etcd, method):
    """An election does not abort the waiting calls."""
    for lease in (1, 2):
        server.apply(commands.lease_grant(lease, 60_000))
    etcd("Lock/Lock", name=b"x", lease=2)
    call = etcd.stream(method, HAS_LEADER).send(**CALLS[method], end=method == "Lock/Lock")
    etcd.flush()
    wait_for(lambda: server.store.leader_monitor()._guards, "the wait")
    set_state(server, LeaderState.ELECTION)
    assert server.call(lambda: len(server.store.leader_monitor()._guards)) == 1
    set_state(server, LeaderState.CUT_OFF)
    with pytest.raises(Failed, match=NO_LEADER):
        list(call)
