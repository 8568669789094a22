"""The storage contract, part one: tables, rows, order, bounds, limits and metrics."""

from __future__ import annotations

import bisect
import itertools
import re
import statistics
import time
from pathlib import Path

import pytest

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import TABLES, ReadTransaction, Storage
from raftkv_core.limits import ROW_BYTES_MAX, TABLE_KEY_BYTES_MAX
from raftkv_testing.simulation.context import seeded
from raftkv_testing.storage.kit import StorageKit, contents, fill, raises
from raftkv_testing.storage.long_keys import longest_key_bytes

__all__ = ["BasicsContract"]

LONGEST = b"k" * TABLE_KEY_BYTES_MAX

KEYS = [b"\0", b"\0\0", b"\1", b"a", b"a\0", b"a\0\0", b"ab", b"b", LONGEST, b"\xfe", b"\xff", b"\xff\xff"]
"""Test keys in byte order.

Neighbours differ in ways that engines often get wrong: zero bytes, prefixes, 0xff, the longest key.
"""

BOUNDS = [b"", *KEYS, b"a\x01", b"c", b"\xff\xff\xff", LONGEST[:-1], LONGEST + b"\x00", LONGEST + b"more"]

LONG_READ_ROWS = 70_000
GET_MANY_ROWS = 5_000


