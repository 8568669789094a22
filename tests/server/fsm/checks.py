"""Comparing the state machine, or a snapshot of its storage, with the model."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
import xxhash

from raftkv_core.commands import Outcome, Status
from raftkv_core.commands.row_encoding import decode_record, user_key
from raftkv_core.errors import Compacted, InvalidRequest
from raftkv_core.interfaces.storage import TABLES, ReadTransaction
from raftkv_server.fsm.quotas import read_quotas
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.history import read_history
from raftkv_server.fsm.storage.meta import STATE_KEY, USERS_KEY, encode_settings, read_meta
from raftkv_server.fsm.storage.recount import COUNTED_TABLES, Recount
from tests.server.fsm.model import Model

_MASK = (1 << 64) - 1
SIDE = ("dedupe", "members", "lease", "lease_keys")


class Pending(ReadTransaction):
    """The state machine's own view, writes that are not committed yet included."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine

    def get(self, table: str, key: bytes) -> bytes | None:
        self._machine.idempotency.flush_sequence_numbers()  # as every reader of these rows and their counters must
        self._machine.quotas.write_usage()
        if (table, key) == ("meta", STATE_KEY):
            return self._machine.state.encode()
        return self._machine.buffer.get(table, key)

    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        self._machine.idempotency.flush_sequence_numbers()
        self._machine.quotas.write_usage()
        rows = dict(self._machine.buffer.scan(table, start, end))
        assert list(rows) == sorted(rows)
        if table == "meta":
            rows = {key: self.get(table, key) or b"" for key in sorted({*rows, STATE_KEY}) if key >= start}
            rows = {key: row for key, row in rows.items() if end is None or key < end}
        return iter(sorted(rows.items(), reverse=reverse)[:limit])

    def close(self) -> None:
        pass


def dump(txn: ReadTransaction) -> dict[str, dict[bytes, bytes]]:
    """Return all rows as stored."""
    return {table: dict(txn.scan(table)) for table in TABLES}


def logical(txn: ReadTransaction) -> dict[str, Any]:
    """Return the meaningful rows: without positions, and without compacted history that is not trimmed yet."""
    tables: dict[str, Any] = dump(txn)
    meta = read_meta(txn)
    first = (meta.state.compacted + 1).to_bytes(8, "big")
    for table in ("changes", "next"):
        tables[table] = {key: row for key, row in tables[table].items() if key >= first}
    tables["tombstones"] = {key: row for key, row in tables["tombstones"].items() if row[2:] >= first}
    del tables["meta"][STATE_KEY]
    state = meta.state.copy()
    state.index = state.term = 0
    state.sealed_index = int(bool(state.sealed_index))  # a position, too: how commands were grouped decides it
    tables["state"] = state
    return tables


def row_hash(key: bytes, row: bytes) -> int:
    return xxhash.xxh3_64_intdigest(len(key).to_bytes(2, "big") + key + row)


def side_rows(txn: ReadTransaction) -> list[tuple[bytes, bytes]]:
    return [*(row for table in SIDE for row in txn.scan(table)), *txn.scan("meta", b"time")]


def digests_from_rows(txn: ReadTransaction) -> tuple[int, int]:
    """Compute both digests from the rows and the state's plain numbers alone."""
    meta = read_meta(txn)
    kv = sum(row_hash(key[1:], row) for key, row in txn.scan("kv"))
    tail = (
        encode_settings(meta.settings)
        + meta.state.revision.to_bytes(8, "big")
        + meta.state.compacted.to_bytes(8, "big")
    )
    local = sum(row_hash(key, row) for key, row in side_rows(txn))
    if users := txn.get("meta", USERS_KEY):
        local += row_hash(USERS_KEY, users)
    clock = xxhash.xxh3_64_intdigest(meta.state.clock_ms.to_bytes(8, "big"))
    return (kv + xxhash.xxh3_64_intdigest(tail)) & _MASK, (local + clock) & _MASK


def same_outcome(actual: Outcome, expected: Outcome) -> None:
    """Check that the outcomes are equal, except for the text of a refusal."""
    if expected.status != Status.OK:
        assert isinstance(actual.payload, str)
        assert actual.payload
        actual = actual._replace(payload=None)
    assert actual == expected, (actual, expected)


def check_numbers(txn: ReadTransaction, model: Model) -> None:
    """Check revision, compacted revision, counters, digests, settings, and the length of a stream."""
    meta = read_meta(txn)
    state = meta.state
    assert (state.revision, state.compacted) == (model.revision, model.compacted)
    assert (meta.identity.cluster_id, meta.identity.history_id) == (model.cluster_id, model.history_id)
    if model.history_id:
        assert meta.settings == model.settings
    assert meta.next_history_id == model.next_history_id
    assert bool(state.sealed_index) == bool(model.next_history_id)
    assert meta.identity.move == model.move
    assert state.clock_ms == model.clock_ms
    assert state.keys == len(model.live)
    assert state.live_bytes == sum(1 + len(key) + len(version.row()) for key, version in model.live.items())
    assert state.history_total == sum(event.history_bytes() for event in model.after(model.base_revision))
    assert state.dedupe_keys == len(model.dedupe)
    assert state.dedupe_bytes == model.dedupe_bytes()
    assert {key for key, _row in txn.scan("dedupe")} == set(model.dedupe)
    assert {(key[8:], int.from_bytes(key[:8], "big")) for key, _row in txn.scan("dedupe_expiry")} == {
        (key, remembered.expiry) for key, remembered in model.dedupe.items()
    }
    assert {key.decode() for key, _row in txn.scan("members")} == set(model.members)
    assert txn.get("meta", USERS_KEY) == model.users_row()
    assert state.leases == len(model.leases)
    assert {
        (int.from_bytes(key[8:], "big"), int.from_bytes(key[:8], "big")) for key, _row in txn.scan("lease_expiry")
    } == {(lease, known.expiry) for lease, known in model.leases.items()}
    assert [(int.from_bytes(key[:8], "big"), key[8:]) for key, _row in txn.scan("lease_keys")] == sorted(
        (version.lease, key) for key, version in model.live.items() if version.lease
    )
    assert [int.from_bytes(key[4:], "big") for key, _row in txn.scan("meta", b"time", b"timf")] == sorted(model.times)
    assert read_quotas(txn) == model.quota_list()
    aux = side_rows(txn)
    assert state.aux_rows == len(aux)
    assert state.aux_bytes == sum(7 + len(key) + len(row) for key, row in aux)
    assert (meta.digest, meta.digest_local) == digests_from_rows(txn)
    source = SnapshotSource(txn)
    assert source.length_bytes == sum(map(len, source.chunks()))


