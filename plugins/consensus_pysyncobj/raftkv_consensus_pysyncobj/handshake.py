"""Handshake between members: identifies the other end, and checks that it belongs to this cluster.

    challenge ->   a nonce                            (from the listening side)
    <- hello       who I am, proof that I know the secret for that nonce, and a nonce of my own
    welcome ->     proof for the second nonce, or the reason for a refusal

Each of the three is a few hundred bytes, and nothing else is read before they are complete. The hello also says
whether the connection is for a snapshot. With TLS, all three are sent inside it.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, Literal

import msgspec

from raftkv_consensus_pysyncobj.messages import Mark
from raftkv_consensus_pysyncobj.peer_connection import PeerConnection, PeerError
from raftkv_consensus_pysyncobj.rollback_detection import Introduction, RollbackDetector
from raftkv_core.interfaces.consensus import ConsensusContext
from raftkv_core.values import Finding

__all__ = ["Handshaker", "Hello", "Kind", "OtherDirectory", "OtherSecret", "lost_disk_message"]

PROTOCOL: Final = 1
PROTOCOL_NAME: Final = "raftkv-pysyncobj"
NONCE_BYTES: Final = 16
HANDSHAKE_BYTES_MAX: Final = 1_024
SECRETS_DIFFER: Final = "the secrets differ"
OTHER_DIRECTORY: Final = "a member with another data directory"

Kind = Literal["messages", "stream", "ask"]
"""Purpose of a connection. "ask" queries whether the node belongs to a cluster; nodes respond to that before they
start.
"""


class OtherDirectory(PeerError):
    """The other end has a member's id but another data directory: its disk was lost, and with it the votes and
    acknowledgements that the member had given."""


class OtherSecret(PeerError):
    """The peer rejected the cluster secret with which this node authenticated."""


def lost_disk_message(node_id: str) -> str:
    """Return the error message and remedy for a node that has a member's id but a different data directory."""
    return (
        f"{node_id} is {OTHER_DIRECTORY}. A node that lost its disk needs a new id: "
        "start it with another node.id (NODE_ID) and node.bootstrap = false, then "
        f"`raftkv members replace {node_id} NEW_ID` at another member. "
        "But keep its data if it was removed and added again: a member has missed that, and catches up only under "
        "another leader, so start all members"
    )


class Hello(msgspec.Struct, array_like=True, frozen=True):
    """The connecting node's part of the handshake."""

    protocol: int
    cluster: str
    cluster_id: str
    node_id: str
    address: str
    to: str
    """Id of the node that it wants to reach."""
    kind: Kind
    directory_id: str
    history_id: bytes
    nonce: bytes
    proof: bytes
    introduction: Introduction | None = None

    @property
    def process(self) -> bytes:
        return self.introduction.process if self.introduction else b""


class Welcome(msgspec.Struct, array_like=True, frozen=True):
    """The listening node's part of the handshake. `refused` gives the reason for a refusal, else it is empty."""

    refused: str
    directory_id: str
    proof: bytes
    introduction: Introduction | None = None
    """A rejection includes this, and a proof, only if one side lost committed entries (see rollback_detection.py)."""


_encode: Final = msgspec.msgpack.Encoder().encode
_HELLO: Final = msgspec.msgpack.Decoder(Hello)
_WELCOME: Final = msgspec.msgpack.Decoder(Welcome)
_NONCE: Final = msgspec.msgpack.Decoder(bytes)


