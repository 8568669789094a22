"""The transport on a loop in this process, before the real state machine in memory."""

from __future__ import annotations

import os
from contextlib import closing, contextmanager

from raftkv_transport_etcd.plugin import ETCD, EtcdSettings
from raftkv_transport_etcd.services.methods import methods_of
from raftkv_transport_etcd.serving.transport import EtcdTransport

from plugins.transport_etcd.tests.clients import Grpc, Json
from raftkv_core.addresses import Address
from raftkv_testing.ports import free_ports
from raftkv_testing.transport.runner import InProcessHost
from raftkv_testing.waiting import wait_for

METHODS = {each.path.rpartition(".")[2]: each for each in methods_of(None, None, EtcdSettings(), None)}
ROUTES = {name: each.routes.split()[0] for name, each in METHODS.items() if each.routes}
FACTS = {
    "commit_index": 8,
    "applied_index": 7,
    "findings": [],
    "digest": "00000000000000ff",
    "compacted_revision": 0,
    "leader_changes": 2,
    "durations": [{"of": "log_syncs", "buckets": [("0.001", 1), ("+Inf", 3)], "sum_s": 20.0}],
    "move": None,
    "pid": os.getpid(),
    "space": {"used_bytes": 1, "file_bytes": 4, "free_bytes": 9, "low": False},
}
"""What a node's status has beyond that of the kit's store."""


class Hosted(EtcdTransport):
    node_id = "node1"


class Server:
    def __init__(self, host):
        self.host, self.store, self.call = host, host.store, host.loop.call
        self.address = Address.parse(host.settings.bind)
        self.worker = host._transport._worker
        self.clients = []

    def keep(self, client):
        """Close it after the test."""
        self.clients.append(client)
        return client

    def hang_up(self):
        while self.clients:
            self.clients.pop().close()

    def grpc(self, **options):
        return self.keep(Grpc(self.address, **options))

    def json(self, **options):
        return self.keep(Json(self.address, ROUTES, **options))

    def put(self, *keys, value=b"v"):
        """Write directly to the store, one revision for each key."""
        self.call(lambda: [self.store.put(key, value) for key in keys])

    def apply(self, command):
        outcome = self.call(lambda: self.store.apply(command))
        assert not outcome.status, outcome
        return outcome

    def let_pass(self, seconds):
        """Check the deadlines now, and as if it were so much later."""

        def check():
            now = self.worker.loop.time()
            for then in (now, now + seconds):
                for connection in [*self.worker.connections]:
                    connection.expire(then)

        self.call(check)

    def in_use(self):
        """Return what clients hold in the worker; nothing once all have left."""
        worker = self.worker
        held = {
            "connections": len(worker.connections),
            "open": worker.open_count,
            "running": len(worker.running),
            "bodies": worker.bodies_bytes,
            "unread": worker.unread.held_bytes,
            "watches": worker.metrics["watches"],
        }
        return {name: count for name, count in held.items() if count}


@contextmanager
def serving(**options):
    """Serve, and check in the end that the clients' departure frees everything."""
    settings = EtcdSettings(bind=f"127.0.0.1:{free_ports(1)[0]}", **options)
    with closing(InProcessHost(Hosted, ETCD, settings)) as host:
        host.store.facts |= FACTS
        host.start()
        server = Server(host)
        try:
            yield server
        finally:
            server.hang_up()
        server.call(host.store.reset)
        wait_for(lambda: not server.in_use(), "the release of all that clients held")
        host.stop(1.0)
        assert (host.left(), host.misused) == ([], [])
