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
    """Write one batch of the initial copy of an etcd cluster, which was read at etcd's revision `copy.revision`.

    A migration (move) is in the phase "copying" until its last batch, and then "following" etcd's changes.
    """
    if not _should_apply_batch(context, copy):
        return
    for moved_key in copy.moved_keys():
        _copy_key(context, moved_key)
    context.quotas.commit_usage()

    state = context.state
    # The copied keys have no history, so all earlier revisions count as compacted.
    state.revision = state.compacted = max(state.revision, copy.newest_change)
    # The tracker of the history's size caches a total at the compacted revision, so it is created anew.
    context.history_bound = HistoryBound(context.buffer.get, state)
    move = MoveState(copy.source, "following" if copy.is_last else "copying", copy.revision)
    context.set_identity(replace(context.identity, move=move))


def _should_apply_batch(context: ApplyContext, copy: migration.MoveCopy) -> bool:
    """Return whether a batch of keys copied from etcd must be written; False if it repeats a finished copy.

    Raises CommandRefused if the store cannot take it. `copy.revision` is the etcd revision at which it was read.
    """
    state = context.state
    has_migration_begun = context.identity.move is not None
    if not has_migration_begun:
        if state.keys or state.revision > copy.revision:
            raise CommandRefused(
                Status.INVALID, "cannot move from etcd into a store with keys or later revisions; use a new one"
            )
        return True

    move = current_move(context, copy)
    has_finished_copying = move.phase == "following"
    if has_finished_copying and copy.revision <= state.revision:
        return False
    if copy.revision < move.revision:
        raise CommandRefused(Status.INVALID, f"etcd is already being copied at the later revision {move.revision}")
    return True


def _copy_key(context: ApplyContext, moved: migration.MovedKey) -> None:
    """Write a key from etcd with its original revisions, or delete it if its value is None. Adds no history."""
    state = context.state
    key = moved.key
    storage_key = table_key(key)
    old_record = context.buffer.get("kv", storage_key)
    context.keys.count_toward_command_limit(0 if old_record is None else len(old_record))
    deletes_missing_key = old_record is None and moved.value is None
    if context.quotas.prefixes and not deletes_missing_key:
        context.quotas.add_pending_usage(key, old_record, moved.value)

    if old_record is not None:
        _format, _flags, _create, _mod, _version, old_lease, _sub = RECORD_HEAD.unpack_from(old_record)
        if old_lease:
            context.leases.detach(old_lease, key)
        _count_record(state, key, old_record, sign=-1)

    new_record = None
    if moved.value is not None:
        if moved.lease:
            _create_lease_if_missing(context, moved.lease)
            context.leases.attach(moved.lease, key)
        remove_tombstone(context.buffer, storage_key, state.compacted)
        new_record = encode_record(
            moved.create_revision, moved.mod_revision, moved.version, moved.lease, 0, moved.value, None
        )
        _count_record(state, key, new_record, sign=1)

    context.buffer.put("kv", storage_key, new_record)


def _count_record(state: State, key: bytes, record: bytes, *, sign: int) -> None:
    """Add a record to the store's key count, size and digest (`sign` 1), or subtract it (-1)."""
    state.keys += sign
    state.live_bytes += sign * (len(table_key(key)) + len(record))
    state.kv_digest = (state.kv_digest + sign * row_hash(key, record)) & DIGEST_MASK


def _create_lease_if_missing(context: ApplyContext, lease: int) -> None:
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
        storage_key = table_key(change.key)
        old_record = context.buffer.get("kv", storage_key)
        revisions_in_etcd = (change.create_revision, change.mod_revision, change.version)
        if change.value is None and old_record is not None:
            # A change without a value is a delete, and the key exists here as it did in etcd.
            context.keys.count_toward_command_limit(len(old_record))
            context.keys.remove(storage_key, old_record)
        elif change.value is not None and _revisions_after_put(old_record, next_revision) == revisions_in_etcd:
            # The put gives the key the same revisions and version as in etcd, so the stores still agree.
            _create_lease_if_missing(context, change.lease)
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
