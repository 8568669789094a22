"""Streams have an exact length and reproduce the state, and damaged ones are refused."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from random import Random

import pytest
import xxhash
from hypothesis import given
from hypothesis import strategies as st

from raftkv_core import commands, limits
from raftkv_core.commands.principal import encode_principal, principal_head
from raftkv_core.errors import StorageDamaged, StreamInvalid
from raftkv_server.fsm.size_limits import LONG_KEYS
from raftkv_server.fsm.snapshots.snapshot import END, HEAD, ROW, TABLES, SnapshotSource, install, read_header
from raftkv_server.fsm.storage.meta import Meta
from tests.server.fsm.checks import Pending, check_numbers, check_reads, dump, logical, same_outcome
from tests.server.fsm.harness import CLUSTER, HISTORY, Node, Storages, genesis, position, small_bounds
from tests.server.fsm.strategies import KEYS, Sender, actions, examples, long_lists, small_model, small_settings


def forged(body: bytes) -> bytes:
    """Return a stream with any content and a valid checksum."""
    return body + END.pack(255, xxhash.xxh3_64_intdigest(body))


def rows_of(stream: bytes) -> list[bytes]:
    """The rows of a stream, framing included."""
    at, rows = HEAD.size, []
    while stream[at] != 255:
        _table, key_length, row_length = ROW.unpack_from(stream, at)
        end = at + ROW.size + key_length + row_length
        rows.append(stream[at:end])
        at = end
    return rows


def receive(storages: Storages, stream: bytes, piece: int = 1 << 16) -> Meta:
    """Verify a stream by restoring it next to an empty store, then discard it."""
    restore = storages.scratch().begin_restore()
    try:
        return install((stream[at : at + piece] for at in range(0, len(stream), piece)), restore)
    finally:
        restore.discard()


@pytest.fixture
def sample(storages: Storages) -> Iterator[bytes]:
    """A small stream with rows of every kind: members, idempotency keys, attributes, deletions, txns."""
    with Node(storages) as node:
        node.begin({"history_revisions": 6})
        node.do(commands.report("n1", [1], low_space=False), commands.report("n2", [1], low_space=True))
        for number in range(4):
            node.do(commands.put(b"a%d" % number, b"value", idempotency_key=b"i%d" % number))
        node.do(commands.put(b"b", b"text", attributes={"content-type": "text/plain"}))
        node.do(commands.delete(b"a0"), commands.put(b"a0", b"again"), commands.delete(b"a1"))
        twice = [commands.op_put(b"t", b"1"), commands.op_put(b"t", b"2"), commands.op_delete(b"b")]
        node.do(commands.txn([], twice))
        node.machine.set_engine_state(b"engine", position(node.next_index))
        node.do(commands.tick(1, 1_000))
        yield node.stream()


@given(small_settings, long_lists(actions, 30), long_lists(actions, 30), st.booleans(), st.integers(0, 3))
@examples(60)
def test_installed_snapshot_matches_its_source(
    storages: Storages, first: dict[str, int], before: list, after: list, trimmed: bool, seed: int
) -> None:
    """Reads, changes, digests and remembered keys match the source, also after further commands."""
    random = Random(seed)
    sender = Sender(small_model())
    model = sender.model
    with small_bounds(), Node(storages) as source, Node(storages) as copy:
        opening = genesis(first)
        source.do(opening)
        model.execute(opening, 1)
        for action in before:
            command = sender.encode(action, 1)
            same_outcome(source.do(command.data)[0], model.execute(command.data, 1, valid=command.valid))
        if trimmed:
            source.commit()
        copy.install(source.stream(), piece=1 + 40 * seed)
        assert logical(Pending(copy.machine)) == logical(Pending(source.machine))
        assert copy.machine.applied == copy.machine.visible == copy.machine.durable == source.machine.applied
        check_reads(Pending(copy.machine), model, KEYS, random)
        for action in after:
            command = sender.encode(action, 1)
            expected = model.execute(command.data, 1, valid=command.valid)
            outcomes = [node.do(command.data)[0] for node in (source, copy)]
            assert outcomes[0] == outcomes[1]
            same_outcome(outcomes[0], expected)
            assert copy.machine.digest == source.machine.digest
            assert copy.machine.digest_local == source.machine.digest_local
        check_numbers(Pending(copy.machine), model)
        check_reads(Pending(copy.machine), model, KEYS, random)
        assert copy.stream() == source.stream()


@pytest.mark.parametrize("piece", [1, 150, 1 << 16])
def test_tombstones_are_rebuilt_from_chunks_of_any_size(begun: Node, storages: Storages, piece: int) -> None:
    """A key has a tombstone only if its last change is a delete, so older revisions list each key once."""
    for key in (b"again", b"deleted", b"deleted twice"):
        begun.do(commands.put(key, b"1"), commands.delete(key))
    begun.do(commands.put(b"again", b"2"), commands.put(b"deleted twice", b"2"), commands.put(b"never", b"2"))
    begun.do(commands.delete(b"deleted twice"))
    with Node(storages) as copy:
        copy.install(begun.stream(), piece=piece)
        installed = dump(Pending(copy.machine))
        assert installed == dump(Pending(begun.machine))
        assert len(installed["tombstones"]) == 2


def test_tombstone_is_rebuilt_if_the_history_begins_with_the_delete(begun: Node, storages: Storages) -> None:
    """The key's put is compacted, so only the tombstone leads to its value at the oldest revision."""
    begun.do(commands.put(b"a", b"1"), commands.delete(b"a"), commands.compact(1))
    with Node(storages) as copy:
        copy.install(begun.stream())
        assert len(dump(Pending(copy.machine))["tombstones"]) == 1


