"""A full store: refused in time, deletes and the reserve as the way out, nothing half written."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.value_chunks import split_value

from raftkv_core.errors import StorageError, StorageFull
from raftkv_testing.storage import contents, fill

MIB = 1 << 20

Opens = Callable[..., LmdbStorage]


def _fill_up(storage: LmdbStorage, first: int = 0) -> int:
    """Write rows of 10 KB, 100 KB per commit, until the store is full. Returns the number of rows."""
    for number in itertools.count(first, 10):
        try:
            fill(storage, {"kv": {b"%06d" % each: bytes(10_000) for each in range(number, number + 10)}})
        except StorageFull:
            return number
    raise AssertionError


def test_storage_closes_after_a_write_fails_on_a_removed_directory(
    opens: Opens, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write that cannot measure the free space leaves no transaction open, for which a close would wait."""
    storage = opens()
    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", Mock(side_effect=FileNotFoundError(2, "it is gone")))
        with pytest.raises(StorageError, match="it is gone") as _keeps_the_traceback:
            storage.write()
    fill(storage, {"kv": {b"key": b"value"}})
    storage.close()


def test_full_store_refuses_puts_and_accepts_deletes(opens: Opens) -> None:
    """At the size limit, a put raises StorageFull with the remedy. Deletes work, and make room for new puts."""
    storage = opens(size_max=16 * MIB, reserve_bytes=2 * MIB)
    rows = _fill_up(storage)
    assert 600 < rows < 1_400, "16 MiB less a reserve of 2 hold about 1,000 rows of 12 KB"
    with storage.write() as txn, pytest.raises(StorageFull, match="size_max"):
        txn.put("kv", b"another", bytes(200_000))
    with storage.write() as txn:
        txn.delete_many("kv", [b"%06d" % number for number in range(0, rows, 2)])
        txn.commit()
    for number in range(5):
        fill(storage, {"kv": {b"again %d" % number: bytes(10_000)}})
    assert len(contents(storage)["kv"]) == rows // 2 + 5


def test_full_store_can_be_emptied_by_deletes(opens: Opens) -> None:
    """The reserved room is enough to delete everything in small steps, without releasing the reserve."""
    storage = opens(size_max=16 * MIB, reserve_bytes=MIB)
    rows = _fill_up(storage)
    for first in range(0, rows, 10):
        with storage.write() as txn:
            for number in range(first, first + 10):
                assert txn.delete("kv", b"%06d" % number)
            txn.commit()
    assert contents(storage) == {}


