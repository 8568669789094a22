"""The write buffer reads through its two layers as if every write were already in storage."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction, Storage
from raftkv_server.fsm.keys.writer import KeyWriter
from raftkv_server.fsm.storage import buffer as buffer_module
from raftkv_server.fsm.storage.buffer import Layer, WriteBuffer
from raftkv_server.fsm.storage.meta import State
from tests.server.fsm.harness import Node, Storages
from tests.server.fsm.strategies import examples, long_lists, weighted

keys = st.sampled_from([b"a", b"aa", b"b", b"c", b"d", b"\x00", b"\xff"])
bounds = st.one_of(st.just(b""), keys)
steps = weighted(
    (6, st.tuples(st.just("put"), keys, st.one_of(st.none(), st.binary(max_size=2)))),
    (2, st.tuples(st.just("scan"), bounds, st.one_of(st.none(), keys))),
    (1, st.tuples(st.sampled_from(["command", "undo"]))),
    (2, st.tuples(st.sampled_from(["begin", "write", "end"]))),
    (1, st.tuples(st.just("reload"))),
)


@pytest.fixture(autouse=True, scope="module")
def every_gap_is_remembered() -> Iterator[None]:
    """Make the buffer remember even the shortest gaps, and sort new keys in by both methods."""
    with mock.patch.multiple(buffer_module, GAP_ROWS_MIN=1, INSERTED_KEYS_MAX=2):
        yield


@given(long_lists(steps, 60))
@examples(150)
def test_buffer_matches_a_dictionary_model(storages: Storages, plan: list[tuple[Any, ...]]) -> None:
    """Get and scan see every pending write of both layers, deletions included, and undo reverts them."""
    storage = storages.new()
    buffer = WriteBuffer(storage)
    expected: dict[bytes, bytes] = {}
    stored: dict[bytes, bytes] = {}
    taken: dict[bytes, bytes] = {}
    before: dict[bytes, bytes] = {}
    layer: Layer | None = None
    written = False
    for name, *rest in plan:
        if name == "put":
            key, row = rest
            buffer.put("kv", key, row)
            expected.pop(key, None)
            if row is not None:
                expected[key] = row
        elif name == "scan":
            start, end = rest
            found = list(buffer.scan("kv", start, end))
            assert found == sorted((k, v) for k, v in expected.items() if k >= start and (end is None or k < end))
        elif name == "command":
            buffer.begin_command()
            before = dict(expected)
        elif name == "undo":
            buffer.roll_back()
            expected = dict(before)
        elif name == "begin" and layer is None:
            layer, written = buffer.begin_commit(State()), False
            before, taken = dict(expected), dict(expected)
        elif name == "write" and layer is not None and not written:
            with storage.write() as txn:
                for key, row in layer.tables["kv"].items():
                    if row is None:
                        txn.delete("kv", key)
                    else:
                        txn.put("kv", key, row)
                txn.commit()
            written = True
        elif name == "end" and layer is not None and written:
            buffer.end_commit()
            layer, stored = None, taken
        elif name == "reload" and layer is None:
            buffer.reload()
            expected, before = dict(stored), dict(stored)
        for key in (b"a", b"aa", b"b", b"c"):
            assert buffer.get("kv", key) == expected.get(key)
        assert buffer.committing == (layer is not None)
    assert dict(buffer.scan("kv", b"", None)) == expected
    assert list(buffer.scan("changes", b"", None)) == []
    buffer.close()
    storage.close()


def test_pending_bytes_count_both_new_writes_and_writes_being_committed(storages: Storages) -> None:
    """Pending bytes count rows and overhead in both layers, including rows put twice, until the commit ends."""
    storage = storages.new()
    buffer = WriteBuffer(storage)
    assert buffer.pending_bytes == 0
    buffer.put("kv", b"a", bytes(1_000))
    first = buffer.pending_bytes
    assert first > 1_000
    buffer.put("kv", b"b", None)
    assert buffer.pending_bytes > first
    layer = buffer.begin_commit(State())
    buffer.put("kv", b"c", bytes(500))
    assert buffer.pending_bytes > first + 500
    assert layer.tables["kv"] == {b"a": bytes(1_000), b"b": None}
    buffer.end_commit()
    assert 500 < buffer.pending_bytes < 1_000
    buffer.close()
    storage.close()


class Watched(Storage):
    """Wraps another storage, and observes the start of its read transactions."""

    def __init__(self, inner: Storage) -> None:  # no directory: it opens nothing
        self.inner = inner
        self.on_read: Any = None

    def read(self) -> ReadTransaction:
        if self.on_read is not None:
            self.on_read()
        return self.inner.read()

    def write(self) -> Any:
        return self.inner.write()

    def sync(self) -> None:
        self.inner.sync()

    def begin_restore(self) -> Any:
        return self.inner.begin_restore()

    def space(self) -> Any:
        return self.inner.space()

    def close(self) -> None:
        self.inner.close()

    @property
    def generation(self) -> int:
        return self.inner.generation


def test_write_buffer_keeps_committed_rows_until_a_new_read_transaction_is_open(storages: Storages) -> None:
    """Apply never sees an older row than it wrote, and a failure to open a snapshot loses nothing."""
    storage = Watched(storages.new())
    buffer = WriteBuffer(storage)
    buffer.put("kv", b"a", b"new")
    layer = buffer.begin_commit(State())
    with storage.write() as txn:
        txn.put("kv", b"a", b"new")
        txn.commit()
    assert buffer.txn.get("kv", b"a") is None
    assert buffer.get("kv", b"a") == b"new"
    seen = []
    storage.on_read = lambda: seen.append((buffer.get("kv", b"a"), list(buffer.scan("kv", b"", None))))

    def fail() -> None:
        raise StorageError("no snapshot to be had")

    storage.on_read, look = fail, storage.on_read
    with pytest.raises(StorageError):
        buffer.end_commit()
    assert (buffer.get("kv", b"a"), buffer.committing) == (b"new", True)
    storage.on_read = look
    buffer.end_commit()
    assert seen == [(b"new", [(b"a", b"new")])]
    assert layer.tables["kv"] == {b"a": b"new"}
    assert (buffer.get("kv", b"a"), buffer.txn.get("kv", b"a")) == (b"new", b"new")
    buffer.close()
    storage.close()


def test_transaction_sees_pending_writes_in_every_commit_phase(begun: Node) -> None:
    """Ranges inside a transaction see pending puts and deletions in every phase of a commit."""
    reader = commands.txn([], [commands.op_get(b"", b"")])

    def keys_seen() -> list[bytes]:
        (outcome,) = begun.do(reader)
        return [key for key, _row in outcome.payload[1][0]]

    begun.do(commands.put(b"a", b""), commands.put(b"b", b""), commands.put(b"d", b""))
    for expected in ([b"a", b"b", b"d"], [b"a", b"c", b"d"]):
        assert keys_seen() == expected
        begun.begin_commit()
        assert keys_seen() == expected
        begun.write_commit()
        assert keys_seen() == expected
        begun.do(commands.delete(b"a"), commands.put(b"c", b""))
        assert keys_seen() == sorted({*expected, b"c"} - {b"a"})
        begun.do(commands.put(b"a", b""), commands.delete(b"b"))
        begun.end_commit()
        assert keys_seen() == [b"a", b"c", b"d"]


def test_a_scan_does_not_slow_down_later_puts(begun: Node) -> None:
    """Each lock scans a range. Puts are still applied together after that, and the next scan finds them, even where
    the last one found only deleted keys."""
    names = [b"%d" % number for number in range(8)]
    reader = commands.txn([], [commands.op_get(b"0", b"9")])
    begun.do(commands.put(b"5", b""), commands.delete(b"5"))
    for write, expected in (
        ([commands.put(name, b"") for name in names[4:]], names[4:]),
        ([commands.delete(b"0", b"9"), reader, commands.txn([], commands.op_puts(names, names))], names),
    ):
        begun.do(reader)
        with mock.patch.object(KeyWriter, "set", side_effect=AssertionError("a put was applied on its own")):
            begun.do(*write)
        assert [key for key, _row in begun.do(reader)[0].payload[1][0]] == expected


def test_repeated_range_reads_do_not_rescan_uncommitted_deletes(begun: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Range reads skip uncommitted deletions once. Otherwise a transaction of 1,024 reads behind 100,000
    deletions would hold up every node for minutes."""
    monkeypatch.setattr(buffer_module, "GAP_ROWS_MIN", 16)
    names = [b"k%04d" % number for number in range(2_000)]
    for at in range(0, 2_000, 200):
        begun.do(*(commands.put(name, b"") for name in names[at : at + 200]))
    begun.do(commands.put(b"z", b"last"))
    begun.commit()
    looked_at = 0
    merged = begun.machine.buffer._merged

    def counted(table: str, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
        nonlocal looked_at
        for item in merged(table, start, end):
            looked_at += 1
            yield item

    monkeypatch.setattr(begun.machine.buffer, "_merged", counted)
    begun.do(commands.delete(b"k", b"k1000"), commands.delete(b"k", b"l"))
    looked_at = 0
    many = [commands.op_get(start, b"", limit=1) for start in (b"", b"j", b"k", b"k1234") for _ in range(100)]
    (outcome,) = begun.do(commands.txn([], many))
    assert {tuple(key for key, _row in found) for found in outcome.payload[1]} == {(b"z",)}
    assert looked_at < 4_000
    looked_at = 0
    busy = [
        operation
        for name in names[:200]
        for operation in (commands.op_put(name, b""), commands.op_delete(name), commands.op_get(b"k", b"l", limit=1))
    ]
    (outcome,) = begun.do(commands.txn([], busy))
    assert outcome.status == 0
    assert not any(outcome.payload[1][2::3])
    assert looked_at < 4_000


def test_deletes_of_a_refused_command_are_undone(begun: Node) -> None:
    """A command deletes a range, sees it empty and is refused. The next scan finds all keys again."""
    names = [b"k%02d" % number for number in range(40)]
    begun.do(*(commands.put(name, b"") for name in names))
    see = commands.op_get(b"k", b"l")
    refused = commands.txn([], [commands.op_delete(b"k", b"l"), see, commands.op_put(b"x", b"", lease=1)])
    assert begun.do(refused)[0].status == Status.LEASE_NOT_FOUND
    (outcome,) = begun.do(commands.txn([], [see]))
    assert [key for key, _row in outcome.payload[1][0]] == names
