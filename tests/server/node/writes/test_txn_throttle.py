"""Transactions that may examine much take turns with other commands."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_core import commands as c
from raftkv_core.commands import Operator, Target
from raftkv_core.commands.decode import decode_command
from raftkv_core.errors import NotApplied, OutcomeUnknown
from raftkv_core.interfaces.consensus import Position
from raftkv_server.fsm.storage.meta import State
from raftkv_server.node.writes.batches import Batch
from raftkv_server.node.writes.proposer import LINGER_S
from raftkv_server.node.writes.txn_throttle import COST_MAX, COST_MIN, CostEstimator, CostlyQueue, cost_of
from tests.server.node.conftest import TIMEOUT_S, Run
from tests.server.node.writes.proposer_bench import Bench, ticks

PUT = c.op_put(b"a", b"")
ALL_EXIST = c.compare(b"pub/", Target.VERSION, Operator.GREATER, 0, end=b"pub0")
LOCK = decode_command(c.txn([], [PUT, c.op_range(b"lock/", b"lock0")])).operation
SMALL_ROW = (b"lock/1", b"", 50)


@pytest.mark.parametrize(
    ("command", "cost"),
    [
        (c.txn([], [PUT] * 1_000), 0),
        (c.txn([], [c.op_range(b"a"), PUT]), 0),
        (c.txn([ALL_EXIST], []), 50_100),
        (c.txn([], [], [c.op_txn([ALL_EXIST] * 128, [PUT])]), 128 * 50_100 + 256),
        (c.txn([], [c.op_range(b"a", b"b", limit=0, count=True), PUT]), 50_228),
        (c.txn([], [c.op_delete_range(b"a", b"b")]), 50_100),
        (c.txn([], [c.op_range(b"a", revision=1), PUT]), COST_MAX),
        (c.txn([], [c.op_range(b"a")] * 1_000), 128_000),
    ],
)
def test_transaction_cost_is_its_worst_case_read_size(command: bytes, cost: int) -> None:
    """A range may cover the whole store, and a single key may hold the largest value."""
    assert cost_of(decode_command(command).operation, State(keys=50_000, live_bytes=100 * 8_192)) == cost


def add(bench: Bench, command: bytes, cost: int, timeout_s: float = 60.0) -> None:
    batch = Batch(bench.sink, bench.token, [command], bench.now() + timeout_s)
    batch.cost = cost
    bench.token += 1
    bench.proposer.add(batch)


def test_cheap_commands_bypass_the_throttle_and_costly_ones_take_turns_by_size(virtual: Any) -> None:
    """Small costly commands go together, after one of the large ones that came before them."""

    async def work() -> None:
        bench = Bench()
        for command, cost in [(b"large", COST_MAX)] * 3 + [(b"lock", COST_MIN)] * 2 + [(b"put", 0)]:
            add(bench, command, cost)
        await ticks()
        assert bench.engine.commands == [[b"put"], [b"large"]]
        for number in range(1, 6):
            bench.proposer.applied([bench.engine.applied(number)], Position(number, 1))
            await ticks()
        assert bench.engine.commands[2:] == [[b"lock", b"lock"], [b"large"], [b"large"]]
        assert (len(bench.sink.ends), bench.proposer.waiting_commands) == (6, 0)

    virtual(work())


def test_lock_transaction_overtakes_queued_large_transactions_in_a_large_store(virtual: Any) -> None:
    """One range may then cost as much as the largest transaction."""
    lock, large = c.txn([], [PUT, c.op_range(b"lock/", b"lock0")]), c.txn([ALL_EXIST] * 128, [PUT])

    async def work() -> None:
        bench = Bench()
        for command in (large, large, large, lock):
            add(bench, command, cost_of(decode_command(command).operation, State(keys=1_000_000)))
        await ticks()
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
        await ticks()
        assert bench.engine.commands == [[large], [lock]]

    virtual(work())


def test_next_entry_is_delayed_after_a_slow_entry(virtual: Any) -> None:
    """Slower members catch up during the delay."""

    async def work() -> None:
        bench = Bench()
        add(bench, b"first", COST_MAX)
        add(bench, b"second", COST_MAX)
        await asyncio.sleep(1)
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
        for count in (1, 2):
            await asyncio.sleep(0.3)
            assert len(bench.engine.entries) == count

    virtual(work())


def test_timed_out_entry_still_delays_the_next_costly_command(virtual: Any) -> None:
    """The entry still has to be applied. Commands that waited until their deadline or a stop were not applied."""

    async def work() -> None:
        bench = Bench()
        for command, timeout_s in ((b"hasty", 0.1), (b"late", 1.0), (b"patient", 60.0), (b"stopped", 60.0)):
            add(bench, command, COST_MAX, timeout_s)
        await asyncio.sleep(LINGER_S)
        assert (bench.engine.commands, sorted(bench.sink.ends)) == ([[b"hasty"]], [0, 1])
        await asyncio.sleep(1)
        assert bench.engine.commands == [[b"hasty"], [b"patient"]]
        await bench.proposer.stop()
        for number, kind in enumerate([OutcomeUnknown, NotApplied, OutcomeUnknown, NotApplied]):
            assert isinstance(bench.sink.ends[number], kind)
        assert bench.proposer.waiting_commands == 0

    virtual(work())


def test_entry_refused_by_the_engine_is_proposed_again(virtual: Any) -> None:
    """The entry is still throttled by its cost."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda index: NotApplied("no leader") if index == 1 else Position(index - 1, 1)
        add(bench, b"first", COST_MAX)
        add(bench, b"second", COST_MAX)
        await asyncio.sleep(1)
        assert len(bench.engine.entries) == 2
        bench.proposer.applied([bench.engine.applied(2)], Position(1, 1))
        await asyncio.sleep(1)
        assert sorted(bench.engine.commands[1:]) == [[b"first"], [b"second"]]

    virtual(work())


