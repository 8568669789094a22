"""Handlers for a migration from another store: copy keys with their revisions, replay changes, set leases, finish."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raftkv_core.commands.row_encoding import RECORD_HEAD, encode_record, row_hash, table_key
from raftkv_core.commands.typed import cluster, leases, migration
from raftkv_core.commands.typed.base import TypedOperation
from raftkv_core.values import Status
from raftkv_server.fsm.context import ApplyContext
from raftkv_server.fsm.keys.put_fast_path import remove_tombstone
from raftkv_server.fsm.operations.handler_registry import applies
from raftkv_server.fsm.storage.buffer import CommandRefused
from raftkv_server.fsm.storage.compaction import HistoryBound
from raftkv_server.fsm.storage.meta import DIGEST_MASK, MoveState, State

__all__ = ["conflicts_with_move", "current_move"]

UNKNOWN_TTL_MS: Final = 60_000
"""Provisional TTL of a migrated lease whose real TTL has not been sent yet."""


def current_move(context: ApplyContext, command: migration.Move) -> MoveState:
    """Return the state of the running migration. Raises CommandRefused if `command` does not belong to it."""
    move = context.identity.move
    if move is None or move.source != command.source:
        raise CommandRefused(Status.INVALID, f"this store is not mirroring etcd {command.source}; use a new cluster")
    if move.phase == "ended":
        raise CommandRefused(Status.INVALID, "another run has finished the migration from etcd already")
    return move


@applies(migration.MoveCopy)
def _copy(context: ApplyContext, copy: migration.MoveCopy) -> None:
    """Write one batch of the initial copy from etcd. After the last batch, the store mirrors etcd's changes."""
    state = context.state
    is_first_batch = context.identity.move is None
    if is_first_batch:
        if state.keys or state.revision > copy.revision:
            raise CommandRefused(
                Status.INVALID, "cannot move from etcd into a store with keys or later revisions; use a new one"
            )
    else:
        move = current_move(context, copy)
        is_repeat_of_finished_copy = move.phase == "following" and copy.revision <= state.revision
        if is_repeat_of_finished_copy:
            return
        if copy.revision < move.revision:
            message = f"etcd is already being copied at the later revision {move.revision}"
            raise CommandRefused(Status.INVALID, message)

    for moved_key in copy.moved_keys():
        _copy_key(context, moved_key)
    context.quotas.commit_usage()
    # The copied keys have no history, so all earlier revisions count as compacted.
    state.revision = state.compacted = max(state.revision, copy.newest_change)
    context.history_bound = HistoryBound(context.buffer.get, state)
    move = MoveState(copy.source, "following" if copy.is_last else "copying", copy.revision)
    context.set_identity(replace(context.identity, move=move))


def _copy_key(context: ApplyContext, moved: migration.MovedKey) -> None:
    """Write a key from etcd with its original revisions, or delete it if its value is None. Adds no history."""
    state = context.state
    key = moved.key
    tkey = table_key(key)
    old_record = context.buffer.get("kv", tkey)
    context.keys.touch(0 if old_record is None else len(old_record))
    deletes_missing_key = old_record is None and moved.value is None
    if context.quotas.prefixes and not deletes_missing_key:
        context.quotas.note(key, old_record, moved.value)

    if old_record is not None:
        _format, _flags, _create, _mod, _version, old_lease, _sub = RECORD_HEAD.unpack_from(old_record)
        if old_lease:
            context.leases.detach(old_lease, key)
        _count_record(state, key, old_record, sign=-1)

    new_record = None
    if moved.value is not None:
        if moved.lease:
            _adopt_lease(context, moved.lease)
            context.leases.attach(moved.lease, key)
        remove_tombstone(context.buffer, tkey, state.compacted)
        new_record = encode_record(
            moved.create_revision, moved.mod_revision, moved.version, moved.lease, 0, moved.value, None
        )
        _count_record(state, key, new_record, sign=1)

    context.buffer.put("kv", tkey, new_record)


def _count_record(state: State, key: bytes, record: bytes, *, sign: int) -> None:
    """Add a record to the store's key count, size and digest (`sign` 1), or subtract it (-1)."""
    state.keys += sign
    state.live_bytes += sign * (len(table_key(key)) + len(record))
    state.kv_digest = (state.kv_digest + sign * row_hash(key, record)) & DIGEST_MASK


def _adopt_lease(context: ApplyContext, lease: int) -> None:
    if lease and not context.leases.exists(lease):
        context.leases.adopt(lease, UNKNOWN_TTL_MS, context.settings["tick_ms"])


@applies(migration.MoveReplay)
def _replay(context: ApplyContext, replay: migration.MoveReplay) -> None:
    """Mirror the changes of etcd's next revision. Raises CommandRefused if this store has diverged from etcd."""
    next_revision = context.keys.revision
    if current_move(context, replay).phase == "copying" or replay.revision > next_revision:
        raise CommandRefused(Status.FUTURE_REVISION, f"cannot replay etcd: missing revision {replay.revision - 1}")
    is_already_applied = replay.revision < next_revision
    if is_already_applied:
        return

    for change in replay.moved_keys():
        tkey = table_key(change.key)
        old_record = context.buffer.get("kv", tkey)
        revisions_in_etcd = (change.create_revision, change.mod_revision, change.version)
        if change.value is None and old_record is not None:
            # A change without a value is a delete.
            context.keys.touch(len(old_record))
            context.keys.remove(tkey, old_record)
        elif change.value is not None and _revisions_after_put(old_record, next_revision) == revisions_in_etcd:
            _adopt_lease(context, change.lease)
            context.keys.set(change.key, change.value, change.lease, attributes=None)
        else:
            raise CommandRefused(
                Status.INVALID,
                f"cannot replay etcd revision {replay.revision}: a key that it changes is missing or has another "
                "version in RaftKV; migrate again into a new cluster",
            )


@applies(migration.MoveLeases)
def _move_leases(context: ApplyContext, move: migration.MoveLeases) -> None:
    """Set the TTLs of migrated leases. A TTL of 0 removes the lease, unless it still has keys."""
    current_move(context, move)
    for lease, ttl_ms in zip(move.leases, move.ttls_ms, strict=True):
        if ttl_ms:
            context.leases.adopt(lease, ttl_ms, context.settings["tick_ms"])
        elif next(context.leases.keys(lease), None) is None:
            context.leases.drop(lease)


@applies(migration.MoveEnd)
def _end_move(context: ApplyContext, end: migration.MoveEnd) -> None:
    """Finish the migration, and restart the TTL of every lease. A repeat changes nothing."""
    ended = MoveState(end.source, "ended", end.revision)
    if context.identity.move == ended:
        return
    if current_move(context, end).phase == "copying" or end.revision != context.state.revision:
        raise CommandRefused(Status.INVALID, f"cannot cut over: the store is not at revision {end.revision}")
    context.state.lease_grace_ms = context.state.clock_ms
    context.set_identity(replace(context.identity, move=ended))


def conflicts_with_move(operation: TypedOperation) -> bool:
    """Return whether an operation conflicts with a running migration by changing keys, leases or the revision."""
    if isinstance(operation, migration.Move):
        return False
    if isinstance(operation, leases.LeaseOperation | cluster.SkipRevisions):
        return True
    return any(each.writes for each in operation.key_operations())


def _revisions_after_put(old: bytes | None, revision: int) -> tuple[int, int, int]:
    """Return the (create revision, mod revision, version) that a key has after a put at `revision`."""
    if old is None:
        return revision, revision, 1
    _form, _flags, create, _mod, version, _lease, _sub = RECORD_HEAD.unpack_from(old)
    return create, revision, version + 1
