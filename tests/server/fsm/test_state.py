"""Positions, commits, digests and the engine's state."""

from __future__ import annotations

import threading
from itertools import pairwise
from pathlib import Path

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.commands.row_encoding import table_key
from raftkv_core.errors import Compacted, MachineFault, StorageError, StorageFull
from raftkv_core.interfaces.consensus import Entry, EntryKind, Position
from raftkv_server.fsm.context import Check
from raftkv_server.fsm.state import DIGEST_EVERY_INDEXES, StateMachine
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.meta import read_meta
from raftkv_testing.verify import contradictions
from tests.server.fsm.checks import Pending, dump, logical
from tests.server.fsm.harness import Node, Storages, genesis, position, small_bounds


def noop(node: Node, term: int = 1) -> None:
    node.apply(Entry(node.next_index, term, EntryKind.NOOP, b""))


# -------------------------------------------------------------------- positions


class Risky(MemoryStorage):
    """A memory storage that reports commits at risk as a disk engine would, and counts its syncs."""

    def __init__(self, at_risk: int | None) -> None:
        super().__init__(Path(), None)
        self.commits_at_risk = at_risk
        self.syncs = 0

    def sync(self) -> None:
        self.syncs += 1
        super().sync()


def on(storage: Risky, *, storage_durable: bool = True) -> Node:
    """Return a node on the given storage."""
    return Node(Storages("memory", Path()), storage, storage_durable=storage_durable)


@pytest.mark.parametrize(("at_risk", "behind"), [(0, 0), (1, 1), (2, 2), (None, None)])
def test_durable_index_excludes_storage_commits_that_a_power_loss_could_lose(
    at_risk: int | None, behind: int | None
) -> None:
    """After each commit without a sync, durable is as many commits behind as a power loss may lose."""
    node = on(Risky(at_risk))
    node.begin()
    ends = [position(0, 0)]
    for _ in range(5):
        layer = node.machine.begin_commit()
        assert layer is not None
        ends.append(node.machine.applied)
        noop(node)  # applied meanwhile: part of the next commit
        node.machine.write_commit(layer, sync=False)
        node.machine.end_commit(layer, synced=False)
        assert node.machine.visible == ends[-1]
        assert node.machine.durable == (ends[0] if behind is None else ends[max(0, len(ends) - 1 - behind)])
    layer = node.machine.begin_commit()
    assert layer is not None
    node.machine.write_commit(layer, sync=True)
    node.machine.end_commit(layer, synced=True)
    assert node.machine.applied == node.machine.visible == node.machine.durable
    assert node.storage.syncs == 2  # type: ignore[attr-defined]  # one at the start, one asked for
    node.close()


def test_durable_index_never_decreases() -> None:
    """A separate sync may be ahead of the position that the next commits make durable."""
    node = on(Risky(2))
    node.begin()
    node.commit()
    noop(node)
    node.commit()
    node.machine.mark_durable(node.machine.visible)
    for _ in range(2):
        before = node.machine.durable
        noop(node)
        node.commit()
        assert node.machine.durable >= before
    node.close()


def test_durable_index_of_non_durable_storage_is_not_advanced_by_storage_commits() -> None:
    """Neither commits nor syncs move durable, only the file that the core keeps beside it."""
    node = on(Risky(0), storage_durable=False)
    node.begin()
    node.commit(sync=True)
    assert node.machine.visible == (1, 1)
    assert node.machine.durable == (0, 0)
    node.machine.mark_durable(position(1))
    assert node.machine.durable == (1, 1)
    node.machine.mark_durable(position(0, 0))
    assert node.machine.durable == (1, 1)
    node.install(node.stream())
    assert (node.machine.visible, node.machine.durable) == ((1, 1), (0, 0))
    node.close()


def test_startup_syncs_commits_left_by_a_killed_process() -> None:
    """Data that is visible at the start counts as durable, so it is synced first."""
    storage = Risky(None)
    node = on(storage)
    node.begin()
    node.commit()
    assert node.machine.durable == (0, 0)
    node.machine.close()
    syncs = storage.syncs
    again = StateMachine(storage)
    assert again.durable == again.visible == again.applied == (1, 1)
    assert storage.syncs == syncs + 1
    again.close()
    storage.close()


