"""The proposer: packing, the window, and how each wait ends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv_core import limits
from raftkv_core.commands import Outcome
from raftkv_core.commands.entries import ProposalId
from raftkv_core.errors import NoSpace, NotApplied, OutcomeUnknown, Overloaded, Unavailable
from raftkv_core.interfaces.consensus import Position
from raftkv_server.fsm.state import AppliedEntry
from raftkv_server.node.writes.backlog import Backlog
from raftkv_server.node.writes.batches import Batch, Proposal
from raftkv_server.node.writes.dispatcher import RECENT_ENTRIES
from tests.server.node.writes.proposer_bench import HISTORY, Bench, Sink, ticks

Virtual = Callable[[Any], Any]


def test_commands_of_one_loop_iteration_share_an_entry(virtual: Virtual) -> None:
    """Whatever is queued in one tick of the loop becomes one entry, in order."""

    async def work() -> None:
        bench = Bench()
        bench.add(b"aa", b"bb")
        bench.add(b"cc")
        await ticks()
        assert bench.engine.commands == [[b"aa", b"bb", b"cc"]]
        assert bench.engine.entries[0].history_id == HISTORY

    virtual(work())


@pytest.mark.parametrize(
    ("trip_s", "in_flight", "is_sent"), [(0.02, 7, True), (0.02, 20, True), (0.002, 7, False), (0.02, 40, False)]
)
def test_command_is_not_held_for_batching_if_latency_is_high_and_load_is_low(
    virtual: Virtual, trip_s: float, in_flight: int, is_sent: bool
) -> None:
    """Between near members, and under load, the command waits for a larger group."""

    async def work() -> None:
        bench = Bench()
        for number in range(1, RECENT_ENTRIES + 1):
            bench.add(b"aa")
            await asyncio.sleep(trip_s)
            bench.proposer.applied([bench.engine.applied(number)], Position(number, 1))
        bench.add(*[b"bb"] * in_flight)
        await ticks()
        bench.add(b"late")
        await asyncio.sleep(trip_s / 4)
        assert (bench.engine.commands[-1] == [b"late"]) == is_sent

    virtual(work())


def test_commands_are_batched_while_the_window_is_full(virtual: Virtual) -> None:
    """While the window is full commands gather, and leave together when an entry is applied."""

    async def work() -> None:
        bench = Bench(window=2)
        for command in (b"a1", b"b1", b"c1", b"d1"):
            bench.add(command)
            await ticks()
        assert bench.engine.commands == [[b"a1"], [b"b1"]]
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
        await ticks()
        assert bench.engine.commands[2:] == [[b"c1", b"d1"]]

    virtual(work())


def test_small_batch_waits_while_many_commands_are_in_flight(virtual: Virtual) -> None:
    """Under load, the next entry leaves once it is large enough, or when nothing else is in flight."""

    async def work() -> None:
        bench = Bench()
        bench.add(*[b"aa"] * 8)
        await ticks()
        bench.add(b"bb", b"bb", b"bb")
        await ticks()
        assert len(bench.engine.commands) == 1, "three beside eight wait"
        bench.add(b"bb")
        await ticks()
        assert bench.engine.commands[1:] == [[b"bb"] * 4]
        bench.add(b"cc")
        await ticks()
        assert len(bench.engine.commands) == 2
        bench.proposer.applied([bench.engine.applied(1), bench.engine.applied(2)], Position(2, 1))
        await ticks()
        assert bench.engine.commands[2:] == [[b"cc"]]
        bench.add(*[b"dd"] * 100)
        await ticks()
        bench.add(b"x" * (64 << 10))
        await ticks()
        assert len(bench.engine.commands) == 5, "a large one is worth an entry by itself"

    virtual(work())


def test_an_entry_stays_within_the_limits_of_the_format(virtual: Virtual) -> None:
    """The limits on commands, bytes and weight each end an entry; the rest goes into the next ones."""

    async def work() -> None:
        bench = Bench()
        bench.add(*[b"xx"] * 300)
        await ticks()
        assert [len(commands) for commands in bench.engine.commands] == [256, 44]
        bench = Bench()
        bench.proposer._dispatcher.byte_window._size_bytes = 8 << 20
        bench.add(*[b"x" * (1 << 20)] * 5)
        await ticks()
        assert [len(commands) for commands in bench.engine.commands] == [3, 2]
        bench = Bench()
        bench.add(*[b"xx"] * 20, weights=[16] * 20)
        await ticks()
        assert [len(commands) for commands in bench.engine.commands] == [16, 4]
        assert limits.ENTRY_COMMANDS_MAX == 256

    virtual(work())


def test_each_command_receives_its_own_outcome(virtual: Virtual) -> None:
    """Batches that share an entry, or span two, get each command's outcome once and in order."""

    async def work() -> None:
        bench = Bench()
        sizes = [number % 200 + 2 for number in range(300)]
        for start in range(0, 300, 30):
            bench.add(*[b"x" * size for size in sizes[start : start + 30]])
        await ticks()
        bench.proposer.applied([bench.engine.applied(1), bench.engine.applied(2)], Position(2, 1))
        assert [end.revision for _place, end in sorted(bench.sink.ends.items())] == sizes  # type: ignore[union-attr]
        assert bench.proposer.waiting_commands == 0

    virtual(work())


