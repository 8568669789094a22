"""Genesis: the first command of a history, on an empty store or on restored data."""

from __future__ import annotations

from random import Random

import pytest

from raftkv_core import commands
from raftkv_core.commands import Base, Status
from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.errors import Compacted, InvalidRequest, MachineFault, StreamNeeded
from raftkv_server.fsm.snapshots.new_epoch import REVISIONS_SKIPPED, begin_new_epoch
from raftkv_server.fsm.snapshots.snapshot import install
from raftkv_server.fsm.storage import reads
from tests.server.fsm.checks import Pending, check_numbers, check_reads, dump, same_outcome
from tests.server.fsm.harness import CLUSTER, HISTORY, Node, Storages, genesis, position
from tests.server.fsm.model import Model
from tests.server.fsm.strategies import KEYS

OTHER = b"other-history-id"


def test_genesis_initializes_cluster_history_and_settings(node: Node) -> None:
    """Cluster, history and settings are those of the command; the revision stays 0."""
    assert (node.machine.cluster_id, node.machine.history_id) == (b"", b"")
    (outcome,) = node.do(genesis({"tick_ms": 500}))
    assert outcome == (Status.OK, 0, None, False)
    assert (node.machine.cluster_id, node.machine.history_id) == (CLUSTER, HISTORY)
    assert node.machine.settings == {**DEFAULTS, "tick_ms": 500}
    assert (node.machine.revision, node.machine.compacted) == (0, 0)
    node.commit()
    node.restart()
    assert (node.machine.cluster_id, node.machine.history_id) == (CLUSTER, HISTORY)
    assert node.machine.settings == {**DEFAULTS, "tick_ms": 500}


def test_commands_after_a_malformed_genesis_in_the_same_entry_are_refused(node: Node) -> None:
    """If an entry's genesis is malformed, its other commands find a store without a history."""
    bad = genesis()[:-1] + b"\xc0"
    assert [o.status for o in node.do(bad, commands.put(b"a", b"1"))] == [Status.INVALID, Status.NO_GENESIS]
    assert node.machine.revision == 0


def test_a_second_genesis_is_refused(begun: Node) -> None:
    """It changes nothing and says so."""
    begun.do(commands.put(b"a", b"1"))
    before = dump(Pending(begun.machine))
    del before["meta"][b"state"]
    (outcome,) = begun.do(genesis({"tick_ms": 500}))
    assert outcome.status == Status.NO_GENESIS
    after = dump(Pending(begun.machine))
    del after["meta"][b"state"]
    assert after == before


def test_second_genesis_with_a_new_history_id_is_refused_and_the_store_stays_usable(begun: Node) -> None:
    """A leader that missed the outcome of its genesis proposes another, with a new history id. If both are
    committed, no member may stop with a fault, now or at a replay."""
    (outcome,) = begun.do(genesis(history=OTHER), history=OTHER)
    assert outcome.status == Status.NO_GENESIS
    assert begun.machine.history_id == HISTORY
    assert begun.do(commands.put(b"a", b"1"))[0].status == Status.OK


def test_command_with_a_different_history_id_raises_a_state_machine_fault(begun: Node) -> None:
    """Other commands of a foreign history are still a fault, even in the same entry as its genesis."""
    with pytest.raises(MachineFault, match="epoch"):
        begun.do(genesis(history=OTHER), commands.put(b"a", b"1"), history=OTHER)
    with pytest.raises(MachineFault, match="epoch"):
        begun.do(commands.put(b"a", b"1"), history=OTHER)


