"""The simulated network, clock, disk thread and nodes behave as the real ones would at their worst."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from raftkv_core.errors import DataDirectoryError
from raftkv_core.interfaces.consensus import Entry, EntryKind, Position
from raftkv_testing.processes import Process, own_tasks
from raftkv_testing.simulation.clock import SimulatedClock
from raftkv_testing.simulation.context import SEGMENT_BYTES, Simulation, Stored
from raftkv_testing.simulation.executor import SimulatedThread
from raftkv_testing.simulation.network import HIGH_WATER_BYTES, Endpoint, SimulatedNetwork
from raftkv_testing.simulation.virtual import run_virtual

ADDRESS = "127.0.0.1:7002"


class Pair:
    """`here` connects to `there`, which records the data it receives."""

    def __init__(self) -> None:
        self.network = SimulatedNetwork(random.Random(1), delay_s=(0.01, 0.01))
        self.clock = SimulatedClock()
        self.here = self.network.endpoint("here")
        self.there = self.network.endpoint("there", self.clock)
        self.heard = bytearray()
        self.ended: list[str] = []
        self.writers: list[asyncio.StreamWriter] = []
        """The writers of the listening end."""
        self.kept: list[asyncio.StreamWriter] = []

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        try:
            while data := await reader.read(1 << 16):
                self.heard += data
            self.ended.append("eof")
        except OSError as error:
            self.ended.append(type(error).__name__)

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        await self.there.listen(ADDRESS, self.accept)
        reader, writer = await self.here.connect(ADDRESS, 1.0)
        self.kept.append(writer)
        return reader, writer


def run(work: Callable[[Pair], Coroutine[Any, Any, None]]) -> None:
    """Run `work` with two nodes, and end them afterwards."""

    async def whole() -> None:
        pair = Pair()
        await work(pair)
        pair.here.end()
        pair.there.end()

    run_virtual(whole(), limit_s=100.0)


def test_connection_delivers_data_in_order_before_eof() -> None:
    """A connection has latency and keeps the order, and closing it delivers the written data."""

    async def work(pair: Pair) -> None:
        _reader, writer = await pair.connect()
        for number in range(10):
            writer.write(b"%d" % number)
        await asyncio.sleep(0.009)
        assert pair.heard == b""
        writer.close()
        await writer.wait_closed()
        await asyncio.sleep(0.02)
        assert (bytes(pair.heard), pair.ended) == (b"0123456789", ["eof"])

    run(work)


def test_network_partition_holds_data_in_one_direction_until_it_heals() -> None:
    """Data on a cut link waits, as TCP would retransmit it; the other direction still works."""

    async def work(pair: Pair) -> None:
        reader, writer = await pair.connect()
        pair.network.cut("here", "there")
        writer.write(b"held")
        await asyncio.sleep(0.1)
        pair.writers[0].write(b"passes")
        assert await reader.read(100) == b"passes"
        assert pair.heard == b""
        with pytest.raises(asyncio.TimeoutError):
            await pair.here.connect(ADDRESS, 0.5)
        pair.network.heal()
        await asyncio.sleep(0.1)
        assert pair.heard == b"held"

    run(work)


@pytest.mark.parametrize("deliver", [True, False])
def test_connection_reset_reaches_both_ends_whether_or_not_pending_data_is_delivered(deliver: bool) -> None:
    """Both ends see a reset; data in flight either arrived first or is lost."""

    async def work(pair: Pair) -> None:
        reader, writer = await pair.connect()
        writer.write(b"request")
        pair.network.break_connections("here", "there", deliver=deliver)
        with pytest.raises(ConnectionResetError):
            await reader.read(1)
        await asyncio.sleep(0.1)
        assert pair.ended == ["ConnectionResetError"]
        assert bytes(pair.heard) == (b"request" if deliver else b"")
        assert writer.is_closing()

    run(work)


def test_network_can_deliver_a_request_and_drop_its_response() -> None:
    """The way back is cut, and then the connection breaks. This is how a client comes to send twice."""

    async def work(pair: Pair) -> None:
        reader, writer = await pair.connect()
        pair.network.cut("there", "here")
        writer.write(b"request")
        await asyncio.sleep(0.05)
        pair.writers[0].write(b"answer")
        pair.network.break_connections("here", deliver=True)
        assert pair.heard == b"request"
        with pytest.raises(ConnectionResetError):
            await reader.read(100)

    run(work)


def test_connect_without_a_listener_is_refused() -> None:
    """The error is one that a real network gives, and comes after the network's delay."""

    async def work(pair: Pair) -> None:
        with pytest.raises(ConnectionRefusedError):
            await pair.here.connect(ADDRESS, 1.0)
        _reader, writer = await pair.connect()
        pair.network.refuse("there")
        with pytest.raises(ConnectionRefusedError):
            await pair.here.connect(ADDRESS, 1.0)
        writer.write(b"still there")
        with pytest.raises(OSError, match="in use"):
            await pair.there.listen(ADDRESS, pair.accept)
        await asyncio.sleep(0.1)
        assert pair.heard == b"still there"

    run(work)


