"""A transaction without writes gets the same outcome from a snapshot as from apply."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core import commands
from raftkv_core.commands import Operator, Status, Target, compare, op_get, op_put, op_range, op_txn, txn
from raftkv_core.errors import InvalidRequest
from raftkv_server.fsm.keys.read_only_txn import Query, only_reads
from tests.server.fsm.harness import Node, Storages
from tests.server.fsm.rows import load
from tests.server.fsm.strategies import examples

keys = st.sampled_from([b"a", b"b", b"c", b"d"])
ends = st.sampled_from([None, b"", b"e"])
writes = st.builds(commands.put, keys, st.sampled_from([b"1", b"2"])) | st.builds(commands.delete, keys)
operators = st.sampled_from(list(Operator))


def compares(end):
    numbers = st.sampled_from([Target.CREATE, Target.MOD, Target.VERSION])
    return st.lists(
        st.builds(compare, keys, numbers, operators, st.integers(0, 4), end=end)
        | st.builds(compare, keys, st.just(Target.VALUE), operators, st.just(b"1"), end=end),
        max_size=2,
    )


gets = st.builds(op_get, keys, ends, limit=st.integers(0, 2))
ranges = st.builds(
    op_range,
    keys,
    ends,
    revision=st.integers(0, 8),
    limit=st.none() | st.integers(0, 2),
    keys_only=st.booleans(),
    count=st.booleans(),
)
plain, wide = st.lists(gets, max_size=3), st.lists(gets | ranges, max_size=3)
nested = st.lists(gets | ranges | st.builds(op_txn, compares(ends), wide, wide), max_size=3)
queries = st.builds(txn, compares(st.none()), plain, plain) | st.builds(txn, compares(ends), nested, nested)


@given(st.lists(writes, min_size=4, max_size=12), st.integers(0, 3), st.lists(queries, min_size=3, max_size=6))
@examples(100)
def test_read_only_transaction_gives_the_same_result_whether_queried_or_applied(
    storages: Storages, before: list[bytes], compacted: int, asked: list[bytes]
) -> None:
    """Results and refusals are equal, for plain and wide transactions, also at old and compacted revisions."""
    with Node(storages) as node:
        node.begin()
        node.do(*before, commands.compact(compacted))
        node.commit()
        applied = node.do(*asked)
        with node.storage.read() as snapshot:
            assert [Query(command).answer(snapshot) for command in asked] == applied


def test_read_only_transaction_has_the_same_key_limit_when_run_as_a_query(storages: Storages) -> None:
    """A plain transaction returns at most 1,024 keys and a wide one more. A long one is not answered quickly."""
    with Node(storages) as node:
        node.begin()
        load(node, 1_025)
        with node.storage.read() as snapshot:
            assert Query(txn([], [op_get(b"many/", b"")])).answer(snapshot).status == Status.TOO_LARGE
            query = Query(txn([], [op_range(b"many/", b"")]))
            assert len(query.answer(snapshot).payload[1][0][0]) == 1_025
            assert query.answer_if_quick(snapshot, 128) is None
            assert Query(txn([], [op_range(b"many/", b"", limit=100)])).answer_if_quick(snapshot, 128) is not None


@pytest.mark.parametrize(
    "command",
    [
        txn([], [op_get(b"a")], [op_put(b"a", b"")]),
        txn([], [commands.op_add(b"a", 0)], idempotency_key=b"me;turn=1"),
        txn([], [op_txn([], [], [op_txn([], [commands.op_delete_range(b"b", b"a")])])]),
    ],
)
def test_write_in_any_branch_makes_a_transaction_not_read_only(command: bytes) -> None:
    """It does not matter whether the branch would run."""
    assert not only_reads(command)
    with pytest.raises(InvalidRequest, match="read-only transaction"):
        Query(command)


def test_empty_transaction_with_an_idempotency_key_is_not_treated_as_read_only() -> None:
    """Clients send one to rule out a write that they gave up, so it must reach the log."""
    assert not only_reads(txn([], [], idempotency_key=b"me;turn=1"))
    assert only_reads(txn([], []))
    assert only_reads(txn([], [op_get(b"a")], idempotency_key=b"me;turn=1"))
