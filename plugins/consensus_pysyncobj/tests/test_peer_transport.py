"""Which peers are accepted, and what is read before that."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any
from unittest import mock

import msgspec
import pytest
import uvloop
from raftkv_consensus_pysyncobj.handshake import HANDSHAKE_BYTES_MAX, Handshaker, OtherDirectory, lost_disk_message
from raftkv_consensus_pysyncobj.messages import Append, Beat, Newer
from raftkv_consensus_pysyncobj.peer_connection import PeerConnection, PeerError
from raftkv_consensus_pysyncobj.rollback_detection import Introduction, RollbackDetector

from plugins.consensus_pysyncobj.tests.wire_rig import QUEUE_BYTES_MAX, SECRET, SILENCE_S, Rig
from raftkv_core.values import Position
from raftkv_server.node.engine_dependencies import SystemNetwork
from raftkv_testing.consensus.cluster import until
from raftkv_testing.simulation.virtual import run_virtual


def on_rig(*secrets: bytes) -> Callable[[Callable[[Rig], Awaitable[None]]], Callable[[], None]]:
    def make(work: Callable[[Rig], Awaitable[None]]) -> Callable[[], None]:
        async def run() -> None:
            rig = Rig(*secrets)
            await rig.wires[0].listen()
            try:
                await work(rig)
            finally:
                for connection in rig.opened:
                    connection.close()
                for wire in rig.wires:
                    wire.close()
                await asyncio.sleep(0.1)

        def test() -> None:
            run_virtual(run())

        test.__name__, test.__doc__ = work.__name__, work.__doc__
        return test

    return make


@on_rig(SECRET, SECRET)
async def test_member_with_the_secret_can_send_messages(rig: Rig) -> None:
    """A member that knows the secret can connect, and its messages arrive with its name."""
    rig.wires[1].link("node1", rig.address)
    await asyncio.sleep(0.1)
    assert rig.wires[1].send("node1", Beat(3, 4))
    await asyncio.sleep(0.1)
    assert rig.heard == [("node2", Beat(3, 4))]


@on_rig(SECRET, b"another secret, as long")
async def test_wrong_secret_is_refused(rig: Rig) -> None:
    """Both sides refuse, with the remedy, and nothing is sent."""
    link = rig.wires[1].link("node1", rig.address)
    await asyncio.sleep(0.2)
    assert not link.connected
    assert not rig.wires[1].send("node1", Beat(3, 4))
    assert "secret_file" in link.refusal
    assert any("secret_file" in line["reason"] for line in rig.lines if "reason" in line)


@on_rig(SECRET, SECRET)
async def test_connection_is_refused_if_the_peer_has_an_unexpected_node_id(rig: Rig) -> None:
    """A member does not connect to another node that now has its peer's address."""
    link = rig.wires[1].link("node3", rig.address)
    await asyncio.sleep(0.2)
    assert "refused: this is node node1" in link.refusal


@pytest.mark.parametrize("refuser", [0, 1], ids=["listener", "dialler"])
def test_no_connection_is_made_if_either_side_finds_a_log_rollback(refuser: int) -> None:
    """The other side's check passes: a member that has lost entries does not know it."""

    @on_rig(SECRET, SECRET)
    async def connect(rig: Rig) -> None:
        for side, wire in enumerate(rig.wires):
            detector = wire.handshaker.rollback = mock.Mock(RollbackDetector)
            detector.collect.return_value = {}
            detector.introduce.return_value = Introduction(b"process", True, Position(1, 1), None)
            detector.check_logs.return_value = "entries were lost" if side == refuser else ""
        with pytest.raises(PeerError, match="log consistency check: entries were lost"):
            await rig.wires[1].connect("node1", rig.address, "messages")

    connect()


@on_rig(SECRET, SECRET)
async def test_repeated_refusal_is_not_logged_each_time(rig: Rig) -> None:
    """A member that looks for the previous node at this address tries twice a second."""
    rig.wires[1].link("node3", rig.address)

    def said() -> int:
        return sum("this is node node1" in str(line.get("reason")) for line in rig.lines)

    await asyncio.sleep(8.0)
    assert said() == 1
    await asyncio.sleep(10.0)
    assert said() == 2