def test_a_writer_waits_for_a_slow_reader() -> None:
    """`drain` returns when the other end has taken enough; nothing is dropped."""

    async def work(pair: Pair) -> None:
        _reader, writer = await pair.connect()
        pair.clock.freeze()
        writer.write(bytes(2 * HIGH_WATER_BYTES))
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(writer.drain(), 1.0)
        pair.clock.thaw()
        await writer.drain()
        await asyncio.sleep(0.1)
        assert len(pair.heard) == 2 * HIGH_WATER_BYTES

    run(work)


def _again(pair: Pair) -> Endpoint:
    return pair.network.endpoint("there", pair.clock)


def test_process_kill_resets_connections_but_power_loss_does_not() -> None:
    """Peers notice a killed process at once, but a machine without power only when it is back."""

    async def work(pair: Pair) -> None:
        reader, _writer = await pair.connect()
        pair.there.end()
        with pytest.raises(ConnectionResetError):
            await reader.read(1)
        pair.there = _again(pair)
        reader, writer = await pair.connect()
        pair.there.end(silently=True)
        writer.write(b"anybody?")
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(reader.read(1), 10.0)
        with pytest.raises(asyncio.TimeoutError):
            await pair.here.connect(ADDRESS, 1.0)
        pair.there = _again(pair)
        writer.write(b"anybody?")
        with pytest.raises(ConnectionResetError):
            await reader.read(1)

    run(work)


def test_paused_node_runs_nothing_until_resumed() -> None:
    """Sleeps end late. CLOCK_MONOTONIC stops while the machine is suspended; CLOCK_BOOTTIME never does."""

    async def work() -> None:
        clock = SimulatedClock(ahead_s=100.0)
        assert clock.monotonic() == clock.boottime() == 100.0
        sleeping = asyncio.ensure_future(clock.sleep(1.0))
        await asyncio.sleep(0.5)
        clock.freeze()
        await asyncio.sleep(10.0)
        assert not sleeping.done()
        clock.thaw(suspended=True)
        await sleeping
        assert (clock.boottime(), clock.monotonic()) == (
            pytest.approx(110.5, abs=0.01),
            pytest.approx(100.5, abs=0.01),
        )

    run_virtual(work())


def test_simulated_node_keeps_synced_data() -> None:
    """Its log writes in simulated time, on a disk that may lose data, hang or fail at any moment."""

    async def work() -> None:
        simulation = Simulation(seed=3)
        node = simulation.add_nodes(1)["node1"]
        faults: list[str] = []

        def begin() -> Any:
            life = node.begin(members=simulation.members, on_fatal=faults.append)
            return life.context.open_log()

        log = begin()
        entry = Entry(1, 1, EntryKind.COMMAND, b"one")
        log.append([entry])
        await log.wait_flushed()
        node.executor.stalled = True
        log.append([Entry(2, 1, EntryKind.COMMAND, b"two")])
        await asyncio.sleep(1.0)
        assert log.synced_index == 1
        node.power_loss()
        log = begin()
        assert log.read(1, 100) == [entry]
        node.disk.crash_at = node.disk.calls + 1
        log.append([Entry(2, 1, EntryKind.COMMAND, b"two")])
        await asyncio.sleep(1.0)
        assert node.life is None
        log = begin()
        node.disk.fail("sync")
        log.append([Entry(log.last_index + 1, 1, EntryKind.COMMAND, b"three")])
        await asyncio.sleep(1.0)
        assert len(faults) == 1
        node.kill()

    run_virtual(work())


def test_node_refuses_a_gap_between_its_store_and_its_log() -> None:
    """The entries between the two are gone, so the node does not restart on them."""

    async def work() -> None:
        simulation = Simulation()
        node = simulation.add_nodes(1)["node1"]
        faults: list[str] = []
        life = node.begin(members=simulation.members, on_fatal=faults.append)
        log = life.context.open_log()
        for index in range(1, 101):
            log.append([Entry(index, 1, EntryKind.COMMAND, bytes(SEGMENT_BYTES))])
            await log.wait_flushed()
        log.trim(90)
        log.close()
        assert log.base.index == 90
        node.kill()
        life = node.begin(members=simulation.members, on_fatal=faults.append, stored=Stored(Position(10, 1)))
        with pytest.raises(DataDirectoryError, match=r"up to index 10, but the log in .* begins after 90"):
            life.context.open_log()

    run_virtual(work())