def check_invariants(txn: ReadTransaction) -> None:
    """Check what holds without a model: counters and digests fit the rows, and keys and leases name each other."""
    recount = Recount()
    for table in COUNTED_TABLES:
        recount.add(table, [*txn.scan(table)])
    assert not [*recount.differences(read_meta(txn).state)]
    leased = {(decode_record(row).lease, user_key(key)) for key, row in txn.scan("kv") if decode_record(row).lease}
    assert {(int.from_bytes(key[:8], "big"), key[8:]) for key, _row in txn.scan("lease_keys")} == leased
    assert {lease for lease, _key in leased} <= {int.from_bytes(key, "big") for key, _row in txn.scan("lease")}


def check_newest(txn: ReadTransaction, model: Model) -> None:
    rows, more, count = reads.range_rows(txn, b"", None, limit=1_000, count=True)
    assert rows == [(key, model.live[key].record()) for key in sorted(model.live)]
    assert (more, count) == (False, len(model.live))


def check_reads(txn: ReadTransaction, model: Model, keys: list[bytes], random: Random) -> None:
    """Check every key and range at every kept revision, and every way to page through the changes."""
    check_newest(txn, model)
    kept = range(model.compacted, model.revision + 1)
    for revision in kept:
        state = model.at(revision)
        for key in keys:
            version = state.get(key)
            assert reads.get(txn, key, revision) == (version.record() if version else None), (key, revision)
        _check_range(txn, state, revision, keys, random)
    state = model.live
    for key in keys:
        version = state.get(key)
        assert reads.get(txn, key) == (version.record() if version else None)
        assert read_history(txn, key, None, 1_000) == (model.history(key), False, model.compacted)
    _check_range(txn, state, None, keys, random)
    for revision in {model.compacted - 1, 0} if model.compacted else ():
        with pytest.raises(Compacted):
            reads.get(txn, b"a", revision)
        with pytest.raises(Compacted):
            reads.range_rows(txn, b"", None, revision=revision)
        with pytest.raises(Compacted):
            reads.changes(txn, revision)
    with pytest.raises(InvalidRequest) as raised:
        reads.get(txn, b"a", model.revision + 1)
    assert raised.value.code == "future_revision"
    with pytest.raises(InvalidRequest):
        reads.range_rows(txn, b"", None, revision=model.revision + 1)
    check_changes(txn, model, keys, random)


def _check_range(
    txn: ReadTransaction, state: dict[bytes, Any], revision: int | None, keys: list[bytes], random: Random
) -> None:
    bounds = [b"", *keys]
    start, end = random.choice(bounds), random.choice([None, *bounds])
    limit = random.choice([0, 1, 2, 3, 100])
    reverse, keys_only, count = (random.random() < 0.5 for _ in range(3))
    found = sorted((k for k in state if k >= start and (end is None or k < end)), reverse=reverse)
    rows, more, total = reads.range_rows(
        txn, start, end, revision=revision, limit=limit, keys_only=keys_only, count=count, reverse=reverse
    )
    records = [(key, state[key].record()) for key in found[:limit]]
    if keys_only:
        records = [(key, record._replace(value=b"")) for key, record in records]
    assert rows == records
    columns, _more, _total = reads.range_rows(
        txn, start, end, revision=revision, limit=limit, keys_only=keys_only, reverse=reverse, columns=True
    )
    without_attributes = [(key, record._replace(attributes=None)) for key, record in records]
    assert [*columns] == (without_attributes if keys_only else records)
    assert more == (len(found) > limit)
    assert total == (len(found) if count else None)


def check_changes(txn: ReadTransaction, model: Model, keys: list[bytes], random: Random) -> None:
    """Check the whole history above C in one page, and in pages of any size, over any key range."""
    page = reads.changes(txn, model.compacted, limit=1_000_000)
    assert page.changes == [event.change() for event in model.after(model.compacted)]
    assert page.revision == model.revision
    future = reads.changes(txn, model.revision + 7)
    assert (future.changes, future.revision) == ([], model.revision + 7)
    for limit in (1, 2, 5):
        start, end = random.choice([b"", *keys]), random.choice([None, *keys])
        after = random.randint(model.compacted, model.revision)
        expected = [e.change() for e in model.after(after) if e.key >= start and (end is None or e.key < end)]
        found = []
        while True:
            page = reads.changes(txn, after, start, end, limit)
            assert all(after < change.revision <= page.revision for change in page.changes)
            found += page.changes
            # Whole revisions: one more begins only while fewer than `limit` changes were found.
            assert len([change for change in page.changes if change.revision < page.revision]) < limit
            if page.revision == model.revision:
                break
            assert page.revision > after
            after = page.revision
        assert found == expected
