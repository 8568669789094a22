"""Bits of keys flip in LMDB's file: each request returns what a model does, or raises StorageDamaged."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from raftkv_core import commands as c
from raftkv_core.commands import Operator, Target, decode_record
from raftkv_core.commands.row_encoding import CHECKSUM_MARK, table_key
from raftkv_core.errors import MachineFault, StorageDamaged
from raftkv_server.fsm.leases import lease_key
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.checksums import CheckedStorage
from raftkv_server.fsm.storage.prefix_usage import read_usage
from tests.server.fsm.harness import Node, Storages

KEYS = [
    b"%s/%02d" % (folder, number) for folder, size in ((b"a", 4), (b"k", 72), (b"z", 4)) for number in range(size)
]
"""The folder `k` has enough keys to be counted from page headers."""
DELETED = KEYS[10::20]
LEASES = [0x1111_1111_1111_1100 + number for number in range(6)]
RANGES = [(b"", None), (b"a/", b"a0"), (b"k/", b"k0"), (b"k/2", b"k/3"), (b"k/31", b"k/49"), (b"z/", b"z0")]
RANGES += [(b"k/35", b"k/36"), (b"m/", b"m0")]
"""The last two ranges have one key and none."""
SMALL_BYTES = 100
LARGE_BYTES = 9_000
"""A keys-only list does not read values of this size."""
PAGE_KEYS = 7

Model = dict[bytes, bytes]
Request = tuple[Callable[[], Any], Any]
"""A request, and its correct result."""


class Store:
    """A store with several leaves, tombstones and leases, and the model of its keys now and before the deletes."""

    def __init__(self, node: Node, folder: Path, value_bytes: int) -> None:
        self._node = node
        self.reported: list[StorageDamaged] = []
        node.storage.on_damage = self.reported.append
        self.old_model = {key: key[::-1].ljust(value_bytes, b".") for key in KEYS}
        self.model = {key: value for key, value in self.old_model.items() if key not in DELETED}

        node.begin()
        node.commit()
        node.do(c.format_10(), *(c.lease_grant(lease, 60_000) for lease in LEASES))
        node.do(*(c.put(key, value) for key, value in self.old_model.items()))
        self.old_revision = node.machine.revision
        node.do(*map(c.delete, DELETED))
        node.commit()
        (self._file,) = folder.rglob("data.mdb")
        self._content = self._file.read_bytes()

    def offsets_of(self, data: bytes) -> list[int]:
        """Return where the file has `data`. For a key, that includes its copies in branch pages."""
        return [found.start() for found in re.finditer(re.escape(data), self._content)]

    def offset_of_row(self, key: bytes) -> int:
        """Return where a key's row begins in its leaf. A page split may leave stale copies behind it."""
        return self.offsets_of(table_key(key) + bytes([CHECKSUM_MARK]))[0]

    @contextmanager
    def flipped(self, offset: int, bits: int) -> Iterator[None]:
        with self._file.open("r+b") as file:
            intact = self._content[offset]
            os.pwrite(file.fileno(), bytes([intact ^ bits]), offset)
            yield
            os.pwrite(file.fileno(), bytes([intact]), offset)

    def count_failures(self, requests: list[Request], flip: object) -> int:
        """Check that each request returns its correct result, or fails and reports the corruption."""
        failures = 0
        for request, expected in requests:
            self.reported.clear()
            try:
                assert request() == expected, (flip, request)
            except (StorageDamaged, MachineFault):
                assert self.reported, (flip, request)
                failures += 1
        return failures

    # ---------------------------------------------------------------- requests

    def gets(self) -> list[Request]:
        newest = [(partial(self.get, key), self.model.get(key)) for key in (*KEYS, b"k/", b"k/305", b"zz")]
        return newest + [(partial(self.get, key, self.old_revision), self.old_model[key]) for key in DELETED]

    def lists(self, *, keys_only: bool) -> list[Request]:
        requests: list[Request] = []
        for (start, end), reverse in product(RANGES, (False, True)):
            rows = sorted(within(self.model, start, end).items(), reverse=reverse)
            expected = [(key, b"" if keys_only else value) for key, value in rows]
            requests.append((partial(self.list, start, end, reverse=reverse, keys_only=keys_only), expected))
        return requests

    def counts(self) -> list[Request]:
        return [(partial(self.count, *bounds), len(within(self.model, *bounds))) for bounds in RANGES]

    def exports(self) -> list[Request]:
        return [(self.export, [*self.old_model.items()])]

    def conditional_writes(self, key: bytes) -> list[Request]:
        exists = key in self.model
        is_absent = c.compare(key, Target.MOD, Operator.EQUAL, 0)
        folder = key[:2], key[:1] + b"0"
        keys_in_folder = len(within(self.model, *folder))
        is_folder_empty = c.compare(folder[0], Target.VERSION, Operator.EQUAL, 0, end=folder[1])
        return [
            (lambda: self.write(c.txn([is_absent], [c.op_put(key, b"new")]))[0], not exists),
            (lambda: self.write(c.txn([is_absent], [c.op_delete(b"other")]))[0], not exists),
            (lambda: self.write(c.txn([is_absent, is_folder_empty], [c.op_put(key, b"new")]))[0], False),
            (lambda: self.write(c.txn([], [c.op_txn([is_absent], [])]))[1][0][0], not exists),
            (lambda: self.write(c.delete(key))[0], int(exists)),
            (lambda: self.write(c.delete(*folder))[0], keys_in_folder),
            (partial(self.swap, key), self.model.get(key)),
        ]

    def get(self, key: bytes, revision: int | None = None) -> bytes | None:
        with self._node.storage.read() as txn:
            record = reads.get(txn, key, revision)
        return None if record is None else record.value

    def list(self, start: bytes, end: bytes | None, limit: int = 1_000, **options: Any) -> list[tuple[bytes, bytes]]:
        with self._node.storage.read() as txn:
            page, _has_more, _count = reads.range_rows(txn, start, end, limit=limit, **options)
        return [(key, record.value) for key, record in page]

    def count(self, start: bytes, end: bytes | None) -> int | None:
        with self._node.storage.read() as txn:
            return reads.range_rows(txn, start, end, limit=0, keys_only=True, count=True)[2]

    def export(self) -> list[tuple[bytes, bytes]]:
        """Read all keys at the revision before the deletes, page by page."""
        rows = page = self.list(b"", None, PAGE_KEYS, revision=self.old_revision)
        while page:
            page = self.list(page[-1][0] + b"\0", None, PAGE_KEYS, revision=self.old_revision)
            rows = rows + page
        return rows

    def usage(self, prefix: bytes) -> object:
        with self._node.storage.read() as txn:
            return read_usage(txn, prefix, None)

    def leases(self, first: int) -> list[int]:
        with self._node.storage.read() as txn:
            return [lease.lease for lease in reads.leases(txn, first, 100, keys=False)]

    def swap(self, key: bytes) -> bytes | None:
        previous = self.write(c.put(key, b"new", want_previous=True))
        return None if previous is None else decode_record(previous).value

    def write(self, command: bytes) -> Any:
        """Apply a command in a state machine that commits nothing, and return its result."""
        with closing(StateMachine(self._node.storage)) as machine:
            (applied,) = machine.apply(machine.applied.index, [self._node.entry([command])])
        return applied.outcomes[0].payload


