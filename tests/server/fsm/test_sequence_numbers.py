"""A client's writes take turns: each is applied once, and never after the next one."""

from __future__ import annotations

from unittest import mock

import msgpack
import pytest

from raftkv_core import commands
from raftkv_core.commands import Outcome, Status
from raftkv_core.commands.sequence_numbers import INNER_OFFSET
from tests.server.fsm.harness import Node


def add(turn: int, delta: int = 1, name: bytes = b"c") -> bytes:
    return commands.add(b"n", delta, idempotency_key=b"%s;turn=%d" % (name, turn))


def put(turn: int, value: bytes, name: bytes = b"c") -> bytes:
    return commands.put(b"a", value, idempotency_key=b"%s;turn=%d" % (name, turn))


def one(node: Node, command: bytes) -> Outcome:
    (outcome,) = node.do(command)
    return outcome


@pytest.mark.parametrize("restarted", [False, True])
def test_write_with_a_sequence_number_is_applied_only_once(begun: Node, restarted: bool) -> None:
    """Each of a client's consecutive writes is applied once, whenever its copies arrive."""
    for turn in (1, 2, 3):
        first = one(begun, add(turn))
        assert (first.payload, first.replayed) == (turn, False)
        if restarted:
            begun.commit()
            begun.restart()
        assert one(begun, add(turn)) == first._replace(replayed=True)
    assert [one(begun, add(turn)).status for turn in (1, 2)] == [Status.TURN_PASSED] * 2
    assert one(begun, add(7)).payload == 4


def test_puts_in_one_batch_are_deduplicated_by_sequence_number(begun: Node) -> None:
    """The fast path for puts handles retries, late copies and two turns of one client in the same entry."""
    names = [b"%d" % number for number in range(5)]
    begun.do(*[put(1, b"1", name) for name in names])
    outcomes = begun.do(
        *[put(2, b"2", name) for name in names], put(2, b"2", b"3"), put(3, b"3", b"3"), put(2, b"2", b"3")
    )
    assert [outcome.revision for outcome in outcomes] == [6, 7, 8, 9, 10, 9, 11, 11]
    assert [outcome.replayed for outcome in outcomes] == [False] * 5 + [True, False, False]
    assert outcomes[-1].status == Status.TURN_PASSED


def test_each_client_needs_one_deduplication_row(begun: Node) -> None:
    """A client can therefore write without limit, and does not crowd out others."""
    begun.do(commands.settings({"dedupe_keys": 2}), add(1))
    for turn in range(2, 500):
        assert one(begun, put(turn, b"")).status == Status.OK
    assert begun.machine.state.dedupe_keys == 1
    assert one(begun, add(1, name=b"d")).status == Status.OK
    assert one(begun, add(1, name=b"e")).status == Status.DEDUPE_FULL


def test_sequence_number_of_an_unknown_client_is_refused(begun: Node) -> None:
    """The write may have been applied and forgotten. The client starts over, and knows how to handle that."""
    assert one(begun, add(2)).status == Status.TURN_PASSED
    assert one(begun, add(1)).status == Status.OK


def test_deduplication_record_expires_relative_to_the_last_write_of_its_client(begun: Node) -> None:
    """A client is remembered for at least the full time, and at most twice that plus two intervals."""
    begun.do(commands.settings({"dedupe_ttl_ms": 3_000, "tick_ms": 1_000}), add(1))
    for turn in range(2, 12):
        begun.do(commands.tick(1, 1_000))
        assert one(begun, put(turn, b"")).status == Status.OK
    for _ in range(3):
        begun.do(commands.tick(1, 1_000))
        assert one(begun, put(11, b"")).replayed
    begun.do(*[commands.tick(1, 1_000)] * 5)
    assert begun.machine.state.dedupe_keys == 0


def test_retry_is_deduplicated_even_if_the_first_attempt_had_no_sequence_number(begun: Node) -> None:
    """While older members exist, a command travels without its turn; its retry may have one."""
    assert one(begun, add(1)[INNER_OFFSET:]).payload == 1
    assert one(begun, add(1)).replayed
    begun.do(add(1, name=b"d"), put(2, b"x", b"d")[INNER_OFFSET:])
    assert one(begun, put(2, b"x", b"d")).replayed


def test_sealed_store_refuses_writes_except_a_retry_of_the_last_applied_one(begun: Node) -> None:
    """A sealed store answers retries of turns as it does for other idempotency keys."""
    begun.do(add(1), add(2))
    begun.do(commands.seal(b"next" * 4))
    assert [one(begun, add(turn)).status for turn in (1, 2, 3)] == [Status.SEALED, Status.OK, Status.SEALED]


@pytest.mark.parametrize("key", [b"c;turn=", b";turn=1", b"c;turn=0", b"c;turn=1 ", b"c;turn=-1", b"c;turn=a"])
def test_idempotency_key_with_a_malformed_sequence_number_is_treated_as_a_plain_key(begun: Node, key: bytes) -> None:
    """Such a key may be a coincidence, so each is remembered separately, whatever turns came before."""
    begun.do(add(1))
    command = commands.put(b"a", b"", idempotency_key=key)
    assert [one(begun, command).replayed for _ in range(2)] == [False, True]
    assert begun.machine.state.dedupe_keys == 2


def test_entry_with_a_sequence_number_upgrades_the_store_to_format_3(begun: Node) -> None:
    """An older release cannot read such an entry, even if the key turned out to be an ordinary one."""
    begun.do(commands.put(b"a", b"", idempotency_key=b"c;turn=left"))
    assert begun.machine.state.format_version == 3


def test_idempotency_key_with_an_oversized_sequence_number_is_treated_as_a_plain_key(begun: Node) -> None:
    """Any client may send such a key, even with another client's name, and no node may fail on it."""
    begun.do(add(1))
    for number in (1 << 63, 1 << 64, 10**30):
        assert [one(begun, add(number)).replayed for _ in range(2)] == [False, True]
    assert one(begun, add(2)).payload == 5


def test_sequenced_puts_use_the_batch_fast_path(begun: Node) -> None:
    """The fast path takes all of them; one by one they would cost three times as much."""
    names = [b"%d" % number for number in range(20)]
    begun.do(*[put(1, b"1", name) for name in names])
    machine = begun.machine
    with mock.patch.object(machine, "execute", wraps=machine.execute) as one_by_one:
        begun.do(*[put(2, b"2", name) for name in names])
    assert one_by_one.call_count == 0


def test_overlong_client_name_is_malformed(begun: Node) -> None:
    """No storage engine could look up such a name."""
    for size in (122, 600):
        key = msgpack.packb(b"c" * size + b";turn=1")
        command = put(1, b"", b"k").replace(msgpack.packb(b"k;turn=1"), key)
        assert one(begun, command).status == Status.INVALID
