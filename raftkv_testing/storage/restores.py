"""The storage contract, part three: restores, the switch to a new store, reopening, and maintenance."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import TABLES, Restore, Storage
from raftkv_testing.storage.kit import StorageKit, assert_activates, assert_rows, contents, fill, needs, raises
from raftkv_testing.storage_child.roles import NEW, OLD

__all__ = ["RestoresContract"]


class RestoresContract(StorageKit):
    """Tests of restores (`begin_restore`, `activate`, `discard`), of reopening, and of `maintain`."""

    def test_a_restore_begins_empty_beside_the_live_store(self, storage: Storage) -> None:
        """While several commits fill the restore, the live store stays in use; each sees only its own rows."""
        fill(storage, OLD)
        restore = storage.begin_restore()
        assert contents(restore) == {}, "a restore must begin empty"
        fill(restore, {"kv": NEW["kv"]})
        fill(storage, {"kv": {b"meanwhile": b"3"}})
        fill(restore, {"changes": NEW["changes"]})
        assert contents(restore) == NEW, "a restore must hold what was put into it, and nothing of the live store"
        wanted = {**OLD, "kv": {**OLD["kv"], b"meanwhile": b"3"}}
        assert contents(storage) == wanted, "the live store must stay independent while a restore is filled"
        restore.discard()

    def test_activate_switches_whole(self, storage: Storage) -> None:
        """After `activate`, the storage has exactly the restored rows, accepts writes, and its generation is one
        higher."""
        fill(storage, OLD)
        before = storage.generation
        restore = storage.begin_restore()
        fill(restore, NEW)
        assert storage.generation == before, "the generation must not change before activate"
        restore.activate()
        assert contents(storage) == NEW, "activate must leave exactly the restored rows"
        assert storage.generation == before + 1, (
            f"the generation must be one more after activate: it was {before}, and is {storage.generation}"
        )
        restore.discard()
        assert contents(storage) == NEW, "discard after activate must do nothing"
        fill(storage, {"kv": {b"later": b"3"}})
        assert contents(storage)["kv"] == {**NEW["kv"], b"later": b"3"}, "the activated store must accept commits"

    def test_restores_change_threads(self, storage: Storage) -> None:
        """As in a node, one thread commits, another fills the restore, and a third one activates it."""
        with ExitStack() as threads:
            writer, filler, switcher = (threads.enter_context(ThreadPoolExecutor(1)) for _ in range(3))
            writer.submit(fill, storage, OLD).result()
            restore = filler.submit(storage.begin_restore).result()
            filler.submit(fill, restore, NEW).result()
            switcher.submit(restore.activate).result()
            assert contents(storage) == NEW, "activate must work in a thread that did not fill the restore"
            writer.submit(fill, storage, {"kv": {b"later": b"3"}}).result()
            again = filler.submit(storage.begin_restore).result()
            filler.submit(fill, again, OLD).result()
            again.discard()

        assert contents(storage)["kv"] == {**NEW["kv"], b"later": b"3"}, "the activated store must accept commits"

    def test_an_empty_restore_can_be_activated(self, storage: Storage) -> None:
        """Activating a restore that was never written to results in an empty store."""
        fill(storage, OLD)
        storage.begin_restore().activate()
        assert contents(storage) == {}, "an empty restore must make an empty store"

    def test_open_snapshots_of_the_old_store_stay(self, storage: Storage) -> None:
        """A transaction opened before `activate` sees the old store until it is closed, despite later commits and
        activations."""
        fill(storage, OLD)
        with storage.read() as old:
            for round_ in range(2):
                restore = storage.begin_restore()
                fill(restore, NEW)
                restore.activate()
                assert_rows(old, OLD, "what is open on the old store must stay valid across activate")
                fill(storage, {"kv": {b"old": b"%d" % round_}})
                storage.maintain()
                assert_rows(old, OLD, "what is open on an old store must stay valid until it is closed")

        assert contents(storage)["kv"][b"old"] == b"1", "commits after activate must go to the new store"

    def test_discard_leaves_the_live_store(self, storage: Storage) -> None:
        """A discarded restore leaves no rows in the live store or the next restore. `discard` may be called twice."""
        fill(storage, OLD)
        restore = storage.begin_restore()
        fill(restore, NEW)
        restore.discard()
        restore.discard()
        assert contents(storage) == OLD, "discard must remove the restore and leave the live store alone"
        with raises(StorageError, "a restore that was discarded takes no more rows"):
            restore.write()

        again = storage.begin_restore()
        assert contents(again) == {}, "a new restore must not contain rows of a discarded one"
        again.discard()

    def test_beginning_again_discards_the_unfinished(self, storage: Storage) -> None:
        """A new restore discards the older one, and is empty."""
        fill(storage, OLD)
        first = storage.begin_restore()
        fill(first, NEW)
        second = storage.begin_restore()
        assert contents(second) == {}, "a restore must begin empty, whatever an older unfinished one holds"
        with raises(StorageError, "a restore that a newer one has replaced cannot be activated"):
            first.activate()

        assert contents(storage) == OLD, "activating a discarded restore must do nothing"
        fill(second, {"kv": {b"second": b"2"}})
        second.activate()
        assert contents(storage) == {"kv": {b"second": b"2"}}, (
            "activate must switch to the restore that it belongs to"
        )

    def test_ended_restore_does_not_affect_the_next(self, storage: Storage) -> None:
        """A restore that was discarded, replaced or activated cannot change or discard a newer restore."""
        for ending in ("discarded", "replaced", "activated"):
            ended = storage.begin_restore()
            if ending == "discarded":
                ended.discard()
                _assert_refuses(ended, ending)
            elif ending == "activated":
                ended.activate()

            # Beginning a restore replaces any earlier one that is still open.
            current = storage.begin_restore()
            fill(current, NEW)
            # The contract does not say what writing to an activated restore does.
            if ending != "activated":
                _assert_refuses(ended, ending)

            ended.discard()
            assert_activates(storage, current, NEW, f"discard of a restore that was {ending} must do nothing")

        unfinished = storage.begin_restore()
        storage.close()
        _assert_refuses(unfinished, "discarded by close")

    def test_restore_is_independent_of_the_writer(self, storage: Storage) -> None:
        """A restore has its own transactions on all tables, and survives every call of the writer thread."""
        rows = {table: {b"k": table.encode()} for table in TABLES}
        with ThreadPoolExecutor(1) as filler, storage.write() as live:
            live.put("kv", b"live", b"v")
            restore = filler.submit(storage.begin_restore)
            filling = filler.submit(lambda: fill(restore.result(), rows))
            # The wait may time out, because an engine with a single file may block until the commit.
            wait([filling], 1.0)
            live.commit()

        filling.result()
        with restore.result().write() as txn:
            txn.put("kv", b"uncommitted", b"v")
            with raises(StorageError, "a restore has at most one write transaction"):
                restore.result().write()

        for call in (storage.sync, storage.maintain, storage.release_reserve, storage.exceed_limit):
            call()
        assert_activates(
            storage, restore.result(), rows, "a restore must keep exactly its commits during maintenance"
        )

    def test_reader_threads_continue_during_activate(self, storage: Storage) -> None:
        """Each read that overlaps with `activate` succeeds, and sees the old store or the new one."""
        fill(storage, OLD)
        stop = threading.Event()

        def read_until_stopped() -> None:
            while not stop.wait(0.000_1):
                assert contents(storage) in (OLD, NEW), "a snapshot has neither the old rows nor the new ones"
                storage.space()
                storage.figures()

        with ThreadPoolExecutor(2) as threads:
            readers = [threads.submit(read_until_stopped) for _ in range(2)]
            try:
                for rows in (NEW, OLD) * 15:
                    restore = storage.begin_restore()
                    fill(restore, rows)
                    restore.activate()
            finally:
                stop.set()

        for reader in readers:
            assert reader.exception() is None, f"readers must continue during activate: {reader.exception()!r}"

    def test_a_closed_storage_drops_its_restore(self, directory: Path) -> None:
        """Closing the storage discards an unfinished restore; the next restore is empty."""
        storage = self.make(directory)
        fill(storage.begin_restore(), NEW)
        storage.close()
        storage = self.make(directory)
        restore = storage.begin_restore()
        assert contents(restore) == {}, "a restore must begin empty, whatever an earlier process left"
        storage.close()

    def test_maintain_changes_no_row(self, directory: Path) -> None:
        """After many replaced and removed rows, `maintain` changes no row, no generation and no open snapshot.

        Later commits are kept as usual.
        """
        storage = self.make(directory)
        wanted: dict[bytes, bytes] = {}
        for round_ in range(3):
            rule = f"after maintain (call {round_ + 1}, with hundreds of rows replaced and removed before each)"
            _replace_and_remove_rows(storage, wanted, round_)
            storage.sync()
            generation = storage.generation
            with storage.read() as before:
                storage.maintain()
                assert_rows(before, {"kv": wanted}, f"{rule} an open snapshot must be what it was")

            assert storage.generation == generation, f"{rule} the generation must be unchanged"
            assert_rows(storage, {"kv": wanted}, f"{rule} all rows must be what they were")
            fill(storage, {"kv": {b"since": b"%d" % round_}})
            wanted[b"since"] = b"%d" % round_
            assert_rows(storage, {"kv": wanted}, f"{rule} commits must go on")
            if "durable" in self.capabilities():
                storage.sync()
                storage.close()
                storage = self.make(directory)
                assert_rows(storage, {"kv": wanted}, f"{rule} and a sync, a reopening must find every row")

        storage.close()

    @needs("durable")
    def test_reopening_finds_what_was_committed(self, directory: Path) -> None:
        """After repeated closing and opening, the rows and the generation are the same, whether or not the commits
        were synced."""
        wanted: dict[bytes, bytes] = {}
        # Each round sets the rule that the next one checks after reopening.
        rule = "a new store is empty"
        generation = 0
        for round_ in range(6):
            storage = self.make(directory)
            # The first round's generation must never change.
            generation = generation or storage.generation
            found = contents(storage).get("kv", {})
            assert found.keys() >= wanted.keys(), (
                f"durable: {rule}, but {sorted(wanted.keys() - found.keys())} is gone"
            )
            assert b"dropped" not in found, "durable: uncommitted rows must not survive a reopening"
            back = sorted(found.keys() - wanted.keys())
            assert not back, f"durable: {rule}; deleted rows must stay deleted, but {back} is there again"
            assert found == wanted, f"durable: {rule}, with the value that was put last"
            assert storage.generation == generation, "durable: the generation must survive a reopening"
            with storage.write() as txn:
                txn.put("kv", b"dropped", b"not committed")

            synced = bool(round_ % 2)
            rule = (
                "a commit that was synced must be there after close and a reopening"
                if synced
                else "close must keep what was committed, without a sync too"
            )
            with storage.write() as txn:
                txn.put("kv", b"%d" % round_, b"v")
                txn.put("kv", b"always", b"%d" % round_)
                txn.delete("kv", b"%d" % (round_ - 2))
                txn.commit()

            wanted.update({b"%d" % round_: b"v", b"always": b"%d" % round_})
            wanted.pop(b"%d" % (round_ - 2), None)
            if synced:
                storage.sync()
            storage.close()

    @needs("durable")
    def test_reopening_finds_what_was_activated(self, directory: Path) -> None:
        """After reopening, the storage has the rows and the generation of the last activated store."""
        storage = self.make(directory)
        first = storage.generation
        fill(storage, OLD)
        # This goes past generation 10, which sorts before 9 as text.
        for round_ in range(1, 12):
            restore = storage.begin_restore()
            fill(restore, {"kv": {b"round": b"%d" % round_}})
            restore.activate()
            unfinished = storage.begin_restore()
            fill(unfinished, NEW)
            storage.close()
            storage = self.make(directory)
            assert contents(storage) == {"kv": {b"round": b"%d" % round_}}, (
                "durable: a storage that is opened again must be the one that was activated last"
            )
            assert storage.generation == first + round_, "durable: the generation must survive a reopening"

        storage.close()


def _replace_and_remove_rows(storage: Storage, wanted: dict[bytes, bytes], round_: int) -> None:
    """Overwrite and delete hundreds of rows in ten commits, and make the same changes to the model `wanted`."""
    for number in range(10):
        put = {b"%03d" % key: b"%d " % (10 * round_ + number) * 20 for key in range(number, 300, 3)}
        removed = [b"%03d" % key for key in range(number + 1, 300, 6)]
        with storage.write() as txn:
            txn.put_many("kv", put.items())
            txn.delete_many("kv", removed)
            txn.commit()
        wanted.update(put)
        for key in removed:
            wanted.pop(key, None)


def _assert_refuses(restore: Restore, ending: str) -> None:
    with raises(StorageError, f"write of a restore that was {ending}"):
        restore.write()
    with raises(StorageError, f"activate of a restore that was {ending}"):
        restore.activate()
