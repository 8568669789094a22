"""Prepares existing data for a new Raft log (an epoch), after a restore, a recovery or a change of engine.

`begin_new_epoch` is for restores and for recovery from a lost majority. It keeps everything that clients stored:
keys, leases, settings, idempotency keys (the data contains their writes, so a retry must still find them), and the
clock by which those expire. It drops everything that belonged to the old epoch: the position, the epoch's id, the
engine's state, the members' reports, and the changes, which are compacted. The next `genesis` (the command that
starts an epoch) starts at a revision far above that of the data, so that no revision seen in the lost part of the old
epoch is used again. Every member compares the data that it begins with (`commands.Base`).

`continue_after_seal` is for a change of engine. All members hold exactly the same data then, so everything stays,
including the changes, and indexes and revisions continue. Only the old engine's state and the epoch's id are
replaced; the id identifies nodes that were left behind.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raftkv_core.commands.row_encoding import ROW_OVERHEAD, row_hash
from raftkv_core.interfaces.storage import WriteTransaction
from raftkv_server.fsm.storage.meta import (
    ENGINE_KEY,
    IDENTITY_KEY,
    LABEL_KEY,
    SEAL_KEY,
    STATE_KEY,
    EpochIdentity,
    State,
    read_meta,
)

__all__ = [
    "OLD_OUTSIDE_LOG",
    "REVISIONS_PER_S",
    "REVISIONS_SKIPPED",
    "SHORT_BASE_MAX",
    "SHORT_REVISIONS_PER_S",
    "base_revision",
    "begin_new_epoch",
    "continue_after_seal",
]

OLD_OUTSIDE_LOG: Final = (
    "If the consensus engine keeps its log outside the data directory, that log may be from before the restore: stop "
    "all members, move that log and their data directories aside, and restore the backup again on each"
)
"""A possible cause, with its remedy, for each error about a restored store that does not fit the log."""

REVISIONS_PER_S: Final = 1 << 20
"""A restored store starts at the revision given by this factor times the Unix time."""
REVISIONS_SKIPPED: Final = 1 << 32
"""How far revisions jump ahead after a restore if the clock is wrong."""
SHORT_REVISIONS_PER_S: Final = 1 << 14
"""`REVISIONS_PER_S` for clients that keep only 14 digits of a number.

It reaches `SHORT_BASE_MAX` in the year 2144.
"""
SHORT_BASE_MAX: Final = 9 * 10**13
"""The highest starting revision for such clients, which leaves 10^13 writes within 14 digits."""
_SUCCESSION_FORMAT: Final = 8


def base_revision(revision: int, identity: EpochIdentity, now_s: float) -> int:
    """Return the starting revision for a cluster bootstrapped on data at `revision`: above all ever used.

    A store that has data but no Raft log id (epoch) was restored, or its cluster was abandoned. The same data may
    have been restored before, so the starting revision is derived from the Unix time `now_s`, at more revisions per
    second than a cluster can write. With `--short-revisions`, that rate is lower, and so allows for fewer writes.
    """
    if not revision:
        return 0
    # Only `--short-revisions` sets this upper limit.
    if identity.base_revision:
        by_now = min(int(now_s) * SHORT_REVISIONS_PER_S, identity.base_revision)
    else:
        by_now = int(now_s) * REVISIONS_PER_S
    return by_now if by_now > revision else revision + REVISIONS_SKIPPED


def begin_new_epoch(
    txn: WriteTransaction, min_revision: int = 0, *, short: bool = False, succeeds: bool = False
) -> None:
    """Detach restored or recovered data from its old Raft log (epoch). The caller commits `txn`.

    New revisions begin above `min_revision`, which must be the same on every member. `short` starts them no higher
    than `SHORT_BASE_MAX`, if this member bootstraps the new log. `succeeds` records the old epoch as abandoned; a
    restore does not pass it, because it may be only a drill.
    """
    meta = read_meta(txn)
    state = meta.state
    _delete_member_reports(txn, state)
    # Positions in the old log mean nothing in the new one, and the history of changes is discarded by compacting it.
    state.index = state.term = state.sealed_index = state.sealed_term = 0
    state.compacted = state.revision = max(state.revision, min_revision)
    if not state.revision:
        # This store is empty, and must equal the new stores that other members may start with. So its limits on the
        # sizes of keys and values return to the defaults.
        state.sizes = 0

    txn.put("meta", STATE_KEY, state.encode())
    # Older data formats have no field for the abandoned epoch.
    records_old_epoch = succeeds and state.format_version >= _SUCCESSION_FORMAT
    abandoned_epoch = meta.identity.history_id if records_old_epoch else b""
    if short or abandoned_epoch:
        # The old identity is replaced by one without ids, which only passes these two options to the bootstrap.
        identity = EpochIdentity(base_revision=SHORT_BASE_MAX if short else 0, succeeds=abandoned_epoch)
        txn.put("meta", IDENTITY_KEY, identity.encode())
    else:
        txn.delete("meta", IDENTITY_KEY)

    # The consensus engine's state, the read-only mark (seal) and a backup's timestamps all belong to the old log.
    txn.delete("meta", ENGINE_KEY)
    txn.delete("meta", SEAL_KEY)
    txn.delete("meta", LABEL_KEY)


def _delete_member_reports(txn: WriteTransaction, state: State) -> None:
    """Delete all rows of the table `members`, and subtract them from the counters and the digest in `state`."""
    for key, row in list(txn.scan("members")):
        txn.delete("members", key)
        state.aux_rows -= 1
        state.aux_bytes -= ROW_OVERHEAD + len(key) + len(row)
        state.local_digest = (state.local_digest - row_hash(key, row)) % (1 << 64)


def continue_after_seal(txn: WriteTransaction) -> None:
    """Make a store writable again after `raftkv seal`, for a new consensus engine. The caller commits `txn`.

    The store adopts the Raft log id (epoch) that the seal command named. Its applied position is reset to that
    command's position, because later entries changed nothing.
    """
    meta = read_meta(txn)
    state = meta.state
    identity = meta.identity
    assert state.sealed_index, "only a sealed store goes on"
    state.index, state.term = state.sealed
    state.sealed_index = state.sealed_term = 0
    txn.put("meta", STATE_KEY, state.encode())
    continued = replace(identity, history_id=meta.next_history_id)
    txn.put("meta", IDENTITY_KEY, continued.encode())
    txn.delete("meta", ENGINE_KEY)
    txn.delete("meta", SEAL_KEY)
