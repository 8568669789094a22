"""The cluster's clock may lag, but never runs ahead."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgpack
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv_core import commands
from raftkv_core.commands import Op, Outcome
from raftkv_core.errors import OutcomeUnknown, Unavailable
from raftkv_server.fsm.storage.meta import State
from raftkv_server.node.writes.leader_tasks import Ticker
from raftkv_testing.simulation.virtual import run_virtual
from tests.server.fsm.harness import Node, Storages
from tests.server.fsm.strategies import examples, long_lists

Virtual = Callable[[Any], Any]


@dataclass
class Machine:
    """The part of the state machine that the ticker uses."""

    state: State = field(default_factory=lambda: State(dedupe_keys=1))
    accepts_commands: bool = True
    idempotency: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(has_expired=False))
    tick_allowed_ms: int | None = None
    settings: dict[str, int] = field(default_factory=lambda: {"tick_ms": 1_000})


class Clock:
    now = 100.0

    def boottime(self) -> float:
        return self.now

    def monotonic(self) -> float:
        raise AssertionError("leases are counted in boot time")

    async def sleep(self, seconds: float) -> None: ...


class Bench:
    def __init__(self) -> None:
        self.machine, self.clock = Machine(), Clock()
        self.proposed: list[tuple[list[Any], asyncio.Future[Outcome]]] = []
        self.ticker = Ticker(self.machine, self.clock, self.propose)  # type: ignore[arg-type]

    def propose(self, command: bytes, timeout_s: float) -> asyncio.Future[Outcome]:
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self.proposed.append((msgpack.unpackb(command), future))
        return future

    def after(self, seconds: float) -> int:
        """Let time pass, and return the number of ticks proposed so far."""
        self.clock.now += seconds
        self.ticker.poll()
        return len(self.proposed)

    async def applied(self) -> None:
        """Apply the last tick, and allow the next one a full interval."""
        self.machine.tick_allowed_ms = self.machine.settings["tick_ms"]
        self.proposed[-1][1].set_result(Outcome(0, 1))
        await asyncio.sleep(0)


def test_leader_proposes_a_clock_tick_with_the_elapsed_time_before_the_interval_ends(virtual: Virtual) -> None:
    """The ticker waits three quarters of the interval that every expiry allows for."""

    async def work() -> None:
        bench = Bench()
        assert bench.after(10) == 0, "this node does not lead"
        bench.ticker.on_leadership(7)
        assert bench.after(0.625) == 0
        assert bench.after(0.25) == 1
        assert bench.proposed[0][0] == [Op.TICK, None, 7, 875]
        assert bench.after(5.0) == 1, "one at a time"

    virtual(work())


def test_commit_latency_counts_towards_the_next_tick(virtual: Virtual) -> None:
    """The next tick counts from the time that the last one named, not from when it was applied."""

    async def work() -> None:
        bench = Bench()
        bench.ticker.on_leadership(1)
        assert bench.after(0.75) == 1
        assert bench.after(0.125) == 1
        await bench.applied()
        assert bench.after(0.5) == 1
        assert bench.after(0.25) == 2
        assert bench.proposed[1][0][3] == 875

    virtual(work())


def test_time_lost_while_a_tick_is_delayed_is_not_added_to_the_next_tick(virtual: Virtual) -> None:
    """A tick that took five seconds to apply moves the clock by one interval, and the rest is never counted."""

    async def work() -> None:
        bench = Bench()
        bench.ticker.on_leadership(1)
        assert bench.after(0.75) == 1
        bench.after(5.25)
        await bench.applied()
        assert bench.after(0.375) == 1
        assert bench.after(0.125) == 2
        assert bench.proposed[1][0][3] == 750, "a quarter of a second before it was applied, and half of one after"

    virtual(work())


def test_failed_tick_is_followed_by_a_tick_that_does_not_advance_the_clock(virtual: Virtual) -> None:
    """The lost tick may still be applied, so time is counted again only once earlier proposals are settled."""

    async def work() -> None:
        bench = Bench()
        bench.ticker.on_leadership(3)
        bench.after(1.0)
        bench.proposed[0][1].set_exception(Unavailable("no quorum"))
        await asyncio.sleep(0)
        assert bench.after(0.1) == 2
        assert bench.proposed[1][0][2] == 0
        bench.proposed[1][1].set_result(Outcome(0, 1))
        await asyncio.sleep(0)
        assert bench.after(0.625) == 2
        assert bench.after(0.25) == 3
        assert bench.proposed[2][0][2:] == [3, 875]

    virtual(work())


def test_no_ticks_are_proposed_while_nothing_can_expire(virtual: Virtual) -> None:
    """An idle cluster writes nothing; the first record then gets a full interval."""

    async def work() -> None:
        bench = Bench()
        bench.machine.state.dedupe_keys = 0
        bench.ticker.on_leadership(1)
        assert bench.after(0.0) == 0
        assert bench.after(100.0) == 0
        bench.machine.state.leases = 1
        assert bench.after(0.625) == 0
        assert bench.after(0.25) == 1

    virtual(work())


def test_former_leader_stops_ticking(virtual: Virtual) -> None:
    """A node stops ticking when it stops leading, and starts over when it leads in a new term."""

    async def work() -> None:
        bench = Bench()
        bench.ticker.on_leadership(1)
        bench.ticker.on_leadership(None)
        assert bench.after(5.0) == 0
        bench.ticker.on_leadership(2)
        bench.ticker.on_leadership(2)
        assert bench.after(0.625) == 0
        assert bench.after(0.25) == 1

    virtual(work())


def test_ticking_resumes_when_leadership_returns_in_the_same_term(virtual: Virtual) -> None:
    """A node that briefly lost contact with its engine keeps waiting for the tick in flight."""

    async def work() -> None:
        bench = Bench()
        bench.ticker.on_leadership(1)
        assert bench.after(0.75) == 1
        bench.ticker.on_leadership(None)
        bench.ticker.on_leadership(1)
        assert bench.after(0.75) == 1
        await bench.applied()
        assert bench.after(0.5) == 2

    virtual(work())


def test_new_term_does_not_wait_for_a_tick_of_an_earlier_term(virtual: Virtual) -> None:
    """The new term keeps that tick's time, or leases would expire late although there is a leader."""

    async def work() -> None:
        bench = Bench()
        bench.ticker.on_leadership(1)
        assert bench.after(0.75) == 1
        bench.ticker.on_leadership(None)
        bench.ticker.on_leadership(2)
        assert bench.after(0.75) == 2
        bench.proposed[0][1].set_result(Outcome(0, 1))
        await asyncio.sleep(0)
        assert bench.after(0.0) == 2
        await bench.applied()
        assert bench.after(0.75) == 3
        assert [tick[2:] for tick, _outcome in bench.proposed] == [[1, 750], [2, 750], [2, 750]]

    virtual(work())


