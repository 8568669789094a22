"""A seal ends a history: nothing changes after it, and every member continues with the same data."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given

from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.consensus import Entry, EntryKind, Position
from raftkv_server.fsm.snapshots.new_epoch import begin_new_epoch, continue_after_seal
from raftkv_server.fsm.storage.meta import SEAL_KEY, encode_seal, read_meta
from tests.server.fsm.checks import Pending, check_numbers, check_reads, dump, logical, same_outcome
from tests.server.fsm.harness import HISTORY, Node, Storages, genesis, position, small_bounds
from tests.server.fsm.strategies import (
    KEYS,
    NEXT_HISTORY,
    Action,
    Sender,
    actions,
    examples,
    long_lists,
    small_model,
)

EVERYTHING = [
    commands.put(b"a", b"later"),
    commands.put(b"a", b"later", idempotency_key=b"new"),
    commands.delete(b"", b""),
    commands.txn([], [commands.op_put(b"b", b"later")]),
    commands.compact(1),
    commands.settings({"tick_ms": 500}),
    commands.report("n2", [1], low_space=True),
    commands.tick(1, 1_000),
    commands.check("n1", 1_024, (1, 2)),
    commands.seal(b"another history!"),
    genesis(),
]


def fill(node: Node) -> None:
    node.do(commands.report("n1", [1], low_space=False))
    node.do(commands.put(b"a", b"1", idempotency_key=b"i"))
    node.do(commands.put(b"b", b"1"), commands.delete(b"b"), commands.put(b"a", b"2"))


def test_seal_encoding_is_stable() -> None:
    """The command and the rows are part of the format, so their bytes must not change."""
    assert commands.seal(NEXT_HISTORY) == bytes.fromhex("9309c0c410") + NEXT_HISTORY
    assert encode_seal(NEXT_HISTORY) == b"\x01\x00" + NEXT_HISTORY
    with pytest.raises(InvalidRequest, match="16 bytes"):
        commands.seal(b"short")


def test_sealing_the_store_records_the_log_position_and_the_next_history_id(begun: Node) -> None:
    """The store records the seal's position and the next history's id. The data's digests do not change."""
    fill(begun)
    before = begun.machine.digest, begun.machine.digest_local
    assert (begun.machine.state.sealed, begun.machine.next_history_id) == (Position(0, 0), b"")
    (outcome,) = begun.do(commands.seal(NEXT_HISTORY), term=3)
    assert (outcome.status, outcome.revision) == (Status.OK, begun.machine.revision)
    assert begun.machine.state.sealed == begun.machine.applied == Position(begun.next_index - 1, 3)
    assert begun.machine.next_history_id == NEXT_HISTORY
    assert (begun.machine.digest, begun.machine.digest_local) == before


@pytest.mark.parametrize("command", EVERYTHING, ids=lambda command: commands.Op(command[1]).name.lower())
def test_commands_after_a_seal_are_refused(begun: Node, command: bytes) -> None:
    """Every later command, even in the seal's own entry, is refused and leaves no trace."""
    fill(begun)
    first, second = begun.do(commands.seal(NEXT_HISTORY), command, term=2)
    sealed = begun.machine.state.sealed
    assert (first.status, second.status) == (Status.OK, Status.SEALED)
    before = logical(Pending(begun.machine)), begun.machine.digest, begun.machine.digest_local
    (outcome,) = begun.do(command, term=4)
    assert (outcome.status, outcome.revision, outcome.replayed) == (Status.SEALED, begun.machine.revision, False)
    assert "raftkv migrate" in outcome.payload
    assert (logical(Pending(begun.machine)), begun.machine.digest, begun.machine.digest_local) == before
    assert begun.machine.take_digest_reports() == []
    begun.apply(Entry(begun.next_index, 4, EntryKind.NOOP, b""))
    begun.machine.set_engine_state(b"members", position(begun.next_index, 5))
    begun.apply(Entry(begun.next_index, 5, EntryKind.CONFIG, b"members"))
    assert begun.machine.state.sealed == sealed < begun.machine.applied
    assert begun.machine.engine_state == b"members"


def test_retried_write_gets_its_original_response_after_the_store_is_sealed(begun: Node) -> None:
    """A retry gets its answer, as `sealed` would wrongly mean "not applied". Other requests with its key
    are refused."""
    fill(begun)
    begun.do(commands.seal(NEXT_HISTORY))
    (outcome,) = begun.do(commands.put(b"a", b"1", idempotency_key=b"i"))
    assert (outcome.status, outcome.revision, outcome.replayed) == (Status.OK, 1, True)
    (outcome,) = begun.do(commands.put(b"a", b"other", idempotency_key=b"i"))
    assert outcome.status == Status.IDEMPOTENCY_MISMATCH


