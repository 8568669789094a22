"""Checksums, the scrub and checked snapshots, against a flipped bit in every byte of a small store."""

from __future__ import annotations

import random
from contextlib import contextmanager

import pytest

from raftkv_core import commands as c
from raftkv_core.commands.decode import decode_command
from raftkv_core.commands.row_encoding import change_key
from raftkv_core.errors import StorageDamaged
from raftkv_core.interfaces.storage import TABLES
from raftkv_server.fsm.snapshots.incremental_backup_pages import PageRequest, read_page
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource
from raftkv_server.fsm.storage import reads, scrub
from raftkv_server.fsm.storage.checksums import CheckedStorage, has_checksum
from raftkv_server.fsm.storage.corruption_report import CorruptionScan
from raftkv_server.fsm.storage.history import read_history
from raftkv_server.fsm.storage.range_counts import keys_added
from raftkv_server.fsm.storage.scrub import Scrub, find_damage
from raftkv_server.node.corruption.bad_rows import can_read, rows_of
from tests.server.fsm.harness import Node
from tests.support.old_formats import raise_format


@contextmanager
def filled(storages, format_version):
    """A store with rows in every table."""
    with Node(storages, CheckedStorage(storages.new())) as node:
        node.begin()
        node.commit()
        node.do(raise_format(format_version))
        node.do(c.report("node1", [1], low_space=False), c.name_add("red"), c.lease_grant(7, 5_000))
        node.do(c.put(b"a", b"1"), c.put(b"a", b"2"), c.put(b"gone", b"3"), c.delete(b"gone"))
        node.do(c.put(b"leased", b"4", lease=7, idempotency_key=b"once"))
        node.commit()
        yield node


def stored_rows(node, tables=TABLES):
    with node.storage.engine.read() as txn:
        return [(table, key, row) for table in tables for key, row in txn.scan(table)]


def flipped(data, at):
    return data[:at] + bytes((data[at] ^ 1 << at % 8,)) + data[at + 1 :]


@contextmanager
def replaced(node, table, key, new_key, new_row):
    """A view of the store in which one row is another, or is missing."""
    with node.storage.write() as txn:
        txn.delete(table, key)
        if new_key:
            txn._txn.put(table, new_key, new_row)
        yield txn


def test_scrub_detects_every_flipped_bit_in_format_7(storages):
    """This covers keys and contents of all tables, including rows from before the format was raised."""
    with filled(storages, 7) as node:
        assert {table for table, _key, _row in stored_rows(node)} == {*TABLES}
        for table, key, row in stored_rows(node):
            for at in range(len(key + row)):
                both = flipped(key + row, at)
                with replaced(node, table, key, both[: len(key)], both[len(key) :]) as txn:
                    with pytest.raises(StorageDamaged):
                        txn.get(table, both[: len(key)])
                    assert find_damage(txn), (table, key, at)


@pytest.mark.parametrize("format_version", [6, 7])
def test_scrub_detects_every_missing_row(storages, format_version):
    """The missing row may belong to the keys, the history or an index."""
    with filled(storages, format_version) as node:
        with node.storage.read() as txn:
            assert find_damage(txn) == ""
        for table, key, _row in stored_rows(node, {*TABLES} - {"meta"}):
            with replaced(node, table, key, b"", b"") as txn:
                assert find_damage(txn), (table, key)


def test_scrub_detects_a_flipped_bit_in_format_6_rows_that_have_no_checksum(storages):
    """Release 0.1.4 can read the rows. The scrub finds a flipped bit, and a snapshot fails."""
    with filled(storages, 6) as node:
        assert not any(has_checksum(row) for _table, _key, row in stored_rows(node))
        for table, key, row in stored_rows(node, ["kv", "lease", "dedupe", "members"]):
            for at in range(len(row)):
                with replaced(node, table, key, key, flipped(row, at)) as txn:
                    assert find_damage(txn), (table, key, at)
                    with pytest.raises(StorageDamaged):
                        [*SnapshotSource(txn).chunks()]


def test_reading_a_corrupt_historical_value_raises_storage_damaged(storages):
    """Neither at its revision nor to a watch, while the newest one still is."""
    with filled(storages, 7) as node:
        table, key, row = stored_rows(node, ["changes"])[1]
        with replaced(node, table, key, key, flipped(row, len(row) - 1)) as txn:
            assert reads.get(txn, b"a").value == b"2"
            for read in (lambda: reads.get(txn, b"a", 1), lambda: reads.changes(txn, 0)):
                with pytest.raises(StorageDamaged):
                    read()


def test_a_plugin_can_decode_the_records_that_it_stores(storages):
    """With the released function."""
    with filled(storages, 7) as node:
        assert [c.decode_record(row).value for _table, _key, row in stored_rows(node, ["kv"])] == [b"2", b"4"]


@pytest.mark.parametrize("kind", [Scrub, CorruptionScan])
def test_writes_during_a_scrub_are_not_reported_as_corruption(storages, monkeypatch, kind):
    """Puts, deletes, leases and compactions land before and behind its cursor."""
    monkeypatch.setattr(scrub, "STEP_ROWS", 5)
    choice = random.Random(1)
    with filled(storages, 7) as node:
        for _ in range(6):
            running, storage = kind(), node.storage if kind is Scrub else node.storage.engine
            while not running.is_done:
                key, lease = b"%d" % choice.randrange(30), choice.randrange(1, 5)
                writes = [c.put(key, choice.randbytes(3)), c.delete(key), c.put(key, b"", lease=lease)]
                writes += [c.lease_grant(lease, 9_000), c.lease_revoke(lease), c.name_add(f"n{lease}")]
                writes += [c.compact(max(1, node.machine.revision - 9)), c.put(key, b"", idempotency_key=key)]
                node.do(*choice.sample(writes, 3))
                layer = node.machine.begin_commit()
                with storage.read() as txn:
                    running.follow_commit(txn, layer.tables)
                node.machine.write_commit(layer, sync=False)
                node.machine.end_commit(layer, synced=False)
                with storage.read() as txn:
                    running.step(txn)
            assert (
                running.damage == ""
                if kind is Scrub
                else (running.unreadable_tables, running.bad_keys) == (set(), [])
            )