@pytest.mark.parametrize("has_long_keys", [False, True])
def test_snapshot_with_the_longest_keys_can_be_installed(
    begun: Node, storages: Storages, has_long_keys: bool
) -> None:
    """A key, an idempotency key and a user name of the maximum length do not make a store's backups unusable."""
    if has_long_keys:
        begun.do(commands.raise_limits(LONG_KEYS))
    user = "u" * 64
    begun.do(commands.name_add(user, write=["*"]))
    key = b"k" * (limits.LONG_KEY_BYTES_MAX if has_long_keys else limits.KEY_BYTES_MAX)
    command = commands.put(key, b"1", idempotency_key=b"i" * limits.IDEMPOTENCY_KEY_BYTES_MAX)
    (outcome,) = begun.do(principal_head(encode_principal(user, 1)) + command)
    assert outcome.status == commands.Status.OK
    with Node(storages) as copy:
        copy.install(begun.stream())
        assert copy.stream() == begun.stream()


def test_store_with_an_undecodable_history_record_gives_no_snapshot(begun: Node) -> None:
    """The backup fails when it is taken, not when it is needed."""
    begun.do(commands.put(b"a", b"1"), commands.put(b"b", b"2"), commands.put(b"c", b"3"))
    begun.commit()
    with begun.storage.write() as txn:
        _first, (key, row), _last = txn.scan("changes")
        txn.delete("changes", key)
        txn.put("changes", key + b"\0", row)
        txn.commit()
    with begun.storage.read() as txn, pytest.raises(StorageDamaged, match="history record cannot be decoded"):
        list(SnapshotSource(txn).chunks())


def test_snapshot_header_identifies_cluster_and_position(storages: Storages, sample: bytes) -> None:
    """The first bytes give the cluster, history, position, revisions and length."""
    header = read_header(sample[: HEAD.size])
    assert (header.cluster_id, header.history_id) == (CLUSTER, HISTORY)
    assert header.length_bytes == len(sample)
    assert header.revision > header.compacted > 0
    assert receive(storages, sample).state.position == header.position


def test_empty_store_can_be_snapshotted(storages: Storages) -> None:
    """A store before its genesis can be streamed too, and stays without a history."""
    with Node(storages) as empty, Node(storages) as copy:
        stream = empty.stream()
        assert read_header(stream).history_id == b""
        copy.install(stream)
        assert copy.machine.history_id == b""
        copy.begin()