def within(model: Model, start: bytes, end: bytes | None) -> Model:
    return {key: value for key, value in model.items() if start <= key and (end is None or key < end)}


@pytest.fixture
def store(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Store]:
    storages = Storages("lmdb", tmp_path)
    with Node(storages, CheckedStorage(storages.new())) as node:
        yield Store(node, tmp_path, getattr(request, "param", SMALL_BYTES))


def flips_of(store: Store, key: bytes, masks: list[int]) -> Iterator[tuple[int, int]]:
    """Yield the offset and the bits of each flip, for all bytes of all copies of a stored key."""
    for offset, at, bits in product(store.offsets_of(key), range(len(key)), masks):
        yield offset + at, bits


def check_flips(
    store: Store, keys: list[bytes], masks: list[int], requests: list[Request], *, with_writes: bool = False
) -> None:
    """Check the requests after each flip in each key, and `with_writes` also conditional writes of that key."""
    failures = 0
    for key in keys:
        all_requests = requests + (store.conditional_writes(key) if with_writes else [])
        assert store.count_failures(all_requests, "none") == 0
        for flip in flips_of(store, table_key(key), masks):
            with store.flipped(*flip):
                failures += store.count_failures(all_requests, (key, flip))
    assert failures


def all_reads(store: Store) -> list[Request]:
    lists = store.lists(keys_only=False) + store.lists(keys_only=True)
    return store.gets() + lists + store.counts() + store.exports()