def test_full_queue_refuses_commands_immediately(virtual: Virtual) -> None:
    """A command beyond the limit of commands or bytes is refused as not applied; those that fit are accepted."""

    async def work() -> None:
        bench = Bench(queue_commands=3)
        bench.add(b"aa", b"bb", b"cc", b"dd")
        error = bench.sink.ends[3]
        assert isinstance(error, Overloaded)
        assert error.outcome == "not_applied"
        await ticks()
        assert bench.engine.commands == [[b"aa", b"bb", b"cc"]]
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
        bench.add(b"ee")
        assert 4 not in bench.sink.ends
        bench = Bench(queue_bytes=100)
        bench.add(b"x" * 60, b"x" * 60)
        assert isinstance(bench.sink.ends[1], Overloaded)
        assert 0 not in bench.sink.ends

    virtual(work())


def test_only_a_full_queue_counts_as_overload(virtual: Virtual) -> None:
    """The alert for overload ignores the commands that are refused for other reasons, such as a stop."""

    async def work() -> None:
        bench = Bench(queue_commands=1)
        bench.add(b"aa", b"bb", b"cc")
        await bench.proposer.stop()
        bench.add(b"dd")
        metrics = bench.proposer.metrics()
        assert metrics["refused"] > metrics["overloaded_total"] == 2

    virtual(work())


def test_outcome_of_an_entry_from_before_a_restart_is_not_given_to_a_new_command(virtual: Virtual) -> None:
    """Sequence numbers begin again at each start, so an outcome counts only for its own incarnation."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda _index: None
        bench.add(b"aa")
        await ticks()
        ghost = bench.engine.applied(1)._replace(proposal=ProposalId("node1", 41, 1))
        bench.proposer.applied([ghost], Position(1, 1))
        other = bench.engine.applied(1)._replace(proposal=ProposalId("node2", 42, 1))
        bench.proposer.applied([other], Position(2, 1))
        assert bench.sink.ends == {}
        bench.proposer.applied([bench.engine.applied(1)], Position(3, 1))
        assert isinstance(bench.sink.ends[0], Outcome)

    virtual(work())


@pytest.mark.parametrize("error", [NotApplied("a bad entry", retryable=False), NoSpace("node2 is full")])
def test_engine_refusal_is_reported_as_not_applied(virtual: Virtual, error: NotApplied) -> None:
    """An engine's NotApplied reaches every command of the entry unchanged."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda _index: error
        bench.add(b"aa", b"bb")
        await ticks()
        assert list(bench.sink.ends.values()) == [error] * 2
        assert bench.proposer.waiting_commands == 0

    virtual(work())