def test_a_put_does_not_wait_for_thirty_large_transactions(run: Run, connected: Any) -> None:
    """It is applied after at most one of them, and all of them succeed."""

    async def work() -> None:
        async with connected() as (_node, store):
            await store.propose(c.put(b"pub/1", b""))
            heavy = [store.propose(c.txn([ALL_EXIST] * 128, [PUT]), timeout_s=TIMEOUT_S) for _ in range(30)]
            *outcomes, put = await asyncio.gather(*heavy, store.propose(c.put(b"elsewhere", b"")))
            assert put.revision <= 3
            assert [outcome.payload for outcome in outcomes] == [[True, [None]]] * 30

    run(work())


def machine_with(rows: Iterable[tuple[bytes, bytes, int]], keys: int = 1_000_000) -> Any:
    """Return a machine in which every range has these rows."""
    return SimpleNamespace(state=State(keys=keys), pending_bytes=0, scan_sizes=lambda _start, _end: rows)


def test_cost_of_a_small_range_is_independent_of_store_size() -> None:
    """Until it may have grown: then it waits for all others in flight."""
    machine = machine_with([SMALL_ROW] * 2)
    cost = (pricing := CostEstimator(machine, logger=None)).cost_of(LOCK)
    assert cost == cost_of(LOCK, State())
    queue = CostlyQueue()
    for _ in range(3):
        batch = Batch(None, 0, [b"lock"], 0)
        batch.cost, batch.growth = cost, pricing.make_growth_estimator(LOCK, cost)
        queue.add(batch)
    assert len(queue.take(COST_MAX - cost)) == 1
    machine.state.history_total += 100 << 20
    assert not queue.take(cost)
    assert [each.cost for each in queue.take(0)] == [COST_MAX]


@pytest.mark.parametrize(
    ("row", "read_rows"), [(SMALL_ROW, 513), ((bytes(4_096), b"", 50), 31), ((b"lock/1", b"", 1 << 20), 4)]
)
def test_cost_estimator_samples_fewer_rows_when_rows_are_large(row: tuple[bytes, bytes, int], read_rows: int) -> None:
    """The event loop waits for the look. A range whose end the look does not reach counts as the whole store."""
    rows = iter([row] * 1_000)
    assert CostEstimator(machine_with(rows), logger=None).cost_of(LOCK) > 1_000_000
    assert len([*rows]) == 1_000 - read_rows


@pytest.mark.parametrize(
    ("keys", "history_bytes", "live_bytes", "growth"),
    [(2, 100 << 20, 0, 0), (30_000, 100 << 20, 0, 20_000), (1_000_000, 3_200, 100 << 20, 12_900)],
)
def test_estimated_cost_of_a_range_grows_with_new_writes_up_to_the_store_size(
    keys: int, history_bytes: int, live_bytes: int, growth: int
) -> None:
    """A busy writer does not hold back the locks of a small store, and new values count by their size."""
    pricing = CostEstimator(machine := machine_with([SMALL_ROW] * 2, keys), logger=None)
    measure_growth = pricing.make_growth_estimator(LOCK, pricing.cost_of(LOCK))
    machine.state.history_total += history_bytes
    machine.state.live_bytes += live_bytes
    assert measure_growth() == growth
