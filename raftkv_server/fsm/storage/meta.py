"""The store's metadata in the `meta` table: position, counters, digests, identity and settings.

Each storage transaction writes `State` as one row, so it always matches the data. The identity, the settings and the
engine's state change rarely and have their own rows. A store that is sealed (read-only for a change of consensus
engine) also has a row with the id of its next Raft log (epoch).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from operator import attrgetter
from struct import Struct
from typing import Final, Literal, NamedTuple

import msgpack
import xxhash

from raftkv_core.commands.cluster_settings import DEFAULTS, SETTINGS_ADDED
from raftkv_core.commands.opcodes import Base, Op, format_of
from raftkv_core.commands.row_encoding import ROW_OVERHEAD, check_head
from raftkv_core.errors import StorageError
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.limits import FORMAT
from raftkv_core.values import Position

__all__ = ["DIGEST_MASK", "EpochIdentity", "Meta", "MoveState", "State", "read_meta", "read_state", "stored_digest"]

STATE_KEY: Final = b"state"
IDENTITY_KEY: Final = b"identity"
SETTINGS_KEY: Final = b"settings"
ENGINE_KEY: Final = b"engine"
SEAL_KEY: Final = b"seal"
USERS_KEY: Final = b"names"
"""Key of the user list, present once a user has been created: see `fsm/user_records.py`."""
LABEL_KEY: Final = b"backup"
"""Key of a backup's timestamps, present only in backups: see `backup_timestamps`."""
TIMES_START: Final = b"time"
TIMES_END: Final = b"timf"
"""The range of the rows with the times of changes: see `fsm/revision_times.py`. `AuxRows` writes and counts all rows
from here on."""
USAGE_KEY: Final = b"usage"
QUOTAS_START: Final = b"usage/"
QUOTAS_END: Final = b"usage0"
"""The rows of quotas: see `fsm/quotas.py`."""

DIGEST_MASK: Final = (1 << 64) - 1
_SIZES_FORMAT: Final = format_of(Op.RAISE_LIMITS)
_SIZES_MASK_MAX: Final = 3


@dataclass(slots=True)
class State:
    """The state machine's position, revision, hashes and counters.

    Bytes are counted as in a snapshot unless stated otherwise.
    """

    index: int = 0
    term: int = 0
    revision: int = 0
    compacted: int = 0
    clock_ms: int = 0
    tick_max_ms: int = 0
    """The smallest `tick_ms` since the last tick. It limits how far the next tick advances the clock."""
    kv_digest: int = 0
    """Sum of the row hashes in `kv`, modulo 2^64."""
    local_digest: int = 0
    """The same sum over idempotency keys, leases, members, times and quotas."""
    keys: int = 0
    live_bytes: int = 0
    """Total size of the keys and rows in `kv`."""
    history_total: int = 0
    """History bytes of all changes in this epoch. The bytes kept are this total minus the total before the oldest
    change kept."""
    aux_rows: int = 0
    aux_bytes: int = 0
    """Number and size of the rows of idempotency keys, leases, members, times and quotas, as in a snapshot."""
    dedupe_keys: int = 0
    dedupe_bytes: int = 0
    """The part of `aux_bytes` that idempotency keys take."""
    leases: int = 0
    sealed_index: int = 0
    """Index of the `seal` that ended this epoch; 0 if it is not sealed."""
    sealed_term: int = 0
    lease_grace_ms: int = 0
    """Clock time of the last restore, recovery or move from etcd, which restarts the TTL of every lease."""
    format_version: int = 2
    """The highest format of any executed command, at least 2. A release that does not know this format refuses to
    open the store, because it could not execute later commands. From 5 on, it also selects the rules of some older
    operations."""
    sizes: int = 0
    """Bit mask of the raised key and value size limits (`fsm/size_limits.py`), stored as the row's flags."""

    @property
    def position(self) -> Position:
        return Position(self.index, self.term)

    @property
    def sealed(self) -> Position:
        """The log position at which `raftkv seal` stopped all writes; (0, 0) if the store is not sealed."""
        return Position(self.sealed_index, self.sealed_term)

    @property
    def base(self) -> Base:
        """A fingerprint of this state: revision, clock and hashes.

        The first command of a new Raft log (genesis) carries it, so that each member can verify its data.
        """
        return Base(self.revision, self.clock_ms, self.kv_digest, self.local_digest)

    def copy(self) -> State:
        return State(*_values(self))

    def copy_from(self, other: State) -> None:
        """Copy the counters from `other` in place, so that existing references see the new values."""
        for name, value in zip(_NAMES, _values(other), strict=True):
            setattr(self, name, value)

    def encode(self) -> bytes:
        row, names = _STATE_LAYOUTS[self.format_version]
        return row.pack(self.format_version, self.sizes, *(getattr(self, name) for name in names))