@on_rig(SECRET, SECRET)
async def test_replayed_handshake_is_refused(rig: Rig) -> None:
    """A recorded greeting that was accepted once is refused the second time."""
    member = await rig.raw()
    sent: list[bytes] = []

    def record(data: bytes) -> None:
        sent.append(data)
        PeerConnection.send_bytes(member, data)

    member.send_bytes = record  # type: ignore[method-assign]
    await rig.wires[1].handshaker.initiate(member, "node1", "messages")
    stranger = await rig.raw()
    await stranger.receive_bytes(HANDSHAKE_BYTES_MAX)
    stranger.send_bytes(sent[0])
    refused, _directory, *shown = msgspec.msgpack.decode(await stranger.receive_bytes(HANDSHAKE_BYTES_MAX))
    assert "the secrets differ" in refused
    assert shown == [b"", None], "neither a proof nor an introduction"


def test_handshake_proof_differs_if_the_same_bytes_are_split_into_different_fields() -> None:
    """A proof for one list of parts is not valid for another, wherever the borders are."""
    rig_proof = Handshaker(context=None, secret=SECRET).proof  # type: ignore[arg-type]
    assert rig_proof("hello", b"a\0b", "c") != rig_proof("hello", b"a", "b\0c")
    assert rig_proof("hello", b"a", "b") != rig_proof("welcome", b"a", "b")


@on_rig(SECRET, SECRET)
async def test_non_raft_server_at_a_peer_address_causes_a_connection_error(rig: Rig) -> None:
    """Another server at a member's address causes an ordinary connection error, for streams too."""

    async def accept(reader: Any, writer: Any) -> None:
        connection = PeerConnection(reader, writer)
        connection.send_bytes(b"\xff220 mail.example ready")
        await connection.until_closed()
        connection.close()

    await rig.wires[1].context.network.listen("127.0.0.1:9999", accept)
    with pytest.raises(PeerError, match="is not a RaftKV member"):
        await rig.wires[0].connect("node2", "127.0.0.1:9999", "stream")


@on_rig(SECRET, SECRET)
async def test_invalid_handshake_closes_the_connection(rig: Rig) -> None:
    """Garbage, a greeting that is too long, and silence end the connection before any message is read."""
    for sent in (b"\xff" * 100, msgspec.msgpack.encode([Beat(1, 1)])):
        connection = await rig.raw()
        await connection.receive_bytes(HANDSHAKE_BYTES_MAX)
        connection.send_bytes(sent)
        await connection.until_closed()
    connection = await rig.raw()
    await connection.receive_bytes(HANDSHAKE_BYTES_MAX)
    connection.send_bytes(bytes(HANDSHAKE_BYTES_MAX + 1))
    await connection.until_closed()
    silent = await rig.raw()
    await silent.receive_bytes(HANDSHAKE_BYTES_MAX)
    await silent.until_closed()
    assert rig.heard == []


@on_rig(SECRET, SECRET)
async def test_listener_without_the_secret_is_sent_no_messages(rig: Rig) -> None:
    """A node that answers in a member's place must also prove that it knows the secret."""

    async def accept(reader: Any, writer: Any) -> None:
        connection = PeerConnection(reader, writer)
        connection.send_bytes(msgspec.msgpack.encode(b"n" * 16))
        await connection.receive_bytes(HANDSHAKE_BYTES_MAX)
        connection.send_bytes(msgspec.msgpack.encode(["", "", b"p" * 32]))
        await connection.until_closed()
        connection.close()

    await rig.wires[1].context.network.listen("127.0.0.1:9999", accept)
    with pytest.raises(PeerError, match="does not know the cluster's secret"):
        await rig.wires[0].connect("node3", "127.0.0.1:9999", "messages")


@on_rig(SECRET)
async def test_cleanup_of_an_old_peer_connection_does_not_remove_its_replacement(rig: Rig) -> None:
    """This holds even if its cancellation was lost during an attempt that then fails, and the peer is not wanted any
    more."""
    wire = rig.wires[0]
    attempts: list[str] = []

    async def connect(_node_id: str, address: str, _kind: str) -> Any:
        attempts.append(address)
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0.1)
        raise ConnectionRefusedError

    wire.connect = connect  # type: ignore[method-assign]
    first = wire.link("node2", "127.0.0.1:1")
    await asyncio.sleep(0.01)
    second = wire.link("node2", "127.0.0.1:2")
    wire.is_wanted = lambda _node_id: False
    await asyncio.wait((first.task,))
    assert attempts == ["127.0.0.1:1", "127.0.0.1:2"]
    assert wire.links == {"node2": second}