def test_full_store_accepts_puts_after_its_reserved_space_is_released(opens: Opens) -> None:
    """Once the reserve is released, refused puts succeed; once it is restored, they are refused again."""
    storage = opens(size_max=16 * MIB, reserve_bytes=2 * MIB)
    rows = _fill_up(storage)
    assert storage.space().reserve_bytes == 2 * MIB
    storage.release_reserve()
    assert storage.space().reserve_bytes == 0
    more = _fill_up(storage, rows)
    assert more - rows >= 100, "a reserve of 2 MiB must hold more than a MiB of rows"
    with storage.write() as txn:
        txn.delete_many("kv", [b"%06d" % number for number in range(more // 2)])
        txn.commit()
    storage.restore_reserve()
    assert storage.space().reserve_bytes == 2 * MIB


def test_large_values_use_scattered_free_pages(opens: Opens) -> None:
    """In a full file, every second short row is deleted, so that no free pages are adjacent. Long rows can still be
    stored, read, replaced and deleted, also after a restart."""
    storage = opens(size_max=16 * MIB)
    rows = {b"%06d" % number: bytes(3_000) for number in range(3_800)}
    fill(storage, {"kv": rows})
    with storage.write() as txn:
        txn.delete_many("kv", list(rows)[::2])
        txn.commit()
    kept = dict(list(rows.items())[1::2])
    free_bytes = storage.space().free_bytes
    assert 7 * MIB < free_bytes < 9 * MIB
    for round_ in (1, 2, 3):
        long = {b"long %d" % number: bytes([round_, number]) * (MIB // 2) for number in range(6)}
        for key, value in long.items():
            try:
                fill(storage, {"kv": {key: value}})
            except StorageFull:  # the node does the same
                storage.release_reserve()
                fill(storage, {"kv": {key: value}})
        assert contents(storage) == {"kv": kept | long}
        with storage.read() as read, storage.write() as write:
            for txn in (read, write):
                assert txn.get("kv", b"long 3") == long[b"long 3"]
                assert next(txn.scan("kv", reverse=True)) == (b"long 5", long[b"long 5"])
        storage.close()
        storage = opens(size_max=16 * MIB)
    with storage.write() as txn:
        assert txn.delete("kv", b"long 0")
        txn.delete_many("kv", list(long)[1:])
        txn.commit()
    assert contents(storage) == {"kv": kept}
    assert storage.space().free_bytes > free_bytes - 100_000, "nothing is left of them"
    assert storage.figures()["file_bytes"] <= 16 * MIB


def test_value_resembling_a_chunk_pointer_is_stored_intact(opens: Opens) -> None:
    """A stored row is never mistaken for the note of a split row, or the other way round."""
    note, _pieces = split_value(bytes(10_000), 5, 0, 4_000)
    storage = opens()
    rows = {b"a": note, b"b": note[:-1], b"c": bytes(len(note))}
    fill(storage, {"kv": rows})
    assert contents(storage) == {"kv": rows}


def test_oversized_transaction_changes_nothing(opens: Opens, directory: Path) -> None:
    """A transaction larger than the room raises StorageFull and changes nothing, also after a restart."""
    storage = opens(size_max=8 * MIB)
    fill(storage, {"kv": {b"kept": b"1"}})
    with storage.write() as txn:
        txn.put("meta", b"early", b"of the same transaction")
        with pytest.raises(StorageFull):
            txn.put_many("kv", [(b"%06d" % number, bytes(10_000)) for number in range(2_000)])
        with pytest.raises(StorageError, match="not committed"):
            txn.commit()
    assert contents(storage) == {"kv": {b"kept": b"1"}}
    storage.close()
    storage = opens(size_max=8 * MIB)
    assert contents(storage) == {"kv": {b"kept": b"1"}}
    fill(storage, {"kv": {b"next": b"2"}})


def test_exceed_limit_method_allows_only_one_transaction_over_the_size_limit(opens: Opens) -> None:
    """The file grows only as far as that commit needs, and reopens with the same limit."""
    storage, rows = opens(size_max=8 * MIB), {b"%06d" % number: bytes(10_000) for number in range(1_000)}
    storage.exceed_limit()
    fill(storage, {"kv": rows})
    assert (storage.space().limit_bytes, storage.space().free_bytes) == (8 * MIB, 0)
    assert storage.space().file_bytes < 13 * MIB
    with pytest.raises(StorageFull):
        fill(storage, {"changes": rows, "next": rows})
    storage.close()
    assert contents(opens(size_max=8 * MIB)) == {"kv": rows}


def test_reusable_pages_count_as_free_space(opens: Opens) -> None:
    """Deleted rows count as free although the file does not shrink, and the figures are nearly exact."""
    storage = opens(size_max=64 * MIB)
    empty = storage.space()
    assert 63 * MIB < empty.free_bytes < 64 * MIB
    fill(storage, {"kv": {b"%06d" % number: bytes(10_000) for number in range(2_000)}})
    full = storage.space()
    assert 20 * MIB < full.used_bytes < 26 * MIB, "2,000 rows of 10 KB take three pages each"
    assert abs((empty.free_bytes - full.free_bytes) - (full.used_bytes - empty.used_bytes)) < MIB
    with storage.write() as txn:
        txn.delete_many("kv", [b"%06d" % number for number in range(2_000)])
        txn.commit()
    again = storage.space()
    assert again.used_bytes < MIB
    assert again.free_bytes > 63 * MIB
    assert storage.figures()["file_bytes"] > 20 * MIB


def test_reserve_file_has_allocated_blocks(opens: Opens, directory: Path) -> None:
    """Its file has allocated blocks and survives a restart. Another size replaces it, and 0 removes it."""
    for reserve_bytes in (4 * MIB, 4 * MIB, 2 * MIB, 0):
        storage = opens(reserve_bytes=reserve_bytes)
        assert storage.space().reserve_bytes == reserve_bytes
        reserve = directory / "reserve"
        assert reserve.exists() == bool(reserve_bytes)
        if reserve_bytes:
            assert reserve.stat().st_blocks * 512 >= reserve_bytes
        storage.close()


def on_a_small_disk(program: str, folder: Path, number: int) -> str:
    """Run a program with 24 MiB mounted on `folder`, and return its output."""
    mount = f'mount -t tmpfs -o size=24m none {folder} && exec {sys.executable} -c "$0" {folder} {number}'
    command = ["unshare", "--mount", "sh", "-c", mount, program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "done"
    return done.stdout


FULL_DISK = """
import itertools, os, pathlib, sys
from raftkv_core.errors import StorageFull
from raftkv_testing.storage_child.roles import Spec
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

directory = pathlib.Path(sys.argv[1]) / "storage"
settings = LmdbSettings(reserve_bytes=int(sys.argv[2]))
storage = LmdbStorage(directory, settings)

def commit(number):
    with storage.write() as txn:
        txn.put_many("kv", [(b"%06d" % each, bytes(10_000)) for each in range(number, number + 10)])
        txn.put("meta", b"rows", b"%d" % (number + 10))
        txn.commit()

def fill_up(number):
    while True:
        try:
            commit(number)
        except StorageFull as error:
            print("full:", error)
            return number
        number += 10

rows = fill_up(0)
assert rows > 100, rows
storage.close()
storage = LmdbStorage(directory, settings)
with storage.read() as txn:
    assert txn.get("meta", b"rows") == b"%d" % rows, "a commit that failed must not be there, one that did must"
    assert sum(1 for _ in txn.scan("kv")) == rows

if settings.reserve_bytes:
    assert storage.space().reserve_bytes == settings.reserve_bytes
    with storage.write() as txn:
        assert txn.delete("kv", b"000000")
        txn.commit()
    storage.release_reserve()
    more = fill_up(rows)
    assert more > rows + 50, f"the reserve must be usable: {more - rows} rows"
    storage.close()
    storage = LmdbStorage(directory, settings)
    assert storage.space().reserve_bytes == 0, "there is no room to hold it again"
print("done")
"""


@pytest.mark.needs("root", "mount")
@pytest.mark.parametrize("reserve_bytes", [0, 4 * MIB])
@pytest.mark.long
def test_full_file_system_refuses_puts_and_accepts_deletes(tmp_path: Path, reserve_bytes: int) -> None:
    """Writes raise StorageFull, a restart finds no half commit, and the reserve allows deletes."""
    assert "free space" in on_a_small_disk(FULL_DISK, tmp_path, reserve_bytes)


LAST_PAGE = """
import os, pathlib, sys
from raftkv_core._util.files import free_bytes
from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
from raftkv_storage_lmdb.plugin import LmdbSettings

folder, settings = pathlib.Path(sys.argv[1]), LmdbSettings(reserve_bytes=0)
storage = LmdbStorage(folder / "storage", settings)
with storage.read() as oldest:  # keeps LMDB from reusing pages
    for value in (b"1", b"2", b"3"):
        with storage.write() as txn:
            txn.put("kv", b"key", value)
            txn.commit()
    (folder / "others").write_bytes(bytes(free_bytes(folder) - int(sys.argv[2])))
    storage.sync()
    storage.release_reserve()
print("done")
"""


@pytest.mark.needs("root", "mount")
def test_first_sync_succeeds_on_a_disk_with_one_free_page(tmp_path: Path) -> None:
    """LMDB reports a commit that fits only in part as an I/O error. The first sync still succeeds, so that a node
    starts on a full disk."""
    on_a_small_disk(LAST_PAGE, tmp_path, 4_096)
