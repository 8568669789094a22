"""Periodic keep-alives of different streams wait for each other."""

import pytest

from plugins.transport_etcd.tests.clients import Failed
from raftkv_server.auth import Administration
from raftkv_testing.waiting import wait_for
from tests.support.renewals import HeldWindow


@pytest.fixture
def window(monkeypatch):
    return HeldWindow(monkeypatch)


def start_renewing(client):
    """Grant a lease, and renew it once on a new stream. Return the lease and the stream."""
    lease = client("Lease/LeaseGrant", TTL=600).ID
    stream = client.stream("Lease/LeaseKeepAlive").send(ID=lease)
    assert next(stream).TTL == 600
    return lease, stream


def test_periodic_keepalives_share_a_command(server, window):
    """A lock does not wait for them, and neither does the first renewal of a lease."""
    programs = [start_renewing(server.grpc()) for _ in range(3)]
    server.call(window.advance_clock)
    for lease, stream in programs:
        stream.send(ID=lease)
    wait_for(lambda: window.wait_count == 3, "three waiting renewals")

    locker = server.grpc()
    locker("Lock/Lock", name=b"job", lease=start_renewing(locker)[0])

    commands_before = len(server.store.commands)
    server.call(window.release)
    assert [next(stream).TTL for _, stream in programs] == [600] * 3
    assert len(server.store.commands) == commands_before + 1


def test_failed_renewals_do_not_affect_another_user(serve, window):
    """Of the renewals that wait together, one is cancelled, one is refused, and one exceeds its user's rate limit."""
    server = serve(access="names")
    users, run = Administration(server.store), server.host.loop.run
    names = ("cancelled", "removed", "limited", "innocent")
    clients = {name: server.grpc(token=run(users.add(name, write=[f"{name}/*"]))["token"]) for name in names}
    programs = {name: start_renewing(client) for name, client in clients.items()}

    run(users.limit("limited", {"write_bytes": 1_000}))
    limited_lease, limited_stream = programs["limited"]
    clients["limited"]("KV/Put", key=b"limited/a", value=bytes(500_000))
    exempt_renewal_count = 3
    for _ in range(exempt_renewal_count):
        next(limited_stream.send(ID=limited_lease))

    server.call(window.advance_clock)
    for lease, stream in programs.values():
        stream.send(ID=lease)
    wait_for(lambda: window.wait_count == len(names), "the waiting renewals")
    server.clients.remove(clients["cancelled"])
    clients["cancelled"].close()
    run(users.remove("removed"))
    wait_for(lambda: server.call(server.in_use)["connections"] < len(names), "the disconnect")
    commands_before = len(server.store.commands)
    server.call(window.release)

    assert next(programs["innocent"][1]).TTL == 600
    with pytest.raises(Failed):
        next(programs["removed"][1])
    assert len(server.store.commands) == commands_before + 1
