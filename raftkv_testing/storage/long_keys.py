"""The storage contract for the longest keys and the largest rows that an engine claims to hold.

An engine whose keys are limited must split or hash longer ones, and may then lose their order, or mix up two that
begin alike. So these keys share long prefixes, and differ at every length at which an engine might cut them. For an
engine that claims nothing, the same tests run at the format's usual limits.
"""

from __future__ import annotations

from bisect import bisect_left

from raftkv_core.interfaces.storage import ReadTransaction, Storage
from raftkv_core.limits import LARGE_ROW_BYTES_MAX, LONG_TABLE_KEY_BYTES_MAX, ROW_BYTES_MAX, TABLE_KEY_BYTES_MAX
from raftkv_server.fsm.size_limits import LARGE_VALUES, LONG_KEYS, held_by
from raftkv_testing.simulation.context import seeded
from raftkv_testing.storage.kit import StorageKit, contents, fill

__all__ = ["LongKeysContract", "longest_key_bytes"]

SHARING_KEYS = 3_000
SHARED_BYTES = 500
SCANS = 60


def longest_key_bytes(storage: Storage) -> int:
    """Return the length of the longest key that a node may give to this engine."""
    return LONG_TABLE_KEY_BYTES_MAX if held_by(storage) & LONG_KEYS else TABLE_KEY_BYTES_MAX


class LongKeysContract(StorageKit):
    """Keys and rows up to the sizes that `key_bytes_max` and `value_bytes_max` claim."""

    def test_what_is_claimed_fits(self, storage: Storage) -> None:
        """The longest key and largest row fit, also in a restore; that key has a separate row in each table."""
        key = b"k" * longest_key_bytes(storage)
        row_bytes = LARGE_ROW_BYTES_MAX if held_by(storage) & LARGE_VALUES else ROW_BYTES_MAX
        rows = {"kv": {key: bytes(range(256)) * (row_bytes // 256)}, "tombstones": {key: b"another"}}
        fill(storage, rows)
        is_kept = contents(storage) == rows
        assert is_kept, f"a row of {row_bytes} bytes under a key of {len(key)} bytes must be read back unchanged"
        restore = storage.begin_restore()
        fill(restore, rows)
        restore.activate()
        with storage.read() as txn:
            is_kept = all(txn.get(table, key) == rows[table][key] for table in rows)
        assert is_kept, "a restore must hold the same keys and rows as the store"

    def test_keys_of_every_length_are_distinct(self, storage: Storage) -> None:
        """Keys that are prefixes of each other stay distinct: deleting one leaves the others."""
        keys = [b"k" * length for length in range(1, longest_key_bytes(storage) + 1)]
        rows = {key: b"%d" % len(key) for key in keys}
        fill(storage, {"kv": rows})
        _check(storage, rows, keys, scans=0)
        with storage.write() as txn:
            txn.delete_many("kv", keys[::2])
            txn.commit()
        _check(storage, {key: rows[key] for key in keys[1::2]}, keys, scans=0)

    def test_keys_that_begin_alike_are_in_order(self, storage: Storage) -> None:
        """Thousands of keys with the same first 500 bytes stay sorted through random puts and deletes."""
        choice = seeded(0)
        longest = longest_key_bytes(storage)
        stems = [b"s" * length for length in (SHARED_BYTES, *range(SHARED_BYTES + 6, longest - 4, 241), longest - 4)]
        keys = [b"r", b"t", b"s" * (SHARED_BYTES - 1)]
        for _ in range(SHARING_KEYS):
            ending = bytes(choice.choices(b"\0rst\xff", k=choice.randrange(9)))
            stem_count = choice.choice((2, len(stems)))  # half of the keys crowd on the two shortest stems
            stem = choice.choice(stems[:stem_count])
            keys.append((stem + ending)[:longest])

        rows = {key: b"%d" % number for number, key in enumerate(keys)}
        fill(storage, {"kv": rows, "meta": dict.fromkeys(keys[:100], b"of another table")})
        _check(storage, rows, keys, scans=SCANS)
        with storage.write() as txn:
            for key in choice.sample(keys, 200):
                assert txn.delete("kv", key) is (rows.pop(key, None) is not None), (
                    "delete must return whether the row existed"
                )
            for key in choice.sample(keys, 200):
                rows[key] = b"again"
                txn.put("kv", key, b"again")
            _check_in(txn, rows, keys, scans=SCANS // 4)
            txn.delete_many("kv", rows)
            txn.commit()

        _check(storage, {}, keys, scans=SCANS)
        assert contents(storage).keys() == {"meta"}, "the same keys in another table must stay"


def _check(storage: Storage, rows: dict[bytes, bytes], asked: list[bytes], *, scans: int) -> None:
    with storage.read() as txn:
        _check_in(txn, rows, asked, scans=scans)


def _check_in(txn: ReadTransaction, rows: dict[bytes, bytes], asked: list[bytes], *, scans: int) -> None:
    """Check that gets of the keys `asked`, and `scans` random range scans, agree with `rows` in the table `kv`.

    Results are compared outside the assertions, which would otherwise print megabytes.
    """
    wrong = [len(key) for key in asked if txn.get("kv", key) != rows.get(key)]
    assert not wrong, f"get must return each key's own row, or None; it does not for keys of {wrong[:5]} bytes"
    is_right = txn.get_many("kv", asked) == rows
    assert is_right, "get_many must return the same as get for each long key"
    ordered = sorted(rows.items())
    choice = seeded(1)
    is_right = [*txn.scan("kv")] == ordered
    assert is_right, "a scan must return whole keys in byte order, however many first bytes they share"
    keys = [key for key, _row in ordered]
    for _ in range(scans):
        start, end = sorted(key + choice.choice((b"", b"\0", b"\xff" * 600)) for key in choice.sample(asked, 2))
        wanted = ordered[bisect_left(keys, start) : bisect_left(keys, end)]
        is_right = (
            [*txn.scan("kv", start, end, limit=50)] == wanted[:50]
            and [*txn.scan("kv", start, end, reverse=True, limit=50)] == wanted[::-1][:50]
            and txn.scan_keys("kv", start, end, 50) == [key for key, _row in wanted[:50]]
        )
        assert is_right, f"scans must keep to bounds of {len(start)} and {len(end)} bytes, in both directions"