@on_rig(SECRET, SECRET)
async def test_split_and_coalesced_frames_are_reassembled(rig: Rig) -> None:
    """Several frames may arrive at once, or one in parts: each is returned once it is complete."""
    reader = asyncio.StreamReader()
    connection = PeerConnection(reader, None)
    reader.feed_data(b"\0\0\0\1a\0\0\0\0\0\0\0\3bc")
    assert [await connection.receive_bytes(8), await connection.receive_bytes(8)] == [b"a", b""]
    waiting = asyncio.ensure_future(connection.receive_bytes(8))
    await asyncio.sleep(0.1)
    assert not waiting.done()
    reader.feed_data(b"d\0\0")
    assert await waiting == b"bcd"
    reader.feed_eof()
    with pytest.raises(asyncio.IncompleteReadError):
        await connection.receive_bytes(8)


@on_rig(SECRET, SECRET)
async def test_split_and_coalesced_messages_arrive_in_order(rig: Rig) -> None:
    """Each message is delivered once it is complete, and in order."""
    member = await rig.raw()
    await rig.wires[1].handshaker.initiate(member, "node1", "messages")
    frames = [msgspec.msgpack.encode([Beat(1, number)]) for number in range(4)]
    said = b"".join(len(frame).to_bytes(4, "big") + frame for frame in frames)
    for begin, end, whole in ((0, 3, 0), (3, 20, 1), (20, None, 4)):
        member.transport.write(said[begin:end])
        await asyncio.sleep(0.1)
        assert rig.heard == [("node2", Beat(1, number)) for number in range(whole)]


@on_rig(SECRET, SECRET)
async def test_peer_is_disconnected_if_its_directory_id_differs_from_the_recorded_one(rig: Rig) -> None:
    """A node with another data directory than the member with its id is disconnected."""
    here, there = rig.wires
    there.handshaker.context = replace(there.context, identity=replace(there.context.identity, directory_id="new"))
    there.link("node1", rig.address)
    await asyncio.sleep(0.1)
    there.send("node1", Beat(1, 1))
    await asyncio.sleep(0.1)
    here.check_directories()
    there.send("node1", Beat(1, 2))
    await asyncio.sleep(0.1)
    here.handshaker.directory_of = lambda _node_id: "old"
    here.check_directories()
    there.send("node1", Beat(1, 3))
    await asyncio.sleep(0.1)
    assert rig.heard == [("node2", Beat(1, 1)), ("node2", Beat(1, 2))]
    assert any("another data directory" in str(line.get("reason")) for line in rig.lines)


@on_rig(SECRET, SECRET)
async def test_node_that_lost_its_disk_does_not_blame_the_peer_that_refuses_it(rig: Rig) -> None:
    """Only a node whose directory is the recorded one reports that the peer expects another."""
    handshaker = rig.wires[0].handshaker
    refusals = {"node2": f"node2 refused: {lost_disk_message('node1')}"}
    handshaker.directory_of = lambda _node_id: handshaker.context.identity.directory_id
    assert [finding.member for finding in handshaker.findings(refusals)] == ["node2"]

    handshaker.directory_of = lambda _node_id: "the lost directory"
    assert not list(handshaker.findings(refusals))


@on_rig(SECRET, SECRET)
async def test_peer_is_checked_again_if_members_change_during_the_handshake(rig: Rig) -> None:
    """The members may change between the greeting and the first message, which is then ignored."""
    here, there = rig.wires
    there.handshaker.context = replace(there.context, identity=replace(there.context.identity, directory_id="new"))
    greeted = here.handshaker.accept

    async def receive(connection: PeerConnection) -> Any:
        hello = await greeted(connection)
        here.handshaker.directory_of = lambda _node_id: "old"
        here.check_directories()
        return hello

    here.handshaker.accept = receive  # type: ignore[method-assign]
    there.link("node1", rig.address)
    await asyncio.sleep(0.1)
    assert there.send("node1", Beat(1, 1))
    await asyncio.sleep(0.1)
    assert rig.heard == []
    assert any("another data directory" in str(line.get("reason")) for line in rig.lines)