@pytest.mark.parametrize("sub", range(3))
def test_corrupt_value_at_the_compacted_revision_does_not_stop_the_commit(storages, sub):
    """Dropping it makes the store whole."""
    with filled(storages, 7) as node:
        keys = [b"x", b"y", b"z"]
        node.do(*[c.txn([], c.op_puts(keys, keys))] * 2)
        node.commit()
        table, key, row = stored_rows(node, ["changes"])[sub - 3]
        with replaced(node, table, key, key, flipped(row, len(row) - 1)) as txn:
            txn.commit()
        node.do(c.compact(node.machine.revision))
        node.commit()
        with node.storage.read() as txn:
            assert find_damage(txn) == ""


@pytest.mark.parametrize("format_version", [6, 7])
def test_missing_history_row_fails_every_history_reader(storages, format_version):
    """Watches, counts, versions and backups fail, wherever in a revision or in the history the gap is."""
    with filled(storages, format_version) as node:
        keys, epoch = [b"x", b"y", b"z"], node.machine.history_id.hex()
        node.do(*[c.txn([], c.op_puts(keys, keys))] * 2)
        node.commit()
        for read in (
            lambda txn: reads.changes(txn, 0, b"unwritten", b"v"),
            lambda txn: keys_added(txn, 0, b"k", b"l", changes_max=99),
            lambda txn: read_history(txn, b"unwritten", 1, 9),
            lambda txn: read_page(txn, PageRequest(epoch, change_key(1, 0))),
            lambda txn: read_page(txn, PageRequest(epoch, None, digest_at=0)),
        ):
            with node.storage.read() as txn:
                read(txn)
            for table, key, _row in stored_rows(node, ["changes"]):
                with replaced(node, table, key, b"", b"") as txn, pytest.raises(StorageDamaged):
                    read(txn)
        node.do(c.compact(last := node.machine.revision))
        node.commit()
        with replaced(node, "changes", change_key(last, 1), b"", b"") as txn, pytest.raises(StorageDamaged):
            reads.changes(txn, last - 1, from_compacted=True)


def test_revisions_skipped_by_an_import_are_not_corruption(storages):
    """A watch from the new base gets the changes after it."""
    with filled(storages, 7) as node:
        node.do(c.delete(b"a"), c.delete(b"leased"), c.skip_revisions(500), c.put(b"a", b""))
        node.commit()
        with node.storage.read() as txn:
            assert [change.revision for change in reads.changes(txn, 500).changes] == [501]


def test_scrub_distinguishes_corrupt_keys_from_corrupt_values(storages):
    """A flipped bit in a key hides its row, as a loss does. One in the value does not."""

    def census_with(*change):
        census = CorruptionScan()
        with replaced(node, "kv", key, *change) as txn:
            while not census.is_done:
                census.step(txn._txn)
        return census.unreadable_tables, census.bad_keys

    with filled(storages, 7) as node:
        _table, key, row = stored_rows(node, ["kv"])[1]
        assert census_with(b"", b"") == ({"kv"}, [])
        for at in range(len(key)):
            assert census_with(flipped(key, at), row) == ({"kv"}, [key])
        for at in range(len(row)):
            assert census_with(key, flipped(row, at)) == (set(), [key])


@pytest.mark.parametrize(
    ("table", "command"),
    [
        ("kv", c.quota_set(b"l", keys_max=9)),
        ("tombstones", c.put(b"gone", b"")),
        ("lease", c.put(b"new", b"", lease=7)),
        ("lease", c.delete(b"leased")),
        ("lease_keys", c.put(b"leased", b"")),
    ],
    ids=range(5),
)
def test_write_is_refused_if_it_depends_on_a_corrupt_row(storages, table, command):
    """The write passes while the store is intact, and a write of another key passes afterwards."""

    def passes(data):
        return can_read(node.storage, node.machine.leases, rows_of(decode_command(data).operation), may_scan=True)

    with filled(storages, 7) as node:
        assert passes(command)
        _table, key, row = stored_rows(node, [table])[-1]
        with replaced(node, table, key, key, flipped(row, len(row) - 1)) as txn:
            txn.commit()
        assert (passes(command), passes(c.put(b"a", b""))) == (False, True)


def test_no_digests_are_returned_after_an_entry_fails_on_a_corrupt_row(storages):
    """Otherwise two members that stop at the same bad row would outvote the whole one."""
    with filled(storages, 7) as node:
        machine, (table, key, row) = node.machine, stored_rows(node, ["kv"])[0]
        with replaced(node, table, key, key, flipped(row, len(row) - 1)) as txn:
            txn.commit()
        machine.settle()
        assert machine.digests_at(machine.history_id, machine.applied) == (machine.digest, machine.digest_local)
        with pytest.raises(StorageDamaged):
            node.do(c.delete(b"leased"), c.delete(b"a"))
        assert machine.digests_at(machine.history_id, machine.applied) is None