def test_snapshot_ignores_concurrent_commits(begun: Node, storages: Storages) -> None:
    """Commits made while a stream is taken change nothing in it, its length included."""
    for number in range(20):
        begun.do(commands.put(b"%d" % number, b"x" * number))
    begun.commit()
    with begun.storage.read() as txn:
        source = SnapshotSource(txn)
        before = b"".join(source.chunks())
        begun.do(commands.delete(b"", b""), commands.settings({"history_revisions": 0}))
        begun.commit()
        assert b"".join(source.chunks()) == before
        assert len(before) == source.length_bytes
        assert source.label == read_header(before).position


def test_large_rows_are_split_into_chunks(begun: Node, storages: Storages) -> None:
    """Rows larger than a piece, and more of them than one storage transaction takes, arrive whole."""
    for number in range(12):
        begun.do(commands.put(b"big%d" % (number % 6), bytes([number]) * (1 << 20)))
    stream = begun.stream()
    steps: list[tuple[int, int]] = []
    storage = storages.new()
    restore = storage.begin_restore()
    install((stream[at : at + 300_000] for at in range(0, len(stream), 300_000)), restore, lambda *s: steps.append(s))
    restore.activate()
    with storage.read() as txn, begun.storage.read() as original:
        assert dump(txn) == dump(original)
    storage.close()
    assert steps[-1] == (len(stream), len(stream))
    assert steps == sorted(steps)


def test_any_flipped_bit_invalidates_the_snapshot(storages: Storages, sample: bytes) -> None:
    """Any single flipped bit makes the stream invalid, and raises no other exception."""
    random = Random(1)
    for at in range(0, len(sample), 1 if storages.kind == "memory" else 23):
        damaged = bytearray(sample)
        damaged[at] ^= 1 << random.randrange(8)
        with pytest.raises(StreamInvalid):
            receive(storages, bytes(damaged))


def test_truncated_or_extended_snapshot_is_rejected(storages: Storages, sample: bytes) -> None:
    """A stream that ends early or late is refused, and so is one that lacks a byte in the middle."""
    for at in range(0, len(sample), 1 if storages.kind == "memory" else 23):
        with pytest.raises(StreamInvalid):
            receive(storages, sample[:at])
        with pytest.raises(StreamInvalid):
            receive(storages, sample[:at] + sample[at + 1 :])
        with pytest.raises(StreamInvalid):
            receive(storages, sample[:at] + b"\x00" + sample[at:])
    with pytest.raises(StreamInvalid):
        receive(storages, sample + b"\x00")
    with pytest.raises(StreamInvalid):
        receive(storages, sample + b"\x00", piece=len(sample))


def test_swapped_rows_are_rejected_despite_a_valid_checksum(storages: Storages, sample: bytes) -> None:
    """Two adjacent rows in the wrong order are refused, even with a valid checksum."""
    rows = rows_of(sample)
    assert forged(sample[: HEAD.size] + b"".join(rows)) == sample
    for at in range(len(rows) - 1):
        swapped = [*rows[:at], rows[at + 1], rows[at], *rows[at + 2 :]]
        with pytest.raises(StreamInvalid):
            receive(storages, forged(sample[: HEAD.size] + b"".join(swapped)))


def with_length(header: bytes, rows: list[bytes]) -> bytes:
    """Join header and rows, with the header's length corrected for these rows."""
    body = b"".join(rows)
    return HEAD.pack(*HEAD.unpack(header)[:-1], HEAD.size + len(body) + END.size) + body


def test_missing_row_is_detected_despite_a_valid_checksum(storages: Storages, sample: bytes) -> None:
    """The stream is shorter than the length from the sender's counters."""
    rows = rows_of(sample)
    for at in range(len(rows)):
        with pytest.raises(StreamInvalid):
            receive(storages, forged(sample[: HEAD.size] + b"".join([*rows[:at], *rows[at + 1 :]])))


def test_duplicate_row_is_rejected_despite_valid_checksum_and_length(storages: Storages, sample: bytes) -> None:
    """A duplicate row is refused, whatever the header says."""
    rows = rows_of(sample)
    assert forged(with_length(sample[: HEAD.size], rows)) == sample
    for at in range(len(rows)):
        with pytest.raises(StreamInvalid):
            receive(storages, forged(with_length(sample[: HEAD.size], [*rows[: at + 1], *rows[at:]])))


