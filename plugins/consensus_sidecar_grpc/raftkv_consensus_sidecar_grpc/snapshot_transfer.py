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


async def parts(machine: Machine) -> AsyncIterator[pb.SnapshotResponse]:
    """Yield a snapshot's header, then exactly as many bytes as it announces. Raises StorageError."""
    snapshot = await machine.snapshot()
    try:
        label = position_to_proto(snapshot.label)
        left = snapshot.length_bytes
        yield pb.SnapshotResponse(header=pb.StreamHeader(label=label, length_bytes=left))
        async for chunk in snapshot.chunks():
            left -= len(chunk)
            if left < 0:
                break
            for start in range(0, len(chunk), CHUNK_BYTES_MAX):
                yield pb.SnapshotResponse(chunk=chunk[start : start + CHUNK_BYTES_MAX])

        if left:
            raise StorageError(f"the snapshot's length differs from its header by {-left:+} bytes")
    finally:
        await snapshot.close()


async def install(
    machine: Machine,
    requests: AsyncIterator[pb.RestoreRequest],
    on_started: Callable[[asyncio.Future[Position]], object] = lambda _installing: None,
) -> Position:
    """Install an incoming snapshot once it is complete. If it breaks off earlier, the store stays as it was.

    `on_started` receives the task that installs the snapshot. That task may outlive this call, and nothing else may
    be installed before it is done.

    Raises StreamInvalid, IdentityMismatch or StorageError.
    """
    chunks: asyncio.Queue[bytes | BaseException | None] = asyncio.Queue(QUEUED_CHUNKS_MAX)

    async def read_chunks() -> AsyncIterator[bytes]:
        while (chunk := await chunks.get()) is not None:
            if isinstance(chunk, BaseException):
                raise chunk
            yield chunk

    # A separate task: once the snapshot is complete, a lost client must not interrupt the switch to the new store.
    installing = asyncio.ensure_future(machine.restore(read_chunks()))
    installing.add_done_callback(lambda done: done.cancelled() or done.exception())  # mark the error as retrieved
    on_started(installing)
    try:
        left = await _read_header(requests)
        async for request in requests:
            left -= len(request.chunk)
            if left < 0 or request.WhichOneof("part") != "chunk":
                raise StreamInvalid("the snapshot is longer than its header says; send it again")
            await _put(chunks, request.chunk, installing)
        if left:
            raise StreamInvalid(f"the snapshot transfer was interrupted {left} bytes before its end; send it again")
        await _put(chunks, None, installing)
    except BaseException as error:
        failure = (
            StreamInvalid("the snapshot was interrupted") if isinstance(error, asyncio.CancelledError) else error
        )
        # Abort the installing task with the error. Empty the queue first, so that nothing here waits for a slot.
        while not chunks.empty():
            chunks.get_nowait()
        chunks.put_nowait(failure)
        await asyncio.wait((installing,))
        raise

    return await asyncio.shield(installing)


async def _read_header(requests: AsyncIterator[pb.RestoreRequest]) -> int:
    """Read the header and return the snapshot's length."""
    async for request in requests:
        if request.WhichOneof("part") == "header":
            return int(request.header.length_bytes)
        break
    raise StreamInvalid("the snapshot does not begin with its header")


async def _put(
    chunks: asyncio.Queue[bytes | BaseException | None],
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
