"""The RPC service that the node offers its sidecar: applies entries, and sends and installs snapshots.

No entry is ever left out: after a failed call, the sidecar continues from the position that the node reports. The
node refuses only requests that can never succeed, as the sidecar gives up after a refusal.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

import grpc

from raftkv_consensus_sidecar_grpc.apply_batching import ApplyBatcher
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.generated.consensus_pb2_grpc import (
    StateMachineServicer,
    add_StateMachineServicer_to_server,
)
from raftkv_consensus_sidecar_grpc.legacy_api import Tokens, propose
from raftkv_consensus_sidecar_grpc.proto_conversion import entries_of, node_state
from raftkv_consensus_sidecar_grpc.session import OPTIONS, SESSION, CallFailed
from raftkv_consensus_sidecar_grpc.sidecar_config_writer import PROTOCOL
from raftkv_consensus_sidecar_grpc.snapshot_transfer import install, parts
from raftkv_core.errors import ConfigError, IdentityMismatch, RaftkvError, StreamInvalid
from raftkv_core.interfaces.consensus import ConsensusContext, Entry, EntryKind, Machine, Position

__all__ = ["FsmService"]

GRACE_S: Final = 0.5
"""Time for running calls to finish when the server stops."""
STARTING: Final = "the node is starting"

Context = grpc.aio.ServicerContext[Any, Any]
T = TypeVar("T")


class _Refused(CallFailed):
    """Error for a call that would fail again if it were repeated."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, grpc.StatusCode.FAILED_PRECONDITION)


