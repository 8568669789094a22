"""Reading a snapshot: readable examples, in addition to the random tests."""

from __future__ import annotations

import pytest

from raftkv_core import commands
from raftkv_core.commands.row_encoding import change_key
from raftkv_core.errors import Compacted, InvalidRequest, StorageError
from raftkv_core.interfaces.transport import Record
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.compaction import trim_rows
from tests.server.fsm.checks import Pending
from tests.server.fsm.harness import Node, Storages, small_bounds


def value(node: Node, key: bytes, revision: int | None = None) -> bytes | None:
    record = reads.get(Pending(node.machine), key, revision)
    return None if record is None else record.value


def test_recreated_key_restarts_its_version(begun: Node) -> None:
    """Each revision shows the key as it was then, and versions restart at 1."""
    begun.do(commands.put(b"a", b"1"), commands.put(b"a", b"2"), commands.delete(b"a"), commands.put(b"a", b"3"))
    assert [value(begun, b"a", revision) for revision in range(5)] == [None, b"1", b"2", None, b"3"]
    assert reads.get(Pending(begun.machine), b"a") == Record(4, 4, 1, 0, b"3", None)
    assert reads.get(Pending(begun.machine), b"a", 2) == Record(1, 2, 2, 0, b"2", None)


def test_several_changes_of_one_key_in_one_transaction_are_one_revision(begun: Node) -> None:
    """Readers see the state before and after it; watchers see each change."""
    begun.do(commands.put(b"a", b"0"))
    put, remove = commands.op_put, commands.op_delete
    begun.do(commands.txn([], [put(b"a", b"1"), remove(b"a"), put(b"a", b"2"), put(b"a", b"3"), remove(b"b")]))
    begun.do(commands.txn([], [remove(b"a"), put(b"a", b"4"), remove(b"a")]))
    assert [value(begun, b"a", revision) for revision in range(4)] == [None, b"0", b"3", None]
    page = reads.changes(Pending(begun.machine), 1, limit=1)
    assert (len(page.changes), page.revision) == (4, 2)
    made = [(c.sub, c.record and c.record.value, c.previous and c.previous.value) for c in page.changes]
    assert made == [(0, b"1", b"0"), (1, None, b"1"), (2, b"2", None), (3, b"3", b"2")]
    page = reads.changes(Pending(begun.machine), 2)
    assert [change.record and change.record.value for change in page.changes] == [None, b"4", None]


def test_the_compacted_revision_itself_can_be_read(begun: Node) -> None:
    """C is the oldest readable revision, and changes can be read from it; C - 1 is gone."""
    for number in range(1, 6):
        begun.do(commands.put(b"a", b"%d" % number))
    begun.do(commands.delete(b"a"), commands.compact(3))
    view = Pending(begun.machine)
    assert [value(begun, b"a", revision) for revision in (3, 4, 5, 6)] == [b"3", b"4", b"5", None]
    assert [change.revision for change in reads.changes(view, 3).changes] == [4, 5, 6]
    for read in (
        lambda: reads.get(view, b"a", 2),
        lambda: reads.range_rows(view, b"", None, revision=2),
        lambda: reads.changes(view, 2),
    ):
        with pytest.raises(Compacted, match="oldest that can be read is 3") as raised:
            read()
        assert raised.value.code == "compacted"


def test_newest_state_is_readable_after_full_compaction(begun: Node) -> None:
    """Without any history, the newest state can still be read, also by its revision."""
    begun.do(commands.put(b"a", b"1"), commands.put(b"b", b"2"), commands.delete(b"b"), commands.compact(3))
    assert (value(begun, b"a", 3), value(begun, b"b", 3), value(begun, b"a")) == (b"1", None, b"1")
    assert reads.changes(Pending(begun.machine), 3) == ([], 3)
    begun.do(commands.put(b"b", b"4"))
    assert [(c.key, c.previous) for c in reads.changes(Pending(begun.machine), 3).changes] == [(b"b", None)]


