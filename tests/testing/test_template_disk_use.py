"""The engine that `raftkv plugins new storage` writes reuses its write-ahead log while snapshots are open."""

from __future__ import annotations

from contextlib import closing

import pytest
from raftkv_storage_sqlite import sqlite_storage
from raftkv_storage_sqlite.plugin import SqliteSettings

LOG_BYTES = 100_000
VALUE_BYTES = 20_000


class Writer:
    """Overwrites one key, and holds a snapshot as the node does: it begins the next before it closes the last."""

    def __init__(self, storage):
        self.storage = storage
        self.snapshot = storage.read()
        self.value = None

    def overwrite(self, times):
        for number in range(times):
            value = bytes([number]) * VALUE_BYTES
            with self.storage.write() as txn:
                txn.put("kv", b"key", value)
                txn.commit()
            assert self.snapshot.get("kv", b"key") == self.value

            previous = self.snapshot
            self.snapshot = self.storage.read()
            previous.close()
            self.value = value

    def close(self):
        self.snapshot.close()


@pytest.fixture(params=["new", "restored"])
def writer(request, tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_storage, "LOG_BYTES", LOG_BYTES)
    with closing(sqlite_storage.SqliteStorage(tmp_path, SqliteSettings())) as storage:
        if request.param == "restored":
            storage.begin_restore().activate()
        with closing(Writer(storage)) as writer:
            yield writer


def log_bytes(writer):
    [log_file] = writer.storage.directory.rglob("rows.db-wal")
    return log_file.stat().st_size


def test_log_is_bounded_although_a_snapshot_is_always_open(writer):
    """Overwriting one key does not fill the disk."""
    writer.overwrite(40)
    assert log_bytes(writer) < 2 * LOG_BYTES


def test_log_is_reported_and_shrinks_after_a_long_snapshot(writer):
    """A backup keeps its rows while the log grows. `space` counts the log, which shrinks after the backup."""
    writer.overwrite(1)
    old_value = writer.value
    with writer.storage.read() as backup:
        writer.overwrite(30)
        assert backup.get("kv", b"key") == old_value
        assert writer.storage.space().file_bytes > log_bytes(writer) > 5 * LOG_BYTES

    writer.overwrite(2)
    assert writer.storage.space().file_bytes < 2 * LOG_BYTES


def test_unfinished_scan_continues_while_the_log_is_recycled(writer):
    """The scan returns the remaining rows of its snapshot, and its transaction sees no later write."""
    rows = [(bytes([number]), bytes(VALUE_BYTES)) for number in range(10)]
    with writer.storage.write() as txn:
        txn.put_many("changes", rows)
        txn.commit()
    assert log_bytes(writer) > LOG_BYTES
    writer.snapshot.close()

    with writer.storage.read() as snapshot:
        scan = snapshot.scan("changes")
        first_row = next(scan)
        with writer.storage.write() as txn:
            txn.delete_many("changes", dict(rows))
            txn.commit()
        assert [first_row, *scan] == rows
        assert list(snapshot.scan("changes")) == rows
