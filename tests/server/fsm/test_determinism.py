"""The same commands lead to the same state, however they were grouped, committed, interrupted or stored."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from itertools import cycle
from typing import Any
from unittest import mock

import xxhash
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core import commands
from raftkv_core.commands import Outcome
from raftkv_core.commands.row_encoding import decode_change
from raftkv_server.fsm import apply, operations
from tests.server.fsm.checks import Pending, dump, logical
from tests.server.fsm.harness import Node, Storages, genesis, small_bounds
from tests.server.fsm.strategies import (
    Command,
    Sender,
    actions,
    compare_and_set,
    compare_and_sets,
    examples,
    long_lists,
    small_model,
    small_settings,
    weighted,
)
from tests.support.old_formats import raise_format

steps = long_lists(st.tuples(actions, st.sampled_from([0, 0, 0, 0, 1])), 70)
interruptions = weighted(
    (4, st.just(("nothing",))),
    (4, st.sampled_from([("begin",), ("write",), ("end",)])),
    (1, st.just(("commit",))),
    (1, st.tuples(st.sampled_from(["restart", "install"]), st.integers(0, 5))),
)
puts_and_others = weighted(
    (8, compare_and_sets),
    (8, st.builds(commands.put, st.sampled_from([b"a", b"b", b"cc"]), st.binary(max_size=40))),
    (1, st.builds(commands.delete, st.sampled_from([b"a", b"b"]))),
    (1, st.just(commands.put(b"a", b"1", want_previous=True))),
)
transactions = weighted(
    (
        6,
        st.lists(
            st.builds(commands.op_put, st.integers(0, 9).map(b"%d".__mod__), st.binary(max_size=90)), max_size=7
        ).map(partial(commands.txn, [])),
    ),
    (1, st.builds(commands.delete, st.integers(0, 9).map(b"%d".__mod__))),
    (1, st.builds(commands.put, st.integers(0, 9).map(b"%d".__mod__), st.just(b""), lease=st.just(1))),
)
schedules = st.lists(st.tuples(st.booleans(), interruptions), min_size=1, max_size=15)
"""For each command: whether the next joins its entry, and what happens after it. Repeated as often as needed."""


@contextmanager
def one_by_one():
    """Apply each put like any other command."""
    with (
        mock.patch.object(apply, "apply_put_run", return_value=[]),
        mock.patch.object(operations.transactions, "bulk_put", return_value=False),
    ):
        yield


def make(first: dict[str, int], plan: list[tuple[Any, int]]) -> list[tuple[Command, int]]:
    """Return the bytes and term of each command."""
    sender = Sender(small_model())
    opening = Command(genesis(first))
    sender.model.execute(opening.data, 1)
    made = [(opening, 1)]
    term = 1
    for action, step in plan:
        term += step
        command = sender.encode(action, term)
        sender.model.execute(command.data, term, valid=command.valid)
        made.append((command, term))
    return made


class Run:
    """One node's results for the commands: outcomes, and the state after each entry."""

    def __init__(self, node: Node, sent: list[tuple[Command, int]], schedule: list[tuple[bool, tuple]]) -> None:
        self.node = node
        self.outcomes: list[Outcome] = []
        self.states: dict[int, tuple[int, ...]] = {}
        self._made = xxhash.xxh3_64()  # every row of history, as it was made
        by_index: dict[int, list[Outcome]] = {}
        batch: list[bytes] = []
        for number, ((command, term), (joined, then)) in enumerate(zip(sent, cycle(schedule), strict=False)):
            batch.append(command.data)
            if joined and 0 < number < len(sent) - 1 and sent[number + 1][1] == term:
                continue
            revision = node.machine.revision
            outcomes = node.do(*batch, term=term)
            for row in Pending(node.machine).scan("changes", (revision + 1).to_bytes(8, "big")):
                self._made.update(b"".join(row))
            by_index[node.machine.applied.index] = outcomes
            self.outcomes += outcomes
            batch = []
            machine = node.machine
            numbers = (machine.digest, machine.digest_local, machine.revision, machine.compacted)
            self.states[number] = (*numbers, self._made.intdigest())
            name, *rest = then
            self._then(name, rest, by_index)

    def _then(self, name: str, rest: list[int], by_index: dict[int, list[Outcome]]) -> None:
        node = self.node
        if name == "restart":
            again = node.restart(max(0, node.machine.applied.index - rest[0]))
            for index, applied in enumerate(again, node.machine.applied.index - len(again) + 1):
                assert applied.outcomes == by_index[index]
        elif name == "install":
            if rest[0] == 0:  # otherwise some history above C, and some below it, still exists
                node.commit()
            node.install(node.stream())
        else:
            node.step(name)


