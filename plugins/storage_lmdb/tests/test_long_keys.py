"""What the contract cannot see of long keys: the rows that they take, and the steps to find one."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from raftkv_storage_lmdb import long_keys
from raftkv_storage_lmdb.value_chunks import has_chunks

from plugins.storage_lmdb.tests.conftest import Opens
from raftkv_core.interfaces.storage import TABLES
from raftkv_testing.storage import contents, fill

KEYS = [b"k" * length + last for length in (510, 511, 992, 993, 4_000) for last in (b"", b"a", b"b" * 100)]


def test_deleting_long_keys_leaves_no_internal_rows(opens: Opens, monkeypatch: pytest.MonkeyPatch) -> None:
    """No branch or chunk rows remain. The map is so small that the puts are repeated in a larger one."""
    storage = opens(map_size=1 << 17)
    monkeypatch.setattr(storage, "_growth_bytes", lambda *_arguments: 0)  # as on a full disk: rows are split
    for size in (20_000, 9_000):
        rows = {"kv": {key: key[-1:] * size for key in KEYS}}
        fill(storage, rows)
        assert contents(storage) == rows
    with storage.read() as txn:
        assert has_chunks(txn.txn)
    with storage.write() as txn:
        txn.delete_many("kv", KEYS)
        txn.commit()
    with storage.read() as txn:
        assert (txn.txn.stat()["entries"], storage.figures()["rows"]) == (len(TABLES), 0)


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_cost_does_not_grow_with_keys_that_share_a_prefix(
    opens: Opens, monkeypatch: pytest.MonkeyPatch, reverse: bool
) -> None:
    """It reads its own rows and their branches, not all keys that share a branch."""
    stem, steps, read = b"k" * 1_200, long_keys._seek, []

    def counted(*arguments: Any) -> Iterator[Any]:
        for row in steps(*arguments):
            read.append(row)
            yield row

    storage = opens()
    fill(storage, {"kv": {stem + b"%04d" % number: b"" for number in range(2_000)}})
    monkeypatch.setattr(long_keys, "_seek", counted)
    with storage.read() as txn:
        page = [key[-4:] for key, _row in txn.scan("kv", stem + b"0700", stem + b"1400", reverse=reverse, limit=2)]
    assert (page, len(read)) == ([b"1399", b"1398"] if reverse else [b"0700", b"0701"], 4)