def test_entry_is_applied_at_once_but_visible_only_after_the_storage_commit(begun: Node) -> None:
    """`applied` moves at once, and `visible` at the end of the commit. A reader sees the data once it is written."""
    begun.commit()
    begun.do(commands.put(b"a", b"1"))
    assert (begun.machine.applied.index, begun.machine.visible.index) == (2, 1)
    begun.begin_commit()
    with begun.storage.read() as txn:
        assert reads.get(txn, b"a") is None
    begun.write_commit()
    with begun.storage.read() as txn:
        record = reads.get(txn, b"a")
        assert record is not None
        assert (record.value, read_meta(txn).state.position) == (b"1", (2, 1))
    assert begun.machine.visible.index == 1
    begun.end_commit()
    assert begun.machine.visible.index == 2


def test_only_one_commit_runs_at_a_time(begun: Node) -> None:
    """No commit begins while another is running, or when nothing is pending."""
    assert begun.machine.commit_pending
    layer = begun.machine.begin_commit()
    assert layer is not None
    assert not begun.machine.commit_pending
    assert begun.machine.begin_commit() is None
    noop(begun)
    assert begun.machine.begin_commit() is None
    begun.machine.write_commit(layer, sync=False)
    begun.machine.end_commit(layer, synced=False)
    begun.commit()
    assert begun.machine.begin_commit() is None
    assert begun.machine.pending_bytes == 0


def test_commits_run_concurrently_with_apply(storages: Storages) -> None:
    """Commits in another thread, at any moment of apply, lose nothing and change nothing."""
    with Node(storages) as node, Node(Storages("memory", storages.root)) as still:
        for each in (node, still):
            each.begin({"history_revisions": 20})
        errors: list[BaseException] = []
        for turn in range(25):
            batch = [commands.put(b"%d" % (number % 9), b"%d" % turn) for number in range(40)]
            batch += [commands.delete(b"3", b"5"), commands.txn([], [commands.op_get(b"", b"")])]
            layer = node.machine.begin_commit()

            def write(layer: object = layer) -> None:
                try:
                    node.machine.write_commit(layer, sync=False)  # type: ignore[arg-type]
                except BaseException as error:  # noqa: BLE001
                    errors.append(error)

            writer = threading.Thread(target=write)
            if layer is not None:
                writer.start()
            for command in batch:
                assert node.do(command) == still.do(command)
            if layer is not None:
                writer.join()
                node.machine.end_commit(layer, synced=False)
        assert not errors
        assert logical(Pending(node.machine)) == logical(Pending(still.machine))


def test_a_failed_commit_leaves_the_store_as_it_was(storages: Storages) -> None:
    """A full storage raises in the writer. After a restart the log is replayed as if the commit had never begun."""
    with Node(storages) as node:
        node.begin()
        node.do(commands.put(b"a", b"1"))
        node.commit()
        with node.storage.read() as txn:
            before = dump(txn)
        node.do(commands.put(b"a", b"2"), commands.delete(b"a"), commands.put(b"b", b"3"))
        digest = node.machine.digest
        layer = node.machine.begin_commit()
        assert layer is not None
        layer.tables["kv"][b"k" * 6_000] = b"no engine takes such a key"
        with pytest.raises(StorageError):
            node.machine.write_commit(layer, sync=False)
        with node.storage.read() as txn:
            assert dump(txn) == before
        node.restart()
        assert node.machine.digest == digest
        record = reads.get(Pending(node.machine), b"b")
        assert record is not None
        assert record.value == b"3"


def test_storage_full_is_a_subclass_of_storage_error() -> None:
    """The code that stops the node after a failed commit catches both."""
    assert issubclass(StorageFull, StorageError)


# -------------------------------------------------------------------- engine entries, engine state


def test_advance_never_moves_the_applied_position_backwards(begun: Node) -> None:
    """The position skips entries without effect that were never handed over, and the next entry follows without a
    gap.
    """
    begun.machine.advance(5, 2)
    assert begun.machine.applied == (5, 2)
    for index in (1, 5):
        begun.machine.advance(index, 9)
        assert begun.machine.applied == (5, 2)
    begun.do(commands.put(b"a", b"1"), term=2)
    assert begun.machine.applied == (6, 2)
    begun.commit()
    assert begun.machine.visible == (6, 2)
    begun.machine.advance(7, 3)
    begun.commit()
    with begun.storage.read() as txn:
        assert read_meta(txn).state.position == (7, 3)