def test_expiry_backlog_is_cleared_by_further_ticks(virtual: Virtual) -> None:
    """Otherwise many writes with idempotency keys would fill the table with expired ones."""

    async def work() -> None:
        bench = Bench()
        bench.ticker.on_leadership(1)
        bench.machine.idempotency.has_expired = True
        assert bench.after(0.125) == 1
        await bench.applied()
        assert bench.after(0.125) == 2

    virtual(work())


def test_slow_log_writes_do_not_delay_lease_expiry(virtual: Virtual) -> None:
    """Leases end on time even if each log entry takes half a second."""

    async def work() -> None:
        bench = Bench()
        bench.ticker.on_leadership(1)
        under_way, written_at = 0, 0.0
        for _ in range(8 * 30):
            bench.after(0.125)
            if under_way and bench.clock.now == written_at:
                await bench.applied()
            if len(bench.proposed) > under_way:
                under_way, written_at = len(bench.proposed), bench.clock.now + 0.5
        assert sum(tick[3] for tick, _outcome in bench.proposed) > 0.95 * 30_000

    virtual(work())


def test_leases_expire_despite_frequent_leader_changes(virtual: Virtual) -> None:
    """Time counts however briefly each leader leads. A stable leader ticks no more often than before."""

    async def work() -> None:
        bench = Bench()
        bench.machine.state.leases = 1

        async def lead(seconds: int) -> tuple[int, int]:
            """Lead for a while. Return the number of ticks, and how far they move the clock."""
            before = len(bench.proposed)
            for _ in range(8 * seconds):
                proposed = len(bench.proposed)
                if bench.after(0.125) > proposed:
                    await bench.applied()
            ticks = [tick[3] for tick, _outcome in bench.proposed[before:]]
            return len(ticks), sum(ticks)

        moved_ms = 0
        for term in range(1, 21):
            bench.ticker.on_leadership(term)
            moved_ms += (await lead(1))[1]
        assert moved_ms > 0.8 * 20_000
        await lead(10)
        assert await lead(30) == (40, 30_000)

    virtual(work())


# -------------------------------------------------------------------- against the state machine

