"""Applies transactions of many plain puts, which are used to load data.

`bulk_put` stores exactly the same bytes as applying one put after another, but does most steps for all keys at once.
Only keys that already exist need individual steps. This halves the time to apply such a transaction, on every member
of the cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, repeat
from operator import add
from typing import Final

import xxhash

from raftkv_core.commands.row_encoding import (
    CHANGE_HEAD,
    CHANGE_KEY,
    CHANGE_OVERHEAD,
    CHANGE_PUT,
    HAS_ATTRIBUTES,
    HAS_PREIMAGE,
    KEY_LENGTH,
    KEY_PREFIX,
    NO_CHANGE,
    POINTER,
    RECORD_HEAD,
    ROW_OVERHEAD,
    row_hash,
)
from raftkv_core.limits import COMMAND_KEYS_MAX, COMMAND_REPLACED_BYTES_MAX, FORMAT
from raftkv_server.fsm.keys.put_fast_path import POINTER_BYTES, remove_tombstone
from raftkv_server.fsm.leases import Leases
from raftkv_server.fsm.quotas import Quotas
from raftkv_server.fsm.storage.buffer import ROW_COST_BYTES, Layer, WriteBuffer
from raftkv_server.fsm.storage.meta import DIGEST_MASK, State

__all__ = ["bulk_put"]

_SUB_REVISIONS: Final = [sub_revision.to_bytes(4, "big") for sub_revision in range(COMMAND_KEYS_MAX)]
"""Pre-encoded sub-revisions: the last four bytes of record headers and change keys."""


def bulk_put(  # noqa: PLR0917 - a single call for many keys
    keys: Sequence[bytes],
    values: Sequence[bytes],
    buffer: WriteBuffer,
    state: State,
    leases: Leases,
    quotas: Quotas,
    tag: bytes,
) -> bool:
    """Fast path: execute all puts of a transaction at once, in the next revision, which the caller then advances to.

    Returns False without doing anything if the puts need the general path. Raises CommandRefused for a quota.
    `tag` is the encoded attribute that names the sending user in each record, or b"".
    """
    count = len(keys)
    # The general path refuses transactions with too many keys or bytes, and orders several puts to the same key.
    if count > COMMAND_KEYS_MAX:
        return False
    has_duplicate_keys = len(set(keys)) < count
    if has_duplicate_keys:
        return False

    table_keys = [KEY_PREFIX + key for key in keys]
    replaced = buffer.get_many("kv", table_keys)
    replaced_bytes = sum(map(len, replaced.values()))
    if replaced_bytes > COMMAND_REPLACED_BYTES_MAX:
        return False

    if quotas.prefixes:
        # Quotas are checked first, because the writes below cannot be undone.
        _charge_quotas(quotas, keys, map(replaced.get, table_keys), values)

    layer = buffer.layer_for(table_keys)
    record_flags = 0
    if tag:
        record_flags = HAS_ATTRIBUTES
        values = [tag + value for value in values]

    # The batch starts out as if every key were new, and is corrected only if some may exist or have been deleted.
    batch = _Batch(keys, table_keys, state.revision + 1, record_flags)
    may_have_earlier_versions = bool(replaced) or not buffer.is_empty("tombstones")
    if may_have_earlier_versions:
        batch.link_earlier_versions(replaced, buffer, layer, state, leases)
    added_bytes = batch.write(values, layer, state)

    replaced_key_bytes = sum(map(len, replaced))
    state.live_bytes += added_bytes - replaced_key_bytes - replaced_bytes
    state.keys += count - len(replaced)
    return True


class _Batch:
    """The parts of the records and history rows of many puts, in lists that are indexed by sub-revision.

    At first, the lists describe every key as new.
    """

    def __init__(self, keys: Sequence[bytes], table_keys: list[bytes], revision: int, record_flags: int) -> None:
        count = len(keys)
        self._keys = keys
        self._table_keys = table_keys
        self._revision = revision
        self._record_flags = record_flags
        self._sub_revisions = _SUB_REVISIONS[:count]
        self._record_heads = _heads_of_new_keys(record_flags, revision, self._sub_revisions)
        self._change_flags = [0] * count
        self._change_bodies = [*keys]
        self._previous_revisions, self._previous_subs = ([each] * count for each in NO_CHANGE)

    def link_earlier_versions(
        self, replaced: Mapping[bytes, bytes], buffer: WriteBuffer, layer: Layer, state: State, leases: Leases
    ) -> None:
        """Correct a batch of puts, prepared as if all keys were new, for the keys that exist or were deleted.

        `replaced` has the current records by storage key. A change is identified by its revision and its index in
        that revision (sub-revision). Each change points to its key's previous one, and table `next` points forward.
        """
        revision = self._revision
        for sub_revision, storage_key in enumerate(self._table_keys):
            old_record = replaced.get(storage_key)
            if old_record is None:
                old_revision, old_sub = remove_tombstone(buffer, storage_key, state.compacted)
            else:
                key = self._keys[sub_revision]
                _form, _flags, created, old_revision, version, lease, old_sub = RECORD_HEAD.unpack_from(old_record)
                self._record_heads[sub_revision] = RECORD_HEAD.pack(
                    FORMAT, self._record_flags, created, revision, version + 1, 0, sub_revision
                )
                # The history keeps the replaced record (the preimage), which leaves the store's hash and its lease.
                self._change_flags[sub_revision] = HAS_PREIMAGE
                self._change_bodies[sub_revision] = key + old_record
                state.kv_digest -= row_hash(key, old_record)
                if lease:
                    leases.detach(lease, key)

            self._previous_revisions[sub_revision] = old_revision
            self._previous_subs[sub_revision] = old_sub
            is_old_change_in_history = old_revision > state.compacted
            if is_old_change_in_history:
                forward_pointer = POINTER.pack(FORMAT, 0, revision, sub_revision)
                layer.tables["next"][CHANGE_KEY.pack(old_revision, old_sub)] = forward_pointer
                layer.pending_bytes += POINTER_BYTES

    def write(self, values: Sequence[bytes], layer: Layer, state: State) -> int:
        """Write all records and history rows to `layer`, and return the size of the records with their keys."""
        records = [*map(add, self._record_heads, values)]
        key_lengths = [*map(len, self._keys)]
        state.kv_digest = (state.kv_digest + _sum_of_hashes(self._keys, key_lengths, records)) & DIGEST_MASK

        fixed_bytes = CHANGE_OVERHEAD + CHANGE_HEAD.size
        change_sizes = [fixed_bytes + len(body) for body in self._change_bodies]
        history_totals = [*accumulate(change_sizes, initial=state.history_total)]
        change_heads = map(
            CHANGE_HEAD.pack,
            repeat(FORMAT),
            self._change_flags,
            repeat(CHANGE_PUT),
            key_lengths,
            self._previous_revisions,
            self._previous_subs,
            history_totals,
        )
        revision_prefix = CHANGE_KEY.pack(self._revision, 0)[:-4]
        change_keys = map(add, repeat(revision_prefix), self._sub_revisions)
        layer.tables["kv"].update(zip(self._table_keys, records, strict=True))
        layer.tables["changes"].update(zip(change_keys, map(add, change_heads, self._change_bodies), strict=True))

        records_bytes = sum(map(len, self._table_keys)) + sum(map(len, records))
        history_bytes = history_totals[-1] - history_totals[0]
        layer.pending_bytes += records_bytes + history_bytes + (2 * ROW_COST_BYTES - ROW_OVERHEAD) * len(records)
        state.history_total = history_totals[-1]
        return records_bytes


def _heads_of_new_keys(flags: int, revision: int, sub_revisions: Sequence[bytes]) -> list[bytes]:
    """Return the record headers of keys that `revision` creates. They differ only in their last four bytes."""
    head = RECORD_HEAD.pack(FORMAT, flags, revision, revision, 1, 0, 0)[:-4]
    return [head + sub_revision for sub_revision in sub_revisions]


def _sum_of_hashes(keys: Sequence[bytes], key_lengths: Sequence[int], rows: Sequence[bytes]) -> int:
    """Return the sum of `row_hash` for all rows, without a Python call for each."""
    prefixed_keys = map(add, map(KEY_LENGTH.pack, key_lengths), keys)
    return sum(map(xxhash.xxh3_64_intdigest, map(add, prefixed_keys, rows)))


def _charge_quotas(
    quotas: Quotas, keys: Sequence[bytes], old_rows: Iterable[bytes | None], values: Sequence[bytes]
) -> None:
    """Count the puts against their quotas. Raises CommandRefused if one is exceeded."""
    for key, old, value in zip(keys, old_rows, values, strict=True):
        quotas.add_pending_usage(key, old, value)
    quotas.commit_usage()