class BasicsContract(StorageKit):
    """Storing, reading and deleting rows."""

    def test_a_new_store_is_empty(self, storage: Storage) -> None:
        """A new store has no rows and can be read."""
        assert contents(storage) == {}, "a new store must have no rows"

    def test_every_table_exists_and_no_other(self, storage: Storage) -> None:
        """Each of TABLES accepts rows; any other name raises KeyError in every call."""
        rows = {table: {table.encode(): b"row"} for table in TABLES}
        fill(storage, rows)
        assert contents(storage) == rows, "each table must keep its own rows, and only those"
        with storage.read() as txn, storage.write() as writing:
            for calls in (txn, writing):
                _assert_no_such_table(calls)
            with raises(KeyError, "put to a table that does not exist"):
                writing.put("no_such_table", b"k", b"v")
            with raises(KeyError, "put_many to a table that does not exist"):
                writing.put_many("no_such_table", [(b"k", b"v")])
            with raises(KeyError, "delete in a table that does not exist"):
                writing.delete("no_such_table", b"k")
            with raises(KeyError, "delete_many in a table that does not exist"):
                writing.delete_many("no_such_table", [b"k"])

    def test_a_row_is_set_replaced_and_removed(self, storage: Storage) -> None:
        """`put` sets or replaces, `get` returns the newest row or None, `delete` reports whether the row existed."""
        for value in (b"first", b"", b"second, longer than the first"):
            fill(storage, {"kv": {b"key": value}})
            with storage.read() as txn:
                assert txn.get("kv", b"key") == value, "get must return the last committed value"
                assert txn.get("kv", b"ke") is None, "a prefix of a key is another key"
                assert txn.get("meta", b"key") is None, "the same key in another table is another row"

        with storage.write() as txn:
            assert txn.delete("kv", b"key") is True, "delete must return True for an existing row"
            assert txn.delete("kv", b"key") is False, "delete must return False for a deleted row"
            assert txn.delete("kv", b"never was") is False, "delete must return False for a row that never existed"
            txn.commit()

        assert contents(storage) == {}, "deleted rows must be gone after the commit"

    def test_put_many_is_put_for_each(self, storage: Storage) -> None:
        """`put_many` accepts any iterable, including an empty one and a generator; for a repeated key, the last
        row counts.
        """
        with storage.write() as txn:
            txn.put_many("kv", [])
            txn.put_many("kv", ((b"%d" % number, b"row") for number in range(3)))
            txn.put_many("kv", [(b"1", b"first"), (b"9", b"new"), (b"1", b"last")])
            txn.commit()
        wanted = {b"0": b"row", b"1": b"last", b"2": b"row", b"9": b"new"}
        assert contents(storage) == {"kv": wanted}, "put_many must do what put does for each row, in their order"

    def test_delete_many_is_delete_for_each(self, storage: Storage) -> None:
        """`delete_many` accepts any iterable; missing and repeated keys have no effect."""
        fill(storage, {"kv": {b"%d" % number: b"row" for number in range(5)}})
        with storage.write() as txn:
            txn.delete_many("kv", [])
            txn.delete_many("kv", (key for key in (b"1", b"never was", b"3", b"1")))
            txn.commit()
        wanted = {b"0": b"row", b"2": b"row", b"4": b"row"}
        assert contents(storage) == {"kv": wanted}, "delete_many must do what delete does for each key, and no more"

    def test_the_largest_key_and_row_fit(self, storage: Storage) -> None:
        """The format's longest key and largest row are returned unchanged, and so are the smallest."""
        assert storage.key_bytes_max >= TABLE_KEY_BYTES_MAX, "key_bytes_max must allow the format's longest key"
        assert storage.value_bytes_max >= ROW_BYTES_MAX, "value_bytes_max must allow the format's largest row"
        largest = bytes(range(256)) * (ROW_BYTES_MAX // 256)
        rows = {LONGEST: largest, b"\0": b"", b"\xff" * TABLE_KEY_BYTES_MAX: b"v"}
        fill(storage, {"kv": rows, "changes": rows})
        with storage.read() as txn:
            for table in ("kv", "changes"):
                for key, row in rows.items():
                    found = txn.get(table, key)
                    assert found == row, (
                        f"a row of {len(row)} bytes under a key of {len(key)} bytes must be read back unchanged, but"
                        f" get returns {'None' if found is None else f'{len(found)} bytes'}"
                    )
                assert txn.get_many(table, [b"not there", *rows]) == rows, "get_many must return the same as get"

    @pytest.mark.parametrize("key", [b"", LONGEST + b"k"], ids=["empty key", "key too long"])
    def test_a_key_out_of_bounds_is_refused(self, storage: Storage, key: bytes) -> None:
        """Putting a key that is empty or too long raises StorageError and stores nothing."""
        if key:
            # The engine may claim longer keys than usual, so the key is padded to exceed its own limit.
            key = key.ljust(longest_key_bytes(storage) + 1, b"k")

        with storage.write() as txn, raises(StorageError, f"put must refuse a key of {len(key)} bytes"):
            txn.put("kv", key, b"v")
        with storage.write() as txn, raises(StorageError, f"put_many must refuse a key of {len(key)} bytes"):
            txn.put_many("kv", [(key, b"v")])
        assert contents(storage) == {}, "a refused row must not be stored"

    def test_a_row_that_is_too_large_is_refused(self, storage: Storage) -> None:
        """Putting a row above the maximum size raises StorageError and stores nothing."""
        with storage.write() as txn, raises(StorageError, "put must refuse a row of more than value_bytes_max"):
            txn.put("kv", b"k", bytes(storage.value_bytes_max + 1))
        assert contents(storage) == {}, "a refused row must not be stored"

    @pytest.mark.parametrize("reverse", [False, True], ids=["ascending", "descending"])
    def test_scans_of_every_range(self, storage: Storage, reverse: bool) -> None:
        """Scans return start <= key < end in byte order for any bounds: missing keys, inverted ranges, overlong
        bounds."""
        fill(storage, {"kv": {key: key[:3] for key in reversed(KEYS)}, "meta": {b"a": b"of another table"}})
        with storage.read() as txn, storage.write() as writing:
            for start, end in itertools.product(BOUNDS, [None, *BOUNDS]):
                wanted = [(key, key[:3]) for key in KEYS if key >= start and (end is None or key < end)]
                if reverse:
                    wanted.reverse()
                for calls in (txn, writing):
                    found = list(calls.scan("kv", start, end, reverse=reverse))
                    assert found == wanted, (
                        f"scan must return the rows with {_short(start)} <= key < {_short(end)} in byte order"
                        f" ({reverse=}; the end is exclusive), that is the keys {_keys(wanted)}, not {_keys(found)}"
                    )

    @pytest.mark.parametrize("reverse", [False, True], ids=["ascending", "descending"])
    def test_scans_of_many_rows(self, storage: Storage, reverse: bool) -> None:
        """A scan of thousands of rows returns each once; `limit` may be any number, also 0 or more than there are."""
        keys = [b"%05d" % number for number in range(3_000)]
        fill(storage, {"changes": {key: key for key in keys}})
        wanted = keys[100:2_900]
        if reverse:
            wanted.reverse()

        with storage.read() as txn:
            for limit in (None, 0, 1, 2, 15, 16, 17, 255, 1_000, 2_799, 2_800, 2_801, 5_000):
                found = txn.scan("changes", keys[100], keys[2_900], reverse=reverse, limit=limit)
                got = [key for key, _row in found]
                assert got == wanted[:limit], (
                    f"scan must return each row once, in order, and with {limit=} at most that many: expected"
                    f" {len(wanted[:limit])} rows ({reverse=}), found {len(got)}"
                )

    def test_scan_keys_gives_the_keys_of_a_scan(self, storage: Storage) -> None:
        """`scan_keys` returns the first keys of any range, with any limit."""
        fill(storage, {"kv": dict.fromkeys(KEYS, b"row"), "meta": {b"aa": b"of another table"}})
        with storage.read() as txn, storage.write() as writing:
            for calls, start, end, limit in itertools.product((txn, writing), BOUNDS, BOUNDS, (0, 2, 5_000)):
                wanted = [key for key in KEYS if start <= key < end][:limit]
                assert calls.scan_keys("kv", start, end, limit) == wanted, (
                    f"scan_keys must return the first {limit} keys with {_short(start)} <= key < {_short(end)}"
                )

    def test_count_keys_adds_up_to_the_keys_of_a_range(self, storage: Storage) -> None:
        """`count_keys` is exact for short and long ranges, and ignores commits made after the transaction began."""
        keys = [b"%05d" % number + bytes(number % 7 * 60) for number in range(3_000)]
        fill(storage, {"kv": dict.fromkeys(keys, b"row"), "meta": {b"01": b"of another table"}})
        bounds = [b"", b"0", keys[1], keys[63], keys[64], b"01", keys[1_500], keys[1_600] + b"\0", keys[-1], b"z"]
        with storage.read() as txn:
            fill(storage, {"kv": {b"01000later": b"row"}})
            for start, end in itertools.product(bounds, bounds):
                assert sum(txn.count_keys("kv", start, end)) == sum(start <= key < end for key in keys), (
                    f"count_keys must add up to the keys with {_short(start)} <= key < {_short(end)}"
                )

    def test_scan_heads_gives_the_beginnings_of_a_scan(self, storage: Storage) -> None:
        """`scan_heads` returns each row of any range, in both directions, with the requested value prefix."""
        rows = {key: (b"%03d" % number) * (4_000 if number % 2 else number) for number, key in enumerate(KEYS)}
        fill(storage, {"kv": rows})
        with storage.read() as txn:
            for start, end, reverse in itertools.product(BOUNDS, BOUNDS, (False, True)):
                found = [*txn.scan_heads("kv", start, end, 100, reverse=reverse)]
                assert [key for key, _head in found] == sorted(
                    (key for key in KEYS if start <= key < end), reverse=reverse
                ), f"scan_heads must return the keys with {_short(start)} <= key < {_short(end)}, in order"
                assert all(head == rows[key][: max(100, len(head))] for key, head in found), (
                    "scan_heads may cut a value only after head_bytes"
                )

    def test_neighbors_are_the_rows_on_both_sides_of_a_key(self, storage: Storage) -> None:
        """`neighbors` returns the last row below a key and the first one at or above it, or else no rows."""
        rows = sorted((key, b"%03d" % number) for number, key in enumerate(KEYS))
        fill(storage, {"kv": dict(rows)})
        with storage.read() as txn:
            for key in filter(None, (*BOUNDS, *KEYS)):
                above = bisect.bisect_left(rows, (key,))
                assert [*txn.neighbors("kv", key)] in ([], rows[max(0, above - 1) : above + 1]), (
                    f"neighbors must return the nearest row on each side of {_short(key)}, in order"
                )

    def test_scan_sizes_gives_the_whole_lengths(self, storage: Storage) -> None:
        """`scan_sizes` returns every row of any range, with the beginning of its value and its whole length."""
        rows = {key: (b"%03d" % number) * (4_000 if number % 2 else number) for number, key in enumerate(KEYS)}
        fill(storage, {"kv": rows})
        with storage.read() as txn:
            for start, end in itertools.product(BOUNDS, BOUNDS):
                found = [(key, head[:40], size) for key, head, size in txn.scan_sizes("kv", start, end, 40)]
                assert found == [
                    (key, row[:40], len(row)) for key, row in sorted(rows.items()) if start <= key < end
                ], "scan_sizes must return each row's key, the beginning of its value, and the value's whole length"

    def test_long_reads_miss_no_row(self, storage: Storage) -> None:
        """Engines read in batches, and may lose or repeat a row between two. Scans and `get_many` of more rows than
        any usual batch return each once."""
        rows = {b"%05d" % (number // 2) + b"\0" * (number % 2): b"v" for number in range(LONG_READ_ROWS)}
        fill(storage, {"kv": rows})
        keys = list(rows)
        with storage.read() as txn, storage.write() as writing:
            for calls, reverse in itertools.product((txn, writing), (False, True)):
                got = [key for key, _row in calls.scan("kv", reverse=reverse)]
                pairs = enumerate(itertools.zip_longest(got, reversed(keys) if reverse else keys))
                fault = next(((at, found, wanted) for at, (found, wanted) in pairs if found != wanted), None)
                assert fault is None, (
                    f"scan must return each row once, however many there are ({reverse=}), but after {fault[0]} rows"
                    f" comes {fault[1]!r} instead of {fault[2]!r}"
                )

            assert txn.scan_keys("kv", b"", b"z", GET_MANY_ROWS) == keys[:GET_MANY_ROWS], (
                "scan_keys must return as many keys as its limit allows: fewer mean that the range has ended"
            )
            found = len(txn.get_many("kv", keys[:GET_MANY_ROWS]))
            assert found == GET_MANY_ROWS, f"get_many must return all {GET_MANY_ROWS} rows asked for, not {found}"

    def test_closing_twice_is_allowed(self, directory: Path) -> None:
        """`close` may be called twice, on transactions and on the storage."""
        storage = self.make(directory)
        read = storage.read()
        write = storage.write()
        for _twice in range(2):
            read.close()
            write.close()
        for _twice in range(2):
            storage.close()

    def test_a_closed_storage_refuses(self, storage: Storage) -> None:
        """After `close`, open transactions and new ones raise StorageError; nothing hangs or crashes."""
        fill(storage, {"kv": {b"k": b"v"}})
        read = storage.read()
        storage.close()
        rule = "when the storage was closed, its open transactions are invalid and new ones are refused"
        with raises(StorageError, rule):
            read.get("kv", b"k")

        with raises(StorageError, rule):
            list(read.scan("kv"))
        read.close()
        with raises(StorageError, rule):
            storage.read()

        with raises(StorageError, rule):
            storage.write()

    def test_space_is_told_truly_and_cheaply(self, storage: Storage) -> None:
        """`space` counts the rows' bytes, shows free space, and is fast enough to be called often."""
        before = storage.space()
        assert before.used_bytes >= 0, "used_bytes must be a number of bytes"
        assert before.free_bytes > 0, "a new store must have free space"
        assert before.reserve_bytes >= 0, "reserve_bytes must be a number of bytes"
        # The rows are random bytes, which no engine can compress.
        rows = seeded(1)
        fill(storage, {"kv": {b"%d" % number: rows.randbytes(1 << 16) for number in range(64)}})
        grown = storage.space().used_bytes - before.used_bytes
        assert grown >= 64 << 16, (
            f"4 MiB of rows were committed, but used_bytes grew by {grown}: an engine that keeps rows in memory until"
            " it writes them must count those too"
        )
        took = []
        for _often in range(50):
            began = time.perf_counter()
            storage.space()
            took.append(time.perf_counter() - began)

        took_s = statistics.median(took)
        assert took_s < 0.02, f"space() took {1000 * took_s:.1f} ms; it is called once a second on the node's loop"

    def test_the_reserve_comes_and_goes(self, storage: Storage) -> None:
        """Releasing and restoring the reserved disk space, in any order and repeatedly, changes no row."""
        fill(storage, {"kv": {b"k": b"v"}})
        storage.restore_reserve()
        held = storage.space().reserve_bytes
        for _twice in range(2):
            storage.release_reserve()

        assert storage.space().reserve_bytes == 0, "a released reserve must not be counted"
        fill(storage, {"kv": {b"m": b"v"}})
        for _twice in range(2):
            storage.restore_reserve()

        assert storage.space().reserve_bytes == held, "space is free, so the reserve must be held again"
        assert contents(storage) == {"kv": {b"k": b"v", b"m": b"v"}}, "the reserve must not touch the rows"

    def test_what_it_says_of_itself(self, storage: Storage) -> None:
        """`figures` are numbers with snake_case names, `commits_at_risk` is a count or None, `maintain` changes no
        row."""
        fill(storage, {"kv": {b"k": b"v"}})
        for name, value in storage.figures().items():
            assert re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)*", name), f"{name!r} is not in snake_case"
            assert isinstance(value, int | float), f"metric {name} is {value!r}, which is not a number"

        at_risk = storage.commits_at_risk
        assert at_risk is None or at_risk >= 0, f"commits_at_risk must be a count or None, not {at_risk!r}"
        if "durable" not in self.capabilities():
            assert at_risk is None, "commits_at_risk must be None for an engine that is not durable"

        storage.maintain()
        storage.sync()
        assert contents(storage) == {"kv": {b"k": b"v"}}, "maintain and sync must change no row"


def _assert_no_such_table(txn: ReadTransaction) -> None:
    with raises(KeyError, "get from a table that does not exist"):
        txn.get("no_such_table", b"k")
    with raises(KeyError, "scan of a table that does not exist"):
        list(txn.scan("no_such_table"))


def _keys(rows: list[tuple[bytes, bytes]]) -> str:
    return "[" + ", ".join(_short(key) for key, _row in rows) + "]"


def _short(bound: bytes | None) -> str:
    return repr(bound) if bound is None or len(bound) < 20 else f"{bound[:5]!r}…({len(bound)} bytes)"