_NAMES: Final = [field.name for field in fields(State)]
_values: Final = attrgetter(*_NAMES)


def _row(missing: set[str]) -> tuple[Struct, list[str]]:
    names = [name for name in _NAMES if name not in {*missing, "sizes"}]
    return Struct(">BB" + "Q" * len(names)), names


_STATE_LAYOUTS: Final = {
    2: _row({"format_version", "lease_grace_ms"}),
    **dict.fromkeys((3, 4, 5, 6, 7, 8, 9, 10), _row({"format_version"})),
}
"""The layout of the state row in each format."""

_FORMAT_1_STATE, _FORMAT_1_FIELDS = _row({"format_version", "lease_grace_ms", "tick_max_ms", "dedupe_bytes"})
"""The first release's layout, with format 1."""


class MoveState(NamedTuple):
    """Progress of a migration from another store (`commands/typed/migration.py`)."""

    source: str
    phase: Literal["copying", "following", "ended"]
    revision: int
    """The source revision of the last copy, or the revision at which the migration finished."""


@dataclass(frozen=True, slots=True)
class EpochIdentity:
    """Identifies the cluster and its current Raft log (the epoch). Ids have 16 bytes, or are b"" before bootstrap."""

    cluster_id: bytes = b""
    history_id: bytes = b""
    base_revision: int = 0
    """The epoch's starting revision.

    Before genesis: the highest allowed one, or 0 for any (see `snapshots/new_epoch.py`).
    """
    move: MoveState | None = None
    """The state of a migration, from format 8 on.

    A new epoch drops it, as its revisions are no longer those of the other store.
    """
    succeeds: bytes = b""
    """The epoch from which this one was recovered. Only from format 8 on."""

    def encode(self) -> bytes:
        fields: list[object] = [self.cluster_id, self.history_id, self.base_revision]
        if self.move or self.succeeds:
            fields.append(self.move)
        if self.succeeds:
            fields.append(self.succeeds)

        packed: bytes = msgpack.packb(fields)
        return bytes((FORMAT, 0)) + packed

    @classmethod
    def decode(cls, row: bytes) -> EpochIdentity:
        check_head("history's identity", row)
        cluster_id, history_id, base_revision, *later = msgpack.unpackb(row[2:])
        move = MoveState(*later[0]) if later and later[0] else None
        return cls(cluster_id, history_id, base_revision, move, *later[1:])


def encode_seal(next_history_id: bytes) -> bytes:
    """Encode the record that marks a store as sealed (read-only) for a change of engine.

    `next_history_id` is the id of the Raft log (epoch) that `raftkv migrate` will start, which is the same on every
    member.
    """
    return bytes((FORMAT, 0)) + next_history_id


def decode_seal(row: bytes) -> bytes:
    check_head("seal", row)
    return row[2:]


def encode_settings(settings: Mapping[str, int]) -> bytes:
    """Encode the cluster settings in canonical form, sorted by name.

    Settings introduced after the first release are omitted while they have their initial value, so that the digest of
    a store made by the first release stays the same.
    """
    stated = [(name, value) for name, value in sorted(settings.items()) if SETTINGS_ADDED.get(name) != value]
    packed: bytes = msgpack.packb(stated)
    return bytes((FORMAT, 0)) + packed


def decode_settings(row: bytes) -> dict[str, int]:
    check_head("set of settings", row)
    return {**SETTINGS_ADDED, **dict(msgpack.unpackb(row[2:]))}


