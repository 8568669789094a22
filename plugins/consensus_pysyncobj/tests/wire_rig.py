"""Two members' ends of the wire, for its tests and the fuzzer."""

from __future__ import annotations

from typing import Any

from raftkv_consensus_pysyncobj.peer_connection import PeerConnection
from raftkv_consensus_pysyncobj.peer_transport import PeerTransport

from raftkv_testing.simulation.context import Simulation

SECRET = b"a secret of the cluster"
SILENCE_S = 2.0
QUEUE_BYTES_MAX = 100_000


class Rig:
    """Two members, of which `node1` listens."""

    def __init__(self, *secrets: bytes) -> None:
        simulation = Simulation(1)
        nodes = simulation.add_nodes(len(secrets))
        self.heard: list[Any] = []
        self.lines: list[dict[str, Any]] = []
        self.wires = []
        for node, secret in zip(nodes.values(), secrets, strict=True):
            life = node.begin(members=simulation.members, on_fatal=self.heard.append)
            wire = PeerTransport(life.context, secret, silence_s=SILENCE_S, queue_bytes_max=QUEUE_BYTES_MAX)
            wire.on_message = lambda peer, message: self.heard.append((peer, message))
            self.wires.append(wire)
            self.lines = life.log_lines if node.node_id == "node1" else self.lines
        self.network = simulation.network
        self.address = nodes["node1"].member.address
        self.opened: list[PeerConnection] = []

    async def stream_came(self, peer: str, _connection: PeerConnection) -> None:
        self.heard.append(f"a stream of {peer}")

    async def raw(self) -> PeerConnection:
        """Connect to node1 as a stranger."""
        connection = PeerConnection(*await self.wires[1].context.network.connect(self.address, 1.0))
        self.opened.append(connection)
        return connection