def test_failed_task_is_reported_as_a_node_fault() -> None:
    """`spawn` reports the reason. A dead process's task reports nothing and receives nothing."""

    async def work() -> None:
        simulation = Simulation()
        node = simulation.add_nodes(1)["node1"]
        faults: list[str] = []

        async def fail() -> None:
            await asyncio.sleep(1.0)
            raise ValueError("no good")

        life = node.begin(members=simulation.members, on_fatal=faults.append)
        life.context.spawn(fail(), "work")
        life.context.logger.info("began", number=1)
        await asyncio.sleep(2.0)
        assert faults == ["work failed: ValueError('no good')"]
        assert life.log_lines == [{"level": "info", "event": "began", "number": 1}]
        life.context.spawn(fail(), "work")
        node.kill()
        await asyncio.sleep(2.0)
        assert len(faults) == 1
        assert life.context.directory == Path("/data/consensus")

    run_virtual(work())


def test_thread_jobs_run_on_the_virtual_loop() -> None:
    """Work for a thread runs on the loop, in order, with its result or its error."""

    async def work() -> None:
        loop = asyncio.get_running_loop()
        done: list[int] = []
        both = [loop.run_in_executor(None, done.append, number) for number in (1, 2)]
        assert done == []
        await asyncio.gather(*both)
        assert done == [1, 2]
        with pytest.raises(ZeroDivisionError):
            await loop.run_in_executor(None, lambda: 1 / 0)

    run_virtual(work())


@pytest.mark.long
def test_virtual_loop_detects_endless_waits() -> None:
    """An endless wait, a loop that never pauses and unbounded work each fail with an explanation."""

    async def waits() -> None:
        await asyncio.get_running_loop().create_future()

    async def sleeps(seconds: float) -> None:
        for _ in range(1_000_000):
            await asyncio.sleep(seconds)

    with pytest.raises(AssertionError, match="deadlock"):
        run_virtual(waits())
    with pytest.raises(AssertionError, match="without time passing"):
        run_virtual(sleeps(0))
    with pytest.raises(AssertionError, match="not done after 10"):
        run_virtual(sleeps(1.0), limit_s=10.0)


def test_simulated_thread_runs_jobs_in_order() -> None:
    """Jobs run in their node's time. If the node dies in between, the job is done but never reported."""

    async def work() -> None:
        loop = asyncio.get_running_loop()
        clock = SimulatedClock()
        thread = SimulatedThread(clock, lambda: 0.2)
        done: list[int] = []
        first = loop.run_in_executor(thread, done.append, 1)
        second = loop.run_in_executor(thread, done.append, 2)
        await first
        assert (loop.time(), done) == (pytest.approx(0.2), [1])
        clock.freeze()
        await asyncio.sleep(1.0)
        assert done == [1]
        clock.thaw()
        await second
        third = loop.run_in_executor(thread, done.append, 3)
        await asyncio.sleep(0.15)
        thread.die()
        await asyncio.sleep(1.0)
        assert (done, third.done()) == ([1, 2, 3], False)
        with pytest.raises(asyncio.CancelledError):
            await loop.run_in_executor(thread, done.append, 4)
        assert done == [1, 2, 3]

    run_virtual(work())


def test_simulated_process_exit_cancels_its_tasks() -> None:
    """Nested tasks end too. Another process's tasks continue, even if the dead process had connected to it."""

    async def work() -> None:
        own_tasks(asyncio.get_running_loop())
        network = SimulatedNetwork(random.Random(1))
        ends: list[str] = []
        children: list[asyncio.Future[None]] = []

        async def until_ended(name: str) -> None:
            try:
                await asyncio.sleep(1_000)
            finally:
                ends.append(name)

        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                await until_ended("accepted")
            finally:
                writer.close()

        async def serve() -> None:
            await network.endpoint("there").listen(ADDRESS, accept)
            await until_ended("server")

        async def connect() -> None:
            _reader, writer = await network.endpoint("here").connect(ADDRESS, 1.0)
            children.append(asyncio.ensure_future(until_ended("child")))
            try:
                await until_ended("client")
            finally:
                writer.close()

        server, client = Process(), Process()
        server.start(serve())
        await asyncio.sleep(0.1)
        client.start(connect())
        await asyncio.sleep(0.1)
        client.end()
        await asyncio.sleep(0.1)
        assert sorted(ends) == ["child", "client"]
        server.end()
        await asyncio.sleep(0.1)
        assert sorted(ends) == ["accepted", "child", "client", "server"]

    run_virtual(work())
