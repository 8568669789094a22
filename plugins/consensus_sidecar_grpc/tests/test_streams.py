"""A stream is installed only once its end has arrived; after that, the sender may disconnect."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from raftkv_consensus_sidecar_grpc.fsm_service import FsmService
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.snapshot_transfer import CHUNK_BYTES_MAX, QUEUED_CHUNKS_MAX, install, parts

from raftkv_core.errors import StorageError, StreamInvalid
from raftkv_core.interfaces.consensus import Position

LABEL = Position(7, 2)


class Machine:
    """A machine that records streams and creates them."""

    def __init__(self, made: Sequence[bytes] = (), length_bytes: int = 0) -> None:
        self.came = b""
        self.broke_off: BaseException | None = None
        self.switching = asyncio.Event()
        self.may_switch = asyncio.Event()
        self.installed = False
        self.closed = False
        self.label, self.length_bytes = LABEL, length_bytes
        self.applied = self.durable = LABEL
        self.cluster_id = self.history_id = b""
        self._made = made

    async def restore(self, chunks: AsyncIterator[bytes]) -> Position:
        try:
            async for chunk in chunks:
                self.came += chunk
        except BaseException as error:
            self.broke_off = error
            raise
        self.switching.set()
        await self.may_switch.wait()
        self.installed = True
        return LABEL

    async def snapshot(self) -> Machine:
        return self

    async def chunks(self) -> AsyncIterator[bytes]:
        for chunk in self._made:
            yield chunk

    async def close(self) -> None:
        self.closed = True


def header(length_bytes: int) -> pb.RestoreRequest:
    return pb.RestoreRequest(header=pb.StreamHeader(length_bytes=length_bytes))


def chunk(data: bytes) -> pb.RestoreRequest:
    return pb.RestoreRequest(chunk=data)


async def sent(*requests: pb.RestoreRequest, ends: bool = True) -> AsyncIterator[pb.RestoreRequest]:
    for request in requests:
        yield request
    if not ends:
        await asyncio.Event().wait()


async def begun(machine: Any, requests: AsyncIterator[pb.RestoreRequest]) -> asyncio.Task[Position]:
    """Run the loop until nothing more happens by itself."""
    task = asyncio.ensure_future(install(machine, requests))
    await still()
    return task


async def still() -> None:
    for _ in range(50):
        await asyncio.sleep(0)


def test_disconnect_during_a_snapshot_fails_the_restore() -> None:
    """The stream must not look complete, as half a store is useless."""

    async def scenario() -> None:
        machine = Machine()
        task = await begun(machine, sent(header(10), chunk(b"12345"), ends=False))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert machine.came == b"12345"
        assert isinstance(machine.broke_off, StreamInvalid)
        assert not machine.installed

    asyncio.run(scenario())


def test_disconnect_after_a_complete_snapshot_does_not_cancel_the_restore() -> None:
    """The change to another store must not stop halfway."""

    async def scenario() -> None:
        machine = Machine()
        task = await begun(machine, sent(header(5), chunk(b"12345")))
        assert machine.switching.is_set()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        machine.may_switch.set()
        await asyncio.sleep(0)
        assert machine.installed

    asyncio.run(scenario())


def test_broken_link_raises_no_error_in_the_sender() -> None:
    """gRPC would log a traceback, which the doctor asks the user to report."""
    boundary = FsmService(Mock(), Mock())
    boundary._authorize = AsyncMock(return_value=Machine([b"data"], 4))  # type: ignore[method-assign]
    context = AsyncMock(**{"write.side_effect": grpc.aio.InternalError})
    asyncio.run(boundary.Snapshot(pb.SnapshotRequest(), context))
    context.write.assert_awaited_once()


def test_snapshots_are_installed_one_at_a_time() -> None:
    """An earlier sidecar may leave an installation that is still running. The next stream waits for it, and so does
    anything that needs the machine's position or closes storage."""

    async def scenario() -> None:
        boundary = FsmService(Mock(), Mock())
        first, second = Machine(), Machine()
        ended = asyncio.ensure_future(boundary._restore(first, sent(header(5), chunk(b"first"))))
        await still()
        ended.cancel()
        with pytest.raises(asyncio.CancelledError):
            await ended
        restoring = asyncio.ensure_future(boundary._restore(second, sent(header(6), chunk(b"second"))))
        closing = asyncio.ensure_future(boundary.close())
        await still()
        assert not second.came
        assert not closing.done()
        first.may_switch.set()
        await second.switching.wait()
        assert first.installed
        assert second.came == b"second"
        second.may_switch.set()
        await restoring
        await closing

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("requests", "said"),
    [
        ([], "does not begin with its header"),
        ([chunk(b"12345")], "does not begin with its header"),
        ([header(6), chunk(b"12345")], "was interrupted 1 bytes before its end"),
        ([header(4), chunk(b"12345")], "longer than its header says"),
        ([header(5), chunk(b"12345"), header(5)], "longer than its header says"),
    ],
)
def test_snapshot_must_match_its_announced_length(requests: list[pb.RestoreRequest], said: str) -> None:
    async def scenario() -> None:
        machine: Any = Machine()
        with pytest.raises(StreamInvalid, match=said):
            await install(machine, sent(*requests))
        assert isinstance(machine.broke_off, StreamInvalid)
        assert not machine.installed

    asyncio.run(scenario())