@dataclass
class Handshaker:
    """Runs the mutual authentication handshake between members. With an empty `secret`, any peer can authenticate."""

    context: ConsensusContext
    secret: bytes
    directory_of: Callable[[str], str] = lambda _node_id: ""
    """Return the data directory id of a member, or "" if unknown."""
    history_id: Callable[[], bytes] = lambda: b""
    is_alone: Callable[[], bool] = lambda: False
    """Whether this node is the only member."""
    previous_secret: bytes = b""
    """If set, peers may authenticate with this secret instead, and the response then uses it too."""
    closed_reason: str = ""
    """If set, the reason for refusing every connection except those of kind "ask"."""
    contacted_by: str = ""
    """A member with cluster data that connected while `closed_reason` was set: it considers this node a member."""
    refusal: str = ""
    """Why the latest caller was refused; empty if it was admitted, or only called before this node had started."""
    rollback: RollbackDetector | None = None
    """The log rollback detector; None for trial connections."""
    check_clone: Callable[[Hello, float], Awaitable[str]] | None = None
    """Returns the reason to reject a peer as a clone; see `CloneDetector.check`."""
    process: bytes = b""
    """This process's id among peers: the nonce of its first handshake."""

    def _known_marks(self) -> dict[str, Mark]:
        return self.rollback.collect() if self.rollback else {}

    def _introduce(self, nonce: bytes, mark: Mark | None) -> Introduction | None:
        self.process = self.process or nonce
        return self.rollback.introduce(self.process, mark) if self.rollback else None

    def proof(self, *parts: bytes | str, previous: bool = False) -> bytes:
        """Return an HMAC of `parts` that proves knowledge of the cluster secret, or of the `previous` secret.

        The parts are encoded as a list, so that bytes cannot be shifted from one part into the next.
        """
        secret = self.previous_secret if previous else self.secret
        return hmac.digest(secret, _encode([PROTOCOL_NAME, PROTOCOL, *parts]), hashlib.sha256)

    async def initiate(
        self,
        connection: PeerConnection,
        node_id: str,
        kind: Kind,
        *,
        previous: bool = False,
        address: str | None = None,
    ) -> str:
        """Run the mutual authentication as the side that dialled `address`; return the peer's data directory id.

        `previous` selects the previous cluster secret. Raises PeerError.
        """
        challenge = _NONCE.decode(await connection.receive_bytes(HANDSHAKE_BYTES_MAX))
        nonce = self.context.random.randbytes(NONCE_BYTES)
        entry_peer_must_have = self._known_marks().get(node_id)
        hello = self._build_hello(node_id, kind, challenge, nonce, entry_peer_must_have, previous=previous)
        connection.send_bytes(_encode(hello))

        welcome = _WELCOME.decode(await connection.receive_bytes(HANDSHAKE_BYTES_MAX))
        self._authenticate_listener(welcome, hello, challenge, previous=previous)
        is_status_query = kind == "ask"
        if not is_status_query:
            self._check_listener_data(node_id, welcome, entry_peer_must_have, address)

        connection.process = welcome.introduction.process if welcome.introduction else b""
        return welcome.directory_id

    def _build_hello(
        self, node_id: str, kind: Kind, challenge: bytes, nonce: bytes, mark: Mark | None, *, previous: bool
    ) -> Hello:
        """Return this node's signed response to the `challenge` of the listener `node_id`."""
        me = self.context.identity
        epoch = self.history_id()
        proof = self.proof(
            "hello", challenge, nonce, me.node_id, node_id, kind, me.directory_id, epoch, previous=previous
        )
        sender = PROTOCOL, me.cluster_name, me.cluster_id, me.node_id, self.context.advertise
        return Hello(*sender, node_id, kind, me.directory_id, epoch, nonce, proof, self._introduce(nonce, mark))

    def _authenticate_listener(self, welcome: Welcome, hello: Hello, challenge: bytes, *, previous: bool) -> None:
        """Raise PeerError if the listener refused `hello`, or does not prove that it knows the cluster secret."""
        # A refusal with an introduction is about the Raft logs, and `_check_listener_data` handles it.
        if welcome.refused and welcome.introduction is None:
            error = OtherSecret if welcome.refused.startswith(SECRETS_DIFFER) else PeerError
            raise error(f"{hello.to} refused: {welcome.refused}")

        signed = hello.nonce, challenge, hello.to, hello.node_id, welcome.directory_id
        if not hmac.compare_digest(welcome.proof, self.proof("welcome", *signed, previous=previous)):
            raise PeerError(f"{hello.to} does not know the cluster's secret")

    def _check_listener_data(self, node_id: str, welcome: Welcome, mark: Mark | None, address: str | None) -> None:
        """Raise PeerError if the listener has lost its disk, or if either side has lost committed entries."""
        if self.has_other_directory(node_id, welcome.directory_id):
            raise OtherDirectory(lost_disk_message(node_id))
        if not self.rollback:
            return
        own_refusal = self.rollback.check_logs(node_id, welcome.directory_id, mark, welcome.introduction, address)
        refusal = own_refusal or welcome.refused
        if refusal:
            raise PeerError(f"{node_id} and this node failed their log consistency check: {refusal}")

    def has_other_directory(self, node_id: str, directory_id: str) -> bool:
        """Return whether a node's data directory differs from the one recorded for the member with its id."""
        known = self.directory_of(node_id)
        return bool(known and directory_id and known != directory_id)

    def findings(self, refusals: Mapping[str, str]) -> Iterator[Finding]:
        """Yield a warning for each peer that rejects this node because it expects another data directory for its id.

        `refusals` maps peer ids to handshake errors.
        """
        me = self.context.identity.node_id
        if self.directory_of(me) != self.context.identity.directory_id:
            # This node really has lost its disk, and was not added again.
            return

        for node_id, refusal in refusals.items():
            if f"refused: {me} is {OTHER_DIRECTORY}" in refusal:
                yield Finding(
                    "other_node",
                    "warning",
                    f"{node_id} is running, but expects {me} to have another data directory",
                    f"Keep all data. If {me} is on an old volume, give it its newest one. Otherwise {node_id} has "
                    f"missed that {me} was removed and added again: start all members, and let a third one lead",
                    "raftkv members transfer THIRD_ID",
                    member=node_id,
                )

    def _has_other_epoch(self, history_id: bytes) -> bool:
        """Return whether a peer's `history_id` shows that it belongs to a different Raft log (epoch) than this node.

        A cluster's only member must create its log id itself. Until it has, it refuses any peer that has an id.
        """
        mine = self.history_id()
        return bool(history_id) and (history_id != mine if mine else self.is_alone())

    async def accept(self, connection: PeerConnection) -> Hello:
        """Run the mutual authentication as the listening side: send a challenge, check the hello, send a welcome.

        Raises PeerError after sending the peer the reason for a refusal.
        """
        me = self.context.identity
        challenge = self.context.random.randbytes(NONCE_BYTES)
        # Read after the peer has described its log, these entries could be newer, and suggest a rollback.
        entries_peers_must_have = self._known_marks()
        challenged_at = self.context.clock.monotonic()
        connection.send_bytes(_encode(challenge))

        hello = _HELLO.decode(await connection.receive_bytes(HANDSHAKE_BYTES_MAX))
        uses_previous_secret = bool(self.previous_secret) and self._is_authentic(hello, challenge, previous=True)
        if uses_previous_secret or self._is_authentic(hello, challenge, previous=False):
            refusal = await self._admission_refusal(hello, challenged_at)
        else:
            refusal = f"{SECRETS_DIFFER}: use the same secret_file on every node"

        if refusal:
            welcome = Welcome(refusal, me.directory_id, proof=b"")
        else:
            required_entry = entries_peers_must_have.get(hello.node_id)
            welcome = self._check_log_and_sign(hello, challenge, required_entry, previous=uses_previous_secret)

        is_refused_as_closed = welcome.refused == self.closed_reason
        self.refusal = "" if is_refused_as_closed else welcome.refused
        connection.send_bytes(_encode(welcome))
        if welcome.refused:
            raise PeerError(f"{hello.node_id or 'a peer'} was refused: {welcome.refused}")
        return hello

    def _is_authentic(self, hello: Hello, challenge: bytes, *, previous: bool) -> bool:
        """Return whether `hello` was signed with the cluster secret, or with the `previous` secret."""
        signed = hello.nonce, hello.node_id, hello.to, hello.kind, hello.directory_id, hello.history_id
        return hmac.compare_digest(hello.proof, self.proof("hello", challenge, *signed, previous=previous))

    async def _admission_refusal(self, hello: Hello, challenged_at: float) -> str:
        """Return the reason to refuse an authenticated peer, or "" to admit it."""
        refusal = self._describe_mismatch(hello)
        is_status_query = hello.kind == "ask"
        if refusal or is_status_query:
            return refusal
        refusal = self._refusal_reason(hello)
        if not refusal and self.check_clone:
            return await self.check_clone(hello, challenged_at)
        return refusal

    def _check_log_and_sign(self, hello: Hello, challenge: bytes, mark: Mark | None, *, previous: bool) -> Welcome:
        """Return the signed welcome for an admitted peer. It is a refusal if either side has lost committed entries.

        Such a refusal still has the proof and the introduction, which the peer needs to check its own log.
        """
        me = self.context.identity
        signed = hello.nonce, challenge, me.node_id, hello.node_id, me.directory_id
        proof = self.proof("welcome", *signed, previous=previous)
        introduction = self._introduce(challenge, mark)
        refusal = ""
        if hello.kind != "ask" and self.rollback:
            refusal = self.rollback.check_logs(hello.node_id, hello.directory_id, mark, hello.introduction, None)
        return Welcome(refusal, me.directory_id, proof, introduction)

    def _describe_mismatch(self, hello: Hello) -> str:
        """Return how the peer expects another protocol, cluster or node than this one, or ""."""
        me = self.context.identity
        if hello.protocol != PROTOCOL:
            return f"expected peer protocol {PROTOCOL}, got {hello.protocol}: run one release on every node"
        if hello.cluster != me.cluster_name:
            return f"cluster mismatch: this is cluster {me.cluster_name!r}"
        if hello.cluster_id and me.cluster_id and hello.cluster_id != me.cluster_id:
            return f"cluster mismatch: this is cluster {me.cluster_id}"
        if hello.to != me.node_id:
            # Released peers match this text, so it must not change.
            return f"this is node {me.node_id}"
        return ""

    def _refusal_reason(self, hello: Hello) -> str:
        """Return why an authenticated peer may not send Raft messages or snapshots, or "" if it may."""
        is_starting_or_stopping = bool(self.closed_reason)
        if is_starting_or_stopping:
            peer_has_cluster_data = bool(hello.history_id)
            if peer_has_cluster_data:
                # An existing cluster knows this node, which therefore must not bootstrap a new one.
                self.contacted_by = hello.node_id
            return self.closed_reason
        if self._has_other_epoch(hello.history_id):
            return (
                f"this cluster's epoch is not {hello.history_id.hex()}: a cluster that was restored or recovered "
                "refuses nodes with older data; move the node's data directory aside, and start it with a new node.id"
            )
        if self.has_other_directory(hello.node_id, hello.directory_id):
            return lost_disk_message(hello.node_id)
        return ""