def test_engine_metadata_is_committed_with_its_entry(begun: Node) -> None:
    """The engine sees the state at once. It is stored with the entry that changes it, not with an earlier one."""
    begun.commit()
    assert begun.machine.engine_state == b""
    at = begun.next_index + 1
    begun.machine.set_engine_state(b"three members", position(at))
    assert begun.machine.engine_state == b"three members"
    noop(begun)
    begun.commit()
    with begun.storage.read() as txn:
        assert read_meta(txn).engine_state == b""
    begun.apply(Entry(at, 1, EntryKind.CONFIG, b""))
    begun.do(commands.put(b"a", b"1"))
    begun.commit()
    with begun.storage.read() as txn:
        assert read_meta(txn).engine_state == b"three members"
    begun.restart()
    assert begun.machine.engine_state == b"three members"


def test_engine_metadata_is_stored_when_the_index_advances(begun: Node) -> None:
    """Advancing past its entry stores the state too."""
    begun.machine.set_engine_state(b"new", position(4))
    begun.machine.advance(6, 1)
    begun.commit()
    begun.restart()
    assert begun.machine.engine_state == b"new"


def test_each_engine_metadata_change_is_committed_with_its_own_entry(begun: Node) -> None:
    """Two changes are announced before a run of entries. Both must be stored, or a crash between them would leave a
    position without its membership.
    """
    first, second = begun.next_index, begun.next_index + 2
    begun.machine.set_engine_state(b"three", position(first))
    begun.machine.set_engine_state(b"four", position(second))
    assert begun.machine.engine_state == b"four"
    for expected in (b"three", b"three", b"four"):
        begun.apply(Entry(begun.next_index, 1, EntryKind.CONFIG, b""))
        begun.commit()
        with begun.storage.read() as txn:
            assert read_meta(txn).engine_state == expected


def test_replayed_engine_metadata_does_not_replace_newer_metadata(begun: Node) -> None:
    """An engine that replays its log announces old changes again. They are already stored, and must not replace a
    newer one.
    """
    begun.machine.set_engine_state(b"old", position(begun.next_index))
    noop(begun)
    begun.machine.set_engine_state(b"new", position(begun.next_index))
    noop(begun)
    begun.commit()
    begun.restart()
    begun.machine.set_engine_state(b"old", position(2))
    assert begun.machine.engine_state == b"new"
    noop(begun)
    begun.commit()
    begun.restart()
    assert begun.machine.engine_state == b"new"


def test_engine_metadata_of_an_overwritten_entry_is_discarded(begun: Node) -> None:
    """A leader's entry that was never committed is overwritten by another term's at the same index."""
    begun.machine.set_engine_state(b"three", position(begun.next_index + 3))
    begun.machine.set_engine_state(b"two", position(begun.next_index, 2))
    noop(begun, term=2)
    assert begun.machine.engine_state == b"two"


def test_consensus_engine_state_is_lost_in_a_crash_before_the_storage_commit(begun: Node) -> None:
    """A crash loses an uncommitted state together with its entry."""
    begun.commit()
    begun.machine.set_engine_state(b"lost", position(begun.next_index))
    noop(begun)
    begun.log.clear()
    begun.restart(99)
    assert (begun.machine.engine_state, begun.machine.applied) == (b"", (1, 1))


def test_engine_state_is_included_in_snapshots(begun: Node, storages: Storages) -> None:
    """An installed store has the engine's state of its position."""
    begun.machine.set_engine_state(b"members", position(begun.next_index))
    noop(begun)
    with Node(storages) as copy:
        copy.machine.set_engine_state(b"pending on the old store", position(99))
        copy.install(begun.stream())
        assert copy.machine.engine_state == b"members"


# -------------------------------------------------------------------- digests


def test_last_64_checkpoint_digests_are_kept(begun: Node) -> None:
    """Each digest describes the state right after its index, even inside a run of entries. A restart clears them."""
    step = DIGEST_EVERY_INDEXES
    begun.machine.advance(step - 2, 1)
    run = []
    for number in range(4):
        entry = begun.entry([commands.put(b"a", b"%d" % number)])
        run.append(entry._replace(index=step - 1 + number))
    begun.machine.apply(step - 2, run[:2])
    at_step = begun.machine.digest, begun.machine.digest_local
    begun.machine.apply(step, run[2:])
    assert dict(begun.machine.digests()) == {step: at_step}
    assert begun.machine.digest != at_step[0]
    for number in range(2, 71):
        begun.machine.advance(number * step, 1)
    assert list(begun.machine.digests()) == [number * step for number in range(7, 71)]
    begun.machine.advance(72 * step - 1, 1)
    begun.machine.advance(73 * step + 1, 1)
    assert 72 * step not in begun.machine.digests()  # passed over in one go: no digest is held for it
    begun.commit()
    begun.restart()
    assert not begun.machine.digests()