@dataclass(slots=True)
class Meta:
    """The decoded contents of the `meta` table."""

    state: State
    identity: EpochIdentity
    settings: dict[str, int]
    engine_state: bytes
    next_history_id: bytes = b""
    """Id of the epoch that may follow a sealed one; otherwise b""."""

    @property
    def digest(self) -> int:
        return stored_digest(self.state, self.settings)

    @property
    def digest_local(self) -> int:
        return (
            self.state.local_digest + xxhash.xxh3_64_intdigest(self.state.clock_ms.to_bytes(8, "big"))
        ) & DIGEST_MASK


def stored_digest(state: State, settings: Mapping[str, int]) -> int:
    """Return the engine-independent state hash.

    It is the sum over `kv`, combined with settings, revision and compacted revision, modulo 2^64.
    """
    tail = encode_settings(settings) + state.revision.to_bytes(8, "big") + state.compacted.to_bytes(8, "big")
    return (state.kv_digest + xxhash.xxh3_64_intdigest(tail)) & DIGEST_MASK


def read_state(txn: ReadTransaction) -> State:
    """Read the store's counters from the state row. In a new store, all are zero.

    The row is the data format version (byte 0), a bit mask of raised size limits (byte 1), and the counters.
    """
    row = txn.get("meta", STATE_KEY)
    if row is None:
        return State()

    format_version = row[0]
    if format_version == FORMAT and len(row) == _FORMAT_1_STATE.size:
        # The first release wrote this row, with fewer counters.
        return _read_format_1_state(row, txn)
    # An unknown format or mask bit comes from a newer release. Formats before `_SIZES_FORMAT` have no mask bits.
    if format_version not in _STATE_LAYOUTS or row[1] > (_SIZES_MASK_MAX if format_version >= _SIZES_FORMAT else 0):
        raise StorageError(
            f"the store's metadata has format {format_version}, flags {row[1]:#x}, unknown to this release: upgrade "
            "raftkv"
        )

    layout = _STATE_LAYOUTS[format_version][0]
    if len(row) != layout.size:
        raise StorageError(
            f"the store's metadata has {len(row)} bytes where this release expects {layout.size}: an unreleased "
            "build wrote it; move the data directory aside, and start again"
        )

    # The first two fields are the format version and the mask. The counters follow.
    state = State(*layout.unpack(row)[2:])
    state.format_version = format_version
    state.sizes = row[1]
    return state


def _read_format_1_state(row: bytes, txn: ReadTransaction) -> State:
    """Read the state row of the first release. Numbers that it lacks are computed from other rows, and the next
    commit writes them all."""
    state = State(**dict(zip(_FORMAT_1_FIELDS, _FORMAT_1_STATE.unpack(row)[2:], strict=True)))
    settings = txn.get("meta", SETTINGS_KEY)
    if settings is not None:
        state.tick_max_ms = decode_settings(settings)["tick_ms"]
    members = sum(ROW_OVERHEAD + len(key) + len(report) for key, report in txn.scan("members"))
    state.dedupe_bytes = state.aux_bytes - members
    return state


def read_meta(txn: ReadTransaction) -> Meta:
    """Read the store's metadata. Each row that does not exist yet gets its default."""
    identity_row = txn.get("meta", IDENTITY_KEY)
    settings_row = txn.get("meta", SETTINGS_KEY)
    engine_row = txn.get("meta", ENGINE_KEY)
    engine_state = b"" if engine_row is None else _decode_engine_state(engine_row)
    # Only a store that was made read-only for a change of consensus engine has this row.
    seal_row = txn.get("meta", SEAL_KEY)
    return Meta(
        state=read_state(txn),
        identity=EpochIdentity() if identity_row is None else EpochIdentity.decode(identity_row),
        settings=dict(DEFAULTS) if settings_row is None else decode_settings(settings_row),
        engine_state=engine_state,
        next_history_id=b"" if seal_row is None else decode_seal(seal_row),
    )


def _decode_engine_state(row: bytes) -> bytes:
    check_head("engine's state", row)
    return row[2:]