def test_read_of_a_future_revision_raises(begun: Node) -> None:
    """Reading a future revision is an error, not an empty answer."""
    with pytest.raises(InvalidRequest, match="future") as raised:
        reads.get(Pending(begun.machine), b"a", 1)
    assert raised.value.code == "future_revision"


def test_ranges_have_an_inclusive_start_and_an_exclusive_end(begun: Node) -> None:
    """This includes the edge cases: the first key, the last key, equal bounds and inverted bounds."""
    for key in (b"\x00", b"a", b"b", b"\xff" * 480):
        begun.do(commands.put(key, b""))

    def found(start: bytes, end: bytes | None) -> list[bytes]:
        return [key for key, _record in reads.range_rows(Pending(begun.machine), start, end)[0]]

    assert found(b"", None) == [b"\x00", b"a", b"b", b"\xff" * 480]
    assert found(b"a", b"b") == [b"a"]
    assert found(b"a", b"b\x00") == [b"a", b"b"]
    assert found(b"a", b"a") == found(b"b", b"a") == found(b"", b"") == []
    assert found(b"\xff", None) == [b"\xff" * 480]


def test_range_supports_keys_only_and_count(begun: Node) -> None:
    """`keys_only` leaves the values out, `count` counts beyond the limit, attributes stay."""
    for number in range(5):
        begun.do(commands.put(b"%d" % number, b"value", attributes={"content-type": "text/plain"}))
    rows, more, count = reads.range_rows(Pending(begun.machine), b"", None, limit=2, keys_only=True, count=True)
    assert [key for key, _record in rows] == [b"0", b"1"]
    assert all(r.value == b"" and r.attributes == {"content-type": "text/plain"} for _key, r in rows)
    assert (more, count) == (True, 5)
    rows, more, count = reads.range_rows(Pending(begun.machine), b"", None, limit=0, count=True)
    assert (rows, more, count) == ([], True, 5)
    rows, more, count = reads.range_rows(Pending(begun.machine), b"", None, limit=5, reverse=True)
    assert ([key for key, _record in rows], more, count) == ([b"4", b"3", b"2", b"1", b"0"], False, None)


