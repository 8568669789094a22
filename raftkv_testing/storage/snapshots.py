"""The storage contract, part two: snapshots, commits and isolation."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction, Storage, WriteTransaction
from raftkv_testing.storage.kit import Rows, StorageKit, contents, fill, raises

__all__ = ["SnapshotsContract"]


class SnapshotsContract(StorageKit):
    """Atomic commits and consistent snapshots."""

    def test_a_write_reads_its_own_writes(self, storage: Storage) -> None:
        """In a write transaction, get and scan combine its own changes with the committed rows."""
        fill(storage, {"kv": {b"%d" % number: b"old" for number in range(6)}})
        with storage.write() as txn:
            txn.put("kv", b"1", b"new")
            txn.put_many("kv", [(b"25", b"added"), (b"9", b"added")])
            assert txn.delete("kv", b"3")
            txn.delete_many("kv", [b"4", b"9"])
            txn.put("kv", b"4", b"again")
            assert txn.get("kv", b"1") == b"new", "a write transaction must read its own writes"
            assert txn.get("kv", b"3") is None, "a transaction must not see a row that it deleted"
            assert txn.get("kv", b"9") is None, "a transaction must not see a row that it put, then deleted"
            assert txn.get_many("kv", [b"0", b"1", b"25", b"3"]) == {b"0": b"old", b"1": b"new", b"25": b"added"}, (
                "get_many of a write transaction must see its own writes"
            )
            wanted = list(
                {b"0": b"old", b"1": b"new", b"2": b"old", b"25": b"added", b"4": b"again", b"5": b"old"}.items()
            )
            assert list(txn.scan("kv")) == wanted, "a scan must merge what was put and removed, in order"
            rule = "every scan of a write transaction must merge what it put and removed"
            assert list(txn.scan("kv", reverse=True)) == wanted[::-1], rule
            assert list(txn.scan("kv", b"1", b"4")) == wanted[1:4], rule
            assert list(txn.scan("kv", b"1", b"4", reverse=True, limit=2)) == [wanted[3], wanted[2]], rule
            assert list(txn.scan("kv", limit=4)) == wanted[:4], rule
            txn.commit()

        assert contents(storage) == {"kv": dict(wanted)}, "a commit must leave what its transaction saw"

    def test_what_is_not_committed_never_happened(self, storage: Storage) -> None:
        """Closing without a commit, explicitly or by an exception, drops all changes; nobody else ever sees them."""
        before: Rows = {"kv": {b"kept": b"1"}}
        fill(storage, before)
        txn = storage.write()
        _change_all(txn)
        assert contents(storage) == before, "other transactions must not see uncommitted writes"
        txn.close()
        assert contents(storage) == before, "close without commit must drop what was written"
        with suppress(ZeroDivisionError), storage.write() as txn:
            _change_all(txn)
            raise ZeroDivisionError

        assert contents(storage) == before, "leaving the with block without commit must drop what was written"
        fill(storage, {"kv": {b"next": b"2"}})
        assert contents(storage) == {"kv": {b"kept": b"1", b"next": b"2"}}, "the next transaction must start clean"

    def test_a_commit_is_for_those_who_begin_later(self, storage: Storage) -> None:
        """A snapshot never sees a later commit, not even in part, with get, get_many or scan."""
        fill(storage, {"kv": {b"%03d" % number: b"old" for number in range(400)}, "meta": {b"state": b"old"}})
        with storage.read() as old:
            wanted = contents(old)
            running = old.scan("kv")
            begun = list(islice(running, 5))
            with storage.write() as txn:
                txn.put_many("kv", [(b"%03d" % number, b"new") for number in range(0, 400, 2)])
                txn.delete_many("kv", [b"%03d" % number for number in range(1, 400, 2)])
                txn.put_many("kv", [(b"%03d+" % number, b"added") for number in range(400)])
                txn.put("meta", b"state", b"new")
                txn.commit()

            assert old.get("meta", b"state") == b"old", "a snapshot must never see a commit made after it began"
            assert old.get("kv", b"001") == b"old", "a snapshot must still see a row deleted later"
            assert old.get("kv", b"001+") is None, "a snapshot must not see a row added later"
            assert old.get_many("kv", [b"000", b"001", b"001+"]) == {b"000": b"old", b"001": b"old"}, (
                "get_many must read from the snapshot: it must never see a commit made after that began"
            )
            assert old.scan_keys("kv", b"", b"z", 1_000) == [*wanted["kv"]], "scan_keys must read from the snapshot"
            assert dict([*begun, *running]) == wanted["kv"], "an open scan must continue in its snapshot"
            assert contents(old) == wanted, "a snapshot must never see a commit made after it began, even in part"
            assert dict(old.scan("kv", reverse=True)) == wanted["kv"], "a descending scan must read from the snapshot"
            with storage.read() as new:
                assert new.get("meta", b"state") == b"new", "a later snapshot must see the commit"
                assert len(contents(new)["kv"]) == 600, "a later snapshot must see all of the commit"
                assert contents(old) == wanted, "an older snapshot must not change when a newer one opens"

    def test_snapshots_of_many_ages(self, storage: Storage) -> None:
        """Each snapshot between commits keeps its own state, in whatever order they are closed."""
        oldest_first = list(range(8))
        for closing_order in (oldest_first, oldest_first[::-1], [3, 0, 7, 1, 6, 2, 5, 4]):
            snapshots: list[tuple[ReadTransaction, Rows]] = []
            for round_ in range(8):
                snapshots.append((storage.read(), contents(storage)))
                with storage.write() as txn:
                    txn.put("kv", b"%d" % round_, b"%d" % round_)
                    txn.put("kv", b"always", b"%d" % round_)
                    txn.delete("kv", b"%d" % (round_ - 2))
                    txn.commit()

            for index in closing_order:
                for snapshot, expected_rows in snapshots:
                    assert contents(snapshot) == expected_rows, "a snapshot changed when another was closed"
                # A snapshot of the newest state takes the place of the closed one.
                old_snapshot, _rows = snapshots[index]
                old_snapshot.close()
                snapshots[index] = (storage.read(), contents(storage))

            for snapshot, expected_rows in snapshots:
                assert contents(snapshot) == expected_rows, (
                    "each snapshot must keep its own state, however many there are"
                )
                snapshot.close()

    def test_a_snapshot_outlives_many_commits(self, storage: Storage) -> None:
        """A backup's snapshot stays exact during hundreds of commits that change every row and reuse space."""
        fill(storage, {"kv": {b"%03d" % number: bytes(500) for number in range(200)}})
        with storage.read() as pinned:
            wanted = contents(pinned)
            for round_ in range(300):
                with storage.write() as txn:
                    changed = [b"%03d" % ((7 * round_ + number) % 200) for number in range(20)]
                    txn.put_many("kv", [(key, b"x" * 500) for key in changed])
                    txn.delete("kv", b"%03d" % (round_ % 200))
                    txn.commit()
            assert contents(pinned) == wanted, "a snapshot must not change, however many commits follow"

    def test_an_ended_transaction_refuses(self, storage: Storage) -> None:
        """After close or commit, every call raises StorageError, and so does a running scan."""
        fill(storage, {"kv": {b"%03d" % number: b"v" for number in range(500)}})
        read = storage.read()
        running = read.scan("kv")
        next(running)
        read.close()
        _assert_ended(lambda: read.get("kv", b"000"), lambda: read.get_many("kv", [b"000"]))
        _assert_ended(lambda: read.scan_keys("kv", b"", b"z", 1))
        _assert_ended(lambda: list(read.scan("kv")), lambda: list(running))
        for committed in (True, False):
            write = storage.write()
            write.put("kv", b"x", b"v")
            if committed:
                write.commit()
            else:
                write.close()
            _assert_ended(
                lambda write=write: write.get("kv", b"x"),  # type: ignore[misc]
                lambda write=write: list(write.scan("kv")),  # type: ignore[misc]
                lambda write=write: write.put("kv", b"y", b"v"),  # type: ignore[misc]
                lambda write=write: write.delete("kv", b"x"),  # type: ignore[misc]
                write.commit,
            )
            write.close()

        assert b"y" not in contents(storage)["kv"], "a put after the end of its transaction must store nothing"

    def test_one_write_transaction_at_a_time(self, storage: Storage) -> None:
        """A second write transaction raises StorageError instead of blocking; after the first has ended, one may
        begin."""
        with storage.write() as first:
            with raises(StorageError, "at most one write transaction is open at a time"):
                storage.write()
            first.put("kv", b"k", b"v")
            first.commit()
        with storage.write() as second:
            assert second.get("kv", b"k") == b"v", "a refused second transaction must not harm the first"

    def test_reader_threads_beside_the_writer(self, storage: Storage) -> None:
        """Every snapshot in every thread shows exactly one commit, in both tables."""
        keys = [b"%02d" % number for number in range(20)]

        def commit(number: int) -> None:
            """Set every row of two tables to the commit's number."""
            row = b"%d" % number
            fill(storage, {table: dict.fromkeys(keys, row) for table in ("kv", "changes")})

        commit(0)
        stop = threading.Event()
        faults: list[str] = []

        def read_until_stopped() -> None:
            newest = 0
            while not stop.is_set() and not faults:
                with storage.read() as txn:
                    seen = {txn.get("kv", keys[0]), *(row for _key, row in txn.scan("changes"))}
                    seen |= {row for _key, row in txn.scan("kv", reverse=True)}
                number = int(next(iter(seen)) or b"-1")
                if len(seen) != 1:
                    faults.append(f"one snapshot saw rows of several commits: {seen}")
                elif number < newest:
                    faults.append(f"a later snapshot saw an older commit: {number} after {newest}")
                newest = number

        threads = [threading.Thread(target=_recording_errors(read_until_stopped, faults)) for _number in range(4)]
        for thread in threads:
            thread.start()

        for number in range(1, 150):
            commit(number)
        stop.set()
        for thread in threads:
            thread.join()
        assert not faults, faults[0]


def _change_all(txn: WriteTransaction) -> None:
    txn.put("kv", b"kept", b"changed")
    txn.put("meta", b"added", b"1")
    txn.delete("kv", b"kept")


def _assert_ended(*calls: Callable[[], object]) -> None:
    for call in calls:
        with raises(StorageError, "every call of a transaction that was committed or closed must be refused"):
            call()


def _recording_errors(run: Callable[[], None], faults: list[str]) -> Callable[[], None]:
    """Record exceptions in a thread as faults, because pytest would only warn about them."""

    def noting() -> None:
        try:
            run()
        except Exception as error:  # noqa: BLE001
            faults.append(f"a reader thread failed: {error!r}")

    return noting
