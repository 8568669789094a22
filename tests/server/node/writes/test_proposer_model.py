"""Every command ends once, with a true outcome, whatever an engine does within its contract."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftkv_core.commands import Outcome
from raftkv_core.commands.entries import ProposalId, decode_entry
from raftkv_core.errors import NotApplied, OutcomeUnknown, RequestError
from raftkv_core.interfaces.consensus import Position
from raftkv_server.fsm.state import AppliedEntry
from raftkv_server.node.writes.batches import Batch
from raftkv_server.node.writes.proposer import Proposer

ACTIONS = (
    "propose",
    "propose",
    "propose",
    "apply",
    "apply",
    "overtake",
    "stream",
    "election",
    "comeback",
    "arrive",
    "wait",
    "answer",
    "advance",
)


ANSWERS = ("placed", "placed", "slow", "unplaced", "refused", "lost", "perhaps", "silent", "cut off")

Log = list[tuple[int, bytes | None]]
"""(term, entry) by index - 1; None is another proposer's entry."""


class World:
    """The leader's log, the logs of earlier leaders, and the waiting commands.

    An earlier leader may not know that it was deposed. Any log that has all applied entries may lead again.
    """

    def __init__(self, choose: Callable[[Sequence[str]], str]) -> None:
        self.choose = choose
        self.log: Log = []
        self.earlier: dict[int, Log] = {}
        """Logs of earlier leaders, by the term in which each still appends."""
        self.forwards: list[tuple[int, bytes]] = []
        """Entries on their way to the leader of a term."""
        self.applied = 0
        self.term = 1
        self.given_out = 0
        self.ends: dict[int, Outcome | RequestError] = {}
        self.executed: set[int] = set()
        self.pending: list[tuple[asyncio.Future[Position | None], bytes]] = []
        self.proposer = Proposer(
            "node1",
            1,
            now=asyncio.get_running_loop().time,
            on_bug=lambda reason: (_ for _ in ()).throw(AssertionError(reason)),
            queue_commands=40,
            queue_bytes=1 << 20,
            window=2,
        )
        self.proposer.engine = SimpleNamespace(place=lambda _entry: None, submit=self.submit)  # type: ignore[assignment]
        self.proposer.set_history(b"h" * 16)

    # the sink

    def resolved(self, batch: Batch, outcomes: list[Outcome]) -> None:
        for number, outcome in enumerate(outcomes, batch.token):
            assert number not in self.ends, "it ended before"
            assert outcome.revision == number, "the outcome of another command"
            self.ends[number] = outcome

    def failed(self, batch: Batch, error: RequestError) -> None:
        for number in range(batch.token, batch.token + len(batch.commands)):
            assert number not in self.ends, "it ended before"
            self.ends[number] = error

    # the engine

    async def submit(self, entry: bytes, timeout_s: float) -> Position | None:
        kind = self.choose(ANSWERS)
        if kind == "refused":
            raise NotApplied("no leader")
        if kind == "lost":
            raise OutcomeUnknown("sent, never to be seen")
        if kind == "silent":
            self.forwards.append((self.term, entry))
            return Position(0, self.term)
        if kind == "cut off" and self.earlier:
            term = int(self.choose([str(term) for term in self.earlier]))
            self.earlier[term].append((term, entry))
            return Position(len(self.earlier[term]), term)
        position = self.place(entry)
        if kind == "perhaps":
            raise OutcomeUnknown("sent, and it arrived")
        if kind == "unplaced":
            return None
        if kind == "slow":
            future: asyncio.Future[Position | None] = asyncio.get_running_loop().create_future()
            self.pending.append((future, entry))
            await future
        return position

    def place(self, entry: bytes | None) -> Position:
        self.log.append((self.term, entry))
        return Position(len(self.log), self.term)

    # events

    def propose(self) -> None:
        count = int(self.choose(["1", "2", "5"]))
        numbers = range(self.given_out, self.given_out + count)
        self.given_out += count
        deadline = asyncio.get_running_loop().time() + float(self.choose(["1", "5", "50"]))
        self.proposer.add(Batch(self, numbers.start, [b"%05d" % number for number in numbers], deadline))

    def apply(self) -> None:
        """Apply one entry, as the machine would."""
        if self.applied == len(self.log):
            return
        term, entry = self.log[self.applied]
        self.applied += 1
        result = AppliedEntry(ProposalId("node2", 9, self.applied), [])
        if entry is not None:
            decoded = decode_entry(entry)
            numbers = [int(command) for command in decoded.commands]
            self.executed.update(numbers)
            result = AppliedEntry(decoded.proposal, [Outcome(0, number) for number in numbers])
        self.proposer.applied([result], Position(self.applied, term))

    def advance(self) -> None:
        """Pass another leader's no-op, which never reaches apply."""
        if self.applied == len(self.log):
            self.log.append((self.term, None))
        if self.log[self.applied][1] is None:
            term = self.log[self.applied][0]
            self.applied += 1
            self.proposer.applied((), Position(self.applied, term))

    def election(self) -> None:
        """Elect a leader that has the whole log of the last one."""
        self.earlier[self.term] = list(self.log)
        self.term += 1
        self.proposer.on_term_changed()

    def overtake(self) -> None:
        """Elect a leader whose own entries replace all unapplied ones."""
        self.election()
        lost = len(self.log) - self.applied
        del self.log[self.applied :]
        for _ in range(lost):
            self.place(None)

    def comeback(self) -> None:
        """Elect a leader that has an earlier leader's log."""
        fitting = [str(term) for term, log in self.earlier.items() if self.may_lead(log)]
        if fitting:
            log = list(self.earlier[int(self.choose(fitting))])
            self.election()
            self.log = log

    def may_lead(self, log: Log) -> bool:
        return log[: self.applied] == self.log[: self.applied]

    def arrive(self) -> None:
        """Deliver a late forward to the node that leads in its term, or believes so."""
        if self.forwards:
            term, entry = self.forwards.pop(0)
            (self.log if term == self.term else self.earlier[term]).append((term, entry))

    def stream(self) -> None:
        """Install some of the following entries at once, whatever they contain."""
        ahead = (len(self.log) - self.applied + 1) // 2
        for _ in range(ahead):
            _term, entry = self.log[self.applied]
            self.applied += 1
            if entry is not None:
                self.executed.update(int(command) for command in decode_entry(entry).commands)
        if ahead:
            self.proposer.restored(Position(self.applied, self.log[self.applied - 1][0]))

    def answer(self) -> None:
        if self.pending:
            future, _entry = self.pending.pop(0)
            if not future.done():
                future.set_result(None)

    async def play(self, actions: int) -> None:
        for _ in range(actions):
            action = self.choose(ACTIONS)
            if action == "wait":
                await asyncio.sleep(1.5)
            else:
                getattr(self, action)()
            for _ in range(3):
                await asyncio.sleep(0)
        await self.proposer.stop()

    def check(self) -> None:
        assert set(self.ends) == set(range(self.given_out)), "everybody hears of the end, once"
        while self.forwards:
            self.arrive()
        possible = {
            int(command)
            for log in (self.log, *self.earlier.values())
            if self.may_lead(log)
            for _term, entry in log
            if entry is not None
            for command in decode_entry(entry).commands
        }
        for number, end in self.ends.items():
            if isinstance(end, Outcome):
                assert number in self.executed
            elif end.outcome == "not_applied":
                assert number not in self.executed | possible, f"{end!r}, and yet it may be"
        assert self.proposer.waiting_commands == 0


@settings(max_examples=2 * settings().max_examples, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_every_command_gets_one_correct_outcome(virtual: Any, data: st.DataObject) -> None:
    """A resolved command was applied. One that is "not applied" never will be. All others are reported as unknown."""

    async def work() -> None:
        world = World(lambda options: data.draw(st.sampled_from(list(options))))
        await world.play(data.draw(st.integers(1, 40)))
        world.check()

    virtual(work())