@pytest.mark.long
@pytest.mark.parametrize("bit", range(8))
def test_no_flipped_bit_of_any_key_gives_a_wrong_result(store: Store, bit: int) -> None:
    """Gets, lists, counts, exports and conditional writes are right, or fail and report the corruption."""
    check_flips(store, KEYS, [1 << bit], all_reads(store), with_writes=True)


@pytest.mark.parametrize("key", [b"a/03", b"k/00", b"k/26", b"k/71"])
def test_flipped_bit_of_a_key_gives_no_wrong_result(store: Store, key: bytes) -> None:
    """This holds for a key that sorts too low or too high afterwards, or that keeps its place."""
    check_flips(store, [key], [0x02, 0x40], all_reads(store), with_writes=True)


def test_flipped_bit_in_a_branch_page_gives_no_wrong_result(store: Store) -> None:
    """No checksum covers the keys in a branch page, so their corruption shows only in the order of the rows."""
    key = next(key for key in store.model if len(store.offsets_of(table_key(key))) > 1)
    check_flips(store, [key], [0x01], all_reads(store), with_writes=True)


@pytest.mark.parametrize("keys", [KEYS[38:40], pytest.param(KEYS, marks=pytest.mark.long)], ids=["some", "all"])
def test_several_flipped_bits_give_no_wrong_get(store: Store, keys: list[bytes]) -> None:
    """A key with a completely different byte is not reported as missing, and neither is any other key."""
    check_flips(store, keys, [0x33, 0xFF], store.gets())


@pytest.mark.parametrize("store", [LARGE_BYTES], indirect=True)
@pytest.mark.parametrize("keys", [KEYS[38:39], pytest.param(KEYS, marks=pytest.mark.long)], ids=["some", "all"])
def test_flipped_bit_never_shortens_a_list_of_keys_with_large_values(store: Store, keys: list[bytes]) -> None:
    """A keys-only list cannot verify the checksums of large rows, but it has all rows, or fails."""
    lengths = [(lambda read=read: len(read()), len(rows)) for read, rows in store.lists(keys_only=True)]
    check_flips(store, keys, [0x02, 0x40], lengths + store.counts())


def test_flipped_bit_never_shortens_the_usage_of_a_prefix(store: Store) -> None:
    """The sums that `raftkv du` shows do not end at a key that now sorts outside of the prefix."""
    requests = [(partial(store.usage, b"k/"), store.usage(b"k/"))]
    with store.flipped(store.offset_of_row(b"k/27") + 1, 0x10):
        assert store.count_failures(requests, "key") == 1


def test_flipped_bit_of_a_lease_id_gives_no_wrong_result(store: Store) -> None:
    """A list of leases is complete or fails, and a keep-alive does not report that the lease is gone."""
    lease = LEASES[3]
    requests = [(partial(store.leases, first), LEASES[at:]) for at, first in enumerate(LEASES)]
    renew = partial(store.write, c.lease_keepalive([lease]))
    requests.append((renew, renew()))
    failures = 0
    for flip in flips_of(store, lease_key(lease), [0x01, 0x08]):
        with store.flipped(*flip):
            failures += store.count_failures(requests, flip)
    assert failures


def test_corrupt_value_fails_no_request_for_the_keys_beside_it(store: Store) -> None:
    """Such requests only report the corruption. Counts and keys-only lists work for the corrupt row too."""
    beside = [(partial(store.get, b"k/295"), None), (partial(store.list, b"k/295", b"k/3"), [])]
    with store.flipped(store.offset_of_row(b"k/29") + SMALL_BYTES, 0x01):
        assert store.count_failures([(partial(store.get, b"k/29"), None)], "value") == 1
        assert store.count_failures(store.lists(keys_only=True) + store.counts() + beside, "value") == 0
        assert store.reported