def test_writes_are_resubmitted_after_an_election(virtual: Virtual) -> None:
    """Commands that the engine certainly refused are submitted again, in the same order, and applied once."""

    async def work() -> None:
        bench = Bench(window=1)
        bench.engine.answer = lambda index: Unavailable("no leader") if index <= 3 else Position(index, 1)
        bench.add(b"aa", b"bb", weights=[2, 1])
        await ticks()
        bench.add(b"cc")
        while len(bench.engine.commands) < 4:
            assert bench.proposer.waiting_commands == 3
            await asyncio.sleep(0.01)
        assert bench.engine.commands == [[b"aa", b"bb"], *[[b"aa", b"bb", b"cc"]] * 3]
        bench.proposer.applied([bench.engine.applied(4)], Position(4, 1))
        assert bench.sink.ends == dict.fromkeys(range(3), Outcome(0, 2))
        assert bench.proposer.waiting_commands == 0

    virtual(work())


def test_wait_for_a_leader_ends_at_the_deadline(virtual: Virtual) -> None:
    """Each write ends at its own deadline with the engine's reason, or at once if the node stops."""

    async def work() -> None:
        bench = Bench()
        error = Unavailable("no leader")
        bench.engine.answer = lambda _index: error
        bench.add(b"aa", timeout_s=1.0)
        bench.add(b"bb", timeout_s=2.0)
        bench.add(b"cc", timeout_s=9.0)
        for ended in (0, 1, 2):
            await asyncio.sleep(0.5)
            assert bench.sink.ends == dict.fromkeys(range(ended), error)
            await asyncio.sleep(0.5)
        await bench.proposer.drain(1.0)
        assert bench.sink.ends[2] == error
        assert asyncio.get_running_loop().time() < 3.1

    virtual(work())


def test_command_fails_with_the_engine_error_rather_than_timing_out_without_a_leader(virtual: Virtual) -> None:
    """The engine's `not_applied` arrives before the deadline, at which the outcome would be unknown."""

    async def work() -> None:
        bench = Bench()
        bench.engine.is_patient = True
        error = Unavailable("no leader")
        bench.engine.answer = lambda _index: error
        bench.add(b"aa")
        await asyncio.sleep(6.0)
        assert bench.sink.ends == {0: error}

    virtual(work())


def test_lost_entry_is_resubmitted_even_if_a_later_proposal_got_the_same_index(virtual: Virtual) -> None:
    """The next leader may place another write at that index before the loss of the first is known."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda index: Position(11, index) if index < 3 else None
        bench.add(b"aa")
        await ticks()
        bench.add(b"bb")
        await ticks()
        bench.proposer.applied([], Position(10, 2))
        await asyncio.sleep(1.0)
        assert bench.engine.commands == [[b"aa"], [b"bb"], [b"aa"]]

    virtual(work())


def test_entries_that_the_engine_refuses_are_resubmitted_in_order(virtual: Virtual) -> None:
    """A write must not overtake the raise of the data format that was queued ahead of it."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda index: Unavailable("no leader") if index <= 2 else Position(index, 1)
        # Commands with such different timeouts cannot share an entry.
        bench.add(b"first", timeout_s=13)
        bench.add(b"second", timeout_s=3)
        await asyncio.sleep(1)
        assert bench.engine.commands == [[b"first"], [b"second"], [b"first"], [b"second"]]

    virtual(work())