def test_page_without_matching_changes_still_advances_the_revision(
    begun: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A watcher of few keys in a busy store gets empty pages, and each one advances the revision."""
    monkeypatch.setattr(reads, "_EXAMINED_MAX", 4)
    for number in range(10):
        begun.do(commands.put(b"busy", b"%d" % number))
    begun.do(commands.put(b"quiet", b"1"))
    pages, after = [], 0
    while after < 11:
        page = reads.changes(Pending(begun.machine), after, b"quiet", b"quiet\x00", limit=4)
        assert page.revision > after
        pages.append(len(page.changes))
        after = page.revision
    assert pages == [0, 0, 1]


def test_page_of_changes_ends_when_its_byte_limit_is_reached(begun: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """A page ends with the revision that reaches the size limit, counting old values. No change is left out."""
    monkeypatch.setattr(reads, "_PAGE_BYTES", 20)
    begun.do(*(commands.put(b"a", bytes(8)) for _ in range(5)))
    pages = []
    while (page := reads.changes(Pending(begun.machine), sum(pages))).changes:
        pages.append(len(page.changes))
    assert pages == [2, 2, 1]


def test_missing_history_row_is_reported_as_a_store_fault(begun: Node) -> None:
    """A missing change is reported as a fault of the store, not as a missing key."""
    begun.do(commands.put(b"a", b"1"), commands.put(b"a", b"2"), commands.put(b"a", b"3"))
    begun.commit()
    with begun.storage.write() as txn:
        txn.delete("changes", change_key(2, 0))
        txn.commit()
    with begun.storage.read() as txn:
        assert reads.get(txn, b"a") is not None
        with pytest.raises(StorageError, match="is inconsistent"):
            reads.get(txn, b"a", 1)
        with pytest.raises(StorageError, match="is inconsistent"):
            reads.changes(txn, 0)


def test_changes_at_the_compacted_revision_are_readable_without_old_values(storages: Storages) -> None:
    """They are readable during trimming and after a restart. A store installed from a snapshot raises Compacted."""
    keys = [b"%d" % number for number in range(9)]
    with small_bounds(keys=20, size=100_000, trim_rows=2), Node(storages) as node, Node(storages) as other:
        node.begin()
        node.do(commands.txn([], commands.op_puts(keys, [b"secret"] * 9)))
        node.do(commands.txn([], [*map(commands.op_delete, keys[1:]), commands.op_put(keys[0], b"new")]))
        node.commit()
        node.do(commands.compact(2))
        stream = None
        while node.machine.commit_pending or node.machine.trim_pending:
            node.commit()
            with node.storage.read() as txn:
                page = reads.changes(txn, 1, b"0", b"8", from_compacted=True)
            found = [(each.key, each.record and each.record.value, each.previous) for each in page.changes]
            assert found == [*((key, None, None) for key in keys[1:8]), (b"0", b"new", None)]
            stream = stream or node.stream()
            assert node.stream() == stream
        node.restart()
        with node.storage.read() as txn:
            assert reads.changes(txn, 1, b"0", b"8", from_compacted=True) == page
            assert not any(b"secret" in row for _key, row in txn.scan("changes"))
            assert [*txn.scan("tombstones"), *txn.scan("next")] == []
        other.install(stream)
        with pytest.raises(Compacted):
            reads.changes(Pending(other.machine), 1, from_compacted=True)


def test_reading_the_changes_of_a_partly_trimmed_revision_raises_compacted(begun: Node) -> None:
    """Its remaining deletes would look like all of them."""
    begun.do(commands.txn([], commands.op_puts([b"a", b"b"], [b"", b""])))
    begun.do(commands.txn([], [commands.op_delete(b"a"), commands.op_delete(b"b")]), commands.compact(2))
    begun.commit()
    with begun.storage.write() as txn:
        txn.delete("changes", change_key(2, 0))
        txn.commit()
    with begun.storage.read() as txn, pytest.raises(Compacted):
        reads.changes(txn, 1, from_compacted=True)


def test_trimming_resumes_where_an_older_release_stopped(begun: Node) -> None:
    """More rows are left than one commit removes."""
    keys = [b"%d" % number for number in range(9)]
    begun.do(commands.txn([], commands.op_puts(keys, keys)))
    begun.commit()
    with begun.storage.write() as txn:
        txn.delete("changes", change_key(1, 0))
        assert [trim_rows(txn, 1, 3) for _ in range(3)] == [True, True, False]
        assert [*txn.scan("changes")] == []


def test_large_revision_is_classified_as_a_slow_read(begun: Node) -> None:
    """A store then reads the page in a thread."""
    keys = [b"%d" % number for number in range(1_010)]
    begun.do(commands.txn([], commands.op_puts(keys, keys)), commands.put(b"a", b""))
    assert [reads.has_few_changes(Pending(begun.machine), after, 5) for after in range(3)] == [False, True, True]


def test_range_page_stops_at_its_byte_limit(begun: Node) -> None:
    """Keys and returned values count, and the count of the range is not affected."""
    begun.do(*(commands.put(key, bytes(9)) for key in (b"a", b"b", b"c")))
    for options, length in (
        ({"bytes_max": 0}, 1),
        ({"bytes_max": 10}, 1),
        ({"bytes_max": 11, "revision": 3}, 2),
        ({"bytes_max": 30}, 3),
        ({"bytes_max": 3, "keys_only": True}, 3),
    ):
        rows, more, count = reads.range_rows(Pending(begun.machine), b"a", b"z", count=True, **options)
        assert (len(rows), more, count) == (length, length < 3, 3), options


def test_changes_of_large_values_are_classified_as_a_slow_read(begun: Node) -> None:
    """Hundreds of new watches of other keys would each read them on the event loop."""
    begun.do(commands.put(b"large", bytes(300_000)), commands.put(b"large", b""), commands.put(b"small", b""))
    view = Pending(begun.machine)
    assert [reads.has_few_changes(view, after, 10) for after in range(4)] == [False, False, True, True]
