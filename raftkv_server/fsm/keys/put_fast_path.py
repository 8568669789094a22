"""Fast path for consecutive plain puts. Nearly all commands are plain puts: they set a key and do nothing else.

`apply_put_run` gives exactly the same bytes as calling `Applier.execute` for each command, but skips steps that a
plain put never needs. Only a quota can refuse a plain put, before anything is written, so no undo information is
kept. Every member applies every write, so every member benefits. A compare-and-set whose condition holds counts as a
plain put.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

import xxhash

from raftkv_core.commands.plain_puts import decode_conditional_put, decode_put
from raftkv_core.commands.principal import LABELS_FORMAT, PRINCIPAL_HEAD, PRINCIPAL_OFFSET, is_label, split_principal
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
    decode_pointer,
)
from raftkv_core.commands.sequence_numbers import INNER_OFFSET, SEQUENCED_HEAD
from raftkv_core.limits import FORMAT
from raftkv_core.values import Outcome, Status, new
from raftkv_server.fsm.idempotency import IdempotencyTable
from raftkv_server.fsm.leases import Leases
from raftkv_server.fsm.quotas import Quotas
from raftkv_server.fsm.storage.buffer import ROW_COST_BYTES, WriteBuffer
from raftkv_server.fsm.storage.compaction import HistoryBound
from raftkv_server.fsm.storage.meta import DIGEST_MASK, State
from raftkv_server.fsm.users import Principal

__all__ = ["POINTER_BYTES", "apply_put_run", "remove_tombstone"]

_OK: Final = Status.OK
_FIXED_BYTES: Final = 2 * ROW_COST_BYTES + CHANGE_KEY.size
"""Size of a put's record and its change, without the variable parts."""
POINTER_BYTES: Final = ROW_COST_BYTES + CHANGE_KEY.size + POINTER.size
"""Size of the row that points from the key's previous change to this one."""

_hash: Final = xxhash.xxh3_64_intdigest
# Python would create a bound method for each call on an imported name.
_pack_length: Final = KEY_LENGTH.pack
_pack_record: Final = RECORD_HEAD.pack
_unpack_record: Final = RECORD_HEAD.unpack_from
_pack_change: Final = CHANGE_HEAD.pack
_pack_change_key: Final = CHANGE_KEY.pack
_pack_pointer: Final = POINTER.pack


def apply_put_run(  # noqa: PLR0917 - a single call for a run
    commands: Sequence[bytes],
    start: int,
    buffer: WriteBuffer,
    state: State,
    bound: HistoryBound,
    settings: dict[str, int],
    leases: Leases,
    idempotency: IdempotencyTable | None,
    principals: Mapping[bytes, Principal],
    quotas: Quotas,
) -> list[Outcome]:
    """Fast path: apply consecutive puts without options, starting at `commands[start]`.

    Stops at the first command of another kind, or at a put that a quota rejects. Returns the outcomes of the applied
    puts. `idempotency` is None if the entry's data format version predates sequence numbers, and `principals` is
    empty if that version predates users.
    """
    swap_revisions: list[int] = []
    puts = _plain_puts(commands, start, buffer, state, settings, idempotency, principals, swap_revisions)
    put = next(puts, None)
    if put is None:
        return []

    first = state.revision + 1
    _put_keys(chain((put,), puts), buffer, state, leases, bound, settings, quotas)
    outcomes = [new(Outcome, (_OK, revision, None, False)) for revision in range(first, state.revision + 1)]
    # A compare-and-swap gets the result of a transaction that succeeded.
    for revision in swap_revisions:
        outcomes[revision - first] = new(Outcome, (_OK, revision, [True, [None]], False))
    return outcomes


def _plain_puts(  # noqa: PLR0917 - a single call for a run
    commands: Sequence[bytes],
    start: int,
    buffer: WriteBuffer,
    state: State,
    settings: dict[str, int],
    idempotency: IdempotencyTable | None,
    principals: Mapping[bytes, Principal],
    swap_revisions: list[int],
) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Yield (key, value, attribute naming the writer) for consecutive simple puts; stop at any other command.

    The caller executes each put before it requests the next, so the code after a `yield` runs only for an applied
    put. A compare-and-swap whose condition holds counts as a put; its revision is appended to `swap_revisions`.
    """
    for index in range(start, len(commands)):
        data = commands[index]
        idempotency_scope = writer_attribute = b""
        # A command with a sender is wrapped: three bytes of header, the length of the sender's id, and that id.
        if data[:3] == PRINCIPAL_HEAD and len(data) > PRINCIPAL_OFFSET:
            inner_offset = PRINCIPAL_OFFSET + data[3]
            sender = data[PRINCIPAL_OFFSET:inner_offset]
            principal = principals.get(sender) or principals.get(split_principal(data[:inner_offset])[0])
            if principal:
                idempotency_scope = principal.scope
                writer_attribute = principal.tag
            elif not (state.format_version >= LABELS_FORMAT and is_label(sender)):
                # The sender is an unknown user, whom the general path handles. A sender that is only a label, which
                # names an admin in the audit log, needs no user record and continues below.
                return
            data = data[inner_offset:]

        if data[:INNER_OFFSET] == SEQUENCED_HEAD and idempotency is not None:
            # The client numbers its writes, so that retries can be detected. Only a new number yields a put here.
            sequenced = idempotency.next_put(data, state.revision + 1, settings, idempotency_scope)
            if sequenced is None:
                return
            key, value, client_id, last_write = sequenced
            yield key, value, writer_attribute
            idempotency.sequences[client_id] = last_write
            continue

        put = decode_put(data)
        if put is not None:
            yield put[0], put[1], writer_attribute
            continue

        swap = decode_conditional_put(data)
        if swap is None:
            return
        key, value, expected_mod_revision = swap
        if _mod_revision_of(buffer, key) != expected_mod_revision:
            # The condition fails, and the general path produces that result.
            return
        yield key, value, writer_attribute
        swap_revisions.append(state.revision)


def _mod_revision_of(buffer: WriteBuffer, key: bytes) -> int:
    """Return the key's `mod_revision`; 0 if it does not exist."""
    row = buffer.get_or_verify_absence("kv", KEY_PREFIX + key)
    return 0 if row is None else _unpack_record(row)[3]


