"""The map: enlarged under open snapshots and under readers elsewhere, smaller where the system insists."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest
from raftkv_storage_lmdb import database
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage

from raftkv_core import commands
from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.commands.entries import ProposalId, encode_entry
from raftkv_core.errors import StorageError
from raftkv_core.interfaces.consensus import Entry, EntryKind
from raftkv_server.fsm.state import StateMachine
from raftkv_testing.storage import contents, fill
from raftkv_testing.storage.processes import Child
from raftkv_testing.storage_child.roles import Spec

MIB = 1 << 20

Opens = Callable[..., LmdbStorage]


def _grow(storage: LmdbStorage, rounds: int, first: int = 0) -> None:
    """Write commits of 250 KB each."""
    for round_ in range(first, first + rounds):
        fill(storage, {"kv": {b"%04d-%04d" % (round_, number): bytes(10_000) for number in range(25)}})


def test_a_map_that_fills_up_is_enlarged(opens: Opens, directory: Path) -> None:
    """A store can outgrow its first map, and can be opened again with any `map_size`."""
    storage = opens(map_size=MIB)
    _grow(storage, 40)
    assert len(contents(storage)["kv"]) == 1_000
    figures = storage.figures()
    assert figures["map_bytes"] > figures["file_bytes"] > 10 * MIB
    storage.close()
    storage = opens(map_size=MIB)
    assert storage.figures()["map_bytes"] >= 2 * figures["file_bytes"], "a store must not begin with a full map"
    _grow(storage, 4, first=40)


def test_up_to_date_read_transaction_stays_usable_after_the_map_is_resized(opens: Opens) -> None:
    """A snapshot of the newest commit, and a scan in it, continue in the new map."""
    storage = opens(map_size=MIB)
    fill(storage, {"meta": {b"%03d" % number: b"old" for number in range(100)}})
    for round_ in range(30):
        before = storage.figures()["map_bytes"]
        with storage.read() as newest:
            wanted = contents(newest)
            forward, backward = newest.scan("meta"), newest.scan("meta", reverse=True)
            seen = [next(forward), next(forward)], [next(backward)]
            _grow(storage, 1, first=round_)
            assert contents(newest) == wanted
            assert [*seen[0], *forward] == list(wanted["meta"].items())
            assert [*seen[1], *backward][::-1] == list(wanted["meta"].items())
            if storage.figures()["map_bytes"] > before:
                return
    raise AssertionError("the map was never enlarged")


def test_old_read_transaction_delays_a_map_resize_until_the_map_is_nearly_full(opens: Opens) -> None:
    """A backup's snapshot delays the growth. Before the map is full, it is ended, and its reader gets an error."""
    storage = opens(map_size=8 * MIB)
    with storage.read() as old:
        _grow(storage, 23)
        assert storage.figures()["map_bytes"] == 8 * MIB, "more than three quarters are used: held up"
        assert contents(old) == {}
        _grow(storage, 17, first=23)
        assert storage.figures()["map_bytes"] > 8 * MIB
        with pytest.raises(StorageError, match="was aborted"):
            old.get("kv", b"k")
    assert len(contents(storage)["kv"]) == 1_000


def test_map_grows_once_an_old_snapshot_is_closed(opens: Opens) -> None:
    """The next commit after it closes enlarges the map."""
    storage = opens(map_size=8 * MIB)
    old = storage.read()
    _grow(storage, 23)
    assert storage.figures()["map_bytes"] == 8 * MIB
    old.close()
    _grow(storage, 1, first=23)
    assert storage.figures()["map_bytes"] == 16 * MIB


def test_map_never_exceeds_the_size_limit(opens: Opens) -> None:
    """The map never exceeds `size_max`, however small it was at first."""
    storage = opens(map_size=MIB, size_max=5 * MIB)
    with pytest.raises(StorageError, match="size_max"):
        _grow(storage, 40)
    assert storage.figures()["map_bytes"] == 5 * MIB


