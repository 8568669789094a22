"""Builds the commands of a migration from etcd."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftkv_core.commands.builders.encoding import encode_operation
from raftkv_core.commands.typed import migration
from raftkv_core.commands.typed.migration import MovedKey, MovedName, MovedRole

__all__ = ["move_copy", "move_end", "move_leases", "move_names", "move_replay"]


def move_copy(source: str, revision: int, keys: Sequence[MovedKey], *, is_last: bool) -> bytes:
    """Build a migration command that sets or deletes up to 1,024 keys to match the store `source` at `revision`.

    The first batch requires an empty store, which then rejects other writes until `move_end`. Like all migration
    commands, it is idempotent.
    """
    return encode_operation(migration.MoveCopy(source, revision, keys, is_last))


def move_replay(source: str, revision: int, keys: Sequence[MovedKey]) -> bytes:
    """Build a migration command that replays the next revision of the store `source`.

    The command is rejected unless the resulting revisions and versions match those in `source`.
    """
    return encode_operation(migration.MoveReplay(source, revision, keys))


def move_leases(source: str, ttls_ms: Mapping[int, int]) -> bytes:
    """Build a migration command that sets the TTL of up to 1,024 leases; a TTL of 0 removes a lease without keys.

    Any user who may write all keys of a migrated lease may use that lease.
    """
    return encode_operation(migration.MoveLeases(source, [*ttls_ms], [*ttls_ms.values()]))


def move_names(source: str, names: Sequence[MovedName], now_s: int, roles: Sequence[MovedRole] = ()) -> bytes:
    """Build a migration command that replaces all users and roles imported so far.

    Roles need data format version 9.
    """
    if roles:
        return encode_operation(migration.MoveRoles(source, names, now_s, roles))
    return encode_operation(migration.MoveNames(source, names, now_s))


def move_end(source: str, revision: int) -> bytes:
    """Build the command that finishes a migration at `revision`: clients may write, and lease TTLs start to run."""
    return encode_operation(migration.MoveEnd(source, revision))
