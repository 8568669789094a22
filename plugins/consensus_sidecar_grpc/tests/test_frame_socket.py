"""Frames between node and sidecar: each request gets its own answer, or the reason why there is none."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import grpc
import pytest
from google.protobuf.message import Message
from raftkv_consensus_sidecar_grpc.frame_socket import MESSAGE_BYTES_MAX, CallFailed, FrameSocket
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb

Answer = Callable[[int, bytes], Awaitable[Message]]


@asynccontextmanager
async def wire_to(other: asyncio.Protocol, answer: Answer | None = None) -> AsyncIterator[FrameSocket]:
    """Return one end of a socket; the caller plays the other."""

    async def nobody_asks(_kind: int, _message: bytes) -> Message:
        raise AssertionError

    loop = asyncio.get_running_loop()
    wire = FrameSocket(answer or nobody_asks)
    for protocol, end in zip((wire, other), socket.socketpair(), strict=True):
        await loop.create_unix_connection(lambda protocol=protocol: protocol, sock=end)  # type: ignore[misc]
    yield wire
    wire.close()


async def ask(wire: FrameSocket, number: int, timeout_s: float = 60.0) -> pb.ReadIndexResponse:
    request = pb.ReadIndexRequest(timeout_ms=number)
    return pb.ReadIndexResponse.FromString(await wire.call(pb.FRAME_READ_INDEX, request, timeout_s))


def test_concurrent_requests_get_their_own_responses() -> None:
    """The number, order and size of the requests do not matter."""
    asked: list[int] = []
    all_asked = asyncio.Event()

    async def answer(_kind: int, message: bytes) -> Message:
        number = pb.ReadIndexRequest.FromString(message).timeout_ms
        asked.append(number)
        if len(asked) == 20:
            all_asked.set()
        await all_asked.wait()
        return pb.ReadIndexResponse(index=number, reason="x" * (number * 50_000))

    async def scenario() -> None:
        async with wire_to(FrameSocket(answer)) as wire:
            answers = await asyncio.gather(*(ask(wire, number) for number in range(20)))
            assert [(each.index, len(each.reason)) for each in answers] == [(n, n * 50_000) for n in range(20)]

    asyncio.run(scenario())


def test_refusal_carries_its_code_and_reason() -> None:
    """Its code shows that nothing was done."""

    async def answer(_kind: int, _message: bytes) -> Message:
        raise CallFailed("a gap", grpc.StatusCode.FAILED_PRECONDITION)

    async def scenario() -> None:
        async with wire_to(FrameSocket(answer)) as wire:
            with pytest.raises(CallFailed, match="a gap") as failed:
                await ask(wire, 1)
            assert failed.value.refused

    asyncio.run(scenario())


def test_late_response_is_discarded() -> None:
    """The request fails at its deadline, and the next one gets its own answer."""
    late = asyncio.Event()

    async def answer(_kind: int, message: bytes) -> Message:
        number = pb.ReadIndexRequest.FromString(message).timeout_ms
        if number == 1:
            await late.wait()
        return pb.ReadIndexResponse(index=number)

    async def scenario() -> None:
        async with wire_to(FrameSocket(answer)) as wire:
            with pytest.raises(CallFailed, match="timed out") as failed:
                await ask(wire, 1, 0.01)
            assert not failed.value.refused
            late.set()
            assert [(await ask(wire, number)).index for number in (2, 3)] == [2, 3]

    asyncio.run(scenario())


def test_each_request_has_its_own_deadline() -> None:
    """They share one timer, which moves to an earlier deadline and then on to the next."""

    async def scenario() -> None:
        async with wire_to(asyncio.Protocol()) as wire:
            patient, *hasty = (asyncio.ensure_future(ask(wire, 1, timeout_s)) for timeout_s in (3_600, 0.02, 0.01))
            for request in hasty:
                with pytest.raises(CallFailed, match="timed out"):
                    await asyncio.wait_for(request, 60.0)
            assert not patient.done()
            patient.cancel()

    asyncio.run(scenario())


class Stranger(asyncio.Protocol):
    """Answers everything with these bytes, or disconnects."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.hung_up = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, _data: bytes) -> None:
        if self._data:
            self._transport.write(self._data)
        else:
            self._transport.close()

    def connection_lost(self, _error: Exception | None) -> None:
        self.hung_up.set()


@pytest.mark.parametrize(
    "data",
    [b"", (4).to_bytes(4, "big") + bytes(5), (MESSAGE_BYTES_MAX + 6).to_bytes(4, "big") + bytes(5)],
    ids=["hangs up", "too short", "too long"],
)
def test_broken_socket_fails_pending_requests(data: bytes) -> None:
    """The other end may be gone or send an invalid frame; the outcome of the request is unknown."""

    async def scenario() -> None:
        stranger = Stranger(data)
        async with wire_to(stranger) as wire:
            for _ in range(2):  # once during a request, and once later
                with pytest.raises(CallFailed, match="closed the connection") as failed:
                    await ask(wire, 1)
                assert failed.value.code is None
            await asyncio.wait_for(stranger.hung_up.wait(), 60.0)

    asyncio.run(scenario())
