"""What reads take from the file: a get few pages, a list of keys no large values."""

from __future__ import annotations

import errno
import mmap
import os
import random
from bisect import bisect_left
from itertools import islice
from pathlib import Path
from unittest import mock

import pytest
from raftkv_storage_lmdb import read_ahead

from plugins.storage_lmdb.tests.conftest import Opens
from raftkv_core.commands.row_encoding import encode_record, table_key
from raftkv_core.errors import StorageDamaged, StorageError
from raftkv_server.fsm.storage.reads import range_rows
from raftkv_testing.storage.kit import fill


def reads_ahead(directory: Path) -> bool:
    """Ask the kernel about the map of the store."""
    area = Path("/proc/self/smaps").read_text().partition(f"{directory}/generation-1/data.mdb")[2]
    return "rr" not in area.partition("VmFlags:")[2].splitlines()[0].split()


@pytest.mark.parametrize("map_size", [1 << 20, 1 << 30])
def test_read_ahead_is_enabled_only_for_long_scans_and_large_values(
    opens: Opens, directory: Path, monkeypatch: pytest.MonkeyPatch, map_size: int
) -> None:
    """A cold get would otherwise read hundreds of pages. It holds after the map has moved, too."""
    monkeypatch.setattr(read_ahead, "HOLD_S", 0.0)
    storage = opens(map_size=map_size)
    fill(storage, {"kv": {b"%03d" % number: b"v" for number in range(200)}, "meta": {b"large": bytes(1 << 20)}})
    for read, is_long in (
        (lambda txn: txn.get("kv", b"007"), False),
        (lambda txn: [*txn.scan("kv")], True),
        (lambda txn: [*txn.scan("kv", limit=20)], False),
        (lambda txn: txn.get("meta", b"large"), True),
        (lambda txn: [*txn.scan("meta")], True),
        (lambda txn: txn.scan_keys("kv", b"", b"z", 1_000), True),
    ):
        with storage.read() as txn:
            read(txn)
            assert reads_ahead(directory) == is_long


def test_btree_reader_agrees_with_the_cursor(opens: Opens) -> None:
    """In a deep tree with long keys and deleted rows, and in a snapshot that later commits have left behind."""
    dice, storage = random.Random(1), opens()
    keys = [dice.randbytes(2).ljust(dice.choice((2, 300, 511, 600)), b"k") + dice.randbytes(1) for _ in range(1_500)]
    fill(storage, {"kv": {key: dice.randbytes(dice.choice((0, 29, 900, 2_100, 9_000))) for key in keys}})
    with storage.write() as writing:
        writing.delete_many("kv", keys[:500])
        writing.commit()
    with storage.read() as txn:
        for _ in range(3):
            fill(storage, {"kv": dict.fromkeys(keys, b"newer")})
        assert storage.figures()["depth"] >= 3
        for start, end in [(b"", b"\xff" * 9), *(sorted(dice.sample(keys, 2)) for _ in range(15))]:
            for reverse in (False, True):
                heads = [*txn.scan_heads("kv", start, end, 1_000, reverse=reverse)]
                rows = txn.scan("kv", start, end, reverse=reverse)
                assert [(key, head[:1_000]) for key, head in heads] == [(key, row[:1_000]) for key, row in rows]


def test_keys_only_range_does_not_read_large_values(opens: Opens) -> None:
    """The first row reveals that values are large. Attributes of any length are returned whole."""
    storage = opens()
    attributes = {b"a": None, b"b": {"x": "y" * 3_000}, b"c": {"x": "y"}, b"d": None}
    for key, each in attributes.items():
        fill(storage, {"kv": {table_key(key): encode_record(1, 2, 3, 0, 0, bytes(1 << 20), each)}})
    with storage.read() as txn:
        assert [len(head) for _key, head in txn.scan_heads("kv", b"", b"z", 100)][1:] == [100] * 3
        page, _more, _count = range_rows(txn, b"", None, keys_only=True)
    assert page == [(key, (1, 2, 3, 0, b"", each)) for key, each in attributes.items()]


def test_btree_reader_fails_after_its_transaction_closes(opens: Opens) -> None:
    """Its pages may hold other rows by then."""
    storage = opens()
    fill(storage, {"kv": dict.fromkeys((b"a", b"b", b"c"), bytes(9_000))})
    with storage.read() as txn:
        heads = txn.scan_heads("kv", b"", b"z", 100)
        next(heads), next(heads)
    with pytest.raises(StorageError, match="was closed"):
        next(heads)


