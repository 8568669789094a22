"""The state machine and a model that forgets nothing agree after each of many random commands."""

from __future__ import annotations

from random import Random

from hypothesis import example, given
from hypothesis import strategies as st

from raftkv_core.commands import Op, Operator
from raftkv_core.interfaces.consensus import Entry, EntryKind
from tests.server.fsm.checks import Pending, check_newest, check_numbers, check_reads, same_outcome
from tests.server.fsm.harness import Node, Storages, genesis, small_bounds
from tests.server.fsm.strategies import (
    KEYS,
    SMALL_SETTINGS,
    Sender,
    actions,
    examples,
    long_lists,
    move_actions,
    role_actions,
    small_model,
    small_settings,
    weighted,
)

steps = weighted(
    (6, st.tuples(st.just("entry"), st.lists(actions, min_size=1, max_size=4), st.sampled_from([0, 0, 0, 1]))),
    (3, st.tuples(st.sampled_from(["begin", "write", "end"]))),
    (1, st.tuples(st.sampled_from(["commit", "look", "noop"]))),
    (1, st.tuples(st.sampled_from(["restart", "install"]), st.integers(1, 9))),
)
steps_of_a_move = weighted(
    (1, steps), (1, st.tuples(st.just("entry"), st.lists(move_actions, min_size=1, max_size=2), st.just(0)))
)
steps_with_roles = weighted(
    (1, steps_of_a_move), (2, st.tuples(st.just("entry"), st.lists(role_actions, min_size=2, max_size=4), st.just(0)))
)
_FIRST_COPY = ("entry", [(Op.MOVE_COPY, "etcd", 3, [], False)], 0)
_PUT = (Op.PUT, (Op.PUT, b"a", b"", (0, 0), None, False), None)
_DELETE = (Op.DELETE, (Op.DELETE, (b"a", None), False), None)
_STRICT = [
    (Op.TXN_STRICT, (place, Operator.LESS, distance), (Op.TXN_WIDE, [], [], []), is_nested)
    for place in (None, (b"", b""), (b"b", b""))
    for distance in (0, 1, 2)
    for is_nested in (False, True)
]
_AROUND_A_DELETION = [
    step
    for change in (_PUT, _DELETE, _PUT, _DELETE, (Op.COMPACT, 0))
    for step in (("entry", [change, *_STRICT], 0), ("commit",), ("entry", _STRICT, 0))
]
"""Random plans seldom keep a deletion in the history until a strict compare looks at it."""
_AROUND_A_SKIP = [("entry", [each], 0) for each in (_PUT, _DELETE, (Op.SKIP_REVISIONS, 14), _PUT, _PUT)]


@given(small_settings, long_lists(steps), st.integers(0, 3))
@example({name: max(values) for name, values in SMALL_SETTINGS.items()}, _AROUND_A_DELETION, 0)
@example({name: max(values) for name, values in SMALL_SETTINGS.items()}, _AROUND_A_SKIP, 0)
@examples(150)
def test_state_machine_matches_the_model(
    storages: Storages, first: dict[str, int], plan: list[tuple], seed: int
) -> None:
    """Outcomes, reads of the newest and every kept revision, changes, counters and digests match the model."""
    _compare(storages, first, plan, seed)


@given(small_settings, long_lists(steps_of_a_move), st.integers(0, 3))
@examples(40)
def test_state_machine_matches_the_model_during_and_after_a_migration(
    storages: Storages, first: dict[str, int], plan: list[tuple], seed: int
) -> None:
    """Copies, replays, leases and names of another store are mixed with all other commands."""
    _compare(storages, first, [_FIRST_COPY, *plan], seed)


@given(small_settings, long_lists(steps_with_roles), st.integers(0, 3))
@examples(100)
def test_state_machine_matches_the_model_for_role_commands(
    storages: Storages, first: dict[str, int], plan: list[tuple], seed: int
) -> None:
    """Most commands change roles and passwords, and a move replaces some of them."""
    _compare(storages, first, [_FIRST_COPY, *plan], seed)


def _compare(storages: Storages, first: dict[str, int], plan: list[tuple], seed: int) -> None:
    random = Random(seed)
    sender = Sender(small_model())
    model = sender.model
    term = 1
    with small_bounds(), Node(storages) as node:
        opening = genesis(first)
        (outcome,) = node.do(opening)
        same_outcome(outcome, model.execute(opening, term))
        view = Pending(node.machine)
        for name, *rest in plan:
            if name == "entry":
                term += rest[1]
                _apply(node, sender, rest[0], term)
            elif name == "noop":
                node.apply(Entry(node.next_index, term, EntryKind.NOOP, b""))
            elif name == "look":
                check_reads(view, model, KEYS, random)
            elif name == "restart":
                node.restart(max(0, node.machine.applied.index - rest[0]))
                view = Pending(node.machine)
            elif name == "install":
                node.commit()
                node.commit()
                node.install(node.stream(), piece=7 * rest[0])
                view = Pending(node.machine)
            else:
                node.step(name)
            check_numbers(view, model)
            check_newest(view, model)
        check_reads(view, model, KEYS, random)
        node.commit()
        node.commit()
        with node.storage.read() as txn:
            check_numbers(txn, model)
            check_reads(txn, model, KEYS, random)


def _apply(node: Node, sender: Sender, batch: list, term: int) -> None:
    """Apply one entry to both. The model runs first, because the commands depend on its state."""
    encoded, expected = [], []
    model = sender.model
    for action in batch:
        command = sender.encode(action, term)
        encoded.append(command.data)
        expected.append(model.execute(command.data, term, valid=command.valid))
    for actual, wanted in zip(node.do(*encoded, term=term), expected, strict=True):
        same_outcome(actual, wanted)
    assert {name: tuple(report) for name, report in node.machine.members.items()} == model.members
    ends = [token[2] for user in model.users.values() for token in user.tokens if any(token[2:3])]
    first = node.machine.users.first_to_expire()
    assert (first and first[1].expires_s) == min(ends, default=None)