def test_commands_of_one_entry_keep_their_order_when_they_are_resubmitted_apart(virtual: Virtual) -> None:
    """During a long election, their remaining times come to differ too much for one entry."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda _index: Unavailable("no leader")
        bench.add(b"first", timeout_s=13)
        bench.add(b"second", timeout_s=5)
        await asyncio.sleep(1)
        entries = bench.engine.commands
        assert (entries[0], len(entries[-1])) == ([b"first", b"second"], 1)
        commands = [command for entry in entries for command in entry]
        assert commands == [b"first", b"second"] * (len(commands) // 2)

    virtual(work())


def test_parts_of_a_resubmitted_batch_keep_their_order() -> None:
    """A batch may be split for its second proposal, and each part refused by itself."""
    whole = Batch(Mock(), 0, [b"first", b"second"], deadline=13)
    (retried,) = Proposal([whole], whole.commands, whole.bytes).take_retryable(0)
    backlog = Backlog(commands_max=10, bytes_max=1_000)
    for part in retried.cut(1):
        backlog.requeue([part])
    assert [batch.commands for batch in backlog.queue] == [[b"first"], [b"second"]]


def test_entries_lost_in_a_leader_change_are_resubmitted_in_order(virtual: Virtual) -> None:
    """Several entries that were on their way to a dead leader are resent in order."""

    async def work() -> None:
        bench = Bench()
        for command in (b"aa", b"bb", b"cc"):
            bench.add(command)
            await ticks()
        assert bench.engine.commands == [[b"aa"], [b"bb"], [b"cc"]]
        bench.proposer.applied([], Position(9, 2))
        bench.engine.answer = lambda _index: None
        await asyncio.sleep(1.0)
        assert bench.engine.commands[3:] == [[b"aa", b"bb", b"cc"]]

    virtual(work())


async def assert_proposed_again(bench: Bench, *commands: bytes) -> None:
    await asyncio.sleep(1.0)
    assert not bench.sink.ends
    assert bench.engine.commands[-1] == [*commands]


def test_entry_overwritten_at_its_index_is_not_applied(virtual: Virtual) -> None:
    """If another entry, or none, is applied at the entry's index, the entry will never be applied."""

    async def work() -> None:
        bench = Bench()
        bench.add(b"aa")
        await ticks()
        bench.proposer.applied([AppliedEntry(ProposalId("node2", 7, 1), [Outcome(0, 1)])], Position(1, 2))
        bench.engine.answer = lambda index: Position(index, 2)
        await assert_proposed_again(bench, b"aa")
        bench.proposer.applied([], Position(2, 2))  # `advance` passed it
        await assert_proposed_again(bench, b"aa")
        assert len(bench.engine.commands) == 3

    virtual(work())


def test_pending_entry_is_resubmitted_once_a_later_term_is_applied(virtual: Virtual) -> None:
    """The new leader's log may never reach the entry's index, so the proposer does not wait for it. It does not
    matter whether the position is known before or after."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda index: Position(10 + index, 1 if index < 3 else 2)
        bench.add(b"aa")
        await ticks()
        bench.proposer.applied([], Position(5, 1))
        assert len(bench.engine.commands) == 1
        bench.proposer.applied([], Position(6, 2))
        await assert_proposed_again(bench, b"aa")
        assert len(bench.engine.commands) == 3

    virtual(work())


def test_command_is_resubmitted_if_a_different_entry_was_already_applied_at_its_index(virtual: Virtual) -> None:
    """The engine may report an entry's position only after another entry was applied there."""

    async def work() -> None:
        bench = Bench()
        bench.proposer.applied([], Position(10, 1))
        bench.engine.answer = lambda index: Position(9 + index, 1)
        bench.add(b"aa")
        await assert_proposed_again(bench, b"aa")
        assert len(bench.engine.commands) == 2

    virtual(work())


def test_command_succeeds_if_applied_after_the_engine_reported_an_unknown_outcome(virtual: Virtual) -> None:
    """The engine lost track of the entry, but apply sees it before the deadline, so the outcome is known."""

    async def work() -> None:
        bench = Bench(window=1)
        bench.engine.answer = lambda index: OutcomeUnknown("leadership lost") if index == 1 else None
        bench.add(b"aa")
        await ticks()
        bench.add(b"bb")
        await ticks()
        assert bench.engine.commands == [[b"aa"], [b"bb"]], "a lost entry must not block the window"
        bench.proposer.applied([bench.engine.applied(1)], Position(5, 1))
        assert isinstance(bench.sink.ends[0], Outcome)

    virtual(work())


def test_nothing_is_proposed_after_its_deadline(virtual: Virtual) -> None:
    """This holds even if the node was paused at the deadline: the client may have written a newer value elsewhere."""

    async def work() -> None:
        bench = Bench()
        bench.add(b"queued")
        bench.suspended_s = 60.0
        bench.add(b"read late", timeout_s=-50.0)
        bench.add(b"new")
        await ticks()
        assert bench.engine.commands == [[b"new"]]
        assert {type(bench.sink.ends[number]) for number in (0, 1)} == {Unavailable}

    virtual(work())


