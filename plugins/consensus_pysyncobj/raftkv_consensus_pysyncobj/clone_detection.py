"""Choose between two processes that run on copies of one data directory: the one at the member's address wins.

Messages to a member go only to its address, so a clone gets no entries and no votes. This module also rejects its
connections, and reports it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftkv_consensus_pysyncobj.dial_addresses import DialAddresses, is_dialable
from raftkv_consensus_pysyncobj.handshake import Hello
from raftkv_consensus_pysyncobj.peer_connection import CONNECTION_ERRORS, PeerError
from raftkv_consensus_pysyncobj.peer_transport import Link, PeerTransport
from raftkv_consensus_pysyncobj.rollback_detection import RollbackDetector
from raftkv_core.interfaces.consensus import Finding

__all__ = ["CloneDetector"]

FINDING_TTL_S: Final = 15.0
"""How long a clone is still reported after its last connection attempt."""
DIAL_BACK_TIMEOUT_S: Final = 1.5
"""The part of the handshake timeout spent dialling back a peer that advertises an unlisted address."""


class _Refusal(NamedTuple):
    node_id: str
    address: str
    """Where the member runs."""
    at: float
    is_repeated: bool
    """Whether the suspected clone connected again after the real member was found.

    A single connection may come from the member's previous process, just before it exited.
    """


class CloneDetector:
    """Detects and rejects connections from a second process that runs on a copy of a member's data directory."""

    def __init__(self, peers: PeerTransport, rollback: RollbackDetector, dial_addresses: DialAddresses) -> None:
        self._dial_addresses = dial_addresses
        self._rollback = rollback
        self._peers = peers
        self._now = peers.context.clock.monotonic
        self._refusals: dict[bytes, _Refusal] = {}

    async def check(self, hello: Hello, challenged_at: float) -> str:
        """Return the reason to reject a connecting peer as a second instance (clone) of a running member, or "".

        `hello` identifies the peer's process, and `challenged_at` is when its handshake began.
        """
        link = self._peers.links.get(hello.node_id)
        has_conflicting_log = (hello.node_id, hello.process) in self._rollback.suspects
        if link is not None and has_conflicting_log:
            # The handshake's log check will reject this process, so it only needs to be recorded for reporting.
            self._record_refusal(hello, link.addresses[0], challenged_at)
        if link is None or not link.connected:
            return await self._check_dial_back(hello)
        if link.reaches_other_process(hello):
            return await self._resolve_rival_processes(link, hello, challenged_at)
        return ""

    async def _resolve_rival_processes(self, link: Link, hello: Hello, challenged_at: float) -> str:
        """Return the reason to reject the sender of `hello` if another process responds at its address, or ""."""
        address, real_process = await self._locate(link.node_id, link.directory_id, link.addresses)
        if link.process != real_process:
            # The member has restarted, or is back at its address, so the link leads to the wrong process.
            link.reconnect()
        if real_process in (None, hello.process):
            return ""

        self._record_refusal(hello, address, challenged_at)
        return f"{hello.node_id} runs at {address}, and the caller is a clone of it; stop the clone"

    async def _check_dial_back(self, hello: Hello) -> str:
        """Return the reason to reject a peer that cannot be dialled back at its known address, or "".

        Its messages would be ignored anyway.
        """
        addresses = self._dial_addresses.candidates(hello.node_id, hello.address)
        if not self._peers.is_member(hello.node_id) or hello.address in addresses or not is_dialable(hello.address):
            return ""

        try:
            locating = self._locate(hello.node_id, hello.directory_id, addresses)
            _address, process = await self._peers.with_timeout(locating, DIAL_BACK_TIMEOUT_S)
        except PeerError:
            # A timeout proves nothing, because the member may only have a high latency.
            return ""

        if process == hello.process:
            return ""
        return (
            f"{hello.node_id} connected, but is unreachable at {addresses[0]}, where {hello.to} lists it; stop it "
            f"if it is a clone. If the member runs at {hello.address}, set that in cluster.members of every node"
        )

    async def is_own_address(self, address: str) -> bool:
        """Return whether connecting to `address` reaches this very process."""
        me = self._peers.context.identity
        _address, process = await self._locate(me.node_id, me.directory_id, [address])
        return bool(process) and process == self._peers.handshaker.process

    def _record_refusal(self, hello: Hello, address: str, challenged_at: float) -> None:
        self._forget_old()
        earlier = self._refusals.get(hello.process)
        is_repeated = earlier is not None and (earlier.is_repeated or earlier.at < challenged_at)
        self._refusals[hello.process] = _Refusal(hello.node_id, address, self._now(), is_repeated)

    async def _locate(self, node_id: str, directory_id: str, addresses: Sequence[str]) -> tuple[str, bytes | None]:
        """Return the first address at which the member responds, and the random id of its process.

        If the member responds nowhere, returns the first address and None.
        """
        for address in addresses:
            try:
                connection = await self._peers.connect(node_id, address, "ask")
            except (*CONNECTION_ERRORS, PeerError):
                continue
            connection.close()
            if connection.directory_id == directory_id:
                return address, connection.process
        return addresses[0], None

    def _forget_old(self) -> None:
        self._refusals = {key: each for key, each in self._refusals.items() if self._now() < each.at + FINDING_TTL_S}

    def findings(self) -> Iterator[Finding]:
        self._forget_old()
        cloned = {each.node_id: each.address for each in self._refusals.values() if each.is_repeated}
        for node_id, address in cloned.items():
            yield Finding(
                "cloned_member",
                "warning",
                f"refuses a second process that runs as {node_id}, on a copy of its data directory",
                f"Stop the copy. The member is the process at {address}; if it has moved, correct cluster.members",
            )