@pytest.mark.parametrize("map_size", [MIB, 16 * MIB])
def test_a_commit_larger_than_the_map_is_stored(opens: Opens, map_size: int) -> None:
    """All writes and deletes of a transaction are kept, even if the map has to grow several times for it. A snapshot
    of the newest commit stays readable, too."""
    storage = opens(map_size=map_size)
    fill(storage, {"kv": {b"old": b"1", b"older": b"2"}, "meta": {b"kept": b"3"}})
    wanted = {b"%02d" % number: bytes([number]) * MIB for number in range(40)}
    with storage.read() as newest, storage.write() as txn:
        assert txn.delete("kv", b"old")
        for key, value in wanted.items():
            txn.put("kv", key, value)
        txn.delete_many("kv", iter([b"older"]))
        assert txn.get("kv", b"39") == wanted[b"39"]
        txn.commit()
        assert newest.get("kv", b"old") == b"1"
    assert contents(storage) == {"kv": wanted, "meta": {b"kept": b"3"}}


def test_first_storage_commit_after_startup_succeeds_even_if_it_exceeds_the_map_size(opens: Opens) -> None:
    """Open snapshots stay readable, although the start made a commit."""
    machine = StateMachine(opens(map_size=MIB))
    history, cluster = b"h" * 16, b"c" * 16
    puts = [commands.genesis(cluster, history, DEFAULTS)]
    puts += [commands.put(b"%d" % number, bytes(MIB)) for number in range(4)]
    for index, command in enumerate(puts, 1):
        data = encode_entry(history, ProposalId("node1", 1, index), [command])
        machine.apply(index - 1, [Entry(index, 1, EntryKind.COMMAND, data)])
    layer = machine.begin_commit()
    assert layer is not None
    machine.write_commit(layer, sync=True)
    machine.end_commit(layer, synced=True)
    assert machine.revision == 4
    machine.close()


def test_an_aborted_transaction_does_not_wait_for_readers(opens: Opens) -> None:
    """Two threads that read without a pause do not delay the error of a failed commit."""
    storage = opens()
    fill(storage, {"kv": {b"%04d" % number: bytes(100) for number in range(1_000)}})
    stop = threading.Event()

    def read() -> int:
        with storage.read() as txn:
            while not stop.is_set():
                assert sum(1 for _row in txn.scan("kv")) == 1_000
                assert txn.get("kv", b"0500") == bytes(100)
        return 0

    with ThreadPoolExecutor(5) as threads:
        reading = [threads.submit(read) for _ in range(4)]

        def abort() -> None:
            for _ in range(20):
                with storage.write() as txn:
                    txn.put("kv", b"k", b"v")

        try:
            threads.submit(abort).result(timeout=60)
        finally:
            stop.set()
        assert [each.result(timeout=60) for each in reading] == [0] * 4


@pytest.mark.long
def test_reader_in_another_process_sees_new_rows_after_the_map_is_resized(opens: Opens, directory: Path) -> None:
    """A reader with a small map can read rows stored beyond it. Only its older snapshot is ended."""
    storage = opens(map_size=MIB)
    _grow(storage, 1)
    spec = Spec(
        "raftkv_storage_lmdb.lmdb_storage:LmdbStorage", "raftkv_storage_lmdb.plugin:LmdbSettings", {}, str(directory)
    )
    program = (
        "import sys, msgspec; from raftkv_testing.storage_child import roles;"
        "from raftkv_storage_lmdb.plugin import LmdbSettings;"
        f"roles.Spec.checked = lambda self: LmdbSettings(map_size={MIB});"
        "roles.reader(msgspec.json.decode(sys.argv[1], type=roles.Spec))"
    )
    with Child.running([sys.executable, "-c", program, msgspec.json.encode(spec).decode()]) as reader:
        assert reader.ask("open") == "done"
        reader.ask("begin")
        _grow(storage, 40, first=1)
        wanted = contents(storage)
        assert reader.rows("newest") == wanted
        assert "was aborted" in reader.ask("pinned")["message"]
        reader.ask("begin")
        _grow(storage, 1, first=41)
        assert reader.rows("pinned") == wanted