def test_digests_do_not_depend_on_the_timing_of_storage_commits(storages: Storages) -> None:
    """Nodes that commit at different moments hold the same digests for the same indexes."""
    with Node(storages) as often, Node(storages) as never:
        for node in (often, never):
            node.begin({"history_revisions": 3})
            node.machine.advance(DIGEST_EVERY_INDEXES - 10, 1)
        for number in range(20):
            for node in (often, never):
                node.do(commands.put(b"%d" % (number % 3), b"", idempotency_key=b"%d" % number))
            often.commit()
        assert len(often.machine.digests()) == 1
        assert often.machine.digests() == never.machine.digests()


def test_commands_change_either_the_data_digest_or_the_local_digest_but_not_both(begun: Node) -> None:
    """Keys, settings, revision and compacted revision move the first; clock, members and retries the second."""

    def moved(command: bytes) -> tuple[bool, bool]:
        before = begun.machine.digest, begun.machine.digest_local
        begun.do(command)
        return begun.machine.digest != before[0], begun.machine.digest_local != before[1]

    assert moved(commands.put(b"a", b"1")) == (True, False)
    assert moved(commands.settings({"tick_ms": 500})) == (True, False)
    assert moved(commands.compact(1)) == (True, False)
    assert moved(commands.tick(1, 1_000)) == (False, True)
    assert moved(commands.report("n", [1], low_space=False)) == (False, True)
    assert moved(commands.delete(b"none", idempotency_key=b"i")) == (False, True)
    assert moved(commands.delete(b"none")) == (False, False)
    assert moved(commands.check("n", 1_024, (1, 2))) == (False, False)


def test_take_digest_reports_returns_each_report_only_once(begun: Node) -> None:
    """The node compares the reports. The store and its revision do not change."""
    begun.do(commands.put(b"a", b"1"))
    revision = begun.machine.revision
    begun.do(commands.check("n1", 1_024, (1, 2)), commands.check("n2", 1_024, (1, 3)))
    assert begun.machine.take_digest_reports() == [Check("n1", 1_024, (1, 2)), Check("n2", 1_024, (1, 3))]
    assert begun.machine.take_digest_reports() == []
    assert begun.machine.revision == revision