def restored(storages: Storages, history_bytes: int = 1 << 30, *, copied: bool = False) -> tuple[Node, Model]:
    """Return a node on another history's data, before its genesis, and its model. `copied`: as from a backup."""
    node, model = Node(storages), Model()
    sent = [
        genesis({"history_bytes": history_bytes}),
        commands.put(b"a", b"1", idempotency_key=b"i"),
        commands.put(b"b", b"1"),
        commands.report("n1", [1], low_space=True),
        commands.delete(b"b"),
        commands.tick(1, 1_000),
        commands.put(b"a", b"2"),
        commands.put(b"ab", b"3"),
    ]
    for command in sent:
        same_outcome(node.do(command)[0], model.execute(command, 1))
    node.machine.set_engine_state(b"members of the old cluster", position(node.next_index))
    node.do(commands.tick(1, 1_000))
    model.execute(commands.tick(1, 1_000), 1)
    restore = node.storage.begin_restore() if copied else None
    if restore is not None:
        install([node.stream()], restore, with_changes=False)
    node.commit()
    with (restore or node.storage).write() as txn:
        begin_new_epoch(txn)
        txn.commit()
    if restore is not None:
        restore.activate()
    model.begin_new_epoch()
    node.log.clear()
    node.restart()
    return node, model


@pytest.mark.parametrize("copied", [False, True])
def test_genesis_on_restored_data_starts_a_new_epoch(storages: Storages, copied: bool) -> None:
    """Data and remembered keys stay; names, members and the engine's state go; old revisions are compacted, and a
    backup's never written."""
    node, model = restored(storages, copied=copied)
    with node:
        with node.storage.read() as txn:
            assert any(txn.scan("changes")) is not copied
        assert node.machine.applied == (0, 0)
        assert (node.machine.history_id, node.machine.engine_state, dict(node.machine.members)) == (b"", b"", {})
        check_numbers(Pending(node.machine), model)
        base = model.revision + REVISIONS_SKIPPED
        opening = genesis(history=OTHER, base_revision=base, base=node.machine.state.base)
        (outcome,) = node.do(opening, history=OTHER)
        same_outcome(outcome, model.execute(opening, 1))
        assert node.machine.revision == node.machine.compacted == base
        for command in (commands.put(b"b", b"new"), commands.delete(b"a"), commands.put(b"b", b"newer")):
            same_outcome(node.do(command, history=OTHER)[0], model.execute(command, 1))
        for _ in range(3):
            check_numbers(Pending(node.machine), model)
            check_reads(Pending(node.machine), model, KEYS, Random(1))
            node.commit()
        with pytest.raises(Compacted):
            reads.get(Pending(node.machine), b"a", 2)
        with node.storage.read() as txn:
            assert len(list(txn.scan("changes"))) == 3


def test_restored_store_can_be_snapshotted_before_and_after_genesis(storages: Storages) -> None:
    """Before its genesis and after it, a store on restored data can be copied."""
    node, model = restored(storages)
    with node, Node(storages) as copy:
        copy.install(node.stream())
        check_numbers(Pending(copy.machine), model)
        base = model.revision + REVISIONS_SKIPPED
        opening = genesis(history=OTHER, base_revision=base, base=node.machine.state.base)
        for each in (node, copy):
            each.do(opening, history=OTHER)
            each.do(commands.put(b"b", b"new"), history=OTHER)
        assert copy.stream() == node.stream()


@pytest.mark.parametrize("history_bytes", [0, 100, 200])
def test_history_from_before_a_restore_does_not_count_towards_the_history_byte_limit(
    storages: Storages, history_bytes: int
) -> None:
    """Bytes of the old history do not count against the new one's limit."""
    node, model = restored(storages, history_bytes)
    with node:
        changes = {"history_bytes": history_bytes}
        base = model.revision + REVISIONS_SKIPPED
        opening = genesis(changes, history=OTHER, base_revision=base, base=node.machine.state.base)
        same_outcome(node.do(opening, history=OTHER)[0], model.execute(opening, 1))
        for number in range(6):
            command = commands.put(b"a", b"%d" % number)
            same_outcome(node.do(command, history=OTHER)[0], model.execute(command, 1))
            check_numbers(Pending(node.machine), model)


