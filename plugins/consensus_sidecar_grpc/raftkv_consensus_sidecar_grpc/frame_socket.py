"""The socket between node and sidecar, for calls made with every batch. proto/consensus.proto defines the frames.

    frames = FrameSocket(handler)                            # its other end is the sidecar's standard input
    message = await frames.call(pb.FRAME_READ_INDEX, pb.ReadIndexRequest(timeout_ms=1_000), 1.0)

A gRPC call would cost this process ten times as much.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from struct import Struct
from typing import Final, cast

import grpc
from google.protobuf.message import DecodeError, Message

from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_core.errors import RaftkvError

__all__ = ["MESSAGE_BYTES_MAX", "CallFailed", "FrameSocket"]

MESSAGE_BYTES_MAX: Final = 8 << 20
"""Largest message between node and sidecar, with gRPC too."""

_HEADER: Final = Struct(">IBI")
_LENGTH_BYTES: Final = 4
"""Size of the length field, which the length does not include."""
_HEADER_BYTES_IN_LENGTH: Final = _HEADER.size - _LENGTH_BYTES
_REQUEST_ID_COUNT: Final = 1 << 32

_NEVER: Final = inf
_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}


class CallFailed(RaftkvError):
    """A failed RPC between node and sidecar.

    `code` is gRPC's status; None if the sidecar exited. Unless `refused`, the call may have had effects.
    """

    def __init__(self, message: str, code: grpc.StatusCode | None = None) -> None:
        super().__init__(message)
        self.code = code

    @property
    def refused(self) -> bool:
        """Whether the sidecar did nothing and would refuse again. gRPC itself never produces these codes."""
        return self.code in (
            grpc.StatusCode.FAILED_PRECONDITION,
            grpc.StatusCode.INVALID_ARGUMENT,
            grpc.StatusCode.UNAUTHENTICATED,
        )


class FrameSocket(asyncio.Protocol):
    """The node's end of the framed request/response socket to the sidecar."""

    def __init__(self, handler: Callable[[int, bytes], Awaitable[Message]]) -> None:
        """`handler` serves each incoming request, given its kind and message. It may raise CallFailed with a code."""
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        """None before the connection is made and after it is closed."""
        self._received = bytearray()
        self._pending_responses: dict[int, asyncio.Future[bytes]] = {}
        self._deadlines: dict[int, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        """The deadline timer. All requests share it, as a timer for each would slow a lone request down."""
        self._timer_due = _NEVER
        self._last_request_id = 0
        self._handler_tasks: set[asyncio.Task[None]] = set()

    # ---------------------------------------------------------------- sending

    async def call(self, kind: pb.Frame, request: Message, timeout_s: float) -> bytes:
        """Send a request and return the response message. Raises CallFailed."""
        self._last_request_id = request_id = (self._last_request_id + 1) % _REQUEST_ID_COUNT
        response: asyncio.Future[bytes] = self._loop.create_future()
        self._pending_responses[request_id] = response
        self._deadlines[request_id] = deadline = self._loop.time() + timeout_s
        try:
            self._send(kind, request_id, request)
            if deadline < self._timer_due:
                self._set_timer(deadline)
            return await response
        finally:
            del self._pending_responses[request_id], self._deadlines[request_id]

    def _set_timer(self, due: float) -> None:
        """Reschedule the shared deadline timer; `_NEVER` stops it."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        self._timer = None if due == _NEVER else self._loop.call_at(due, self._fail_overdue)

    def _fail_overdue(self) -> None:
        """Fail the calls whose deadline has passed, and set the timer for the next deadline."""
        next_due = _NEVER
        for request_id, deadline in self._deadlines.items():
            if deadline <= self._timer_due:
                _fail_with_timeout(self._pending_responses[request_id])
            else:
                next_due = min(next_due, deadline)
        self._set_timer(next_due)

    def _send(self, kind: pb.Frame, request_id: int, message: Message) -> None:
        if self._transport is None:
            raise CallFailed("the sidecar closed the connection")
        data = message.SerializeToString()
        self._transport.write(_HEADER.pack(_HEADER_BYTES_IN_LENGTH + len(data), kind, request_id) + data)

    # ---------------------------------------------------------------- receiving

    def data_received(self, data: bytes) -> None:
        """Dispatch each complete length-prefixed frame, and buffer the rest for the next call.

        An invalid frame closes the socket, which makes the sidecar process exit and be restarted.
        """
        buffer = self._received
        buffer += data
        frame_start = 0
        while len(buffer) - frame_start >= _HEADER.size:
            length, kind, request_id = _HEADER.unpack_from(buffer, frame_start)
            payload_bytes = length - _HEADER_BYTES_IN_LENGTH
            if not 0 <= payload_bytes <= MESSAGE_BYTES_MAX:
                self.close()
                return

            payload_start = frame_start + _HEADER.size
            frame_end = payload_start + payload_bytes
            if frame_end > len(buffer):
                break

            try:
                self._dispatch(kind, request_id, bytes(memoryview(buffer)[payload_start:frame_end]))
            except DecodeError:
                self.close()
                return
            frame_start = frame_end

        del buffer[:frame_start]

    def _dispatch(self, kind: int, request_id: int, message: bytes) -> None:
        """Complete the call that a response belongs to, or serve a request in a new task."""
        if kind in (pb.FRAME_ANSWER, pb.FRAME_FAILURE):
            response = self._pending_responses.get(request_id)
            if response is None or response.done():
                # The caller has given up.
                return
            if kind == pb.FRAME_ANSWER:
                response.set_result(message)
            else:
                failure = pb.Failure.FromString(message)
                response.set_exception(CallFailed(failure.reason, _CODES.get(failure.code, grpc.StatusCode.UNKNOWN)))
            return

        task = self._loop.create_task(self._serve(kind, request_id, message))
        self._handler_tasks.add(task)
        task.add_done_callback(self._handler_tasks.discard)

    async def _serve(self, kind: int, request_id: int, message: bytes) -> None:
        """Run the handler for one request, and send its response or failure."""
        try:
            self._send(pb.FRAME_ANSWER, request_id, await self._handler(kind, message))
        except DecodeError:
            self.close()
        except CallFailed as error:
            # An error without a code means that the connection is already closed.
            if error.code is not None:
                self._send(pb.FRAME_FAILURE, request_id, pb.Failure(code=error.code.value[0], reason=str(error)))

    # ---------------------------------------------------------------- lifecycle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, _error: Exception | None) -> None:
        self.close()

    def send_configuration(self, line: bytes) -> None:
        """Send the sidecar its configuration, as one line that precedes all frames."""
        assert self._transport is not None
        self._transport.write(line)

    def close(self) -> None:
        """Close the socket, fail the calls that await a response, and cancel the handlers of incoming requests."""
        if self._transport is None:
            return
        self._transport.abort()
        self._transport = None
        self._set_timer(_NEVER)
        for response in self._pending_responses.values():
            if not response.done():
                response.set_exception(CallFailed("the sidecar closed the connection"))
        for task in self._handler_tasks:
            task.cancel()


def _fail_with_timeout(response: asyncio.Future[bytes]) -> None:
    if not response.done():
        response.set_exception(CallFailed("the request to the sidecar timed out", grpc.StatusCode.DEADLINE_EXCEEDED))