class FsmService(StateMachineServicer):
    """Exposes the node's state machine to one sidecar at a time, identified by its session id."""

    def __init__(
        self, context: ConsensusContext, applied: Callable[[Sequence[Entry]], None], token_file: str = ""
    ) -> None:
        """Prepare the RPC service that the sidecar calls; `listen` starts it.

        `applied` is called with the entries just applied. `token_file` holds the tokens that the legacy `Apply` RPC
        requires.
        """
        self._context = context
        self._on_applied = applied
        self._tokens = Tokens(token_file) if token_file else None
        self.machine: Machine | None = None
        """The state machine; None while the node starts, and after it has stopped."""
        self._server: grpc.aio.Server | None = None
        self._apply_lock = asyncio.Lock()
        self.batcher = ApplyBatcher()
        self._installing: asyncio.Future[Position] | None = None
        self.session_id = ""
        """Session of the current sidecar; calls from earlier ones are refused."""
        self.batches = 0
        """Number of apply requests with new entries since startup."""
        self.restores = 0
        """Snapshots installed since the start."""

    # ---------------------------------------------------------------- lifecycle

    async def listen(self, address: str) -> None:
        """Start the server. Raises ConfigError if the address cannot be used."""
        server = grpc.aio.server(options=(*OPTIONS, ("grpc.so_reuseport", 0)))
        add_StateMachineServicer_to_server(self, server)
        try:
            server.add_insecure_port(address)
        except RuntimeError as error:
            raise ConfigError(
                f"the node cannot listen for its sidecar at {address}: {error}; choose another address with "
                "[consensus.sidecar] node_bind, or turn tcp off"
            ) from error

        await server.start()
        self._server = server

    async def close(self) -> None:
        """Stop the server. When this returns, nothing is passed to the state machine any more."""
        self.session_id = ""
        if self._server is not None:
            await self._server.stop(GRACE_S)
        await self.wait_for_install()

    async def wait_for_install(self) -> None:
        """Wait until no snapshot is being installed, so that the state machine's position and storage are stable."""
        while self._installing is not None and not self._installing.done():
            await asyncio.wait((self._installing,))

    def _set_installing(self, installing: asyncio.Future[Position]) -> None:
        self._installing = installing

    # ---------------------------------------------------------------- calls

    async def Handshake(self, request: pb.HandshakeRequest, context: Context) -> pb.NodeState:
        async def handshake(machine: Machine) -> pb.NodeState:
            if request.protocol != PROTOCOL:
                raise _Refused(f"sidecar uses protocol {request.protocol}, expected {PROTOCOL}; run `make sidecar`")
            return node_state(machine)

        return await self._serve(context, handshake)

    async def handle_frame(self, kind: int, message: bytes) -> pb.NodeState:
        """Apply the committed entries in a request from the sidecar, and return the store's new position.

        `kind` and `message` are the type and payload of a frame (see frame_socket.py). Raises CallFailed.
        """
        if kind != pb.FRAME_APPLY_ENTRIES:
            raise CallFailed(f"unexpected sidecar message type {kind}", grpc.StatusCode.INVALID_ARGUMENT)
        machine = self.machine
        if machine is None:
            raise CallFailed(STARTING, grpc.StatusCode.UNAVAILABLE)

        request = pb.ApplyEntriesRequest.FromString(message)
        entries = entries_of(request.entries)
        state = await self._run_handler(machine, lambda machine: self._apply(machine, entries))
        if request.is_all:
            await self.batcher.pause_after(state.applied.index)
        return state

    async def MakeDurable(self, request: pb.MakeDurableRequest, context: Context) -> pb.NodeState:
        async def make(machine: Machine) -> pb.NodeState:
            if request.index > machine.applied.index:
                raise _Refused(f"log entry {request.index} is not applied yet; the last is {machine.applied.index}")
            await machine.make_durable(request.index)
            return node_state(machine)

        return await self._serve(context, make)

    async def Snapshot(self, _request: pb.SnapshotRequest, context: Context) -> None:
        """Stream a snapshot of the store to the sidecar, which sends it to a peer."""
        machine = await self._authorize(context)
        stream = parts(machine)
        try:
            async for part in stream:
                await context.write(part)
        except grpc.aio.InternalError:
            # The link to the member broke. The sidecar logs that, and retries.
            return
        except RaftkvError as error:
            self._context.logger.warning("failed to create snapshot for peer", reason=str(error))
            await context.abort(grpc.StatusCode.INTERNAL, str(error))
        finally:
            await stream.aclose()  # type: ignore[attr-defined]  # it is a generator

    async def Restore(self, requests: AsyncIterator[pb.RestoreRequest], context: Context) -> pb.NodeState:
        return await self._serve(context, lambda machine: self._restore(machine, requests))

    async def Describe(self, request: pb.DescribeRequest, context: Context) -> pb.Description:
        await self._authorize(context)
        if request.question and self._context.answer_member is not None:
            return pb.Description(data=await self._context.answer_member(request.question))
        return pb.Description(data=self._context.describe())

    async def Apply(self, command: pb.Command, context: Context) -> pb.ApplyResponse:
        """Propose a command in the legacy gRPC format, from the sidecar or a client.

        Any client may do that, so the call needs no session, but it may need a token. The sidecar forwards its
        caller's token.
        """
        if self._tokens is not None:
            refusal = self._tokens.refusal(context.invocation_metadata() or ())
            if refusal:
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, refusal)

        await self._require_machine(context)
        return await propose(self._context.propose, command, context.time_remaining())

    # ---------------------------------------------------------------- implementation of the calls

    async def _apply(self, machine: Machine, entries: Sequence[Entry]) -> pb.NodeState:
        """Apply the committed entries that the state machine lacks, once its write buffer has space."""
        # An earlier call that the sidecar abandoned may still be waiting for space.
        async with self._apply_lock:
            missing = _missing_entries(machine, entries)
            while missing and not machine.room:
                await machine.wait_for_room()
                missing = _missing_entries(machine, entries)

            is_closed = not self.session_id
            if missing and not is_closed:
                position_before = machine.applied
                for entry in missing:
                    if entry.kind == EntryKind.CONFIG:
                        machine.set_engine_state(entry.data, Position(entry.index, entry.term))
                previous_index = missing[0].index - 1
                machine.apply(previous_index, missing)
                has_failed = machine.applied == position_before
                if has_failed:
                    raise _Refused("the node has failed and is stopping; its log says why")
                self.batches += 1
                self._on_applied(missing)

            return node_state(machine)

    async def _restore(self, machine: Machine, requests: AsyncIterator[pb.RestoreRequest]) -> pb.NodeState:
        """Install a snapshot that the sidecar streams, and return the store's new position."""
        before = machine.applied
        try:
            # An earlier sidecar's snapshot may still be installing.
            await self.wait_for_install()
            position = await install(machine, requests, self._set_installing)
        except (StreamInvalid, IdentityMismatch) as error:
            self._context.logger.warning("failed to install snapshot", reason=str(error))
            raise _Refused(str(error)) from error
        if position != before:
            self.restores += 1
        return node_state(machine)

    # ---------------------------------------------------------------- shared by all calls

    async def _authorize(self, context: Context) -> Machine:
        """Return the state machine for a call from the current sidecar; abort the call otherwise."""
        sent = dict(context.invocation_metadata() or ()).get(SESSION)
        if not self.session_id or sent != self.session_id:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "wrong session id: not the current sidecar")
        return await self._require_machine(context)

    async def _require_machine(self, context: Context) -> Machine:
        machine = self.machine
        if machine is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, STARTING)
        return machine

    async def _serve(self, context: Context, work: Callable[[Machine], Awaitable[T]]) -> T:
        machine = await self._authorize(context)
        try:
            return await self._run_handler(machine, work)
        except CallFailed as failed:
            return await context.abort(failed.code or grpc.StatusCode.UNKNOWN, str(failed))

    async def _run_handler(self, machine: Machine, work: Callable[[Machine], Awaitable[T]]) -> T:
        """Run an RPC handler, converting its errors to CallFailed. An unexpected error also stops the node."""
        try:
            return await work(machine)
        except _Refused:
            raise
        except RaftkvError as error:
            self._context.logger.warning("a request from the sidecar failed", reason=str(error))
            raise CallFailed(str(error), grpc.StatusCode.INTERNAL) from error
        except Exception as error:
            # A bug. gRPC would swallow it, and the state machine may have stopped halfway through a change.
            self._context.logger.exception("internal error in a request from the sidecar; stopping the node")
            reason = f"the consensus engine failed on a request from the sidecar: {error!r}"
            machine.fatal(reason)
            raise CallFailed(reason, grpc.StatusCode.INTERNAL) from error


def _missing_entries(machine: Machine, entries: Sequence[Entry]) -> list[Entry]:
    """Return the Raft log entries that the state machine has not applied yet.

    Raises _Refused if they leave a gap, or contradict the last applied entry.
    """
    applied = machine.applied
    indexes = [entry.index for entry in entries]
    are_consecutive = indexes and indexes == list(range(indexes[0], indexes[0] + len(indexes)))
    if not are_consecutive:
        raise _Refused(f"Raft log entries {indexes} are not consecutive")
    if indexes[0] > applied.index + 1:
        raise _Refused(f"Raft log gap: got entry {indexes[0]}, but the last applied entry is {applied.index}")

    for entry in entries:
        if entry.index == applied.index and entry.term != applied.term:
            raise _Refused(
                f"entry {entry.index} has term {entry.term} in the Raft log but {applied.term} in the store: they "
                "have diverged"
            )

    return [entry for entry in entries if entry.index > applied.index]