SMALL_ADDRESS_SPACE = """
import pathlib, resource, sys
from raftkv_testing.storage import contents, fill
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

resource.setrlimit(resource.RLIMIT_AS, (1 << 32, 1 << 32))
storage = LmdbStorage(pathlib.Path(sys.argv[1]), LmdbSettings(reserve_bytes=0))
map_bytes = storage.figures()["map_bytes"]
assert 1 << 30 <= map_bytes <= 1 << 32, map_bytes
fill(storage, {"kv": {b"k": b"v"}})
restore = storage.begin_restore()
fill(restore, {"kv": {b"k": b"restored"}})
restore.activate()
assert contents(storage) == {"kv": {b"k": b"restored"}}
storage.close()
storage = LmdbStorage(pathlib.Path(sys.argv[1] + "-small"), LmdbSettings(reserve_bytes=0, map_size=1 << 20))
used = resource.getrlimit(resource.RLIMIT_AS)
resource.setrlimit(resource.RLIMIT_AS, (int(open("/proc/self/statm").read().split()[0]) * 4096 + (1 << 20), 1 << 32))
try:
    for number in range(100):
        fill(storage, {"kv": {b"%d" % number: bytes(50_000)}})
except Exception as error:
    resource.setrlimit(resource.RLIMIT_AS, (1 << 32, 1 << 32))
    assert "map_size" in str(error), error
    assert contents(storage)["kv"]
    print("done")
"""


@pytest.mark.long
def test_limited_address_space_gets_a_smaller_map(directory: Path) -> None:
    """If the system refuses the map, a smaller one is used. If that cannot grow, the error says so, and no data is
    lost."""
    command = [sys.executable, "-c", SMALL_ADDRESS_SPACE, str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout == "done\n"


SHORT_ADDRESS_SPACE = """
import mmap, pathlib, resource, sys
from raftkv_core.errors import StorageFull
from raftkv_testing.storage import fill
from raftkv_storage_lmdb import database
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

MIB = 1 << 20
database.Database.grows_in_small_steps = True
database._SPARE_BYTES_MIN = 0
settings = LmdbSettings(reserve_bytes=0, map_size=32 * MIB)
storage = LmdbStorage(pathlib.Path(sys.argv[1]), settings)
limit = int(open("/proc/self/statm").read().split()[0]) * mmap.PAGESIZE + 30 * MIB
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
programs_memory = mmap.mmap(-1, 24 * MIB)

def fill_up():
    try:
        while True:
            fill(storage, {"kv": {b"%d" % storage.figures()["rows"]: bytes(250_000)}})
    except StorageFull:
        return storage.figures()["map_bytes"]

assert fill_up() == storage.space().limit_bytes == 32 * MIB
programs_memory.close()
assert not storage.space().limit_bytes
assert fill_up() > 40 * MIB
rows = storage.figures()["rows"]
storage.close()
assert LmdbStorage(pathlib.Path(sys.argv[1]), settings).figures()["rows"] == rows
"""


@pytest.mark.long
def test_map_grows_in_small_steps_once_the_program_frees_address_space(directory: Path) -> None:
    """A map that cannot double still grows, and the larger store opens again under the same limit."""
    command = [sys.executable, "-c", SHORT_ADDRESS_SPACE, str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("is_embedded", "free_mib", "grows"), [(False, 400, False), (True, 200, False), (True, 400, True)]
)
def test_only_an_embedded_store_with_memory_to_spare_takes_small_steps(
    opens: Opens, monkeypatch, is_embedded: bool, free_mib: int, grows: bool
) -> None:
    """Without room for its commits, a store would fail instead of refusing puts. A node's workers need room too."""
    storage = opens(map_size=256 * MIB)
    if is_embedded:
        monkeypatch.setattr(database.Database, "grows_in_small_steps", True)
    monkeypatch.setattr(database, "can_map", lambda size: size <= free_mib * MIB)
    assert storage._database.can_grow() == grows


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux does counting map the file again")
def test_growing_map_takes_the_room_of_the_map_for_counting(opens: Opens, directory: Path) -> None:
    """A worker that cannot enlarge its map can read nothing any more."""
    storage = opens(map_size=MIB)

    def count_maps() -> int:
        lines = Path("/proc/self/maps").read_text().splitlines()
        return sum(str(directory) in line and line.endswith("data.mdb") for line in lines)

    fill(storage, {"kv": {b"key-%05d" % number: b"row" for number in range(2_000)}})
    with storage.read() as txn:
        assert sum(txn.count_keys("kv", b"", b"z")) == 2_000
    assert count_maps() == 2
    _grow(storage, 8)
    assert count_maps() == 1
