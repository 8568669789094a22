"""The storage contract must catch engines with typical bugs, and say why they fail."""

from __future__ import annotations

import gc
import inspect
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from itertools import islice
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple
from zlib import crc32

import msgspec
import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test
from raftkv_storage_memory import memory_storage as memory
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core.hookspecs import NoSettings, StoragePlugin
from raftkv_core.interfaces.storage import StorageCapability
from raftkv_testing.storage import StorageContract, storage_machine
from raftkv_testing.storage.model import _copy_at_one_moment
from raftkv_testing.storage_child.synced_files import SyncedFiles, Unobservable
from tests.testing.template_mistakes import DEFERRED_SYNC, STORAGE, Mistake

ROOT = Path(__file__).resolve().parent.parent.parent

pytestmark = pytest.mark.filterwarnings("ignore:unclosed database:ResourceWarning")


@pytest.fixture(autouse=True)
def _left_open() -> Iterator[None]:
    """A broken SQLite storage stays open when it fails a test. Collect it here, not during another test."""
    yield
    gc.collect()


READ, WRITE, RESTORE = memory._MemoryRead, memory._MemoryWrite, memory._MemoryRestore
FAILED = (AssertionError, pytest.fail.Exception)


def _contract(
    *claims: StorageCapability,
    load: str = "raftkv_storage_memory.memory_storage:MemoryStorage",
    schema: type[msgspec.Struct] = NoSettings,
) -> Any:
    """The contract for an engine, with claims that may be false."""
    held = frozenset(claims)
    plugin = StoragePlugin("broken", load, lambda _settings: held, schema)
    return type("Contract", (StorageContract,), {"plugin": plugin})()


def _run(contract: Any, test: str, folder: Path, **arguments: Any) -> None:
    """One test of the contract in a new folder, with its fixtures as pytest would give them."""
    method = getattr(contract, test)
    wanted = inspect.signature(method).parameters
    folder.mkdir()
    made: dict[str, Any] = {"tmp_path": folder, "directory": folder / "storage"}
    if "storage" in wanted:
        made["storage"] = contract.make(folder / "storage")
    try:
        method(**{name: value for name, value in made.items() if name in wanted}, **arguments)
    finally:
        if "storage" in wanted:
            made["storage"].close()


# ---------------------------------------------------------------- wrong in one process: methods of the memory engine


def end_included(self: Any, table: str, start: bytes = b"", end: bytes | None = None, **options: Any) -> Any:
    return scan(self, table, start, None if end is None else end + b"\0", **options)


def keys_past_the_end(self: Any, table: str, start: bytes, _end: bytes, limit: int) -> list[bytes]:
    return [key for key, _row in scan(self, table, start, limit=limit)]


def no_limit_of_zero(self: Any, *bounds: Any, limit: int | None = None, **options: Any) -> Any:
    return scan(self, *bounds, limit=limit or None, **options)


def one_too_many(self: Any, *bounds: Any, limit: int | None = None, **options: Any) -> Any:
    return scan(self, *bounds, limit=None if limit is None else limit + (limit > 0), **options)


def descends_from_the_end(self: Any, *bounds: Any, reverse: bool = False, **options: Any) -> Any:
    return scan(self, bounds[0], reverse=True, **options) if reverse else scan(self, *bounds, **options)


def shortest_first(self: Any, *bounds: Any, limit: int | None = None, **options: Any) -> Iterator[Any]:
    rows = sorted(scan(self, *bounds, **options), key=lambda row: (len(row[0]), row[0]))
    return islice(rows[::-1] if options.get("reverse") else rows, limit)


def sorts_by_stem(self: Any, *bounds: Any, limit: int | None = None, **options: Any) -> Iterator[Any]:
    """As an engine does that stores a long key as its first bytes and a hash."""
    rows = sorted(scan(self, *bounds, **options), key=lambda row: (row[0][:512], crc32(row[0])))
    return islice(rows[::-1] if options.get("reverse") else rows, limit)


def cuts_long_keys(self: Any, table: str, key: bytes) -> bytes | None:
    return self._tables.get(table, key[:2_048], None)


def sees_later_commits(self: Any, table: str, key: bytes) -> bytes | None:
    return self._tables.get(table, key, None)


def many_see_later_commits(self: Any, table: str, keys: Any) -> dict[bytes, bytes]:
    return {key: row for key in keys if (row := self._tables.get(table, key, None)) is not None}