def test_seal_requires_a_new_history_id(begun: Node) -> None:
    """The next history needs a new id, or nodes that were left behind could not be recognised."""
    (outcome,) = begun.do(commands.seal(HISTORY))
    assert outcome.status == Status.INVALID
    assert begun.do(commands.put(b"a", b"1"))[0].status == Status.OK


def test_seal_survives_restart_and_snapshot(begun: Node, storages: Storages) -> None:
    """The seal is committed with the position, and a node that joins a sealed cluster is sealed too."""
    fill(begun)
    begun.do(commands.seal(NEXT_HISTORY))
    sealed = begun.machine.state.sealed
    begun.restart()
    assert begun.machine.state.sealed == sealed, "from the log"
    begun.commit()
    begun.restart(begun.next_index)
    assert (begun.machine.state.sealed, begun.machine.next_history_id) == (sealed, NEXT_HISTORY), "from the store"
    with Node(storages) as copy:
        copy.install(begun.stream())
        assert (copy.machine.state.sealed, copy.machine.next_history_id) == (sealed, NEXT_HISTORY)
        assert copy.do(commands.put(b"c", b"1"))[0].status == Status.SEALED


def test_a_restored_store_is_not_sealed(begun: Node) -> None:
    """A backup of a sealed store begins a new history like any other."""
    fill(begun)
    begun.do(commands.seal(NEXT_HISTORY))
    begun.commit()
    with begun.storage.write() as txn:
        begin_new_epoch(txn)
        assert SEAL_KEY not in dict(txn.scan("meta"))
        txn.commit()
    begun.log.clear()
    begun.restart()
    assert begun.machine.state.sealed == Position(0, 0)
    begun.do(genesis(base_revision=9, base=begun.machine.state.base))
    assert begun.do(commands.put(b"a", b"3"))[0].status == Status.OK


def go_on(node: Node) -> None:
    """Change the store as `raftkv migrate` does."""
    node.commit()
    with node.storage.write() as txn:
        continue_after_seal(txn)
        txn.commit()
    node.log.clear()
    node.restart()


@given(long_lists(actions, 40), long_lists(actions, 20), long_lists(actions, 10), long_lists(actions, 20))
@examples(60)
def test_members_have_identical_data_after_a_seal(
    storages: Storages, before: list[Action], here: list[Action], there: list[Action], after: list[Action]
) -> None:
    """Two members that got different entries after the seal have the same store and history rows. Indexes,
    revisions and reads continue."""
    sender = Sender(small_model())
    model = sender.model
    with small_bounds(), Node(storages) as one, Node(storages) as other:
        for node in (one, other):
            node.do(genesis())
        model.execute(genesis(), 1)
        for action in [*before]:
            command = sender.encode(action, 1)
            expected = model.execute(command.data, 1, valid=command.valid)
            for node in (one, other):
                same_outcome(node.do(command.data)[0], expected)
        seal = commands.seal(NEXT_HISTORY)
        model.execute(seal, 2)
        for node in (one, other):
            node.do(seal, term=2)
        sealed = one.machine.state.sealed
        changes = dump(Pending(one.machine))["changes"]
        for node, actions_after in ((one, here), (other, there)):
            for number, action in enumerate(actions_after):
                node.do(sender.encode(action, 3 + number).data, term=3 + number)
            node.machine.set_engine_state(b"members", position(node.next_index, 90))
            node.apply(Entry(node.next_index, 90, EntryKind.CONFIG, b"members"))
            go_on(node)
        model.continue_after_seal()
        first = (one.machine.compacted + 1).to_bytes(8, "big")
        with one.storage.read() as txn:
            kept = {key: row for key, row in txn.scan("changes") if key >= first}
            assert read_meta(txn).engine_state == b""
        assert kept == {key: row for key, row in changes.items() if key >= first}
        assert one.machine.applied == other.machine.applied == sealed
        assert one.stream() == other.stream()
        for action in after:
            command = sender.encode(action, 4)
            expected = model.execute(command.data, 4, valid=command.valid)
            for node in (one, other):
                outcome = node.do(command.data, term=4, history=NEXT_HISTORY)[0]
                same_outcome(outcome, expected)
        check_numbers(Pending(one.machine), model)
        check_reads(Pending(one.machine), model, KEYS, Random(1))
        assert one.stream() == other.stream()
