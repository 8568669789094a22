"""Replaying the first release's log never refuses a write that it acknowledged.

`tests/released/test_stored_data.py` opens its complete data directories.
"""

from __future__ import annotations

import pytest

from raftkv_core import commands
from raftkv_core.commands import Operator, Status, Target
from tests.server.fsm.harness import Node, small_bounds
from tests.support.entries import resealed

MANY = [commands.compare(b"a", Target.VALUE, Operator.NOT_EQUAL, b"") for _ in range(9)]


@pytest.mark.parametrize(("released", "status"), [(True, Status.OK), (False, Status.TOO_LARGE)])
def test_format_1_replay_ignores_the_compare_limit(begun: Node, released: bool, status: Status) -> None:
    """A transaction that exceeds today's limit on compares succeeded then, and still does in a replay."""
    with small_bounds():
        begun.do(commands.put(b"a", b"v" * 100))
        assert do(begun, commands.txn(MANY, [commands.op_put(b"b", b"")]), released=released) == status


@pytest.mark.parametrize(("released", "status"), [(True, Status.OK), (False, Status.DEDUPE_FULL)])
def test_format_1_replay_ignores_the_idempotency_size_limit(node: Node, released: bool, status: Status) -> None:
    """A write whose idempotency key exceeds today's limit was acknowledged then."""
    node.begin({"dedupe_bytes": 0})
    assert do(node, commands.put(b"a", b"1", idempotency_key=b"k"), released=released) == status


def do(node: Node, command: bytes, *, released: bool) -> Status:
    entry = node.entry([command])
    if released:
        entry = entry._replace(data=resealed(b"\x01" + entry.data[1:]))
    (outcome,) = node.apply(entry).outcomes
    return outcome.status