def skips_between_batches(self: Any, *bounds: Any, **options: Any) -> Iterator[Any]:
    return (row for number, row in enumerate(scan(self, *bounds, **options)) if number != 4_096)


def forgets_its_own_writes(self: Any, table: str, key: bytes) -> bytes | None:
    return self._tables.get(table, key, None)


def always_there(self: Any, table: str, key: bytes) -> bool:
    delete(self, table, key)
    return True


def truncates_keys(self: Any, table: str, rows: Any) -> None:
    put_many(self, table, [(key[:255], row) for key, row in rows])


def loses_empty_rows(self: Any, table: str, rows: Any) -> None:
    rows = list(rows)
    put_many(self, table, [row for row in rows if row[1]])
    self.delete_many(table, [key for key, row in rows if not row])


def keeps_the_first(self: Any, table: str, rows: Any) -> None:
    put_many(self, table, reversed(list(rows)))


def commits_at_close(self: Any) -> None:
    if self._open:
        self._tables.apply(self._changed)
    close(self)


def takes_any_number_of_writers(self: Any, tables: Any) -> None:
    tables._writing = False
    begin(self, tables)


def mixes_stores(self: Any, tables: Any) -> None:
    tables.apply({name: dict(table.rows) for name, table in self._tables._tables.items()})
    switch(self, tables)


def stands_still(self: Any, tables: Any) -> None:
    switch(self, tables)
    self._generation -= 1


def discards_the_live_store(self: Any) -> None:
    if not self._activated and not self._storage._lifetime.ended:
        live = self._storage._tables
        live.apply({name: dict.fromkeys(table.rows) for name, table in live._tables.items()})
    discard(self)


def begins_with_what_there_is(self: Any, storage: Any) -> None:
    restore(self, storage)
    self._tables.apply({name: dict(table.rows) for name, table in storage._tables._tables.items()})


scan, delete, put_many, close, begin = READ.scan, WRITE.delete, WRITE.put_many, WRITE.close, WRITE.__init__
switch, discard, restore = MemoryStorage._switch, RESTORE.discard, RESTORE.__init__


class Wrong(NamedTuple):
    """`owner.method` replaced by `by` fails the `test` of the contract, with a message that says `rule`."""

    owner: type[Any]
    method: str
    by: Callable[..., Any]
    test: str
    rule: str
    arguments: Mapping[str, Any] = MappingProxyType({})
    machine: bool = True
    """Whether the comparison with a dictionary catches it too."""


UP, DOWN = {"reverse": False}, {"reverse": True}
EVERY_RANGE, MANY_ROWS = "test_scans_of_every_range", "test_scans_of_many_rows"
ROW = "test_a_row_is_set_replaced_and_removed"

METHODS = [
    Wrong(READ, "scan", end_included, EVERY_RANGE, "the end is exclusive", UP),
    Wrong(READ, "scan", descends_from_the_end, EVERY_RANGE, "the end is exclusive", DOWN),
    Wrong(READ, "scan", shortest_first, EVERY_RANGE, "in byte order", UP),
    Wrong(READ, "scan", no_limit_of_zero, MANY_ROWS, "with limit=0 at most that many", UP),
    Wrong(READ, "scan", one_too_many, MANY_ROWS, "with limit=1 at most that many", UP),
    Wrong(
        READ, "get", sees_later_commits, "test_a_commit_is_for_those_who_begin_later", "never see a commit made after"
    ),
    Wrong(
        READ,
        "get_many",
        many_see_later_commits,
        "test_a_commit_is_for_those_who_begin_later",
        "get_many must read from",
        machine=False,
    ),
    Wrong(
        READ,
        "scan_keys",
        keys_past_the_end,
        "test_scan_keys_gives_the_keys_of_a_scan",
        "scan_keys must return the first",
        machine=False,
    ),
    Wrong(READ, "scan", sorts_by_stem, "test_keys_that_begin_alike_are_in_order", "in byte order", machine=False),
    Wrong(READ, "get", cuts_long_keys, "test_keys_of_every_length_are_distinct", "of .2049, 2050", machine=False),
    Wrong(READ, "scan", skips_between_batches, "test_long_reads_miss_no_row", "after 4096 rows", machine=False),
    Wrong(WRITE, "get", forgets_its_own_writes, "test_a_write_reads_its_own_writes", "must read its own writes"),
    Wrong(WRITE, "delete", always_there, ROW, "delete must return False for a deleted row"),
    Wrong(WRITE, "put_many", truncates_keys, "test_the_largest_key_and_row_fit", "must be read back unchanged"),
    Wrong(WRITE, "put_many", loses_empty_rows, ROW, "get must return the last committed value"),
    Wrong(WRITE, "put_many", keeps_the_first, "test_put_many_is_put_for_each", "for each row, in their order"),
    Wrong(
        WRITE,
        "close",
        commits_at_close,
        "test_what_is_not_committed_never_happened",
        "close without commit must drop",
    ),
    Wrong(
        WRITE,
        "__init__",
        takes_any_number_of_writers,
        "test_one_write_transaction_at_a_time",
        "at most one write transaction",
        machine=False,
    ),
    Wrong(
        MemoryStorage, "_switch", mixes_stores, "test_activate_switches_whole", "must leave exactly the restored rows"
    ),
    Wrong(MemoryStorage, "_switch", stands_still, "test_activate_switches_whole", "must be one more after activate"),
    Wrong(
        RESTORE,
        "discard",
        discards_the_live_store,
        "test_discard_leaves_the_live_store",
        "leave the live store alone",
    ),
    Wrong(
        RESTORE,
        "__init__",
        begins_with_what_there_is,
        "test_a_restore_begins_empty_beside_the_live_store",
        "a restore must begin empty",
    ),
]


