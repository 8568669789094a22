"""The storage contract, part six: random sequences of calls, compared with a plain dictionary.

Hypothesis chooses the calls: all kinds of writes, commits and abandoned transactions, old and new snapshots,
restores, reopening and crashes. After each call, the engine must agree with the model. Hypothesis shrinks a failure
to the shortest sequence and prints it as a program.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hypothesis import HealthCheck, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction, Restore, Storage, WriteTransaction
from raftkv_testing.storage.kit import Rows, StorageKit, contents, quick_folder, raises

__all__ = ["ModelContract", "storage_machine"]

SNAPSHOTS_MAX = 4

TABLES_USED = ("kv", "meta")
KEYS = (
    b"\0", b"\0\0", b"a", b"a\0", b"aa", b"ab", b"b" * 510, b"b" * 511, b"c", b"\xfe", b"\xff", b"\xff\xff"
)  # fmt: skip
"""Few keys, so that calls often use the same ones."""

tables = st.sampled_from(TABLES_USED)
keys = st.sampled_from(KEYS)
values = st.integers(0, 999).map(lambda number: b"" if number < 50 else b"%d" % number * (number % 20 or 700))
"""Empty, short, or too large to share a page. Drawn as a single number, because drawing takes most of the time."""
rows = st.lists(st.tuples(keys, values), max_size=8)


_ABOUT_INVARIANTS = (
    "(Calls whose names are sentences, as the_newest_commit_is_what_a_reader_sees, are the kit's own checks.)"
)


class Scan(NamedTuple):
    """Arguments of a scan."""

    table: str
    start: bytes
    end: bytes | None
    reverse: bool
    limit: int | None


limits = st.sampled_from([None, 0, 1, 3])
scans = st.builds(Scan, tables, st.just(b"") | keys, st.none() | keys, st.booleans(), limits)


class StorageMachine(RuleBasedStateMachine):
    """Base class of the Hypothesis state machines from `storage_machine`, which sets `make` and `durable`."""

    make: Callable[[Path], Storage]
    durable: bool

    def __init__(self) -> None:
        super().__init__()
        note(_ABOUT_INVARIANTS)
        self.root = quick_folder()
        self.storage = self.make(self.root / "storage")
        self.committed: Rows = {}
        self.generation = self.storage.generation
        self.writing: WriteTransaction | None = None
        self.pending: Rows = {}
        self.snapshots: list[tuple[ReadTransaction, Rows]] = []
        self.restore: Restore | None = None
        self.restored: Rows = {}

        self.possible: list[Rows] = [{}]
        """The states that a crash may leave now: the rows at the last sync, then those of each later commit."""

    def teardown(self) -> None:
        if self.writing is not None:
            self.writing.close()
        self.storage.close()
        for txn, _wanted in self.snapshots:
            txn.close()
        _remove(self.root)

    # ---------------------------------------------------------------- writing

    @precondition(lambda self: self.writing is None)
    @rule(table=tables, rows=rows, removed=st.lists(keys, max_size=4))
    def change(self, table: str, rows: list[tuple[bytes, bytes]], removed: list[bytes]) -> None:
        """Put, delete and commit in one Hypothesis step, so that even short test sequences contain commits."""
        self.begin_write()
        self.put_many(table, rows)
        self.delete_many(table, removed)
        self.commit()

    @precondition(lambda self: self.writing is None)
    @rule()
    def begin_write(self) -> None:
        self.writing = self.storage.write()
        self.pending = _copy(self.committed)

    @precondition(lambda self: self.writing is not None)
    @rule(table=tables, key=keys, value=values)
    def put(self, table: str, key: bytes, value: bytes) -> None:
        assert self.writing is not None
        self.writing.put(table, key, value)
        self.pending.setdefault(table, {})[key] = value

    @precondition(lambda self: self.writing is not None)
    @rule(table=tables, rows=rows)
    def put_many(self, table: str, rows: list[tuple[bytes, bytes]]) -> None:
        assert self.writing is not None
        self.writing.put_many(table, iter(rows))
        self.pending.setdefault(table, {}).update(rows)

    @precondition(lambda self: self.writing is not None)
    @rule(table=tables, key=keys)
    def delete(self, table: str, key: bytes) -> None:
        assert self.writing is not None
        there = self.pending.setdefault(table, {}).pop(key, None) is not None
        assert self.writing.delete(table, key) is there, "delete must return whether the row existed"

    @precondition(lambda self: self.writing is not None)
    @rule(table=tables, removed=st.lists(keys, max_size=8))
    def delete_many(self, table: str, removed: list[bytes]) -> None:
        assert self.writing is not None
        self.writing.delete_many(table, iter(removed))
        for key in removed:
            self.pending.setdefault(table, {}).pop(key, None)

    @precondition(lambda self: self.writing is not None)
    @rule()
    def commit(self) -> None:
        assert self.writing is not None
        self.writing.commit()
        self.writing = None
        self.committed = self.pending
        self.possible.append(_copy(self.committed))

    @precondition(lambda self: self.writing is not None)
    @rule()
    def abandon(self) -> None:
        assert self.writing is not None
        self.writing.close()
        self.writing = None

    @rule(wanted=st.lists(scans, min_size=2, max_size=5))
    def scan(self, wanted: list[Scan]) -> None:
        """Compare random scans with the model, in a new snapshot, all open ones and the write transaction."""
        with self.storage.read() as newest:
            views = [(newest, self.committed), *self.snapshots]
            if self.writing is not None:
                views.append((self.writing, self.pending))
            for txn, rows in views:
                for each in wanted:
                    assert _scan(txn, each) == _expected(rows, each), f"scan returns the wrong rows: {each}"

    # ---------------------------------------------------------------- snapshots

    @precondition(lambda self: len(self.snapshots) < SNAPSHOTS_MAX)
    @rule()
    def begin_snapshot(self) -> None:
        self.snapshots.append((self.storage.read(), _copy(self.committed)))

    @precondition(lambda self: self.snapshots)
    @rule(data=st.data())
    def end_snapshot(self, data: st.DataObject) -> None:
        txn, _wanted = self.snapshots.pop(data.draw(st.integers(0, len(self.snapshots) - 1)))
        txn.close()

    # ---------------------------------------------------------------- restores and life

    @rule(rows=rows)
    def begin_restore(self, rows: list[tuple[bytes, bytes]]) -> None:
        self.restore = self.storage.begin_restore()
        self.restored = {"kv": dict(rows)}
        with self.restore.write() as txn:
            txn.put_many("kv", rows)
            txn.commit()

    @precondition(lambda self: self.restore is not None and self.writing is None)
    @rule()
    def activate(self) -> None:
        assert self.restore is not None
        self.restore.activate()
        self.restore = None
        self.committed = self.restored
        self.possible = [_copy(self.committed)]
        self.generation += 1

    @precondition(lambda self: self.restore is not None)
    @rule()
    def discard(self) -> None:
        assert self.restore is not None
        self.restore.discard()
        self.restore = None

    @precondition(lambda self: self.writing is None)
    @rule(sync=st.booleans())
    def keep(self, sync: bool) -> None:
        """Call periodic maintenance, which must not change any row."""
        if sync:
            self.storage.sync()
            self.possible = [_copy(self.committed)]
        self.storage.maintain()
        assert self.storage.space().free_bytes > 0, "space() must report the free space"

    @rule()
    def reopen(self) -> None:
        """Closing keeps all commits, synced or not, and drops uncommitted writes."""
        self._close()
        self.storage = self.make(self.root / "storage")
        if not self.durable:
            self.committed = {}
            self.generation = self.storage.generation
        self.possible = [_copy(self.committed)]

    @precondition(lambda self: self.durable)
    @rule()
    def crash(self) -> None:
        """Simulate kill -9: continue with a copy of the files as they are now."""
        _copy_at_one_moment(self.root / "storage", self.root / "crashed")
        at_risk = self.storage.commits_at_risk
        self._close()
        _remove(self.root / "storage")
        (self.root / "crashed").rename(self.root / "storage")
        self.storage = self.make(self.root / "storage")
        found = contents(self.storage)
        possible = [_without_empty(rows) for rows in self.possible]
        if at_risk is not None:
            possible = possible[-1 - at_risk :]

        assert found in possible, (
            "a crash must leave the rows of the last sync and of a prefix of the commits since, each whole"
            f" (commits_at_risk is {at_risk})"
        )
        self.committed = found
        self.possible = [_copy(found)]

    def _close(self) -> None:
        """Close the storage, check that its open snapshots are invalid, and forget all transactions and restores."""
        if self.writing is not None:
            self.writing.close()
            self.writing = None
        self.storage.close()
        for txn, _wanted in self.snapshots:
            with raises(StorageError, "when the storage was closed, its open transactions are invalid"):
                txn.get("kv", b"k")
            txn.close()
        self.snapshots = []
        self.restore = None

    # ---------------------------------------------------------------- invariants

    @invariant()
    def the_newest_commit_is_what_a_reader_sees(self) -> None:
        with self.storage.read() as txn:
            assert contents(txn) == _without_empty(self.committed), "a new snapshot is not the newest commit"
            _assert_gets(txn, self.committed)

    @invariant()
    def snapshots_are_what_they_were(self) -> None:
        for txn, wanted in self.snapshots:
            assert contents(txn) == _without_empty(wanted), "an open snapshot changed"
            _assert_gets(txn, wanted)

    @invariant()
    def a_write_reads_its_own_writes(self) -> None:
        if self.writing is not None:
            assert contents(self.writing) == _without_empty(self.pending), "a write transaction lost its own writes"
            _assert_gets(self.writing, self.pending)

    @invariant()
    def the_generation_counts_activations(self) -> None:
        assert self.storage.generation == self.generation, "the generation must be one more after each activate"


def storage_machine(make: Callable[[Path], Storage], *, durable: bool) -> type[StorageMachine]:
    """Return the Hypothesis state machine for an engine.

    `make(directory)` opens it; `durable`: commits survive closing.
    """

    class Machine(StorageMachine):
        pass

    Machine.make = staticmethod(make)
    Machine.durable = durable
    return Machine


class ModelContract(StorageKit):
    """The engine behaves like a dictionary."""

    examples: int = 40
    """Number of sequences; increase it for a long run."""

    def test_it_agrees_with_a_dictionary(self) -> None:
        """After any sequence of calls, the engine and all its open snapshots agree with a dictionary."""
        run_state_machine_as_test(
            storage_machine(self.make, durable="durable" in self.capabilities()),
            settings=settings(
                max_examples=self.examples,
                stateful_step_count=40,
                deadline=None,
                suppress_health_check=list(HealthCheck),
            ),
        )


def _copy(rows: Rows) -> Rows:
    return {table: dict(held) for table, held in rows.items()}


def _copy_at_one_moment(source: Path, target: Path) -> None:
    """Copy a store's files; start over if a background thread of the engine changed or removed some meanwhile."""
    while True:
        listing_before = _listing(source)
        try:
            shutil.copytree(source, target, symlinks=True)
        except shutil.Error as error:
            failures = error.args[0]
            have_files_only_vanished = all(os.strerror(errno.ENOENT) in str(failure) for failure in failures)
            if not have_files_only_vanished:
                raise
        else:
            # A listing is None if a file vanished while it was made.
            if listing_before is not None and _listing(source) == listing_before:
                return
        shutil.rmtree(target)


