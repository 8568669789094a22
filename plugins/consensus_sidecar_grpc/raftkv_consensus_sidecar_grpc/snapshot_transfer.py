"""Send a snapshot to another node's sidecar, and install a snapshot received from another node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.proto_conversion import position_to_proto
from raftkv_core.errors import StorageError, StreamInvalid
from raftkv_core.interfaces.consensus import Machine, Position

__all__ = ["install", "parts"]

CHUNK_BYTES_MAX: Final = 1 << 20
QUEUED_CHUNKS_MAX: Final = 4
"""Chunks received but not installed yet."""

_ChunkQueue = asyncio.Queue[bytes | BaseException | None]
"""A snapshot's chunks, followed by None at its end, or by the error that aborted it."""


async def parts(machine: Machine) -> AsyncIterator[pb.SnapshotResponse]:
    """Yield a snapshot of the state machine as gRPC messages: a header, then chunks of limited size.

    Raises StorageError if the data is shorter or longer than the header announced.
    """
    snapshot = await machine.snapshot()
    try:
        label = position_to_proto(snapshot.label)
        yield pb.SnapshotResponse(header=pb.StreamHeader(label=label, length_bytes=snapshot.length_bytes))
        read_bytes = 0
        async for chunk in snapshot.chunks():
            read_bytes += len(chunk)
            if read_bytes > snapshot.length_bytes:
                break
            for start in range(0, len(chunk), CHUNK_BYTES_MAX):
                yield pb.SnapshotResponse(chunk=chunk[start : start + CHUNK_BYTES_MAX])

        excess_bytes = read_bytes - snapshot.length_bytes
        if excess_bytes != 0:
            raise StorageError(f"the snapshot's length differs from its header by {excess_bytes:+} bytes")
    finally:
        await snapshot.close()


async def install(
    machine: Machine,
    requests: AsyncIterator[pb.RestoreRequest],
    on_started: Callable[[asyncio.Future[Position]], object] = lambda _installing: None,
) -> Position:
    """Install an incoming snapshot once it is complete. If it breaks off earlier, the store stays as it was.

    `on_started` receives the task that installs the snapshot. That task may outlive this call, and nothing else may
    be installed before it is done. Raises StreamInvalid, IdentityMismatch or StorageError.
    """
    chunks: _ChunkQueue = asyncio.Queue(QUEUED_CHUNKS_MAX)
    # In a separate task, the switch to the new store is not interrupted if the sender disconnects at the end.
    installing = asyncio.ensure_future(machine.restore(_read_queue(chunks)))
    installing.add_done_callback(_mark_error_retrieved)
    on_started(installing)
    try:
        await _receive_chunks(requests, chunks, installing)
    except BaseException as error:
        _abort_queue(chunks, error)
        await asyncio.wait((installing,))
        raise

    return await asyncio.shield(installing)


async def _read_queue(chunks: _ChunkQueue) -> AsyncIterator[bytes]:
    """Yield the queued chunks until the end marker, None. A queued exception is raised."""
    while (chunk := await chunks.get()) is not None:
        if isinstance(chunk, BaseException):
            raise chunk
        yield chunk


def _mark_error_retrieved(task: asyncio.Future[Position]) -> None:
    """Keep asyncio from logging the error of a task that nobody awaits any more."""
    if not task.cancelled():
        task.exception()


async def _receive_chunks(
    requests: AsyncIterator[pb.RestoreRequest], chunks: _ChunkQueue, installing: asyncio.Future[Position]
) -> None:
    """Queue a snapshot's chunks, then the end marker. Raises StreamInvalid if their length contradicts the header."""
    remaining_bytes = await _read_header(requests)
    async for request in requests:
        remaining_bytes -= len(request.chunk)
        if remaining_bytes < 0 or request.WhichOneof("part") != "chunk":
            raise StreamInvalid("the snapshot is longer than its header says; send it again")
        await _put(chunks, request.chunk, installing)
    if remaining_bytes:
        raise StreamInvalid(
            f"the snapshot transfer was interrupted {remaining_bytes} bytes before its end; send it again"
        )
    await _put(chunks, None, installing)


def _abort_queue(chunks: _ChunkQueue, error: BaseException) -> None:
    """Replace the queued chunks with an error for the queue's reader, without waiting for a free slot."""
    was_cancelled = isinstance(error, asyncio.CancelledError)
    while not chunks.empty():
        chunks.get_nowait()
    chunks.put_nowait(StreamInvalid("the snapshot was interrupted") if was_cancelled else error)


async def _read_header(requests: AsyncIterator[pb.RestoreRequest]) -> int:
    """Read the header and return the snapshot's length."""
    async for request in requests:
        if request.WhichOneof("part") == "header":
            return int(request.header.length_bytes)
        break
    raise StreamInvalid("the snapshot does not begin with its header")


async def _put(
    chunks: _ChunkQueue,
    chunk: bytes | BaseException | None,
    installing: asyncio.Future[Position],
) -> None:
    """Pass a chunk to the task that installs the snapshot. If that task has already finished, raise its error."""
    putting = asyncio.ensure_future(chunks.put(chunk))
    try:
        await asyncio.wait((putting, installing), return_when=asyncio.FIRST_COMPLETED)
    finally:
        putting.cancel()
    if not putting.done() or putting.cancelled():
        await asyncio.shield(installing)
        raise StreamInvalid("snapshot installation finished before all data was received")