def test_only_commands_with_similar_timeouts_share_an_entry(virtual: Virtual) -> None:
    """The engine has one timeout for an entry. The longest would let it send a write long after its client gave up,
    and the shortest would fail the writes of patient clients."""

    async def work() -> None:
        bench = Bench()
        for timeout_s in (1.0, 60.0, 1.4, 0.6, 60.2, 0.95):
            bench.add(str(timeout_s).encode(), timeout_s=timeout_s)
        await ticks()
        assert bench.engine.commands == [[b"1.0", b"1.4", b"0.95"], [b"60.0", b"60.2"], [b"0.6"]]

    virtual(work())


def test_commands_with_many_different_timeouts_are_all_submitted_without_waiting(virtual: Virtual) -> None:
    """With an entry for each half second, they would fill the window, and a renewal would wait many round trips."""

    async def work() -> None:
        bench = Bench()
        for quarters in range(8, 240):
            bench.add(b"spread", timeout_s=quarters / 4)
        bench.add(b"other", timeout_s=0.5)
        await ticks()
        assert bench.engine.commands[-1] == [b"other"]
        assert sum(map(len, bench.engine.commands)) == 233

    virtual(work())


def test_expired_command_is_dropped_when_its_entry_is_resubmitted(virtual: Virtual) -> None:
    """Otherwise the engine would send it once it finds a leader, after its client has written a newer value."""

    async def work() -> None:
        bench = Bench()
        bench.engine.is_patient = True
        bench.engine.answer = lambda _index: Unavailable("no leader")
        bench.add(b"short", timeout_s=6.0)
        bench.add(b"long", timeout_s=60.0)
        await asyncio.sleep(7.0)
        assert bench.engine.commands == [[b"short", b"long"], [b"long"]]
        bench.proposer.applied([bench.engine.applied(2)], Position(1, 1))
        assert bench.sink.ends[1] == Outcome(0, 4)

    virtual(work())


def test_timed_out_command_has_an_unknown_outcome_only_if_it_was_submitted(virtual: Virtual) -> None:
    """A command in flight is unknown, and one never submitted is not applied. Others in its entry keep waiting."""

    async def work() -> None:
        bench = Bench(window=1)
        bench.engine.answer = lambda _index: None
        bench.add(b"aa", timeout_s=1.0)
        bench.add(b"bbb", timeout_s=1.4)
        await ticks()
        bench.add(b"cc", timeout_s=1.1)
        await asyncio.sleep(1.2)
        assert isinstance(bench.sink.ends[0], OutcomeUnknown)
        assert "may still be; retry with the same idempotency key" in str(bench.sink.ends[0])
        assert isinstance(bench.sink.ends[2], Unavailable)
        assert 1 not in bench.sink.ends
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
        assert bench.sink.ends[1] == Outcome(0, 3)
        assert bench.proposer.waiting_commands == 0

    virtual(work())


def test_timed_out_entry_frees_its_in_flight_slot(virtual: Virtual) -> None:
    """After the last deadline of an entry the window has room again."""

    async def work() -> None:
        bench = Bench(window=1)
        bench.engine.answer = lambda _index: None
        bench.add(b"aa", timeout_s=1.0)
        await ticks()
        bench.add(b"bb", timeout_s=9.0)
        await asyncio.sleep(2.0)
        assert bench.engine.commands == [[b"aa"], [b"bb"]]

    virtual(work())