@pytest.mark.parametrize("table", ["members", "dedupe", "kv"])
def test_changed_row_is_detected_despite_valid_checksum_and_length(
    storages: Storages, sample: bytes, table: str
) -> None:
    """A value that was corrupt before the snapshot was taken is refused, because it does not match the digest."""
    rows = rows_of(sample)
    positions = [at for at, row in enumerate(rows) if row[0] == TABLES.index(table)]
    assert len(positions) > 1
    for at in positions:
        changed = rows[at][:-1] + bytes([rows[at][-1] ^ 1])
        with pytest.raises(StreamInvalid, match="do not match its digest"):
            receive(storages, forged(with_length(sample[: HEAD.size], [*rows[:at], changed, *rows[at + 1 :]])))


@pytest.mark.parametrize("length", [0, HEAD.size - 1, HEAD.size, -END.size, -1])
def test_truncated_snapshot_is_called_truncated(storages: Storages, sample: bytes, length: int) -> None:
    """The error tells an incomplete download from a corrupt one."""
    with pytest.raises(StreamInvalid, match="truncated after"):
        receive(storages, sample[:length])


@pytest.mark.parametrize("field", range(3, 10))
def test_header_that_does_not_match_the_data_is_rejected(storages: Storages, sample: bytes, field: int) -> None:
    """The header's cluster, history, index, term, revision, compacted revision and length must match the data."""
    fields = list(HEAD.unpack_from(sample))
    fields[field] = b"another-id-16-by" if isinstance(fields[field], bytes) else fields[field] + 1
    with pytest.raises(StreamInvalid):
        receive(storages, forged(HEAD.pack(*fields) + sample[HEAD.size : -END.size]))


@pytest.mark.parametrize(("format_version", "flags"), [(2, 0), (0, 0), (1, 1)])
def test_unknown_snapshot_format_is_rejected_with_upgrade_advice(
    storages: Storages, sample: bytes, format_version: int, flags: int
) -> None:
    """A stream of a newer release is refused with the advice to upgrade."""
    newer = sample[:8] + bytes([0, format_version, 0, flags]) + sample[12 : -END.size]
    with pytest.raises(StreamInvalid, match="upgrade"):
        receive(storages, forged(newer))


def test_foreign_file_is_rejected_as_a_snapshot(storages: Storages) -> None:
    """Any other file is recognised by its first bytes."""
    with pytest.raises(StreamInvalid, match="not a RaftKV snapshot"):
        receive(storages, b"SQLite format 3\x00" + bytes(200))


@given(st.data())
@examples(300)
def test_corrupt_rows_with_valid_checksums_raise_only_the_documented_error(
    storages: Storages, sample_once: bytes, data: st.DataObject
) -> None:
    """Damaged rows with a valid checksum are either refused as invalid or harmless."""
    rows = rows_of(sample_once)
    for _ in range(data.draw(st.integers(1, 3))):
        at = data.draw(st.integers(0, len(rows) - 1))
        row = rows[at]
        table, key_length, _row_length = ROW.unpack_from(row)
        key, value = row[ROW.size :][:key_length], row[ROW.size + key_length :]
        key = data.draw(st.sampled_from([key, b"k", b"k" * 511])) if data.draw(st.booleans()) else key
        cut = data.draw(st.integers(0, len(value)))
        value = value[:cut] + data.draw(st.binary(max_size=3)) + value[cut + data.draw(st.integers(0, 3)) :]
        rows[at] = ROW.pack(table, len(key), len(value)) + key + value
    with contextlib.suppress(StreamInvalid):
        receive(storages, forged(with_length(sample_once[: HEAD.size], rows)))


@pytest.fixture(scope="module")
def sample_once(storages: Storages) -> bytes:
    """Return the stream of `sample`, for tests that change a copy of it."""
    with Node(storages) as node:
        node.begin({"history_revisions": 2})
        node.do(commands.report("n1", [1], low_space=False))
        node.do(commands.put(b"a", b"value", idempotency_key=b"i", attributes={"t": "x"}))
        node.do(commands.put(b"a", b"other"), commands.delete(b"a"), commands.put(b"b", b""))
        return node.stream()