def test_state_machine_error_aborts_the_transfer() -> None:
    """This may happen long before the stream's end; the error has the machine's own reason."""

    class Refusing(Machine):
        async def restore(self, chunks: AsyncIterator[bytes]) -> Position:
            async for _chunk in chunks:
                raise StreamInvalid("its checksum is wrong")
            raise AssertionError

    async def scenario() -> None:
        machine: Any = Refusing()
        with pytest.raises(StreamInvalid, match="its checksum is wrong"):
            await install(machine, sent(header(100), *[chunk(b"12345")] * 20))

    asyncio.run(scenario())


@pytest.mark.long
def test_snapshot_is_sent_in_bounded_chunks() -> None:
    """The header has label and length; no message is larger than 1 MiB."""
    data = bytes(range(256)) * (3 * CHUNK_BYTES_MAX // 256)

    async def scenario() -> list[pb.SnapshotResponse]:
        machine: Any = Machine([data, b"end"], len(data) + 3)
        made = [part async for part in parts(machine)]
        assert machine.closed
        return made

    first, *rest = asyncio.run(scenario())
    assert (first.header.label.index, first.header.label.term) == LABEL
    assert first.header.length_bytes == len(data) + 3
    assert b"".join(part.chunk for part in rest) == data + b"end"
    assert max(len(part.chunk) for part in rest) == CHUNK_BYTES_MAX


@pytest.mark.parametrize("length_bytes", [4, 6])
def test_outgoing_snapshot_of_the_wrong_length_is_an_error(length_bytes: int) -> None:
    """HashiCorp Raft would accept the part that has arrived as complete."""

    async def scenario() -> None:
        machine: Any = Machine([b"12345"], length_bytes)
        with pytest.raises(StorageError, match="length differs from its header"):
            async for _part in parts(machine):
                pass
        assert machine.closed

    asyncio.run(scenario())


def test_restore_fails_if_the_snapshot_stream_ends_early_and_is_then_cancelled() -> None:
    """gRPC does both, one after the other, and the machine may be slow."""

    async def scenario() -> None:
        go_on = asyncio.Event()

        class Slow(Machine):
            async def restore(self, chunks: AsyncIterator[bytes]) -> Position:
                async def slowly() -> AsyncIterator[bytes]:
                    async for each in chunks:
                        yield each
                        await go_on.wait()

                return await super().restore(slowly())

        machine = Slow()
        task = await begun(machine, sent(header(100), *[chunk(b"12345")] * (1 + QUEUED_CHUNKS_MAX)))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        go_on.set()
        await still()
        assert isinstance(machine.broke_off, StreamInvalid)

    asyncio.run(scenario())
