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
    conditional: list[int] = []
    puts = _plain_puts(commands, start, buffer, state, settings, idempotency, principals, conditional)
    put = next(puts, None)
    if put is None:
        return []

    first = state.revision + 1
    _put_keys(chain((put,), puts), buffer, state, leases, bound, settings, quotas)
    outcomes = [new(Outcome, (_OK, revision, None, False)) for revision in range(first, state.revision + 1)]
    for revision in conditional:  # a compare-and-swap gets the result of a transaction that succeeded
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
    conditional: list[int],
) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Decode consecutive simple puts, yielding key, value and the encoded writer attribute of each.

    A put counts as executed once the caller requests the next. The revision of each compare-and-swap is then appended
    to `conditional`.
    """
    for index in range(start, len(commands)):
        data = commands[index]
        scope = tag = b""
        # Unwrap a user's command. Byte 3 is the length of the sender's id.
        if data[:3] == PRINCIPAL_HEAD and len(data) > PRINCIPAL_OFFSET:
            inner_offset = PRINCIPAL_OFFSET + data[3]
            sender = data[PRINCIPAL_OFFSET:inner_offset]
            principal = principals.get(sender) or principals.get(split_principal(data[:inner_offset])[0])
            if principal:
                scope = principal.scope
                tag = principal.tag
            elif not (state.format_version >= LABELS_FORMAT and is_label(sender)):
                return  # the general path handles an unknown user
            data = data[inner_offset:]

        if data[:INNER_OFFSET] == SEQUENCED_HEAD and idempotency is not None:
            sequenced = idempotency.next_put(data, state.revision + 1, settings, scope)
            if sequenced is None:
                return
            key, value, client_id, last_write = sequenced
            yield key, value, tag
            idempotency.sequences[client_id] = last_write
        elif (put := decode_put(data)) is not None:
            yield put[0], put[1], tag
        elif (swap := decode_conditional_put(data)) is not None and _mod_revision_of(buffer, swap[0]) == swap[2]:
            # `swap` is the key, the value and the expected mod revision.
            yield swap[0], swap[1], tag
            conditional.append(state.revision)
        else:
            return


def _mod_revision_of(buffer: WriteBuffer, key: bytes) -> int:
    """Return the key's `mod_revision`; 0 if it does not exist."""
    row = buffer.get("kv", KEY_PREFIX + key)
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
    """Put each key in its own revision, and update the compacted revision. Stops at a put that a quota refuses."""
    layer = buffer.layer_for(())
    kv = layer.tables["kv"]
    changes = layer.tables["changes"]
    next_pointers = layer.tables["next"]
    history_revisions = settings["history_revisions"]
    history_bytes = settings["history_bytes"]
    admit = quotas.admit_put if quotas.prefixes else None
    created = []
    pending_bytes = 0
    for revision, (key, value, tag) in enumerate(puts, state.revision + 1):
        tkey = KEY_PREFIX + key
        hash_prefix = _pack_length(len(key)) + key
        old = buffer.get("kv", tkey)
        if admit is not None and not admit(key, old, len(value)):
            break

        record_flags, tail = (HAS_ATTRIBUTES, tag + value) if tag else (0, value)
        if old is None:
            change_flags = 0
            change_body = key
            row = _pack_record(FORMAT, record_flags, revision, revision, 1, 0, 0) + tail
            created.append(tkey)
            mod, sub = remove_tombstone(buffer, tkey, state.compacted)
            state.keys += 1
            state.live_bytes += len(tkey) + len(row)
        else:
            change_flags = HAS_PREIMAGE
            change_body = key + old
            _form, _flags, create, mod, version, lease, sub = _unpack_record(old)
            row = _pack_record(FORMAT, record_flags, create, revision, version + 1, 0, 0) + tail
            state.kv_digest -= _hash(hash_prefix + old)
            state.live_bytes += len(row) - len(old)
            if lease:
                leases.detach(lease, key)

        state.kv_digest = (state.kv_digest + _hash(hash_prefix + row)) & DIGEST_MASK
        kv[tkey] = row
        change = _pack_change(FORMAT, change_flags, CHANGE_PUT, len(key), mod, sub, state.history_total) + change_body
        changes[_pack_change_key(revision, 0)] = change
        if mod > state.compacted:
            next_pointers[_pack_change_key(mod, sub)] = _pack_pointer(FORMAT, 0, revision, 0)
            pending_bytes += POINTER_BYTES

        state.history_total += CHANGE_OVERHEAD + len(change)
        pending_bytes += _FIXED_BYTES + len(tkey) + len(row) + len(change)
        state.revision = revision
        if state.history_total - bound.floor > history_bytes:
            state.compacted = bound.compacted(state, settings)
        elif revision - history_revisions > state.compacted:
            state.compacted = revision - history_revisions

    buffer.layer_for(created).pending_bytes += pending_bytes


def remove_tombstone(buffer: WriteBuffer, tkey: bytes, compacted: int) -> tuple[int, int]:
    """Remove the tombstone of a deleted key, and return the (revision, sub-revision) of the deletion.

    `tkey` is the key as stored in the table. Returns `NO_CHANGE` if the key has no tombstone, or if the deletion is
    at or below the revision `compacted`, because its history row may already be gone.
    """
    row = buffer.get("tombstones", tkey)
    if row is None:
        return NO_CHANGE
    buffer.put("tombstones", tkey, None)
    pointer = decode_pointer(row)
    return pointer if pointer[0] > compacted else NO_CHANGE