def test_one_timer_serves_all_deadlines(virtual: Virtual) -> None:
    """Each command's deadline holds to the resolution of the sweep, in any order of arrival."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda _index: None
        for timeout_s in (3.0, 1.0, 2.0):
            bench.add(b"xx", timeout_s=timeout_s)
        await asyncio.sleep(0.5)
        for ended in ([], [1], [1, 2], [0, 1, 2]):
            assert sorted(bench.sink.ends) == ended
            await asyncio.sleep(1.0)

    virtual(work())


def test_entry_covered_by_an_installed_snapshot_has_an_unknown_outcome(virtual: Virtual) -> None:
    """The stream may or may not contain the entry, and waiting for the deadline would reveal nothing more."""

    async def work() -> None:
        bench = Bench()
        bench.add(b"aa")
        await ticks()
        bench.add(b"bb")
        await ticks()
        bench.proposer.restored(Position(1, 1))
        assert isinstance(bench.sink.ends[0], OutcomeUnknown)
        assert 1 not in bench.sink.ends
        bench.engine.answer = lambda _index: Position(4, 1)
        bench.engine.is_patient = True
        bench.add(b"cc", timeout_s=2.0)
        await ticks()
        bench.proposer.restored(Position(5, 1))
        assert 2 not in bench.sink.ends
        await asyncio.sleep(1.99)
        assert isinstance(bench.sink.ends[2], OutcomeUnknown), "its place is told only after the stream came"

    virtual(work())


class TestNobodyAnswered:
    """The leader does not answer, so the engine knows only the term in which the entry may enter the log."""

    def test_command_succeeds_without_resubmission_if_the_next_leader_commits_its_entry(
        self, virtual: Virtual
    ) -> None:
        """The leader replicated the entry before it died, and the next one commits it, however late."""

        async def work() -> None:
            bench = Bench()
            bench.engine.answer = lambda _index: Position(0, 1)
            bench.add(b"aa")
            await ticks()
            bench.proposer.on_term_changed()
            bench.proposer.applied([], Position(8, 1))
            await asyncio.sleep(4.0)
            bench.proposer.applied([bench.engine.applied(1)], Position(10, 3))
            assert bench.sink.ends == {0: Outcome(0, 2)}
            assert len(bench.engine.commands) == 1

        virtual(work())

    def test_entry_is_resubmitted_only_after_an_entry_of_a_later_term_is_applied(self, virtual: Virtual) -> None:
        """The entry is lost once any entry of a later term is applied; a new term alone proves nothing."""

        async def work() -> None:
            bench = Bench()
            bench.engine.answer = lambda index: Position(0, 1) if index <= 2 else None
            for command in (b"aa", b"bb"):
                bench.add(command)
                await ticks()
            bench.proposer.applied([], Position(9, 1))
            bench.proposer.on_term_changed()
            await asyncio.sleep(1.0)
            assert bench.engine.commands == [[b"aa"], [b"bb"]]
            bench.proposer.applied([], Position(10, 2))
            await assert_proposed_again(bench, b"aa", b"bb")

        virtual(work())

    def test_only_entries_submitted_before_a_snapshot_install_get_an_unknown_outcome(self, virtual: Virtual) -> None:
        """Only a stream that came after the entry was submitted can contain it."""

        async def work() -> None:
            bench = Bench()
            bench.engine.answer = lambda _index: Position(0, 1)
            bench.add(b"aa")
            await ticks()
            bench.proposer.restored(Position(7, 1))
            bench.add(b"bb")
            await ticks()
            assert not bench.sink.ends, "both may still come"
            bench.engine.answer = lambda _index: None
            bench.proposer.applied([], Position(8, 2))
            assert isinstance(bench.sink.ends.pop(0), OutcomeUnknown)
            await assert_proposed_again(bench, b"bb")

        virtual(work())

    def test_entry_with_unknown_outcome_does_not_block_new_proposals(self, virtual: Virtual) -> None:
        """The window is free for others at once."""

        async def work() -> None:
            bench = Bench(window=1)
            bench.engine.answer = lambda _index: Position(0, 1)
            bench.add(b"aa")
            await ticks()
            bench.add(b"bb")
            await ticks()
            assert bench.engine.commands == [[b"aa"], [b"bb"]]

        virtual(work())


def test_new_commands_do_not_wait_for_in_flight_entries_after_a_term_change(virtual: Virtual) -> None:
    """Entries of a term that ended may never come; new commands do not wait behind them."""

    async def work() -> None:
        bench = Bench(window=1)
        bench.add(b"aa")
        await ticks()
        bench.add(b"bb")
        await ticks()
        assert bench.engine.commands == [[b"aa"]]
        bench.proposer.on_term_changed()
        await ticks()
        assert bench.engine.commands == [[b"aa"], [b"bb"]]

    virtual(work())


def test_stop_fails_all_pending_commands(virtual: Virtual) -> None:
    """At a stop, commands in flight are unknown, and queued or new ones are not applied."""

    async def work() -> None:
        bench = Bench(window=1)
        bench.add(b"aa")
        await ticks()
        bench.add(b"bb")
        await bench.proposer.stop()
        bench.add(b"cc")
        assert [type(bench.sink.ends[place]) for place in range(3)] == [OutcomeUnknown, Unavailable, Unavailable]

    virtual(work())


def test_drain_finishes_accepted_commands_and_refuses_new_ones(virtual: Virtual) -> None:
    """A clean stop first lets every accepted command finish."""

    async def work() -> None:
        bench = Bench()
        bench.add(b"aa")
        await ticks()
        drained = asyncio.ensure_future(bench.proposer.drain(5.0))
        await ticks()
        bench.add(b"bb")
        assert isinstance(bench.sink.ends[1], Unavailable)
        assert not drained.done()
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
        await drained
        assert asyncio.get_running_loop().time() == 0.0

    virtual(work())


def test_nothing_is_proposed_before_genesis(virtual: Virtual) -> None:
    """Commands wait until the store has a history. Genesis overtakes them, with the new history's id."""

    async def work() -> None:
        bench = Bench()
        bench.proposer.set_history(b"")
        bench.add(b"aa")
        await ticks()
        outcome = bench.proposer.begin_epoch(b"genesis", b"n" * 16, 5.0)
        await ticks()
        assert bench.engine.commands == [[b"genesis"]]
        assert bench.engine.entries[0].history_id == b"n" * 16
        bench.proposer.set_history(b"n" * 16)
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
        assert (await outcome).revision == 7
        await ticks()
        assert bench.engine.commands[1:] == [[b"aa"]]

    virtual(work())