@pytest.mark.long
@pytest.mark.parametrize("wrong", METHODS, ids=lambda wrong: wrong.by.__name__)
def test_contract_catches_a_broken_engine(wrong: Wrong, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The matching test fails and names the contract's rule. Without the bug it passes."""
    contract = _contract()
    _run(contract, wrong.test, tmp_path / "right", **wrong.arguments)
    monkeypatch.setattr(wrong.owner, wrong.method, wrong.by)
    with pytest.raises(FAILED, match=wrong.rule):
        _run(contract, wrong.test, tmp_path / "wrong", **wrong.arguments)
    if wrong.machine:
        quickly = settings(max_examples=500, phases=(Phase.generate,), deadline=None, database=None)
        with pytest.raises(FAILED):
            run_state_machine_as_test(storage_machine(contract.make, durable=False), settings=quickly)


# ---------------------------------------------------------------- wrong among processes: engines of broken_storages


class FalseClaim(NamedTuple):
    """The engine fails the `test`, with a message that says `rule`."""

    engine: str
    test: str
    rule: str
    tries: int = 1
    """Number of attempts, for bugs that depend on when exactly a process is killed."""


ACTIVATION = "test_a_crash_in_activation_leaves_the_old_store_or_the_new"

COMMIT = "test_a_crash_in_a_commit_leaves_all_of_it_or_nothing"
NO_ROOM = "test_what_finds_no_room_never_happened"
REOPENING = "test_reopening_finds_what_was_committed"
SYNCED = "test_what_is_called_durable_was_synced"
MAINTAIN = "test_maintain_changes_no_row"

ENGINES = [
    FalseClaim("NeverSyncs", SYNCED, r"a commit and sync\(\) returned before any fsync"),
    FalseClaim("SyncsAfterTheCommit", SYNCED, "commits_at_risk is 0, but 1 commit.* before any fsync"),
    FalseClaim("SyncsInItsDestructor", SYNCED, "commits_at_risk is 0, but 1 commit.* before any fsync"),
    FalseClaim("CommitsSecondHalfLater", "test_a_killed_writer_leaves_whole_commits", "must be atomic"),
    FalseClaim("CommitsInTwoHalves", COMMIT, "must be atomic"),
    FalseClaim("JournalsEachRow", COMMIT, "must be atomic"),
    FalseClaim("WritesRowsTogether", COMMIT, "amid a write to journal, .* there is a mixture"),
    FalseClaim("LeavesATornRecord", COMMIT, "what is committed and synced after a crash .* must be kept too"),
    FalseClaim("SavesAtClose", COMMIT, "sync must make durable .* without any crash"),
    FalseClaim("LeavesWhatFoundNoRoom", NO_ROOM, "that raises StorageFull never happened.* next process finds"),
    FalseClaim("CommitsBeforeItWrites", NO_ROOM, "that raises StorageFull never happened, but this process sees"),
    FalseClaim("SaysOnlyThatItFailed", NO_ROOM, "commit must raise StorageFull, not StorageError"),
    FalseClaim("RedoesNoRemovals", REOPENING, "must stay deleted"),
    FalseClaim("RedoesNoRemovals", "test_a_killed_writer_leaves_whole_commits", "must be atomic"),
    FalseClaim("ClosesWithoutSync", REOPENING, "close must keep what was committed, without a sync too"),
    FalseClaim("MaintainsAnotherFile", MAINTAIN, "after maintain"),
    FalseClaim("SavesAtClose", "test_a_killed_writer_leaves_whole_commits", "sync must make durable"),
    FalseClaim("SyncsWhatItSays", "test_a_killed_writer_leaves_whole_commits", "commits_at_risk is 0, but", 20),
    FalseClaim("SavesAtClose", ACTIVATION, "the old store or the new one, whole, but without any crash"),
    FalseClaim("CannotActivate", ACTIVATION, "fails without a crash: .*not today"),
    FalseClaim("ForgetsTheGeneration", "test_reopening_finds_what_was_activated", "must survive a reopening"),
    FalseClaim("SwitchesTooEarly", ACTIVATION, "the old store or the new one, whole"),
    FalseClaim("HasNoStoreForAMoment", ACTIVATION, "must leave a store that can be used"),
    FalseClaim(
        "NamesAStoreThatIsNotThere", "test_a_crash_in_creation_leaves_a_store_or_none", "a store that can be used"
    ),
    FalseClaim("EndsOldSnapshots", "test_open_snapshots_of_the_old_store_stay", "must stay valid across activate"),
    FalseClaim("RemovesWhatIsRead", "test_a_reader_elsewhere_across_activate", "must work until it is closed"),
    FalseClaim(
        "FollowsTheWriter", "test_a_crash_in_activation_beside_a_reader", "stays with the old store until it reopens"
    ),
    FalseClaim(
        "ReadsACopy", "test_a_reader_elsewhere_sees_each_commit", "seen by every transaction that begins later"
    ),
    FalseClaim("ReadersMakeAStore", "test_no_reader_without_a_store", "must refuse where there is no store"),
    FalseClaim(
        "ReadersLeaveFiles", "test_a_reader_leaves_the_directory_alone", "must add, remove or enlarge no file"
    ),
]


@pytest.mark.long
@pytest.mark.parametrize("false", ENGINES, ids=lambda false: f"{false.engine}-{false.test}")
def test_contract_catches_a_false_capability(
    false: FalseClaim, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An engine whose claim about other processes or crashes is false fails the test of that claim."""
    contract = _of_broken_storages(false.engine, monkeypatch)

    def try_it() -> None:
        for number in range(false.tries):
            _run(contract, false.test, tmp_path / str(number))

    with pytest.raises(FAILED, match=false.rule):
        try_it()


@pytest.mark.long
@pytest.mark.parametrize("test", [COMMIT, NO_ROOM, REOPENING, MAINTAIN, SYNCED])
def test_correct_engine_passes(test: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The journal on which the broken engines are built passes the tests that catch them."""
    _run(_of_broken_storages("Journal", monkeypatch), test, tmp_path / "right")


@pytest.mark.long
def test_contract_tolerates_files_removed_in_the_background(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No reader is blamed for the removals, and the copy that simulates a crash does not fail."""
    contract = _of_broken_storages("TidiesUp", monkeypatch)
    _run(contract, "test_a_reader_leaves_the_directory_alone", tmp_path / "readers")
    _run(contract, SYNCED, tmp_path / "syncs")
    _run(contract, "test_power_loss_keeps_synced_commits", tmp_path / "power")
    storage = contract.make(tmp_path / "storage")
    try:
        for number in range(100):
            _copy_at_one_moment(tmp_path / "storage", tmp_path / f"copy-{number}")
    finally:
        storage.close()


def test_model_based_test_catches_an_engine_that_saves_data_only_on_close(monkeypatch: pytest.MonkeyPatch) -> None:
    """An engine that keeps its commits only on a clean close disagrees with the model: after a crash, its rows or its
    generation are too old.
    """
    contract = _of_broken_storages("SavesAtClose", monkeypatch)
    quickly = settings(max_examples=500, phases=(Phase.generate,), deadline=None, database=None)
    rules = "a crash must leave the rows of the last sync|the generation must be one more after each activate"
    with pytest.raises(FAILED, match=rules):
        run_state_machine_as_test(storage_machine(contract.make, durable=True), settings=quickly)


@pytest.mark.long
@pytest.mark.parametrize("mistake", STORAGE, ids=lambda mistake: mistake.name)
def test_contract_fails_for_a_bug_planted_in_the_template(
    mistake: Mistake, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test for the broken promise fails, and names the promise."""
    contract = _of_edited_template(mistake, tmp_path, monkeypatch)
    with pytest.raises(FAILED, match=mistake.message):
        _run(contract, mistake.test, tmp_path / "run")


@pytest.mark.long
@pytest.mark.parametrize("test", sorted({mistake.test for mistake in STORAGE}))
def test_correct_variant_of_the_template_passes_the_contract(
    test: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An engine whose commits become durable only in `sync` passes the tests that catch the mistakes."""
    _run(_of_edited_template(DEFERRED_SYNC, tmp_path, monkeypatch), test, tmp_path / "run")


def _of_edited_template(mistake: Mistake, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    module = mistake.plant("raftkv_storage_sqlite.sqlite_storage", folder, monkeypatch)
    schema = import_module("raftkv_storage_sqlite.plugin").SqliteSettings
    return _contract("durable", "shared_readers", load=f"{module}:SqliteStorage", schema=schema)


def _of_broken_storages(engine: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return the contract for a broken engine, which other processes of this test can import too."""
    paths = [str(ROOT / "tests/testing"), str(ROOT / "docs/examples/raftkv-storage-sqlite")]
    for path in paths:
        monkeypatch.syspath_prepend(path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths))
    load = f"broken_storages:{engine}"
    if issubclass(getattr(import_module("broken_storages"), engine), MemoryStorage):
        return _contract("durable", load=load)
    schema = import_module("raftkv_storage_sqlite.plugin").SqliteSettings
    return _contract("durable", "shared_readers", load=load, schema=schema)


@pytest.mark.long
def test_contract_fails_for_an_in_memory_engine_that_claims_to_be_durable(tmp_path: Path) -> None:
    """An engine that claims durability but has no files fails each test of that claim."""
    contract = _contract("durable")
    for number, test in enumerate(
        ("test_reopening_finds_what_was_committed", "test_reopening_finds_what_was_activated", ACTIVATION)
    ):
        with pytest.raises(AssertionError):
            _run(contract, test, tmp_path / str(number))


@pytest.mark.long
def test_contract_fails_for_an_engine_that_falsely_claims_shared_readers(tmp_path: Path) -> None:
    """An engine that claims shared readers but cannot be read from other processes fails."""
    with pytest.raises(AssertionError, match="open_reader must work in another process"):
        _run(_contract("shared_readers"), "test_a_reader_elsewhere_sees_each_commit", tmp_path / "storage")


def test_unclaimed_capabilities_are_not_tested() -> None:
    """Tests of a capability exist for engines that claim it, and are no skips for others."""
    assert _contract().test_a_killed_writer_leaves_whole_commits is None
    assert _contract("durable").test_a_killed_writer_leaves_whole_commits is not None
    assert _contract("durable").test_a_reader_elsewhere_sees_each_commit is None


@pytest.mark.long
@pytest.mark.parametrize("module", ["roles", "crashes", "seccomp", "kill_points", "synced_files", "power_losses"])
def test_contract_subprocesses_import_no_test_library(module: str) -> None:
    """The subprocesses must run where only the core and the engine are installed, and start quickly."""
    program = (
        f"import sys, raftkv_testing.storage_child.{module}; print({{'pytest', 'hypothesis'}} & set(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "set()"


def test_power_loss_is_not_simulated_in_another_pid_namespace(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If /proc has other process ids, as under `unshare --pid`, no power loss is simulated."""
    other_pid = os.getpid() + 1
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: other_pid)
        with pytest.raises(Unobservable, match="PID namespace"):
            list(SyncedFiles(tmp_path).run(lambda _parent: None))


SYNC_WITHOUT_OBSERVER = """
import os, pathlib
from raftkv_testing.storage_child.synced_files import SyncedFiles

def work(parent):
    parent.send({"started": True})
    while True:
        os.fsync(os.open(".", os.O_RDONLY))

for _ in SyncedFiles(pathlib.Path()).run(work):
    os._exit(0)
"""


@pytest.mark.long
def test_engine_process_does_not_hang_in_fsync_after_its_tracer_process_dies(tmp_path: Path) -> None:
    """A failed check kills the observer and reads its output to the end, so the engine must not wait in a sync."""
    command = [sys.executable, "-c", SYNC_WITHOUT_OBSERVER]
    subprocess.run(command, cwd=tmp_path, capture_output=True, check=True, timeout=60)