@given(small_settings, steps, schedules, schedules)
@examples(80)
def test_state_is_independent_of_batching_restarts_and_storage_engine(
    storages: Storages, first: dict[str, int], plan: list, schedule: list, other: list
) -> None:
    """Nodes with different schedules have equal outcomes, digests, compacted revisions and rows above those."""
    sent = make(first, plan)
    with small_bounds(), Node(Storages("memory", storages.root)) as plain:
        expected = Run(plain, sent, [(False, ("nothing",))])
        for grouped in (schedule, [(False, then) for _joined, then in other]):
            with Node(storages) as lived:
                actual = Run(lived, sent, grouped)
                assert actual.outcomes == expected.outcomes
                for number, state in actual.states.items():
                    assert state == expected.states[number], number
                assert logical(Pending(lived.machine)) == logical(Pending(plain.machine))
                lived.commit()
                with lived.storage.read() as txn:
                    assert logical(txn) == logical(Pending(plain.machine))
                if grouped is not schedule:
                    assert lived.stream() == plain.stream()


@given(small_settings, steps, schedules)
@examples(40)
def test_trimming_eventually_removes_all_compacted_rows(
    storages: Storages, first: dict[str, int], plan: list, schedule: list
) -> None:
    """After a node has been idle for long enough, its tables hold exactly the rows above C, and stubs for C."""
    with small_bounds(), Node(storages) as node:
        Run(node, make(first, plan), schedule)
        node.commit()
        for _ in range(200):
            if not node.machine.trim_pending:
                break
            node.commit()
        assert node.machine.begin_commit() is None
        with node.storage.read() as txn:
            rows, meaning = dump(txn), logical(txn)
            for key in [key for key in rows["changes"] if key[:8] == node.machine.compacted.to_bytes(8, "big")]:
                assert decode_change(rows["changes"].pop(key)).preimage is None
            for table in ("changes", "next", "tombstones"):
                assert rows[table] == meaning[table], table


@given(small_settings, st.lists(puts_and_others, max_size=40), st.integers(1, 12))
@examples(80)
def test_batched_puts_match_individual_puts(
    storages: Storages, first: dict[str, int], sent: list[bytes], at_once: int
) -> None:
    """Writers get the same outcomes and readers see the same revisions, however many puts are applied together."""
    with Node(storages) as together, Node(storages) as alone:
        together.begin(first)
        alone.begin(first)
        outcomes = []
        for start in range(0, len(sent), at_once):
            outcomes += together.do(*sent[start : start + at_once])
        with one_by_one():
            assert [outcome for command in sent for outcome in alone.do(command)] == outcomes
        assert logical(Pending(together.machine)) == logical(Pending(alone.machine))
        assert together.machine.pending_bytes == alone.machine.pending_bytes


@given(st.lists(transactions, min_size=1, max_size=20), st.integers(0, 5))
@examples(40)
def test_transaction_puts_match_individual_puts(storages: Storages, sent: list[bytes], commit: int) -> None:
    """A transaction's puts have the same effect together as one by one, for any number of keys and old values."""
    with small_bounds(), Node(storages) as together, Node(storages) as alone:
        for node in (together, alone):
            node.do(genesis({"history_revisions": 4}))
            node.do(commands.lease_grant(1, 60_000))
        for number, command in enumerate(sent):
            outcomes = together.do(command)
            with one_by_one():
                assert alone.do(command) == outcomes
            if number == commit:
                together.commit()
                alone.commit()
        assert logical(Pending(together.machine)) == logical(Pending(alone.machine))
        assert together.machine.pending_bytes == alone.machine.pending_bytes


def test_compare_and_set_has_the_same_outcome_in_a_batch_as_alone(storages: Storages) -> None:
    """One that holds, one that fails and one that a quota refuses end as they do when applied alone."""
    sent = [
        commands.put(b"b", b""),
        compare_and_set(b"a", 0, b"1"),
        compare_and_set(b"a", 2, b"2"),
        compare_and_set(b"a", 2, b"3"),
        commands.put(b"b", b""),
        compare_and_set(b"a", 3, bytes(100)),
        compare_and_set(b"a", 3, b"4"),
    ]
    with Node(storages) as together, Node(storages) as alone:
        for node in (together, alone):
            node.begin({})
            node.do(raise_format(6), commands.quota_set(b"a", bytes_max=50), commands.quota_count(b"a"))
        outcomes = together.do(*sent)
        with one_by_one():
            assert alone.do(*sent) == outcomes
        assert [outcomes[place].payload[0] for place in (1, 2, 3, 6)] == [True, True, False, True]
        assert outcomes[5].status == commands.Status.QUOTA_EXCEEDED
        assert logical(Pending(together.machine)) == logical(Pending(alone.machine))
