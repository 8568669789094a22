"""One timer serves the deadlines of many futures."""

from __future__ import annotations

import asyncio

import pytest

from raftkv_core.errors import Unavailable
from raftkv_server._util.deadlines import SWEEP_S, Deadlines
from raftkv_testing.simulation.virtual import run_virtual


def test_each_future_times_out_at_its_own_deadline() -> None:
    """Deadlines may be added in any order. Futures that are done in time are left alone."""

    async def work() -> None:
        loop = asyncio.get_running_loop()
        deadlines = Deadlines(loop)
        futures = {after: loop.create_future() for after in (3.0, 0.1, 1.0, 2.0)}
        for after, future in futures.items():
            deadlines.watch((after, future, lambda _future: Unavailable("late")))
        futures[2.0].set_result("in time")
        for after in (0.1, 1.0, 3.0):
            with pytest.raises(Unavailable):
                await futures[after]
            assert after <= loop.time() <= after + SWEEP_S
        assert await futures[2.0] == "in time"

    run_virtual(work())


def test_futures_that_are_done_are_dropped() -> None:
    """Quick requests with long deadlines soon free their memory, and the timer stops when all are done."""

    async def work() -> None:
        loop = asyncio.get_running_loop()
        deadlines = Deadlines(loop)
        for _ in range(1_000):
            future = loop.create_future()
            deadlines.watch((60.0, future, lambda _future: Unavailable("late")))
            future.set_result(None)
        await asyncio.sleep(2 * SWEEP_S)
        assert deadlines._watched == []
        assert deadlines._timer is None

    run_virtual(work())


def test_long_deadline_causes_few_wakeups_and_does_not_delay_a_short_one() -> None:
    """A worker always has a long poll open."""

    async def work() -> None:
        loop = asyncio.get_running_loop()
        deadlines, long, short = Deadlines(loop), loop.create_future(), loop.create_future()
        deadlines.watch((60.0, long, lambda _future: Unavailable("late")))
        timers = []
        for _ in range(100):
            await asyncio.sleep(SWEEP_S / 2)
            timers.append(deadlines._timer)
        assert len(set(map(id, timers))) <= 7
        await asyncio.sleep(2 * SWEEP_S)
        deadline = loop.time() + 0.01
        deadlines.watch((deadline, short, lambda _future: Unavailable("late")))
        with pytest.raises(Unavailable):
            await short
        assert deadline <= loop.time() <= deadline + SWEEP_S
        with pytest.raises(Unavailable):
            await long
        assert 60.0 <= loop.time() <= 60.0 + SWEEP_S

    run_virtual(work())


def test_new_deadline_reuses_the_timer_that_is_already_running() -> None:
    """An idle worker's reports share the timer of its long poll."""

    async def work() -> None:
        loop = asyncio.get_running_loop()
        deadlines = Deadlines(loop)
        deadlines.watch((60.0, loop.create_future(), lambda _future: Unavailable("late")))
        await asyncio.sleep(0.5)
        timer = deadlines._timer
        deadlines.watch((5.0, loop.create_future(), lambda _future: Unavailable("late")))
        assert deadlines._timer is timer
        deadlines.close()

    run_virtual(work())
