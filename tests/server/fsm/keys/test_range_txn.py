"""Wide transactions, by example. The model checks them at random."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgpack
import pytest

from raftkv_core import commands, limits
from raftkv_core.commands import Op, Operator, Status, Target, compare, op_put, op_range, op_txn, txn
from raftkv_core.commands.decode import decode_command
from raftkv_core.commands.row_encoding import decode_record
from raftkv_core.errors import InvalidRequest
from raftkv_server.fsm.keys import range_txn
from tests.server.fsm.harness import Node, Storages
from tests.server.fsm.rows import load


@pytest.fixture
def filled(storages: Storages) -> Iterator[Node]:
    """A store with a = 1 at revision 1 and b = 2 at revision 2."""
    with Node(storages) as node:
        node.begin()
        node.do(commands.put(b"a", b"1"), commands.put(b"b", b"2"))
        yield node


def values(payload: Any) -> dict[bytes, bytes]:
    return {key: decode_record(row).value for key, row in payload[0]}


def test_writes_in_a_transaction_are_visible_to_nested_reads_but_not_nested_compares(filled: Node) -> None:
    """As in etcd: branches are chosen before the first write, but a read sees earlier writes unless it names a
    revision."""
    inner = op_txn(
        [compare(b"a", Target.VALUE, Operator.EQUAL, b"1")], [op_range(b"", b""), op_range(b"", b"", revision=2)]
    )
    (outcome,) = filled.do(txn([], [op_put(b"a", b"new"), commands.op_delete(b"b"), inner]))
    succeeded, (now, before) = outcome.payload[1][2]
    assert (succeeded, outcome.revision) == (True, 3)
    assert (values(now), values(before)) == ({b"a": b"new"}, {b"a": b"1", b"b": b"2"})


@pytest.mark.parametrize(
    ("key", "target", "operator", "operand", "expected"),
    [
        (b"", Target.MOD, Operator.LESS, 3, True),
        (b"", Target.MOD, Operator.LESS, 2, False),
        (b"c", Target.VERSION, Operator.EQUAL, 0, True),
        (b"c", Target.VALUE, Operator.NOT_EQUAL, b"x", False),
    ],
)
def test_range_compare_must_hold_for_every_key_in_the_range(
    filled: Node, key: bytes, target: Target, operator: Operator, operand: Any, expected: bool
) -> None:
    """An empty range has numbers of 0 and no value."""
    (outcome,) = filled.do(txn([compare(key, target, operator, operand, end=b"")], []))
    assert outcome.payload == [expected, []]


@pytest.mark.parametrize("step_rows", [1, 500], ids=["with pauses", "at once"])
@pytest.mark.parametrize("changed", [b"a", b"b", b"c"])
def test_range_compare_fails_wherever_the_changed_key_is(
    filled: Node, monkeypatch: pytest.MonkeyPatch, changed: bytes, step_rows: int
) -> None:
    """A guarded write does not overwrite a concurrent write to the first, a middle or the last key of its range."""
    monkeypatch.setattr(range_txn, "STEP_ROWS", step_rows)
    filled.do(commands.put(b"c", b"3"))
    unchanged = compare(b"a", Target.MOD, Operator.LESS, filled.machine.revision + 1, end=b"z")
    filled.do(commands.put(changed, b"concurrent"))
    (outcome,) = filled.do(txn([unchanged], [op_put(changed, b"guarded")]))
    assert outcome.payload == [False, []]


@pytest.mark.parametrize("step_rows", [2, 500], ids=["with pauses", "at once"])
@pytest.mark.parametrize("deleted", [b"a", b"b", b"c", b"d"])
def test_strict_range_compare_fails_wherever_the_deleted_key_was(
    filled: Node, monkeypatch: pytest.MonkeyPatch, deleted: bytes, step_rows: int
) -> None:
    """It notices one new deletion among older ones, and holds again for a revision after that deletion."""
    monkeypatch.setattr(range_txn, "STEP_ROWS", step_rows)
    filled.do(commands.put(b"c", b"3"), commands.put(b"d", b"4"))
    filled.do(*(commands.delete(key) for key in (b"a", b"b", b"c", b"d") if key != deleted))
    (deletion,) = filled.do(commands.delete(deleted))

    def is_unchanged_since(revision: int) -> bool:
        unchanged = compare(b"a", Target.MOD, Operator.LESS, revision + 1, end=b"z")
        (outcome,) = filled.do(txn([unchanged], [], is_strict=True))
        return outcome.payload[0]

    assert not is_unchanged_since(deletion.revision - 1)
    assert is_unchanged_since(deletion.revision)


@pytest.mark.parametrize("failing", range(3))
def test_transaction_fails_whichever_range_compare_fails(filled: Node, failing: int) -> None:
    """A compare that holds does not make up for an earlier or a later one that does not."""
    versions = [2 if position == failing else 1 for position in range(3)]
    compares = [compare(b"a", Target.VERSION, Operator.EQUAL, version, end=b"z") for version in versions]
    (outcome,) = filled.do(txn(compares, []))
    assert outcome.payload == [False, []]


@pytest.mark.parametrize("limit", ["WIDE_EXAMINED_ROWS_MAX", "WIDE_EXAMINED_BYTES_MAX"])
def test_limits_on_what_compares_examine_are_exact(filled: Node, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    """All members must agree on whether a transaction is too large. Each transaction is counted separately."""
    rows = [row for _key, row in filled.machine.buffer.scan("kv", b"", None)]
    needed = len(rows) if limit == "WIDE_EXAMINED_ROWS_MAX" else sum(map(len, rows))
    command = txn([compare(b"", Target.VERSION, Operator.EQUAL, 1, end=b"")], [])
    monkeypatch.setattr(range_txn, limit, needed)
    assert [outcome.status for outcome in filled.do(command, command)] == [Status.OK, Status.OK]
    monkeypatch.setattr(range_txn, limit, needed - 1)
    assert filled.do(command)[0].status == Status.TOO_LARGE


def test_put_can_keep_the_existing_value_or_lease(filled: Node) -> None:
    """A put keeps the old value or lease. If the key is missing, the whole transaction is refused."""
    filled.do(commands.lease_grant(7, 10_000))
    keep = commands.op_put_keeping
    steps = [keep(b"a", None, lease=7), keep(b"a", b"x", lease=None, want_previous=True), op_range(b"a")]
    (outcome,) = filled.do(txn([], steps))
    _none, previous, ([[_key, row]], _more, _count) = outcome.payload[1]
    assert (decode_record(previous)[2:5], decode_record(row)[2:5]) == ((2, 7, b"1"), (3, 7, b"x"))
    digest = filled.machine.digest
    (refused,) = filled.do(txn([], [op_put(b"b", b""), keep(b"missing", None, lease=0)]))
    assert (refused.status, filled.machine.digest) == (Status.KEY_NOT_FOUND, digest)


def test_large_delete_creates_one_revision_and_yields_to_the_event_loop(filled: Node) -> None:
    """Meanwhile nothing is committed, and the machine reports the state before the entry."""
    load(filled, 5_000)
    machine = filled.machine
    filled.apply(filled.entry([commands.tick(1, 1_000)]))
    before = machine.applied, machine.revision, machine.digest
    entry = filled.entry(
        [txn([], [commands.op_delete_range(b"many/", b"many0"), op_range(b"", b"", limit=0, count=True)])]
    )
    assert machine.apply(entry.index - 1, [entry], may_pause=True) == []
    pauses = 0
    while (applied := machine.resume()) is None:
        pauses += 1
        assert (machine.applied, machine.revision, machine.digest) == before
        assert machine.begin_commit() is None
    assert pauses >= 10
    assert applied.outcomes[0][:3] == (Status.OK, before[1] + 1, [True, [[5_000, None], [[], True, 2]]])


def test_refused_transaction_rolls_back_a_large_range_delete(filled: Node) -> None:
    """Reads in the next transaction find all the keys."""
    load(filled, 2_000)
    digest = filled.machine.digest
    refused, counted = filled.do(
        txn([], [commands.op_delete_range(b"", b""), op_put(b"a", b"", lease=404)]),
        txn([], [op_range(b"", b"", limit=0, count=True)]),
    )
    assert (refused.status, counted.payload[1][0][2], filled.machine.digest) == (
        Status.LEASE_NOT_FOUND,
        2_002,
        digest,
    )


@pytest.mark.long
def test_range_delete_key_limit_is_exact(filled: Node) -> None:
    """One key more is refused, and the error names the limit."""
    load(filled, 100_000)
    refused, done = filled.do(*(txn([], [commands.op_delete_range(start, b"")]) for start in (b"b", b"many/")))
    assert (refused.status, refused.payload) == (Status.TOO_LARGE, "the command touches more than 100000 keys")
    assert done.payload == [True, [[100_000, None]]]


def test_only_range_transactions_need_format_4(filled: Node) -> None:
    """Other transactions stay readable for older members and keep the store's format, with or without a turn."""
    for key in (None, b"me;turn=1"):
        plain, wide = (txn([], [each(b"a")], idempotency_key=key) for each in (commands.op_get, op_range))
        assert filled.entry([plain]).data[0] == (3 if key else 2)
        assert filled.entry([plain, wide, plain]).data[0] == 4
    filled.do(txn([], [commands.op_get(b"a")]))
    assert filled.machine.state.format_version == 2
    filled.do(txn([], [op_range(b"a")]))
    filled.commit()
    filled.restart()
    assert filled.machine.state.format_version == 4