@on_rig(SECRET, SECRET)
async def test_full_send_queue_causes_a_reconnect(rig: Rig) -> None:
    """The queue for it is limited; later messages go over a new connection."""
    link = rig.wires[1].link("node1", rig.address)
    await asyncio.sleep(0.1)
    assert link.connected
    rig.network.cut("node2", "node1")
    large = Append(1, 1, 0, 0, 0, [(1, 1, 0, bytes(QUEUE_BYTES_MAX // 4))])
    for _ in range(4):
        rig.wires[1].send("node1", large)
        await asyncio.sleep(0.01)
    assert not link.connected
    rig.network.heal()
    await asyncio.sleep(3.0)
    assert rig.wires[1].send("node1", Newer(7))
    await asyncio.sleep(0.1)
    assert rig.heard == [("node2", Newer(7))]


@on_rig(SECRET, SECRET)
async def test_both_ends_of_a_link_set_the_tcp_user_timeout(rig: Rig) -> None:
    """A side that only listens would keep dead connections until there is no room for others. Streams have their own
    signs of life."""
    watched: list[float] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PeerConnection, "set_user_timeout", lambda _connection, seconds: watched.append(seconds))
        rig.wires[1].link("node1", rig.address)
        await asyncio.sleep(0.1)
        assert watched == [SILENCE_S, SILENCE_S]
        rig.wires[0].on_snapshot = rig.stream_came
        rig.opened.append(await rig.wires[1].connect("node1", rig.address, "stream"))
        await asyncio.sleep(0.1)
    assert rig.heard == ["a stream of node2"]
    assert watched == [SILENCE_S, SILENCE_S]


@on_rig(SECRET)
async def test_lost_disk_error_is_reported_even_if_other_peer_addresses_are_unreachable(rig: Rig) -> None:
    """The error is reported even if nothing answers at the configured address."""
    [wire] = rig.wires

    async def connect(_node_id: str, address: str, _kind: str) -> PeerConnection:
        raise OtherDirectory("replace it") if address == "there:1" else ConnectionRefusedError

    wire.connect = connect  # type: ignore[assignment, method-assign]
    link = wire.link("node3", "here:1", "there:1", "nowhere:1")
    await until(lambda: link.refusal, lambda: "nobody says why it is not reached")
    assert (link.lost_disk, link.refusal) == (True, "replace it")


@pytest.mark.parametrize("address", ["node4..lan:8088", f"{'x' * 64}:8088", "node4"])
def test_malformed_peer_address_is_reported_without_stopping_the_node(address: str) -> None:
    """The peer stays unreachable, and the reason quotes the address."""

    async def refusal() -> str:
        rig = Rig(SECRET)
        [wire] = rig.wires
        wire.context = replace(wire.context, network=SystemNetwork())
        link = wire.link("node4", address)
        await until(lambda: link.refusal or link.task.done(), lambda: "nobody says why it is not reached")
        wire.close()
        assert rig.heard == []
        return link.refusal

    assert uvloop.run(refusal()).startswith(f"{address!r} is not a valid address")


def test_immediate_disconnect_raises_no_error() -> None:
    """A load balancer does this to check whether a port is open. It must raise nothing, as that would log a traceback
    each time. This uses a real socket, because uvloop's then refuse writes."""

    async def knock() -> list[Any]:
        [wire] = Rig(SECRET).wires
        came = asyncio.get_running_loop().create_future()

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            came.set_result(await asyncio.gather(wire._accept(reader, writer), return_exceptions=True))

        server = await SystemNetwork().listen("127.0.0.1:0", accept)
        prober = socket.create_connection(server.sockets[0].getsockname())  # type: ignore[attr-defined]
        prober.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        prober.close()
        ended = await came
        server.close()
        await server.wait_closed()
        return ended

    assert uvloop.run(knock()) == [None]


def test_kernel_closes_a_connection_to_a_silent_host() -> None:
    """This holds for idle and busy connections. It needs real sockets, as it cannot be simulated; the robustness
    tests cut real links."""

    async def options() -> tuple[int, int]:
        network, ended = SystemNetwork(), asyncio.Event()

        async def accept(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await ended.wait()
            writer.close()

        server = await network.listen("127.0.0.1:0", accept)
        port = server.sockets[0].getsockname()[1]  # type: ignore[attr-defined]
        reader, writer = await network.connect(f"127.0.0.1:{port}", 5.0)
        connection = PeerConnection(reader, writer)
        connection.set_user_timeout(SILENCE_S)
        its_socket = writer.get_extra_info("socket")
        found = (
            its_socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE),
            its_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT),
        )
        ended.set()
        connection.close()
        server.close()
        await server.wait_closed()
        return found

    assert uvloop.run(options()) == (1, 2_000)
