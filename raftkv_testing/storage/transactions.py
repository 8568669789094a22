"""The storage contract for transactions that are large, interleaved, or used after a failure."""

from __future__ import annotations

import time
import tracemalloc
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from itertools import islice, zip_longest
from typing import Final

from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction, Storage
from raftkv_testing.storage.kit import StorageKit, assert_rows, contents, fill, raises
from raftkv_testing.storage.long_keys import longest_key_bytes

__all__ = ["TransactionsContract"]

BLOCKED_S: Final = 30.0
"""A call that takes this long is waiting for another thread."""
MANY_KEYS: Final = [b"%05d" % number for number in range(20_000)]
ROW_BYTES: Final = 500

_READS: Final[dict[str, Callable[[ReadTransaction, str], object]]] = {
    "get_many": lambda txn, table: txn.get_many(table, [b"a", b"b", b"c"]),
    "scan_keys": lambda txn, table: txn.scan_keys(table, b"", b"z", 9),
    "count_keys": lambda txn, table: sum(txn.count_keys(table, b"", b"z")),
    "scan_heads": lambda txn, table: list(txn.scan_heads(table, b"", b"z", 9)),
    "scan_sizes": lambda txn, table: list(txn.scan_sizes(table, b"", b"z", 9)),
}
"""The read methods that an engine may override."""


