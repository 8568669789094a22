"""The transport contract as a test suite: checks the guarantees of `raftkv_core/interfaces/transport.py` on any
transport, in the node's process or in its own.

In the plugin's tests, with pytest:

    from raftkv_testing.transport import Client, TransportContract
    from raftkv_transport_mine.plugin import MINE          # the TransportPlugin that is registered

    class MyClient(Client):                            # speaks the protocol: put, get, close, and optional methods
        ...

    class TestMine(TransportContract):
        plugin = MINE
        settings = {"bind": "127.0.0.1:{port}"}            # the table [transport.mine]; {port} is a free port
        claims = frozenset({"delete", "watch"})            # what the protocol offers beyond put and get

        def connect(self, address, *, credential):
            return MyClient(address)

The kit provides the store (the real state machine, in memory). It makes the store fail, wait and respond out of
order, and checks what clients receive. A process under test connects to it with
`raftkv_server.frontend.worker.connect()`, as it would to a node. Features that the protocol does not claim are not
tested. `tells_revisions`, `keys` and `own_operations` describe protocols that offer less or more than others.
Security settings need no claim: each one that the transport accepts is tested.
"""

from __future__ import annotations

from raftkv_testing.transport.connections import ConnectionsContract
from raftkv_testing.transport.failures import FailuresContract
from raftkv_testing.transport.kit import Served, TransportKit, needs
from raftkv_testing.transport.lifecycle import LifecycleContract
from raftkv_testing.transport.limits import LimitsContract
from raftkv_testing.transport.requests import BytesContract, ReadsContract
from raftkv_testing.transport.security import SecurityContract
from raftkv_testing.transport.watches import WatchesContract
from raftkv_testing.transport_client import Client, Event, Got, Operation, TransportClaim, open_socket

__all__ = [
    "Client",
    "Event",
    "Got",
    "Operation",
    "Served",
    "TransportClaim",
    "TransportContract",
    "TransportKit",
    "needs",
    "open_socket",
]


class TransportContract(
    # pytest runs the last base first, so the quick parts are last.
    LifecycleContract,
    SecurityContract,
    LimitsContract,
    ConnectionsContract,
    WatchesContract,
    FailuresContract,
    BytesContract,
    ReadsContract,
):
    """All parts of the contract. Set `plugin`, `settings` and `claims`, and implement `connect`."""