def test_unexpected_engine_exception_stops_the_node(virtual: Virtual) -> None:
    """Any other exception from `submit` stops the node; the outcome stays open until the deadline."""

    async def work() -> None:
        bench = Bench()
        bench.engine.answer = lambda _index: KeyError("oops")
        bench.add(b"aa", timeout_s=1.0)
        await ticks()
        assert "oops" in bench.bugs[0]
        assert bench.sink.ends == {}
        await asyncio.sleep(2.0)
        assert isinstance(bench.sink.ends[0], OutcomeUnknown)

    virtual(work())


@pytest.mark.parametrize("commands", [1, 256])
def test_internal_commands_bypass_a_full_queue(virtual: Virtual, commands: int) -> None:
    """Ticks, reports and compaction must go through under load, or the load would never end."""

    async def work() -> None:
        bench = Bench(queue_commands=commands)
        bench.add(*[b"xx"] * commands)
        outcome = bench.proposer.propose(b"\x93\x04\xc0\x01", 5.0)
        await ticks()
        bench.proposer.applied(
            [bench.engine.applied(n) for n in range(1, len(bench.engine.entries) + 1)], Position(9, 1)
        )
        assert (await outcome).revision == 4

    virtual(work())


@pytest.mark.parametrize(("link_s", "next_commands"), [(0.01, 2), (1.0, 1)])
def test_lease_renewals_overtake_large_commands(virtual: Virtual, link_s: float, next_commands: int) -> None:
    """Renewals pass a full queue and other small commands. Large commands are batched only if the first was quick."""

    async def work() -> None:
        bench, large = Bench(queue_commands=6), bytes(1 << 20)
        bench.add(*[large] * 5)
        bench.add(b"small")
        renewal = Batch(Sink(), 0, [b"renewal"], bench.proposer._now() + 5.0)
        renewal.renews = True
        bench.proposer.add(renewal)
        await asyncio.sleep(link_s)
        assert bench.engine.commands == [[large], [b"renewal", b"small"]]
        bench.proposer.applied([bench.engine.applied(1)], Position(1, 1))
        await ticks()
        assert bench.engine.commands[2:] == [[large] * next_commands]

    virtual(work())


def test_small_commands_overtake_large_ones_whatever_their_timeouts(virtual: Virtual) -> None:
    async def work() -> None:
        bench, large = Bench(), bytes(1 << 20)
        bench.add(large, large)
        bench.add(b"patient", timeout_s=60.0)
        bench.add(b"hasty", timeout_s=1.0)
        await ticks()
        assert bench.engine.commands == [[large], [b"patient"], [b"hasty"]]

    virtual(work())
