"""Frames between the processes of a node. An input is the peer's manner, then the bytes of a connection.

The manner's own bits choose who gets them: the node from a worker, a worker from the node, or the node from the
sidecar. The highest bit makes them one frame whose length is right.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import msgspec
from raftkv_consensus_sidecar_grpc.frame_socket import CallFailed, FrameSocket
from raftkv_consensus_sidecar_grpc.fsm_service import FsmService
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb

from raftkv_core import commands
from raftkv_core.errors import RequestError, Unavailable
from raftkv_core.values import ChangesPage, Outcome, Standing
from raftkv_server.ipc import calls, messages
from raftkv_server.ipc.client import NodeClient, _NodeProtocol
from raftkv_server.ipc.messages import NodeFrame, pack
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.simulation.virtual import run_virtual
from raftkv_testing.transport.fake_node import StandInNode
from tests.fuzz.peer import OWN_BITS_SHIFT, Peer

EXPECTED = {"node answered", "node refused", "worker got answers", "worker got errors", "sidecar answered"}
_ONE_FRAME = 128
_HELLO = messages.Hello(messages.PROTOCOL, "node1", 1, "0")
_WELCOME = messages.Welcome("node1", 1, "0")
_encode = msgspec.msgpack.encode


def run(data: bytes) -> str:
    if not data:
        return ""
    receive = (_node, _worker, _sidecar, _node)[data[0] >> OWN_BITS_SHIFT & 3]
    return run_virtual(receive(data[0], _framed(data[1:]) if data[0] & _ONE_FRAME else data[1:]))


async def _node(manner: int, data: bytes) -> str:
    store = MachineStore()
    store.set_up(a=b"1")
    server = StandInNode(store)._server
    server._shared_index = SimpleNamespace(place="", token=b"")
    object.__setattr__(server._services, "logger", _Logger())
    methods = server._services.calls._methods
    for name in methods.keys() - {"query"}:  # only decoded: the store in memory lacks the checks of a real one
        methods[name] = lambda **_arguments: asyncio.sleep(0)
    connection = server._accept()
    peer = Peer(connection)
    connection.data_received(_framed(_encode([_HELLO])))
    await asyncio.sleep(0)
    peer.received.clear()
    await peer.play(manner, data)
    assert not server.connections
    return "node answered" if peer.received else "node refused"


class _Logger:
    """Passes on the defects that the node logs."""

    def debug(self, *_event: Any, **_fields: Any) -> None:
        """Drop the line."""

    warning = debug

    def exception(self, event: str, **fields: Any) -> None:
        logging.exception("%s %s", event, fields)


async def _worker(manner: int, data: bytes) -> str:
    client = NodeClient(_no_socket, "node1", pending_max=10)
    protocol = _NodeProtocol(client)
    peer = Peer(protocol)
    protocol.data_received(_framed(_encode(NodeFrame(1, 1, 1, [_WELCOME]))))
    answers = asyncio.gather(
        client.barrier("linearizable", 1),
        client.call(calls.SealedCall(), 1),  # takes any result
        client.propose(commands.put(b"a", b"1"), timeout_s=1),
        return_exceptions=True,
    )
    await asyncio.sleep(0.01)
    await peer.play(manner, data)
    return "worker got answers" if _count_answers(await answers, RequestError) else "worker got errors"


def _no_socket() -> Any:
    raise Unavailable("this client has only the connection that it was given")


async def _sidecar(manner: int, data: bytes) -> str:
    boundary = SimpleNamespace(
        machine=object(), _run_handler=lambda _machine, _work: asyncio.sleep(0, pb.NodeState())
    )
    wire = FrameSocket(lambda kind, message: FsmService.handle_frame(boundary, kind, message))
    peer = Peer(wire)
    answers = asyncio.gather(wire.call(pb.FRAME_READ_INDEX, pb.ReadIndexRequest(), 1), return_exceptions=True)
    await asyncio.sleep(0)
    await peer.play(manner, data)
    return "sidecar answered" if _count_answers(await answers, CallFailed) else "sidecar failed"


def _count_answers(results: list[Any], allowed: type[Exception]) -> int:
    for result in results:
        if isinstance(result, BaseException) and not isinstance(result, allowed):
            raise result
    return sum(not isinstance(result, allowed) for result in results)


def _framed(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def seeds() -> Iterator[bytes]:
    for number, frames in enumerate((_to_node(), _to_worker(), _from_sidecar())):
        for frame in frames:
            yield bytes([number << OWN_BITS_SHIFT | _ONE_FRAME]) + frame
            yield bytes([number << OWN_BITS_SHIFT | 2]) + _framed(frame) * 2


def _to_node() -> Iterator[bytes]:
    put = commands.put(b"a", b"2")
    for message in (
        _HELLO,
        messages.Propose(1, 1_000, [put, commands.delete(b"a"), commands.compact(1)]),
        messages.BarrierRequest(1, 1_000, True),
        messages.Subscribe(True),
        messages.Watch([(b"a", None)], [(b"a", b"b")], True),
        messages.Awaited(2),
    ):
        yield _encode([message])
    yield _encode([messages.Call(1, 1_000, "backup", pack(())), messages.Credit(1, 10), messages.Cancel(1)])
    for method, arguments in {
        "get": calls.GetCall(b"a", "stale", 1, None, None),
        "get_rows": calls.GetRowsCall([b"a"], "lease"),
        "range": calls.RangeCall(b"a", None, "stale", None, None, None, 10, False, True, False, None),
        "changes": calls.ChangesCall(0, b"", None, 10),
        "query": calls.QueryCall(put),
        "status": calls.StatusCall(),
    }.items():
        yield _encode([messages.Call(1, 1_000, method, pack(arguments))])


def _to_worker() -> Iterator[bytes]:
    for message in (
        messages.Reached(1, 1),
        messages.Result(2, pack({"a": 1})),
        messages.Outcomes(3, [Outcome(0, 1)]),
        messages.from_error(1, 3, Unavailable("no leader")),
        messages.News(2),
        messages.Chunk(1, b"x", False),
        messages.Watching(1, 2),
        messages.Changed(2, []),
        messages.Applied((b"a", None), 1, ChangesPage([], 2)),
    ):
        yield _encode(NodeFrame(1, 1, 2, [message], Standing()))


def _from_sidecar() -> Iterator[bytes]:
    for kind, message in (
        (pb.FRAME_ANSWER, pb.NodeState()),
        (pb.FRAME_FAILURE, pb.Failure(code=14, reason="no leader")),
        (pb.FRAME_APPLY_ENTRIES, pb.ApplyEntriesRequest(entries=[pb.Entry(index=1, term=1, data=b"x")])),
    ):
        yield bytes([kind, 0, 0, 0, 1]) + message.SerializeToString()