MOMENTS = st.sampled_from([0.01, 0.05, 0.05, 0.05, 0.2, 0.9, 1.5, 12.0])
FAST = 1.01
"""How many times as fast as a lease holder's clock the leader's may run."""
EVENTS = st.sampled_from(
    ["tick"] * 9 + ["poll", "apply", "hear"] * 2 + ["lease"] * 3 + ["lose", "setting", "term", "silence"]
)


class Real:
    """The ticker on a state machine, with time under the test's control. A tick's outcome arrives after its apply."""

    def __init__(self, node: Node) -> None:
        self.node, self.clock = node, Clock()
        self.ticker = Ticker(node.machine, self.clock, self.propose)  # type: ignore[arg-type]
        self.term = 1
        self.leads = True
        self.log: list[tuple[bytes, asyncio.Future[Outcome], int]] = []
        self.heard: list[tuple[asyncio.Future[Outcome], Outcome]] = []
        self.leases: dict[int, float] = {}
        """The earliest time at which each lease may end."""
        self.ticker.on_leadership(1)

    def propose(self, command: bytes, timeout_s: float) -> asyncio.Future[Outcome]:
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self.log.append((command, future, self.term))
        return future

    def happen(self, what: str) -> None:
        if what == "tick":
            for step in ("poll", "apply", "hear"):
                self.happen(step)
        elif what == "poll":
            self.ticker.poll()
        elif what == "apply" and self.log:
            command, future, term = self.log.pop(0)
            self.heard.append((future, self.node.do(command, term=max(term, self.node.machine.applied.term))[0]))
        elif what == "hear" and self.heard:
            future, outcome = self.heard.pop(0)
            if not future.done():
                future.set_result(outcome)
        elif what == "lose" and self.log and not self.log[0][1].done():
            self.log[0][1].set_exception(OutcomeUnknown("it took too long"))
        elif what == "setting":
            tick_ms = 3_000 if self.node.machine.settings["tick_ms"] == 1_000 else 1_000
            self.node.do(commands.settings({"tick_ms": tick_ms}), term=self.term)
        elif what == "term":
            self.term += 1
            self.leads = True
            self.ticker.on_leadership(self.term)
        elif what == "silence":
            self.leads = not self.leads
            self.ticker.on_leadership(self.term if self.leads else None)
        elif what == "lease":
            lease = len(self.leases) + 1
            self.node.do(commands.lease_grant(lease, 2_000), term=self.term)
            self.leases[lease] = self.clock.now + 2.0 * FAST

    def check(self) -> None:
        for lease, _expiry in self.node.machine.leases.due(1_000):
            assert self.clock.now >= self.leases[lease], f"lease {lease} ends early"


@given(long_lists(st.tuples(MOMENTS, EVENTS)))
@example([(0.01, "lease"), (0.9, "poll"), (0.01, "lose"), (0.01, "lease"), *[(0.05, "tick")] * 60])
@example([(0.0, "lease"), (1.0, "poll"), (0.0, "lease"), (0.0, "apply"), (0.0, "hear"), *[(1.0, "tick")] * 3])
@example(
    [(0.0, "lease"), (0.9, "poll"), *[(0.0, "silence")] * 2, (0.9, "poll"), (0.0, "lease")]
    + [(0.0, what) for what in ("apply", "apply", "hear", "hear")]
    + [(0.05, "tick")] * 60
)
@examples(150)
def test_no_lease_expires_early(tmp_path_factory: Any, plan: list[tuple[float, str]]) -> None:
    """This holds if ticks are delayed or lost, if their interval changes, and if the clock runs fast."""

    async def work() -> None:
        with Node(Storages("memory", tmp_path_factory.getbasetemp())) as node:
            node.begin()
            real = Real(node)
            for seconds, what in plan:
                real.clock.now += seconds
                real.happen(what)
                await asyncio.sleep(0)
                real.check()

    run_virtual(work())


def test_lease_expires_within_two_tick_intervals_of_its_ttl(tmp_path: Path, virtual: Virtual) -> None:
    """With a poll every 50 ms, and 40 ms on the way into the log, a clock that runs for a minute loses nothing."""

    async def work() -> None:
        with Node(Storages("memory", tmp_path)) as node:
            node.begin()
            real = Real(node)
            node.do(commands.lease_grant(1, 60_000))
            began = real.clock.now
            while not node.machine.leases.due(1):
                for event in ("poll", "apply", "hear"):
                    real.clock.now += 0.02
                    real.happen(event)
                    await asyncio.sleep(0)
            assert 60.0 * FAST <= real.clock.now - began <= 60.0 * FAST + 2.0

    virtual(work())