def test_nesting_and_size_are_limited(filled: Node) -> None:
    """The builder refuses, and so does apply if it gets such bytes anyway."""
    deepest = op_range(b"a")
    for _ in range(limits.TXN_DEPTH_MAX - 1):
        deepest = op_txn([], [deepest])
    assert filled.do(txn([], [deepest]))[0].status == Status.OK
    for operations in ([op_txn([], [deepest])], [op_txn([], [op_range(b"a")] * 1_024)] * 4):
        with pytest.raises(InvalidRequest) as refused:
            txn([], operations)
        assert refused.value.code == "txn_too_large"
        assert filled.do(msgpack.packb([Op.TXN_WIDE, None, [], operations, []]))[0].status == Status.INVALID


@pytest.mark.parametrize(
    ("operation", "weight"),
    [
        (op_range(b"a"), 1),
        (op_range(b"a", b"", limit=0, count=True), 1),
        (op_range(b"a", b"", limit=5), 5),
        (op_txn([], [], [op_range(b"a", b"")]), 48),
        (commands.op_delete_range(b"a", b""), 48),
    ],
)
def test_transaction_weight_grows_with_the_number_of_keys_it_may_read_or_delete(operation: Any, weight: int) -> None:
    """An entry holds few large transactions, but many small ones."""
    assert decode_command(txn([], [operation])).operation.weight() == weight