def test_btree_reader_detects_an_impossible_page_number(opens: Opens, directory: Path) -> None:
    """A wrong high bit in the page number of a large value is reported as damage, not as an OverflowError."""
    storage = opens()
    fill(storage, {"kv": {b"a": bytes(9_000), b"marked": bytes(9_000)}})
    with (directory / "generation-1/data.mdb").open("r+b") as file:
        os.pwrite(file.fileno(), b"\x10", file.read().index(b"marked") + len(b"marked") + 7)
    with storage.read() as txn, pytest.raises(StorageDamaged, match="replace this node"):
        list(txn.scan_sizes("kv", b"", b"z", 0))


def test_btree_reader_detects_a_corrupt_page(opens: Opens, directory: Path) -> None:
    """They return no bytes from a page that is not the one they asked for."""
    storage = opens()
    fill(storage, {"kv": {b"a": bytes(9_000), b"b": b"marked" * 2_000}})
    with (directory / "generation-1/data.mdb").open("r+b") as file:
        os.pwrite(file.fileno(), bytes(16), file.read().index(b"marked") - 16)
    with storage.read() as txn, pytest.raises(StorageDamaged, match="replace this node"):
        list(txn.scan_heads("kv", b"", b"z", 100))


def test_key_count_from_btree_leaves_matches_the_keys_in_range(opens: Opens) -> None:
    """The tree is deep and grows between the counts, and the bounds are random."""
    storage, choice, keys = opens(), random.Random(1), set()
    for _ in range(3):
        keys |= (new := {choice.randbytes(choice.choice([2, 20, 400])) for _ in range(4_000)})
        fill(storage, {"kv": dict.fromkeys(new, b"row")})
        ordered = sorted(keys)
        with storage.read() as txn:
            for _ in range(100):
                start, end = sorted(choice.choice([choice.choice(ordered), choice.randbytes(2)]) for _ in range(2))
                assert sum(txn.count_keys("kv", start, end)) == bisect_left(ordered, end) - bisect_left(
                    ordered, start
                )


def test_keys_can_be_counted_even_if_mmap_runs_out_of_memory(opens: Opens) -> None:
    """Under `ulimit -v`, LMDB's own map may have taken the address space."""
    storage = opens()
    fill(storage, {"kv": {b"key-%05d" % number: b"row" for number in range(2_000)}})
    with storage.read() as txn, mock.patch.object(mmap, "mmap", side_effect=OSError(errno.ENOMEM, "no memory")):
        assert sum(txn.count_keys("kv", b"key-00010", b"z")) == 1_990


@pytest.mark.parametrize("row", [b"key-01001row", b"key-01999row"])
@pytest.mark.parametrize(
    ("offset", "junk"),
    [(0, bytes(8)), (10, b"\1\0"), (12, bytes(2)), (12, b"\x11\0"), (12, b"\0\7"), (12, b"\xff\xff")],
)
def test_count_detects_a_corrupt_leaf(opens: Opens, directory: Path, row: bytes, offset: int, junk: bytes) -> None:
    """A leaf in the middle or at the end of the range has a wrong number, kind or end of its nodes."""
    storage = opens()
    fill(storage, {"kv": {b"key-%05d" % number: b"row" for number in range(2_000)}})
    with (directory / "generation-1/data.mdb").open("r+b") as file:
        os.pwrite(file.fileno(), junk, file.read().index(row) // mmap.PAGESIZE * mmap.PAGESIZE + offset)
    with storage.read() as txn, pytest.raises(StorageDamaged, match="replace this node"):
        sum(txn.count_keys("kv", b"", b"z"))


@pytest.mark.parametrize("depth", [0, 1, 2, 4, 7, 19])
def test_count_detects_a_wrong_tree_depth(opens: Opens, directory: Path, depth: int) -> None:
    """A tree of three levels that states another depth gives an error, not a wrong or endless count."""
    storage = opens()
    fill(storage, {"kv": {b"%0400d" % number: bytes(20) for number in range(300)}})
    with storage.read() as txn, (directory / "generation-1/data.mdb").open("r+b") as file:
        table = txn.txn.get(b"kv")
        assert table[6] == 3
        os.pwrite(file.fileno(), bytes((depth,)), file.read().index(table) + 6)
        with pytest.raises(StorageDamaged):
            sum(islice(txn.count_keys("kv", b"", b"z"), 10_000))
