"""Applies transactions of many plain puts, which are used to load data.

`bulk_put` stores exactly the same bytes as applying one put after another, but does most steps for all keys at once.
Only keys that already exist need individual steps. This halves the time to apply such a transaction, on every member
of the cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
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
from raftkv_server.fsm.storage.buffer import ROW_COST_BYTES, WriteBuffer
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
    """Execute the puts of a transaction.

    The caller advances the revision. Returns False without doing anything if a put may have to be refused, and raises
    CommandRefused for a quota. `tag` is the encoded writer attribute of the sending user, or b"".
    """
    count = len(keys)
    if count > COMMAND_KEYS_MAX or len(set(keys)) < count:
        return False

    tkeys = [KEY_PREFIX + key for key in keys]
    replaced = buffer.get_many("kv", tkeys)
    replaced_bytes = sum(map(len, replaced.values()))
    if replaced_bytes > COMMAND_REPLACED_BYTES_MAX:
        return False

    if quotas.prefixes:
        _charge_quotas(quotas, keys, map(replaced.get, tkeys), values)  # now, as the rows below cannot be undone

    layer = buffer.layer_for(tkeys)
    revision = state.revision + 1
    sub_revisions = _SUB_REVISIONS[:count]
    revision_prefix = CHANGE_KEY.pack(revision, 0)[:-4]
    record_flags = HAS_ATTRIBUTES if tag else 0
    if tag:
        values = [tag + value for value in values]

    # Assume that every key is new; then correct the entries of keys that exist, or that have a tombstone.
    heads = _heads_of_new_keys(record_flags, revision, sub_revisions)
    change_flags = [0] * count
    change_bodies = [*keys]
    previous_revisions, previous_subs = ([each] * count for each in NO_CHANGE)
    if replaced or not buffer.is_empty("tombstones"):
        for number, tkey in enumerate(tkeys):
            old = replaced.get(tkey)
            if old is None:
                mod, sub = remove_tombstone(buffer, tkey, state.compacted)
            else:
                _form, _flags, create, mod, version, lease, sub = RECORD_HEAD.unpack_from(old)
                heads[number] = RECORD_HEAD.pack(FORMAT, record_flags, create, revision, version + 1, 0, number)
                change_flags[number], change_bodies[number] = HAS_PREIMAGE, keys[number] + old
                state.kv_digest -= row_hash(keys[number], old)
                if lease:
                    leases.detach(lease, keys[number])

            previous_revisions[number] = mod
            previous_subs[number] = sub
            if mod > state.compacted:
                layer.tables["next"][CHANGE_KEY.pack(mod, sub)] = POINTER.pack(FORMAT, 0, revision, number)
                layer.pending_bytes += POINTER_BYTES

    # Build and write all records and history rows at once.
    rows = [*map(add, heads, values)]
    lengths = [*map(len, keys)]
    state.kv_digest = (state.kv_digest + _sum_of_hashes(keys, lengths, rows)) & DIGEST_MASK

    fixed_bytes = CHANGE_OVERHEAD + CHANGE_HEAD.size
    history_totals = [*accumulate([fixed_bytes + len(each) for each in change_bodies], initial=state.history_total)]
    change_heads = map(
        CHANGE_HEAD.pack,
        repeat(FORMAT),
        change_flags,
        repeat(CHANGE_PUT),
        lengths,
        previous_revisions,
        previous_subs,
        history_totals,
    )
    layer.tables["kv"].update(zip(tkeys, rows, strict=True))
    layer.tables["changes"].update(
        zip(map(add, repeat(revision_prefix), sub_revisions), map(add, change_heads, change_bodies), strict=True)
    )

    tkeys_bytes = sum(map(len, tkeys))
    rows_bytes = sum(map(len, rows))
    layer.pending_bytes += (
        tkeys_bytes
        + rows_bytes
        + history_totals[-1]
        - history_totals[0]
        + (2 * ROW_COST_BYTES - ROW_OVERHEAD) * count
    )
    state.history_total = history_totals[-1]
    state.live_bytes += tkeys_bytes - sum(map(len, replaced)) + rows_bytes - replaced_bytes
    state.keys += count - len(replaced)
    return True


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
        quotas.note(key, old, value)
    quotas.commit_usage()