def _put_keys(  # noqa: PLR0917 - a single call for many keys
    puts: Iterable[tuple[bytes, bytes, bytes]],
    buffer: WriteBuffer,
    state: State,
    leases: Leases,
    bound: HistoryBound,
    settings: dict[str, int],
    quotas: Quotas,
) -> None:
    """Apply each put in its own revision: write its record and its history row, and update the store's counters.

    Stops at a put that a quota refuses. This runs for nearly every write, so all steps are inlined.
    """
    layer = buffer.layer_for(())
    kv = layer.tables["kv"]
    changes = layer.tables["changes"]
    next_pointers = layer.tables["next"]
    history_revisions_max = settings["history_revisions"]
    history_bytes_max = settings["history_bytes"]
    charge_quotas = quotas.admit_put if quotas.prefixes else None
    created_keys = []
    pending_bytes = 0
    for revision, (key, value, writer_attribute) in enumerate(puts, state.revision + 1):
        table_key = KEY_PREFIX + key
        hash_prefix = _pack_length(len(key)) + key
        old_record = buffer.get("kv", table_key)
        if charge_quotas is not None and not charge_quotas(key, old_record, len(value)):
            break

        record_flags, body = (HAS_ATTRIBUTES, writer_attribute + value) if writer_attribute else (0, value)
        # A record's header is: format, flags, create revision, mod revision, version, lease, sub-revision.
        if old_record is None:
            change_flags = 0
            change_body = key
            record = _pack_record(FORMAT, record_flags, revision, revision, 1, 0, 0) + body
            created_keys.append(table_key)
            # If the key was deleted earlier, that deletion is its previous change.
            old_revision, old_sub = remove_tombstone(buffer, table_key, state.compacted)
            state.keys += 1
            state.live_bytes += len(table_key) + len(record)
        else:
            change_flags = HAS_PREIMAGE
            change_body = key + old_record
            _form, _flags, create_revision, old_revision, version, old_lease, old_sub = _unpack_record(old_record)
            record = _pack_record(FORMAT, record_flags, create_revision, revision, version + 1, 0, 0) + body
            state.kv_digest -= _hash(hash_prefix + old_record)
            state.live_bytes += len(record) - len(old_record)
            if old_lease:
                leases.detach(old_lease, key)

        # The store's digest is the sum of the hashes of all current records.
        state.kv_digest = (state.kv_digest + _hash(hash_prefix + record)) & DIGEST_MASK
        kv[table_key] = record

        # The history row holds the key, the replaced record (preimage) if any, and the position of the key's
        # previous change. A position is a revision and a sub-revision, which is 0 for a single put.
        change = (
            _pack_change(FORMAT, change_flags, CHANGE_PUT, len(key), old_revision, old_sub, state.history_total)
            + change_body
        )
        changes[_pack_change_key(revision, 0)] = change
        if old_revision > state.compacted:
            # The key's previous change is still in the history, so it needs a link to this one.
            next_pointers[_pack_change_key(old_revision, old_sub)] = _pack_pointer(FORMAT, 0, revision, 0)
            pending_bytes += POINTER_BYTES

        state.history_total += CHANGE_OVERHEAD + len(change)
        pending_bytes += _FIXED_BYTES + len(table_key) + len(record) + len(change)
        state.revision = revision
        # Compact the oldest revisions if the history has outgrown its limit in bytes or in revisions.
        # `bound.floor` is a cached count of the history bytes that were compacted already.
        if state.history_total - bound.floor > history_bytes_max:
            state.compacted = bound.compacted(state, settings)
        elif revision - history_revisions_max > state.compacted:
            state.compacted = revision - history_revisions_max

    buffer.layer_for(created_keys).pending_bytes += pending_bytes


def remove_tombstone(buffer: WriteBuffer, storage_key: bytes, compacted: int) -> tuple[int, int]:
    """Remove the tombstone of a deleted key, and return the (revision, sub-revision) of the deletion.

    Returns `NO_CHANGE` if the key has no tombstone, or if the deletion is at or below the revision `compacted`,
    because its history row may already be gone.
    """
    row = buffer.get("tombstones", storage_key)
    if row is None:
        return NO_CHANGE
    buffer.put("tombstones", storage_key, None)
    pointer = decode_pointer(row)
    return pointer if pointer[0] > compacted else NO_CHANGE