@pytest.mark.parametrize("field", Base._fields)
def test_genesis_raises_a_fault_on_a_member_restored_from_a_different_backup(storages: Storages, field: str) -> None:
    """Members compare more than their keys. Backups with equal keys but different idempotency keys or clocks
    would later answer retries differently."""
    node, model = restored(storages)
    with node:
        mine = node.machine.state.base
        others = mine._replace(**{field: getattr(mine, field) ^ 1})
        before = dump(Pending(node.machine))
        opening = genesis(history=OTHER, base_revision=model.revision + REVISIONS_SKIPPED, base=others)
        with pytest.raises(MachineFault, match=rf"different: {field}\b.*another backup") as raised:
            node.do(opening, history=OTHER)
        assert not isinstance(raised.value, StreamNeeded)
        assert dump(Pending(node.machine)) == before
        assert node.machine.applied == (0, 0)


@pytest.mark.parametrize("trimmed", [0, 1], ids=["complete", "trimmed"])
def test_fault_after_a_restore_names_an_old_outside_log(storages: Storages, begun: Node, trimmed: int) -> None:
    """An engine whose log is in a database still has the old cluster's entries after a restore."""
    begun.do(commands.put(b"a", b"1"))
    node, _model = restored(storages)
    with node, pytest.raises(MachineFault, match="log may be from before the restore"):
        node.machine.apply(trimmed, begun.log[trimmed:])


def test_gap_without_a_restore_blames_no_restore(storages: Storages, begun: Node) -> None:
    """A store that is empty, or has applied entries, reports only the gap."""
    with Node(storages) as empty:
        begun.do(commands.put(b"a", b"1"))
        for node in (empty, begun):
            with pytest.raises(MachineFault, match=r"log gap: .* the applied index is \d$"):
                node.machine.apply(9, [])


def test_stores_that_differ_only_in_idempotency_keys_have_different_restore_bases(storages: Storages) -> None:
    """The same write with and without an idempotency key gives equal records, but a different base."""
    bases = []
    for key in (None, b"i", b"j"):
        with Node(storages) as node:
            node.begin()
            node.do(commands.put(b"a", b"1", idempotency_key=key))
            bases.append(node.machine.state.base)
    assert len({base.kv_digest for base in bases}) == 1
    assert len(set(bases)) == len(bases)


def test_empty_store_needs_a_snapshot_to_join_a_restored_cluster(storages: Storages, node: Node) -> None:
    """A joiner gets the log of a history on restored data from entry 1. The error asks for a stream and blames no
    backup, since no log could build this store."""
    source, model = restored(storages)
    with source:
        opening = genesis(
            history=OTHER, base_revision=model.revision + REVISIONS_SKIPPED, base=source.machine.state.base
        )
        source.do(opening, history=OTHER)
        source.do(commands.put(b"b", b"new"), history=OTHER)
        before = dump(Pending(node.machine))
        with pytest.raises(StreamNeeded, match="needs a snapshot"):
            node.machine.apply(0, source.log)
        assert dump(Pending(node.machine)) == before
        assert node.machine.applied == (0, 0)
        node.install(source.stream())
        assert node.do(commands.put(b"b", b"newer"), history=OTHER)[0].status == Status.OK


def test_genesis_resets_history_size_counters(storages: Storages) -> None:
    """Two stores reach the same records through different histories. After the genesis, no row differs."""
    streams = []
    for replaced in (b"short", b"longer than that"):
        with Node(storages) as node:
            node.begin()
            node.do(commands.put(b"a", replaced))
            node.do(commands.put(b"a", b"now"))
            node.commit()
            with node.storage.write() as txn:
                begin_new_epoch(txn)
                txn.commit()
            node.log.clear()
            node.restart()
            opening = genesis(history=OTHER, base_revision=2 + REVISIONS_SKIPPED, base=node.machine.state.base)
            node.do(opening, history=OTHER)
            node.do(commands.put(b"a", b"then"), history=OTHER)
            streams.append(node.stream())
    assert streams[0] == streams[1]


def test_genesis_revision_cannot_be_below_the_restored_data() -> None:
    """Revisions never go back."""
    with pytest.raises(InvalidRequest, match="below"):
        genesis(base_revision=4, base=Base(revision=5))