def test_deleting_all_keys_restores_the_empty_digest(begun: Node) -> None:
    """The sum over no rows is 0, however the rows came and went."""
    for number in range(50):
        begun.do(commands.put(b"%d" % number, b"x" * number), commands.put(b"%d" % (number // 2), b"y"))
    begun.do(commands.delete(b"", b""))
    state = begun.machine.state
    assert (state.kv_digest, state.keys, state.live_bytes) == (0, 0, 0)


# -------------------------------------------------------------------- history


def test_lowering_the_history_limit_compacts_immediately(begun: Node) -> None:
    """The command that sets a smaller limit compacts at once. A larger limit brings nothing back."""
    for number in range(20):
        begun.do(commands.put(b"a", b"%02d" % number))
    assert begun.machine.compacted == 0
    begun.do(commands.settings({"history_revisions": 5}))
    assert begun.machine.compacted == 15
    with pytest.raises(Compacted):
        reads.get(Pending(begun.machine), b"a", 14)
    record = reads.get(Pending(begun.machine), b"a", 15)
    assert record is not None
    assert record.value == b"14"
    begun.do(commands.settings({"history_revisions": 100}), commands.put(b"a", b""))
    assert (begun.machine.revision, begun.machine.compacted) == (21, 15)
    begun.do(commands.settings({"history_bytes": begun.machine.history_bytes - 1}))
    assert begun.machine.compacted == 16
    begun.do(commands.settings({"history_bytes": 0}))
    assert (begun.machine.compacted, begun.machine.history_bytes) == (21, 0)
    begun.do(commands.put(b"a", b""))
    assert begun.machine.compacted == 22


@pytest.mark.parametrize("less", [-1, 0, 1])
@pytest.mark.parametrize("kept", [0, 1, 2, 3, 5, 8, 13, 21, 30, 33, 36, 38, 39, 40])
def test_history_byte_limit_is_exact(storages: Storages, kept: int, less: int) -> None:
    """A limit of exactly the bytes of the newest revisions keeps them all; one byte less forgets one more."""
    with Node(storages) as node:
        node.begin()
        for number in range(40):
            node.do(commands.put(b"a", bytes(number)))
        changes = [7 + len(key) + len(row) for key, row in Pending(node.machine).scan("changes")]
        exact = sum(changes[len(changes) - kept :])
        node.do(commands.settings({"history_bytes": max(0, exact - less)}))
        assert node.machine.compacted == 40 - kept + (1 if less == 1 and kept else 0)


def test_history_trimming_is_bounded_per_commit_and_completes(storages: Storages) -> None:
    """A commit removes a bounded number of rows and says that there are more; the last one leaves only the stub of
    the compacted revision."""
    with small_bounds(trim_rows=10), Node(storages) as node:
        node.begin()
        for number in range(95):
            node.do(commands.put(b"%d" % (number % 7), b""))
        node.commit()
        node.do(commands.compact(95))
        left = []
        while node.machine.commit_pending or node.machine.trim_pending:
            layer = node.machine.begin_commit()
            assert layer is not None
            node.machine.write_commit(layer, sync=False)
            node.machine.end_commit(layer, synced=False)
            with node.storage.read() as txn:
                left.append(len(list(txn.scan("changes"))))
                assert len(list(txn.scan("next"))) <= left[-1]
        assert left[0] >= 80
        assert left[-1] == 1
        assert all(before - after <= 10 for before, after in pairwise(left))


def test_compacted_values_are_never_written_to_storage(storages: Storages) -> None:
    """Values that were replaced and compacted between two commits are never written, because a full store may have no
    room for them. Kept history is written whole, and the rest is trimmed as usual.
    """
    with small_bounds(size=100_000, trim_rows=1), Node(storages) as node:
        node.begin()
        node.do(commands.put(b"a", bytes(10_000)))
        node.commit()
        node.do(commands.put(b"a", bytes(20_000)))
        node.do(commands.delete(b"a"))
        node.do(commands.compact(node.machine.revision))
        node.do(commands.put(b"b", bytes(30_000)))
        node.do(commands.delete(b"b"))
        node.commit()
        with node.storage.read() as txn:
            sizes = [len(row) for _key, row in txn.scan("changes")]
            assert contradictions(txn) == []
        assert max(sizes[:-1], default=0) < 200
        assert sizes[-1] > 30_000
        while node.machine.trim_pending:
            node.commit()
        with node.storage.read() as txn:
            assert [len(row) < 200 for _key, row in txn.scan("changes")] == [True, True, False]
            assert [key for key, _row in txn.scan("tombstones")] == [table_key(b"b")]


def test_storage_commit_that_only_trims_history_leaves_the_durable_index_unchanged(storages: Storages) -> None:
    """Visible and durable stay at the newest entry while history is being removed."""
    with small_bounds(trim_rows=2), Node(storages) as node:
        node.begin()
        for number in range(30):
            node.do(commands.put(b"a", b"%d" % number))
        node.commit()
        node.do(commands.compact(30))
        node.commit(sync=True)
        assert node.machine.trim_pending
        end = node.machine.applied
        for _ in range(3):
            node.commit()
            assert node.machine.visible == end
            assert node.machine.durable == end


def test_history_survives_a_restart_with_rows_left_to_trim(storages: Storages) -> None:
    """Reads at a compacted revision are refused though the rows are still there, before and after a restart."""
    with small_bounds(trim_rows=2), Node(storages) as node:
        node.begin()
        for number in range(30):
            node.do(commands.put(b"a", b"%d" % number))
        node.commit()
        node.do(commands.compact(20))
        node.commit()
        for _ in range(2):
            with node.storage.read() as txn:
                assert next(iter(txn.scan("changes")))[0] < (20).to_bytes(8, "big")
                with pytest.raises(Compacted):
                    reads.changes(txn, 19)
                assert len(reads.changes(txn, 20).changes) == 10
            node.restart()
        for _ in range(30):
            node.do(commands.put(b"b", b""))
            node.commit()
        with node.storage.read() as txn:
            assert next(iter(txn.scan("changes")))[0] >= (20).to_bytes(8, "big")


# -------------------------------------------------------------------- members, formats


def test_latest_format_and_free_space_report_of_each_member_survives_a_restart(begun: Node) -> None:
    """Each member's newest report counts, a member that is gone is forgotten, and the reports survive a restart."""
    begun.do(commands.report("n1", [1], low_space=False), commands.report("n2", [1, 2], low_space=True))
    begun.do(commands.report("n1", [1], low_space=True), commands.report("n3", [1], low_space=False, gone=True))
    expected = {"n1": ((1,), True, {}), "n2": ((1, 2), True, {})}
    assert begun.machine.members == expected
    begun.commit()
    begun.restart()
    assert begun.machine.members == expected
    begun.do(commands.report("n2", [1], low_space=False, gone=True))
    assert set(begun.machine.members) == {"n1"}


@pytest.mark.parametrize(
    ("table", "key"),
    [
        ("meta", b"state"),
        ("meta", b"identity"),
        ("meta", b"settings"),
        ("meta", b"engine"),
        ("members", b"n1"),
        ("dedupe", b"i"),
        ("kv", b"ka"),
    ],
)
@pytest.mark.parametrize("at", [0, 1])
def test_rows_of_an_unknown_format_are_refused(storages: Storages, table: str, key: bytes, at: int) -> None:
    """A format byte or a flag of a newer release is refused with the advice to upgrade, never guessed at."""
    with Node(storages) as node:
        node.begin()
        node.do(commands.report("n1", [1], low_space=False), commands.settings({"tick_ms": 500}))
        node.machine.set_engine_state(b"members", position(node.next_index))
        again = commands.put(b"a", b"1", idempotency_key=b"i")
        node.do(again)
        node.commit()
        with node.storage.write() as txn:
            row = bytearray(txn.get(table, key) or b"")
            row[at] |= 0x80
            txn.put(table, key, bytes(row))
            txn.commit()

        def use() -> None:
            node.restart()
            reads.get(Pending(node.machine), b"a")
            node.do(again)

        with pytest.raises(StorageError, match="upgrade"):
            use()


def test_each_command_in_an_entry_gets_a_revision(begun: Node) -> None:
    """256 commands in one entry are 256 revisions; an engine's entry is none."""
    begun.do(*[commands.put(b"a", b"")] * 256)
    noop(begun)
    assert (begun.machine.revision, begun.machine.applied.index) == (256, 3)
    assert begun.do(genesis())[0].status == Status.NO_GENESIS
    assert begun.machine.applied == Position(4, 1)


def test_store_written_by_an_unreleased_build_raises_a_clear_error(begun: Node) -> None:
    """The state row has fewer numbers. The node reports the cause instead of failing to unpack the row."""
    begun.commit()
    with begun.storage.write() as txn:
        row = txn.get("meta", b"state")
        assert row is not None
        txn.put("meta", b"state", row[:-8])
        txn.commit()
    with pytest.raises(StorageError, match="unreleased build"):
        begun.restart()


@pytest.mark.parametrize(
    ("error", "raised"), [(StorageError("the disk is gone"), StorageError), (KeyError("x"), MachineFault)]
)
def test_partly_applied_entry_is_never_committed(
    begun: Node, monkeypatch: pytest.MonkeyPatch, error: Exception, raised: type[Exception]
) -> None:
    """Otherwise a commit would store the effects of the entry's first commands at a position before the entry, and
    the replay would apply them twice.
    """
    begun.do(commands.put(b"a", b"1"))
    begun.commit()
    get = begun.machine.buffer.get

    def broken(table: str, key: bytes) -> bytes | None:
        if key == b"kb":
            raise error
        return get(table, key)

    whole = begun.entry([commands.put(b"c", b"1")])
    half = begun.entry([commands.put(b"a", b"2"), commands.put(b"b", b"1")])._replace(index=whole.index + 1)
    with monkeypatch.context() as patched:
        patched.setattr(begun.machine.buffer, "get", broken)
        with pytest.raises(raised):
            begun.machine.apply(whole.index - 1, [whole, half])
    begun.commit()
    begun.log += [whole, half]
    applied = begun.restart()[-1]
    assert [outcome.revision for outcome in applied.outcomes] == [3, 4]
    record = reads.get(Pending(begun.machine), b"a")
    assert record is not None
    assert record.version == 2