def _listing(directory: Path) -> list[tuple[str, int, int]] | None:
    """Return name, size and time of each file; None if one was removed meanwhile."""
    try:
        stats = [(str(path), path.lstat()) for path in sorted(directory.rglob("*"))]
    except FileNotFoundError:
        return None
    return [(name, stat.st_size, stat.st_mtime_ns) for name, stat in stats]


def _remove(directory: Path) -> None:
    """Remove a closed engine's files, of which its library may still be removing some."""
    while directory.exists():
        with suppress(FileNotFoundError):
            shutil.rmtree(directory)


def _without_empty(rows: Rows) -> Rows:
    return {table: held for table, held in rows.items() if held}


def _assert_gets(txn: ReadTransaction, wanted: Rows) -> None:
    for table in TABLES_USED:
        for key in KEYS:
            assert txn.get(table, key) == wanted.get(table, {}).get(key), "get and scan disagree"


def _scan(txn: ReadTransaction, scan: Scan) -> list[tuple[bytes, bytes]]:
    return list(txn.scan(scan.table, scan.start, scan.end, reverse=scan.reverse, limit=scan.limit))


def _expected(rows: Rows, scan: Scan) -> list[tuple[bytes, bytes]]:
    held = sorted(rows.get(scan.table, {}).items(), reverse=scan.reverse)
    found = [(key, row) for key, row in held if key >= scan.start and (scan.end is None or key < scan.end)]
    return found[: scan.limit]
