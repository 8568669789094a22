"""The node's log says what a slow write waited for."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftkv_core.interfaces.consensus import Position
from raftkv_server._util.slow_log import LINES_MAX, WINDOW_S, SlowLog
from raftkv_server.node.writes.slow_writes import SlowWrites, WaitTotals
from raftkv_testing.simulation.virtual import run_virtual
from tests.server.node import machine_bench
from tests.server.node.writes.proposer_bench import HISTORY, Bench


async def write(queue_s: float, engine_s: float, totals: WaitTotals) -> list[dict[str, Any]]:
    """Let a write with a timeout of 5 s wait, and return the logged lines."""
    lines: list[dict[str, Any]] = []
    samples = iter([WaitTotals(), totals])
    log = SlowLog(lambda **line: lines.append(line), asyncio.get_running_loop().time, 1.0)
    bench = Bench(slow_writes=SlowWrites(log, lambda: next(samples)))
    bench.proposer.set_history(b"")
    bench.add(b"command")
    await asyncio.sleep(queue_s)
    bench.proposer.set_history(HISTORY)
    await asyncio.sleep(engine_s)
    if bench.engine.entries:
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
    return lines


@pytest.mark.parametrize(
    ("queue_s", "engine_s", "totals", "expected", "hint"),
    [
        (2, 0.5, WaitTotals(), ("queue", 2.5, "applied"), "earlier writes"),
        (6, 0.5, WaitTotals(), ("queue", 5, "not_applied"), "no leader"),
        (0, 2, WaitTotals(), ("commit", 2, "applied"), "majority"),
        (0, 6, WaitTotals(), ("commit", 5, "unknown"), "majority"),
        (0, 2, WaitTotals(log_sync_s=1.9), ("commit", 2, "applied"), "this node's disk spent 1.9 s"),
        (0, 2, WaitTotals(storage_s=1.5), ("storage", 2, "applied"), "storage engine"),
    ],
)
def test_slow_write_log_reports_the_longest_phase(
    queue_s: float, engine_s: float, totals: Any, expected: Any, hint: str
) -> None:
    """A slow write gets one line, also if it times out."""
    (line,) = run_virtual(write(queue_s, engine_s, totals))
    assert (line["waited_for"], round(line["duration_s"], 1), line["outcome"]) == expected
    assert hint in line["hint"]


def test_a_quick_write_is_not_logged() -> None:
    """A write below the threshold leaves no line."""
    assert run_virtual(write(0.4, 0.4, WaitTotals())) == []


def test_the_slow_log_is_rate_limited() -> None:
    """The first line of the next window counts the lines that were left out."""
    lines, now = [], 0.0
    log = SlowLog(lambda **line: lines.append(line), lambda: now)
    for _ in range(LINES_MAX + 7):
        log.log()
    now += WINDOW_S
    log.log()
    assert lines == [{}] * LINES_MAX + [{"suppressed": 7}]


def test_storage_wait_time_does_not_double_count_overlapping_waits(tmp_path: Path) -> None:
    """The time in which applying is paused includes a wait that has not ended."""

    async def work() -> list[float]:
        bench = machine_bench.Bench(tmp_path)
        bench.committer.wait_for_room = lambda: asyncio.sleep(2)
        waits = asyncio.gather(bench.machine.wait_for_room(), bench.machine.wait_for_room())
        await asyncio.sleep(1)
        during_s = bench.machine.storage_wait_s
        await waits
        await asyncio.sleep(1)
        await bench.close()
        return [during_s, bench.machine.storage_wait_s]

    assert run_virtual(work()) == pytest.approx([1, 2])
