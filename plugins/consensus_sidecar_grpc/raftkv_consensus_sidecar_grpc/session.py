"""One sidecar process and the calls to it, which end when the process does.

session = await Session.spawn(command, line, session_id=..., address=..., logger=...)
hello = await session.hello()
answer = await session.call(session.stub.ListMembers, pb.ListMembersRequest(timeout_ms=1_000), 1.0)
answer = await session.call_framed(pb.FRAME_READ_INDEX, request, pb.ReadIndexResponse, 1.0)
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

import grpc
from google.protobuf.message import Message

from raftkv_consensus_sidecar_grpc.binary import REMEDY
from raftkv_consensus_sidecar_grpc.frame_socket import MESSAGE_BYTES_MAX, CallFailed, FrameSocket
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.generated.consensus_pb2_grpc import RaftNodeStub
from raftkv_consensus_sidecar_grpc.process import Child, ExitStatus
from raftkv_consensus_sidecar_grpc.sidecar_config_writer import PROTOCOL
from raftkv_core.errors import ConfigError

__all__ = ["OPTIONS", "SESSION", "CallFailed", "NotStarted", "Session", "SidecarExited"]

OPTIONS: Final = (
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # A request that may have been sent must never be sent again.
    ("grpc.enable_retries", 0),
    # All traffic stays on this machine.
    ("grpc.enable_http_proxy", 0),
    # Each sidecar needs its own connection.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 20),
    ("grpc.min_reconnect_backoff_ms", 20),
    ("grpc.max_reconnect_backoff_ms", 200),
)

_NO_PROBES: Final = ("grpc.http2.bdp_probe", 0)
"""Disables gRPC's bandwidth probe, which would send a ping after each status."""

SESSION: Final = "raftkv-session"
"""Metadata of each gRPC call, in both directions: the session of the sidecar that it belongs to."""

DEADLINE_MARGIN_S: Final = 0.5
"""How much longer a call's deadline is than the timeout in its request, so that the sidecar's error arrives first."""
LAST_RESPONSE_S: Final = 0.5
"""Time to read a response that was sent before the process exited."""

PERMANENT_ERRNOS: Final = (
    errno.ENOENT,
    errno.ENOTDIR,
    errno.EACCES,
    errno.EPERM,
    errno.ENOEXEC,
    errno.ELIBBAD,
)
"""Errors for a program that is missing or cannot run here. Others, such as a lack of memory, may be temporary."""

T = TypeVar("T")
A = TypeVar("A")
M = TypeVar("M", bound=Message)


class NotStarted(CallFailed):
    """Error for a process that could not be created for now, for example for lack of memory."""


class SidecarExited(CallFailed):
    """Raised for calls to a sidecar process that has exited."""

    def __init__(self, exited: ExitStatus) -> None:
        super().__init__(str(exited))
        self.exit = exited


class Session:
    """One sidecar process, with its gRPC channel and its socket for frames."""

    def __init__(self, child: Child, frames: FrameSocket, session_id: str, address: str) -> None:
        self.child = child
        self._frames = frames
        self._metadata = ((SESSION, session_id),)
        self._channel = grpc.aio.insecure_channel(address, options=(*OPTIONS, _NO_PROBES))
        self.stub: Any = RaftNodeStub(self._channel)

    @classmethod
    async def spawn(
        cls,
        command: Sequence[str],
        line: bytes,
        *,
        handler: Callable[[int, bytes], Awaitable[Message]],
        session_id: str,
        address: str,
        logger: Any,
    ) -> Session:
        """Start a sidecar process with `command`, send it the configuration `line`, and return its session.

        `handler` serves the requests that the sidecar sends to the node. Raises NotStarted, or ConfigError if the
        program can never run.
        """
        frames = FrameSocket(handler)
        try:
            child = await Child.start(command, line, frames, logger)
        except OSError as error:
            if error.errno in PERMANENT_ERRNOS:
                raise ConfigError(f"the sidecar binary cannot be run: {error}. {REMEDY}") from error
            raise NotStarted(f"the sidecar could not be started: {error}") from error
        return cls(child, frames, session_id, address)

    @property
    def has_exited(self) -> bool:
        return self.child.ended.done()

    async def hello(self) -> pb.HelloResponse:
        """Wait until the sidecar serves, and check its protocol. Raises CallFailed or ConfigError."""
        response: pb.HelloResponse = await self.call(
            self.stub.Hello, pb.HelloRequest(protocol=PROTOCOL), None, wait_for_ready=True
        )
        if response.protocol != PROTOCOL:
            raise ConfigError(
                f"the sidecar {response.version} speaks protocol {response.protocol}, this node {PROTOCOL}: both "
                "must be from one release; in a source tree, run: make sidecar"
            )
        return response

    async def call_framed(self, kind: pb.Frame, request: Message, response_type: type[M], timeout_s: float) -> M:
        """Make an RPC over the frame socket, which is cheaper than gRPC (`call`). Used for per-batch calls."""
        try:
            return response_type.FromString(await self._frames.call(kind, request, timeout_s + DEADLINE_MARGIN_S))
        except CallFailed as error:
            # The socket has closed, so the process is exiting, and its exit status gives the reason.
            if error.code is None:
                await asyncio.wait((self.child.ended,), timeout=LAST_RESPONSE_S)
                if self.has_exited:
                    raise SidecarExited(self.child.ended.result()) from error
            raise

    async def call(
        self,
        method: Callable[..., Awaitable[A]],
        request: object,
        timeout_s: float | None,
        *,
        wait_for_ready: bool = False,
    ) -> A:
        """Make one gRPC call and return its response.

        `timeout_s` is the timeout in the request; None if it has none. Raises CallFailed.
        """
        deadline_s = None if timeout_s is None else timeout_s + DEADLINE_MARGIN_S
        call = asyncio.ensure_future(
            self._invoke(method, request, timeout=deadline_s, wait_for_ready=wait_for_ready or None)
        )
        return await self._await_call(call)

    async def _invoke(self, method: Callable[..., Awaitable[A]], request: object, **options: Any) -> A:
        return await method(request, metadata=self._metadata, **options)

    async def _await_call(self, call: asyncio.Future[T]) -> T:
        """Return a gRPC call's result. Raises CallFailed; SidecarExited if the sidecar process has exited."""
        process_exit = self.child.ended
        try:
            await asyncio.wait((call, process_exit), return_when=asyncio.FIRST_COMPLETED)
            if not call.done():
                # The process has exited, but may have sent its response just before.
                await asyncio.wait((call,), timeout=LAST_RESPONSE_S)
                if not call.done():
                    raise SidecarExited(process_exit.result())
            return call.result()
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                # The process may be exiting, and its exit status would explain more than gRPC's error.
                await asyncio.wait((process_exit,), timeout=LAST_RESPONSE_S)
            if process_exit.done():
                raise SidecarExited(process_exit.result()) from error
            raise CallFailed(error.details() or error.code().name, error.code()) from error
        finally:
            call.cancel()

    async def stream(self, method: Callable[..., Any], request: object) -> AsyncIterator[Any]:
        """Yield the responses of a server-streaming call. Raises CallFailed."""
        call = method(request, metadata=self._metadata)
        try:
            while (response := await self._await_call(asyncio.ensure_future(call.read()))) is not grpc.aio.EOF:
                yield response
        finally:
            call.cancel()

    async def close(self) -> None:
        """Close the connections after the sidecar has exited."""
        self._frames.close()
        await self._channel.close()