class TransactionsContract(StorageKit):
    """Rules that hold for every method of a transaction, and for transactions of any size."""

    def test_optional_reads_belong_to_their_transaction(self, storage: Storage) -> None:
        """Each optional read method sees its transaction's rows, and refuses unknown tables and ended
        transactions."""
        fill(storage, {"kv": {b"a": b"old"}})
        with storage.read() as old, storage.write() as writing:
            before = _read_in_each_way(old)
            writing.put_many("kv", [(b"b", b""), (b"c", b"new")])
            writing.delete("kv", b"a")
            own = _read_in_each_way(writing)
            writing.commit()
            assert _read_in_each_way(old) == before, "no read method may see a later commit"

        with storage.read() as new:
            assert _read_in_each_way(new) == own, "each read method must see the writes of its own transaction"
            for name, read in _READS.items():
                with raises(KeyError, f"{name} of a table that does not exist"):
                    read(new, "no_such_table")
                with raises(StorageError, f"{name} of a closed transaction"):
                    read(old, "kv")

    def test_scans_can_be_interleaved(self, storage: Storage) -> None:
        """Scans of one transaction keep their positions during other scans and gets, and return `bytes`."""
        keys = MANY_KEYS[:300]
        fill(storage, {"kv": {key: key for key in keys}})
        with storage.read() as reading, storage.write() as writing:
            for txn in (reading, writing):
                pairs = zip_longest(txn.scan("kv"), txn.scan("kv", reverse=True), fillvalue=(b"end", b"end"))
                found = [(key, row, txn.get("kv", key)) for (key, _), (_, row) in islice(pairs, len(keys) + 1)]
                assert found == list(zip(keys, reversed(keys), keys, strict=True)), "each scan needs its own cursor"
                assert all(isinstance(each, bytes) for each in found[0]), "keys and values must be bytes, not views"

    def test_scans_read_on_demand(self, storage: Storage) -> None:
        """The first row of a large range arrives without loading the whole range."""
        fill(storage, {"kv": dict.fromkeys(MANY_KEYS, bytes(ROW_BYTES))})
        with storage.read() as txn:
            for name, scan in (
                ("scan", lambda: next(txn.scan("kv"))),
                ("a descending scan", lambda: next(txn.scan("kv", reverse=True))),
                ("scan_sizes", lambda: next(txn.scan_sizes("kv", b"", b"z", ROW_BYTES))),
            ):
                assert _peak_bytes(scan) < len(MANY_KEYS) * ROW_BYTES, f"{name} must read its rows on demand"

    def test_large_transaction_is_atomic(self, storage: Storage) -> None:
        """Thousands of puts or deletes have no effect before the commit."""
        rows = dict.fromkeys(MANY_KEYS, bytes(ROW_BYTES))
        with storage.write() as txn:
            txn.put_many("kv", rows.items())
        count = len(contents(storage).get("kv", {}))
        assert count == 0, f"a large transaction must not commit in parts, but {count} uncommitted rows are stored"
        fill(storage, {"kv": rows})
        with storage.write() as txn:
            txn.delete_many("kv", rows)
        count = len(contents(storage).get("kv", {}))
        assert count == len(rows), "a large transaction must not commit in parts, but uncommitted deletes took effect"

    def test_large_commit_becomes_visible_at_once(self, storage: Storage) -> None:
        """While thousands of puts or deletes are being committed, a reader sees all of them or none."""
        written = {"changes": MANY_KEYS[:1], "kv": MANY_KEYS, "meta": MANY_KEYS[:1]}
        sample = [(table, key) for table, keys in written.items() for key in (*keys[::2_000], keys[-1])]

        def put_all() -> None:
            fill(storage, {table: dict.fromkeys(keys, bytes(ROW_BYTES)) for table, keys in written.items()})

        def delete_all() -> None:
            with storage.write() as txn:
                for table, keys in written.items():
                    txn.delete_many(table, keys)
                txn.commit()

        with ThreadPoolExecutor(1) as writer:
            for change in (put_all, delete_all):
                committed = writer.submit(change)
                while wait([committed], 0.0005).not_done:
                    with storage.read() as txn:
                        seen = {txn.get(table, key) is None for table, key in sample}
                    assert len(seen) == 1, "a commit must not be split into batches, but a reader saw a part of it"
                committed.result()

    def test_invalid_sizes_touch_no_row(self, storage: Storage) -> None:
        """A key of invalid length finds no row. A refused put stores nothing, even if its transaction commits."""
        longest = b"k" * longest_key_bytes(storage)
        rows = {"kv": {longest: b"kept"}}
        fill(storage, rows)
        for key in (b"", longest + b"k"):
            with storage.read() as txn, suppress(StorageError):
                assert txn.get("kv", key) is None, f"get must find nothing for a key of {len(key)} bytes"

        for key, row in ((longest + b"k", b"v"), (longest, bytes(storage.value_bytes_max + 1))):
            for method, arguments in (("put", (key, row)), ("put_many", ([(key, row)],))):
                with storage.write() as txn:
                    with raises(StorageError, f"{method} of a key of {len(key)} and a value of {len(row)} bytes"):
                        getattr(txn, method)("kv", *arguments)
                    with suppress(StorageError):  # the refusal may have ended the transaction
                        txn.commit()
                assert_rows(storage, rows, f"a refused {method} must store nothing")

    def test_ended_write_does_not_affect_the_next(self, storage: Storage) -> None:
        """Using or closing an ended write transaction leaves the next one intact, and the only one."""
        with storage.write() as ended:
            ended.commit()
        with storage.write() as current:
            current.put("kv", b"k", b"v")
            with raises(StorageError, "put_many of an ended transaction"):
                ended.put_many("kv", [(b"late", b"v")])
            with raises(StorageError, "delete_many of an ended transaction"):
                ended.delete_many("kv", [b"k"])
            ended.close()
            assert any(_time_refusal_s(storage) < 1.0 for _ in range(3)), (
                "a second write transaction must be refused at once, without waiting for a lock"
            )
            current.commit()

        assert_rows(storage, {"kv": {b"k": b"v"}}, "closing an ended transaction must not affect the next one")

    def test_close_invalidates_the_write_transaction(self, storage: Storage) -> None:
        """A write transaction cannot commit after its storage was closed."""
        with storage.write() as txn:
            txn.put("kv", b"k", b"v")
            storage.close()
            with raises(StorageError, "commit after the storage was closed"):
                txn.commit()

    def test_event_loop_calls_do_not_wait_for_the_writer(self, storage: Storage) -> None:
        """`space`, `figures`, `restore_reserve`, `generation` and `read` work while another thread writes."""
        calls: dict[str, Callable[[], object]] = {
            "space": storage.space,
            "figures": storage.figures,
            "restore_reserve": storage.restore_reserve,
            "generation": lambda: storage.generation,
            "read": lambda: contents(storage),
        }
        storage.release_reserve()
        storage.exceed_limit()
        with ThreadPoolExecutor(1) as loop_thread, storage.write() as txn:
            txn.put("kv", b"k", b"v")
            for name, call in calls.items():
                result = loop_thread.submit(call)
                rule = f"{name} must work while another thread has a write transaction"
                assert wait([result], BLOCKED_S).done, f"{rule}, but it waits"
                assert result.exception() is None, f"{rule}, but it raises {result.exception()!r}"
            assert_rows(storage, {}, "no other thread's call may commit the write transaction")
            txn.commit()

        assert_rows(storage, {"kv": {b"k": b"v"}}, "no other thread's call may roll back the write transaction")


def _read_in_each_way(txn: ReadTransaction) -> dict[str, object]:
    return {name: read(txn, "kv") for name, read in _READS.items()}


def _peak_bytes(call: Callable[[], object]) -> int:
    """Return the most memory that Python allocates during the call."""
    tracemalloc.start()
    try:
        tracemalloc.clear_traces()
        call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def _time_refusal_s(storage: Storage) -> float:
    began = time.monotonic()
    with raises(StorageError, "a second write transaction, after an ended one was closed again"):
        storage.write()
    return time.monotonic() - began
