"""Read barriers: which readers share a round, and their errors when a round fails."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.interfaces.consensus import Level
from raftkv_server.node.reads.barrier import ReadBarrier

Virtual = Callable[[Any], Any]


class Bench:
    """An engine and a storage whose rounds and visible index the test controls."""

    def __init__(self) -> None:
        self.asked: list[tuple[Level, asyncio.Future[int]]] = []
        self.shown: list[tuple[int, asyncio.Future[None]]] = []
        self.barrier = ReadBarrier(self.read_index, self.visible)

    async def read_index(self, level: Level, timeout_s: float) -> int:
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.asked.append((level, future))
        return await future

    def visible(self, index: int) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.shown.append((index, future))
        return future

    def reach(self, level: Level = "linearizable", timeout_s: float = 5.0) -> asyncio.Future[int]:
        return asyncio.ensure_future(self.barrier.reach(level, timeout_s))


async def ticks() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


def test_read_that_arrives_during_a_read_index_request_waits_for_the_next_request(virtual: Virtual) -> None:
    """Readers of one tick share a round. Those that arrive during it share the next."""

    async def work() -> None:
        bench = Bench()
        early = [bench.reach(), bench.reach()]
        await ticks()
        late = [bench.reach(), bench.reach()]
        await ticks()
        assert len(bench.asked) == 1
        bench.asked[0][1].set_result(5)
        await ticks()
        assert len(bench.asked) == 2
        bench.shown[0][1].set_result(None)
        assert await asyncio.gather(*early) == [5, 5]
        assert not any(reader.done() for reader in late)
        bench.asked[1][1].set_result(6)
        await ticks()
        bench.shown[1][1].set_result(None)
        assert await asyncio.gather(*late) == [6, 6]
        assert bench.barrier.metrics() == {"barriers": 4, "barrier_rounds": 2}

    virtual(work())


def test_read_waits_until_the_read_index_is_visible_in_storage(virtual: Virtual) -> None:
    """The read waits until a read transaction can see the index."""

    async def work() -> None:
        bench = Bench()
        reader = bench.reach()
        await ticks()
        bench.asked[0][1].set_result(9)
        await ticks()
        assert bench.shown[0][0] == 9
        assert not reader.done()
        bench.shown[0][1].set_result(None)
        assert await reader == 9

    virtual(work())


def test_consistency_levels_use_separate_barrier_rounds(virtual: Virtual) -> None:
    """A lease read does not wait for a quorum."""

    async def work() -> None:
        bench = Bench()
        readers = [bench.reach("linearizable"), bench.reach("lease")]
        await ticks()
        assert [level for level, _future in bench.asked] == ["linearizable", "lease"]
        for reader in readers:
            reader.cancel()

    virtual(work())


def test_failed_barrier_round_fails_only_its_own_readers(virtual: Virtual) -> None:
    """A round that fails for lack of a leader does not affect later readers."""

    async def work() -> None:
        bench = Bench()
        first = bench.reach()
        await ticks()
        second = bench.reach()
        bench.asked[0][1].set_exception(Unavailable("no leader"))
        with pytest.raises(Unavailable, match="no leader"):
            await first
        await ticks()
        bench.asked[1][1].set_result(1)
        await ticks()
        bench.shown[0][1].set_result(None)
        assert await second == 1

    virtual(work())


def test_engine_exception_fails_the_read(virtual: Virtual) -> None:
    """The read fails and names the fault, instead of waiting forever."""

    async def work() -> None:
        bench = Bench()
        reader = bench.reach()
        await ticks()
        bench.asked[0][1].set_exception(ZeroDivisionError("oops"))
        with pytest.raises(Unavailable, match="oops"):
            await reader

    virtual(work())


def test_read_times_out_if_storage_does_not_reach_the_read_index(virtual: Virtual) -> None:
    """The deadline covers the wait for storage too."""

    async def work() -> None:
        bench = Bench()
        reader = bench.reach(timeout_s=2.0)
        await ticks()
        bench.asked[0][1].set_result(9)
        with pytest.raises(Unavailable, match="log index 9"):
            await reader
        assert asyncio.get_running_loop().time() == pytest.approx(2.0)

    virtual(work())


def test_cancelled_read_does_not_affect_other_reads(virtual: Virtual) -> None:
    """The other readers of the round are still served."""

    async def work() -> None:
        bench = Bench()
        leaves, stays = bench.reach(), bench.reach()
        await ticks()
        leaves.cancel()
        bench.asked[0][1].set_result(3)
        await ticks()
        bench.shown[0][1].set_result(None)
        assert await stays == 3

    virtual(work())


def test_close_fails_all_waiting_reads(virtual: Virtual) -> None:
    """A stop fails both the readers of the running round and those that wait for the next."""

    async def work() -> None:
        bench = Bench()
        readers = [bench.reach()]
        await ticks()
        readers.append(bench.reach())
        await ticks()
        await bench.barrier.close()
        for reader in readers:
            with pytest.raises(Unavailable, match="stopping"):
                await reader

    virtual(work())


def test_barrier_request_for_a_stale_read_is_an_error(virtual: Virtual) -> None:
    """Asking for a barrier at the level `stale` is the caller's error."""

    async def work() -> None:
        with pytest.raises(InvalidRequest):
            Bench().barrier.reach("stale", 1.0)

    virtual(work())


@pytest.mark.parametrize(("quickest_s", "at_once"), [(0.0009, 1), (0.0011, 4), (0.007, 4), (0.1, 4)])
def test_read_index_requests_run_concurrently_only_if_their_latency_is_high(
    virtual: Virtual, quickest_s: float, at_once: int
) -> None:
    """Each reader still gets the index of a round that began after it, in whatever order they end."""

    async def work() -> None:
        bench = Bench()
        for seconds in [0.1] * 40 + [quickest_s, 0.1]:
            reader = bench.reach()
            await asyncio.sleep(seconds)
            bench.asked.pop()[1].set_result(1)
            await ticks()
            bench.shown.pop()[1].set_result(None)
            await reader
        readers = []
        for _ in range(6):
            readers.append(bench.reach())
            await ticks()
        assert len(bench.asked) == at_once
        for number in (*reversed(range(at_once)), at_once):
            bench.asked[number][1].set_result(number)
            await ticks()
            bench.shown.pop()[1].set_result(None)
        assert await asyncio.gather(*readers) == [min(number, at_once) for number in range(6)]

    virtual(work())


def test_stuck_read_index_is_cancelled_at_its_deadline(virtual: Virtual) -> None:
    """Its readers fail, and those that queued behind it get a new round. A round within its deadline continues."""

    async def work() -> None:
        bench = Bench()
        stuck = bench.reach(timeout_s=5)
        await asyncio.sleep(4)
        queued = bench.reach(timeout_s=5)
        bench.barrier.cancel_overdue()
        await asyncio.sleep(2)
        assert (stuck.done(), len(bench.asked)) == (False, 1)
        bench.barrier.cancel_overdue()
        with pytest.raises(Unavailable, match="did not confirm the read in time"):
            await stuck
        await ticks()
        assert bench.asked[0][1].cancelled()
        bench.asked[1][1].set_result(7)
        await ticks()
        bench.shown[0][1].set_result(None)
        assert await queued == 7
        later = bench.reach()
        await ticks()
        assert len(bench.asked) == 3
        later.cancel()
        await bench.barrier.close()

    virtual(work())
