"""A refused command leaves no trace: not in the rows, the counters, the digests or the remembered keys."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv_core import commands, limits
from raftkv_core.commands import Op, Operator, Status, Target
from raftkv_server.fsm.storage import reads
from tests.server.fsm.checks import Pending, digests_from_rows, dump, logical
from tests.server.fsm.harness import Node, Storages, genesis, small_bounds
from tests.server.fsm.model import Model
from tests.server.fsm.strategies import Sender, actions, examples, long_lists

MIB = 1 << 20


def trace(node: Node, *, may_trim: bool = False) -> Any:
    """Return all state that a command could change; with `may_trim`, without the history that a commit may drop."""
    machine = node.machine
    tables = (logical if may_trim else dump)(Pending(machine))
    tables["meta"].pop(b"state", None)
    state = machine.state.copy()
    state.index = state.term = 0
    filling = {
        table: rows
        for table, rows in machine.buffer._filling.tables.items()
        if table != "meta"  # the position moves
    }
    return (
        tables,
        state,
        machine.digest,
        machine.digest_local,
        dict(machine.settings),
        dict(machine.members),
        {table: dict(rows) for table, rows in filling.items()},
    )


def refused(node: Node, command: bytes, status: Status) -> None:
    """Check that the command is refused with `status` and changes nothing."""
    before = trace(node)
    (outcome,) = node.do(command)
    assert outcome.status == status
    assert (outcome.revision, outcome.replayed) == (node.machine.revision, False)
    assert isinstance(outcome.payload, str)
    assert trace(node) == before
    assert (node.machine.digest, node.machine.digest_local) == digests_from_rows(Pending(node.machine))


def fill(node: Node, count: int, size: int, start: int = 0) -> None:
    """Write `count` keys of `size` bytes, some committed and some pending."""
    for number in range(start, start + count):
        node.do(commands.put(b"f%05d" % number, b"x" * size))
        if number == count // 2:
            node.commit()


def spoiled(*after: Any, key: bytes | None = None) -> bytes:
    """Build a transaction that makes every kind of change before its last operations."""
    many = [commands.op_put(b"n%d" % number, b"new") for number in range(5)]
    return commands.txn(
        [],
        [
            commands.op_put(b"f00000", b"changed", attributes={"t": "x"}),
            commands.op_put(b"f00000", b"changed again"),
            commands.op_delete(b"f00001"),
            commands.op_put(b"f00001", b"back"),
            commands.op_delete(b"n0"),
            *many,
            commands.op_delete(b"n", b"o"),
            *after,
        ],
        idempotency_key=key,
    )


@pytest.mark.parametrize("key", [None, b"idempotent"])
def test_transaction_over_the_touched_key_limit_is_rolled_back(begun: Node, key: bytes | None) -> None:
    """1,024 keys may be touched, one more is refused, whatever the transaction did before it noticed."""
    fill(begun, 1_024, 3)
    refused(begun, spoiled(commands.op_delete(b"f", b"g"), key=key), Status.TOO_LARGE)
    refused(begun, spoiled(commands.op_get(b"f", b"g"), key=key), Status.TOO_LARGE)
    refused(begun, spoiled(*[commands.op_get(b"f00000")] * 1_011, key=key), Status.TOO_LARGE)
    assert begun.do(spoiled(key=key))[0].status == Status.OK


def test_command_can_touch_1024_keys_but_not_1025(begun: Node) -> None:
    """A range of 1,024 keys can be removed at once and one of 1,025 cannot, alone or in a transaction."""
    fill(begun, 1_025, 0)
    refused(begun, commands.delete(b"f", b"g"), Status.TOO_LARGE)
    refused(begun, commands.txn([], [commands.op_get(b"f", b"g")]), Status.TOO_LARGE)
    refused(begun, commands.txn([], [commands.op_get(b"f", b"g", limit=1_025)]), Status.TOO_LARGE)
    refused(
        begun, commands.txn([], [commands.op_put(b"a", b""), commands.op_delete(b"f", b"f01024")]), Status.TOO_LARGE
    )
    (outcome,) = begun.do(commands.txn([], [commands.op_get(b"f", b"g", limit=1_024)]))
    assert len(outcome.payload[1][0]) == 1_024
    (outcome,) = begun.do(commands.delete(b"f", b"f01024"))
    assert outcome.payload == [1_024, None]
    (outcome,) = begun.do(commands.txn([], [commands.op_put(b"f", b"")] * 1_024))
    assert outcome.status == Status.OK


def test_command_can_replace_16_mib_but_not_one_byte_more(begun: Node) -> None:
    """Records of 16 MiB in all may be replaced or removed by one command, and not one byte more."""
    head = 38  # format, flags, create, mod, version, lease, sub
    for number in range(16):
        begun.do(commands.put(b"b%02d" % number, bytes(MIB - head)))
    assert sum(len(row) for _key, row in Pending(begun.machine).scan("kv")) == limits.COMMAND_REPLACED_BYTES_MAX
    begun.commit()
    begun.do(commands.put(b"b15", bytes(MIB - head + 1)))
    small = [commands.op_put(b"b%02d" % number, b"small") for number in range(16)]
    refused(begun, commands.txn([], small, idempotency_key=b"i"), Status.TOO_LARGE)
    refused(begun, commands.delete(b"b", b"c", idempotency_key=b"i"), Status.TOO_LARGE)
    refused(begun, commands.txn([], [*small[:3], commands.op_get(b"b", b"c")]), Status.TOO_LARGE)
    begun.do(commands.put(b"b15", bytes(MIB - head)))
    (outcome,) = begun.do(commands.delete(b"b", b"c", want_previous=True))
    assert (outcome.status, outcome.payload[0]) == (Status.OK, 16)


def test_transaction_can_compare_16_mib_but_no_more(begun: Node) -> None:
    """One command may compare 16 MiB and replace 16 MiB. Without the limit, a transaction could read 1,024
    records of a mebibyte, and an entry 256 times as much, while every node waited."""
    head = 38  # format, flags, create, mod, version, lease, sub
    for number in range(16):
        begun.do(commands.put(b"b%02d" % number, bytes(MIB - head)))
    begun.commit()
    compares = [commands.compare(b"b%02d" % number, Target.VERSION, Operator.GREATER, 0) for number in range(16)]
    by_value = [commands.compare(b"b%02d" % number, Target.VALUE, Operator.NOT_EQUAL, b"x") for number in range(16)]
    one_more = commands.compare(b"c", Target.VERSION, Operator.EQUAL, 0)
    begun.do(commands.put(b"d", b""))
    small = commands.compare(b"d", Target.VERSION, Operator.EQUAL, 1)
    for sixteen in (compares, by_value):
        refused(begun, commands.txn([*sixteen, small], [], idempotency_key=b"i"), Status.TOO_LARGE)
        (outcome,) = begun.do(commands.txn([*sixteen, one_more], []))
        assert outcome.payload == [True, []]
    refused(begun, commands.txn([compares[0]] * 17, []), Status.TOO_LARGE)
    no = commands.compare(b"d", Target.VERSION, Operator.EQUAL, 2)
    assert begun.do(commands.txn([no, *compares, small], []))[0].payload == [False, []]
    replaced = [commands.op_put(b"b%02d" % number, b"") for number in range(16)]
    (outcome,) = begun.do(commands.txn(compares, replaced))
    assert outcome.status == Status.OK


def test_put_with_a_missing_lease_changes_nothing(begun: Node) -> None:
    """A put with a missing lease is refused, also at the end of a transaction."""
    fill(begun, 2, 3)
    begun.do(commands.lease_grant(2, 1_000))
    refused(begun, commands.put(b"f00000", b"", lease=1), Status.LEASE_NOT_FOUND)
    refused(begun, commands.put(b"new", b"", lease=1, idempotency_key=b"i"), Status.LEASE_NOT_FOUND)
    refused(begun, spoiled(commands.op_put(b"new", b"", lease=1)), Status.LEASE_NOT_FOUND)
    refused(begun, spoiled(commands.op_put(b"f00000", b"", lease=1), key=b"i"), Status.LEASE_NOT_FOUND)


def test_refused_compaction_changes_nothing(begun: Node) -> None:
    """A compaction beyond the newest revision, or below the compacted one, changes nothing."""
    fill(begun, 4, 3)
    refused(begun, commands.compact(5), Status.FUTURE_REVISION)
    begun.do(commands.compact(3))
    refused(begun, commands.compact(2), Status.COMPACTED)
    assert begun.do(commands.compact(3))[0].status == Status.OK


def test_idempotency_key_is_reusable_after_a_refusal(begun: Node) -> None:
    """A refusal is not remembered, so the same key can be used for another request."""
    (outcome,) = begun.do(commands.put(b"a", b"1", lease=9, idempotency_key=b"i"))
    assert outcome.status == Status.LEASE_NOT_FOUND
    (outcome,) = begun.do(commands.put(b"a", b"2", idempotency_key=b"i"))
    assert (outcome.status, outcome.replayed) == (Status.OK, False)


def test_no_op_transaction_creates_no_revision(begun: Node) -> None:
    """Failed compares, gets, and deletes of missing keys leave the revision unchanged."""
    begun.do(commands.put(b"a", b"1"))
    condition = commands.compare(b"a", Target.VALUE, Operator.EQUAL, b"1")
    for command in (
        commands.txn([condition], []),
        commands.txn(
            [condition], [commands.op_get(b"", b""), commands.op_delete(b"x"), commands.op_delete(b"x", b"")]
        ),
        commands.delete(b"x"),
        commands.delete(b"x", b""),
    ):
        (outcome,) = begun.do(command)
        assert (outcome.status, outcome.revision) == (Status.OK, 1)
    assert reads.changes(Pending(begun.machine), 0).revision == 1


PUT = (Op.PUT, b"a", b"", (0, 0), None, False)
PAUSES_AND_IS_REFUSED = (
    Op.TXN_WIDE,
    [],
    [PUT, (Op.DELETE, (b"a", None), False), (*PUT[:3], (7, 1_000), None, False)],
    [],
)
TRIMS_DURING_A_REFUSAL = [
    (Op.LEASE_GRANT, 7, 1, None),
    *[(Op.PUT, PUT, None)] * 9,
    (Op.SETTINGS, {"history_revisions": 0}),
    (Op.TXN_WIDE, PAUSES_AND_IS_REFUSED, None),
]


@given(long_lists(actions, 40), st.integers(2, 5), st.integers(60, 400))
@example(TRIMS_DURING_A_REFUSAL, 2, 60)
@examples(60)
def test_refused_commands_change_no_state(storages: Storages, plan: list, keys: int, size: int) -> None:
    """Under tight limits, random commands that are refused or replayed change nothing."""
    sender = Sender(Model(keys_max=keys, bytes_max=size, tick_removes=2))
    with small_bounds(keys=keys, size=size), Node(storages) as node:
        opening = genesis({"dedupe_keys": 3})
        node.do(opening)
        sender.model.execute(opening, 1)
        for number, action in enumerate(plan):
            command = sender.encode(action, 1)
            sender.model.execute(command.data, 1, valid=command.valid)
            is_writing = node.layer is not None and not node.written  # the commit goes on if the command pauses
            before = {may_trim: trace(node, may_trim=may_trim) for may_trim in {False, is_writing}}
            (outcome,) = node.do(command.data)
            if outcome.status != Status.OK or outcome.replayed:
                has_committed = is_writing and node.written
                assert trace(node, may_trim=has_committed) == before[has_committed]
            if number % 7 == 3:
                node.begin_commit()
            if number % 7 == 5:
                node.write_commit()
                node.end_commit()
