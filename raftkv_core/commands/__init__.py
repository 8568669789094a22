"""Builds the commands that clients and nodes send to the state machine.

A command is one msgpack array, `[op, idempotency key | nil, arguments …]`. Only this module builds them:

    put("a", b"1")  →  b"\\x95\\x01\\xc0…"

The encoding is part of the format, so the bytes are the same on every node. The classes in `typed/` list each
operation's arguments. They check a command before it is proposed and again when it is applied, where an invalid
command gets the outcome `INVALID`.

The operations inside a transaction have no idempotency keys of their own. `sequence_numbers.py` describes the prefix
of a command whose idempotency key is a sequence number, and `principal.py` the prefix that identifies the sending
user.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import Any, Final

import msgpack
from msgspec.structs import astuple

from raftkv_core import limits
from raftkv_core.commands.argument_validation import check_idempotency_key, check_key, check_range
from raftkv_core.commands.cluster_settings import SETTINGS
from raftkv_core.commands.entries import check_entry
from raftkv_core.commands.key_permissions import ROOT_ROLE, RULES_MAX, Permission, Rules, rule_for
from raftkv_core.commands.lease_ids import LeaseIdGenerator
from raftkv_core.commands.opcodes import NO_BASE, Base, Op, Operator, Target
from raftkv_core.commands.plain_puts import are_plain, is_plain_put
from raftkv_core.commands.row_encoding import decode_record
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.sequence_numbers import SEQUENCE_MARK, SEQUENCED_HEAD
from raftkv_core.commands.typed import cluster, migration, roles, users
from raftkv_core.commands.typed.base import TypedCompare, TypedOperation
from raftkv_core.commands.typed.keys import (
    Add,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    KeyWrite,
    Put,
    PutKeeping,
    PutLeased,
)
from raftkv_core.commands.typed.leases import Expire, ExpirePart, LeaseGrant, LeaseKeepalive, LeaseRevoke
from raftkv_core.commands.typed.migration import MovedKey, MovedName, MovedRole
from raftkv_core.commands.typed.transactions import LeasedTxn, Txn, WideTxn, check_lists
from raftkv_core.errors import InvalidRequest
from raftkv_core.values import Outcome, Status

__all__ = [
    "NO_BASE",
    "ROOT_ROLE",
    "RULES_MAX",
    "SETTINGS",
    "Base",
    "Compare",
    "LeaseIdGenerator",
    "MovedKey",
    "MovedName",
    "MovedRole",
    "Op",
    "Operation",
    "Operator",
    "Outcome",
    "Permission",
    "Rules",
    "Status",
    "Target",
    "add",
    "advertise",
    "check_entry",
    "check_key",
    "check_range",
    "compact",
    "compare",
    "decode_record",
    "delete",
    "format_5",
    "format_6",
    "format_7",
    "format_8",
    "format_9",
    "format_10",
    "lease_grant",
    "lease_keepalive",
    "lease_revoke",
    "move_copy",
    "move_end",
    "move_leases",
    "move_names",
    "move_replay",
    "name_add",
    "name_add_exchanged",
    "name_limit",
    "name_remove",
    "op_add",
    "op_delete",
    "op_delete_range",
    "op_get",
    "op_put",
    "op_put_keeping",
    "op_puts",
    "op_range",
    "op_txn",
    "password_set",
    "permission_set",
    "permissions_remove",
    "put",
    "quota_remove",
    "quota_set",
    "role_add",
    "role_create",
    "role_delete",
    "role_grant",
    "role_revoke",
    "rule_for",
    "settings",
    "skip_revisions",
    "tokens_revoke",
    "txn",
    "user_create",
    "user_delete",
]


class Compare(tuple[Any, ...]):
    """A validated transaction condition, as returned by `compare`."""

    __slots__ = ()


class Operation(tuple[Any, ...]):
    """A validated transaction operation, as returned by the `op_…` functions."""

    __slots__ = ()


_pack: Final = msgpack.Packer(use_bin_type=True, autoreset=True).pack


def _command(operation: TypedOperation, idempotency_key: bytes | None = None) -> bytes:
    operation.check()
    return _encode(operation.op, idempotency_key, *astuple(operation))


def _encode(op: Op, idempotency_key: bytes | None, *arguments: Any) -> bytes:
    if idempotency_key is not None:
        check_idempotency_key(idempotency_key)
    encoded: bytes = _pack((int(op), idempotency_key, *arguments))
    if idempotency_key is not None and SEQUENCE_MARK in idempotency_key:
        encoded = SEQUENCED_HEAD + encoded
    if len(encoded) > limits.COMMAND_BYTES_MAX:
        raise InvalidRequest(
            f"the command has {len(encoded)} bytes; the largest allowed has {limits.COMMAND_BYTES_MAX}",
            code="command_too_large",
        )
    return encoded


def put(
    key: bytes,
    value: bytes,
    *,
    lease: int = 0,
    ttl_ms: int = 0,
    attributes: Mapping[str, str] | None = None,
    want_previous: bool = False,
    idempotency_key: bytes | None = None,
) -> bytes:
    """Build a command that sets a key, detaching the key from its previous lease.

    With `lease`, the key is attached to that lease, which must exist. With `ttl_ms`, the key gets a new lease of its
    own, which is removed when the key is deleted or overwritten. `lease` is then the id of the new lease, for callers
    that need to know it.
    """
    if ttl_ms == 0 and is_plain_put(key, value, lease, attributes, want_previous):
        return _encode(Op.PUT, idempotency_key, key, value, 0, None, False)
    return _command(_put(key, value, lease, ttl_ms, attributes, want_previous, idempotency_key), idempotency_key)


def _put(  # noqa: PLR0917 - in the order of the encoding
    key: bytes,
    value: bytes,
    lease: int,
    ttl_ms: int,
    attributes: Mapping[str, str] | None,
    want_previous: bool,
    idempotency_key: bytes | None = None,
) -> KeyWrite:
    """Return a `PutLeased` if the put has a lease or TTL, else a `Put`, which members of every release can read."""
    if lease == 0 and ttl_ms == 0:
        return Put(key, value, lease, _attributes_dict(attributes), want_previous)
    if lease == 0:
        lease = LeaseIdGenerator(idempotency_key)()
    return PutLeased(key, value, lease, ttl_ms, _attributes_dict(attributes), want_previous)


def _attributes_dict(attributes: Mapping[str, str] | None) -> Any:
    """Convert attributes for encoding: to a dictionary, or None if there are none. Invalid types are left for the
    checks to refuse."""
    if isinstance(attributes, Mapping):
        return dict(attributes) or None
    return attributes


def add(key: bytes, delta: int, *, idempotency_key: bytes | None = None) -> bytes:
    """Build a command that adds `delta` to a key's decimal value.

    A missing key counts as 0. The key keeps its lease and attributes.
    """
    return _command(Add(key, delta), idempotency_key)


def delete(
    key: bytes,
    end: bytes | None = None,
    *,
    want_previous: bool = False,
    idempotency_key: bytes | None = None,
) -> bytes:
    """Build a command that deletes one key, or the range [key, end). An `end` of b"" means no upper bound."""
    return _command(Delete(key, end, want_previous), idempotency_key)


def compare(
    key: bytes, target: Target, operator: Operator, operand: int | bytes, *, end: bytes | None = None
) -> Compare:
    """Build a transaction condition.

    For a missing key, revisions, version and lease are 0, and a value comparison holds only with NOT_EQUAL.

    With `end`, the condition must hold for every key in [key, end), where b"" means no upper bound, and the
    transaction becomes a `WideTxn`. In an empty range all numeric targets are 0, and no value comparison holds.
    """
    for given, kind in ((target, Target), (operator, Operator)):
        if not isinstance(given, kind):
            raise kind.refusal(safe_repr(given))
    TypedCompare(key, int(target), int(operator), operand, end).check()
    return Compare((key, int(target), int(operator), operand, *(() if end is None else (end,))))


def _operation(operation: TypedOperation) -> Operation:
    operation.check()
    return Operation((int(operation.op), *astuple(operation)))


def op_put(
    key: bytes,
    value: bytes,
    *,
    lease: int = 0,
    ttl_ms: int = 0,
    attributes: Mapping[str, str] | None = None,
    want_previous: bool = False,
) -> Operation:
    """Build a put operation for a transaction; the arguments are those of `put`.

    If the transaction has an idempotency key, `ttl_ms` also requires a `lease` from a `LeaseIdGenerator` for that
    key.
    """
    if ttl_ms == 0 and is_plain_put(key, value, lease, attributes, want_previous):
        return Operation((1, key, value, 0, None, False))
    return _operation(_put(key, value, lease, ttl_ms, attributes, want_previous))


def op_puts(keys: Sequence[bytes], values: Sequence[bytes]) -> list[Operation]:
    """Build an `op_put` for each key and its value."""
    if not are_plain(keys, values):
        return [*map(op_put, keys, values)]  # handles large keys and values, and raises for invalid ones
    return [*map(Operation, zip(repeat(1), keys, values, repeat(0), repeat(None), repeat(False)))]


def op_add(key: bytes, delta: int) -> Operation:
    """Build a counter increment for a transaction; the arguments are those of `add`."""
    return _operation(Add(key, delta))


def op_delete(key: bytes, end: bytes | None = None, *, want_previous: bool = False) -> Operation:
    """Build a delete operation for a transaction; the arguments are those of `delete`."""
    return _operation(Delete(key, end, want_previous))


def op_get(key: bytes, end: bytes | None = None, *, limit: int = 0) -> Operation:
    """Build a read inside a transaction. A `limit` of 0 means as many keys as a command may touch."""
    return _operation(Get(key, end, limit))


def op_range(
    key: bytes,
    end: bytes | None = None,
    *,
    revision: int = 0,
    limit: int | None = None,
    keys_only: bool = False,
    count: bool = False,
) -> Operation:
    """Build an etcd-style range read for a transaction, which makes the transaction a `WideTxn`.

    Reads the first `limit` keys (None: all) at `revision` (0: the current state, including earlier operations of the
    transaction). `count` also counts the whole range. The range may be empty or inverted.
    """
    return _operation(GetRange(key, end, revision, limit, keys_only, count))


def op_delete_range(key: bytes, end: bytes, *, want_previous: bool = False) -> Operation:
    """Build a range delete of up to `WIDE_KEYS_MAX` keys, for a `WideTxn`. The range may be empty or inverted."""
    return _operation(DeleteRange(key, end, want_previous))


def op_put_keeping(key: bytes, value: bytes | None, *, lease: int | None, want_previous: bool = False) -> Operation:
    """Build a put that keeps an existing key's value or lease, like etcd's `ignore_value` and `ignore_lease`.

    `value=None` keeps the value and attributes; `lease=None` keeps the lease. The transaction becomes a `WideTxn`.
    """
    return _operation(PutKeeping(key, value, lease, want_previous))


def op_txn(compares: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation] = ()) -> Operation:
    """Build a nested transaction. Its compares see the keys as they were before the outermost transaction."""
    _check_txn_parts(compares, then, otherwise)
    return Operation((int(Op.TXN_WIDE), tuple(compares), tuple(then), tuple(otherwise)))


def _check_txn_parts(compares: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation]) -> None:
    check_lists((compares, then, otherwise))
    for part, kind in ((compares, Compare), (then, Operation), (otherwise, Operation)):
        if not {kind}.issuperset(map(type, part)):
            raise InvalidRequest("a transaction's parts must come from compare() and op_…()", code="bad_txn")


def txn(
    compares: Sequence[Compare],
    then: Sequence[Operation],
    otherwise: Sequence[Operation] = (),
    *,
    idempotency_key: bytes | None = None,
    is_strict: bool = False,
) -> bytes:
    """Build a transaction that runs `then` if all compares hold, else `otherwise`, atomically in one revision.

    The encoding uses the oldest opcode that can express the transaction. A `WideTxn` (nesting, large ranges) is
    refused until all members can read it. With `is_strict`, a compare of `MOD` must also hold for the revision of
    each deletion in its range, and for the compacted revision, up to which deletions are unknown. A strict
    transaction upgrades the store to data format version 5.
    """
    _check_txn_parts(compares, then, otherwise)
    used = {operation[0] for operation in (*then, *otherwise)}
    if not is_strict and used <= LeasedTxn.allowed and max(map(len, compares), default=4) == 4:
        op = Op.TXN if used <= Txn.allowed else Op.TXN_LEASED
        return _encode(op, idempotency_key, compares, then, otherwise)
    WideTxn.parse((compares, then, otherwise))  # enforces the limits across all nesting levels
    return _encode(Op.TXN_STRICT if is_strict else Op.TXN_WIDE, idempotency_key, compares, then, otherwise)


def lease_grant(lease: int, ttl_ms: int, *, idempotency_key: bytes | None = None) -> bytes:
    """Build a command that grants a lease. The caller chooses a random id from 1 to 2^63 - 1.

    Keys attached to the lease are deleted when it expires or is revoked.
    """
    return _command(LeaseGrant(lease, ttl_ms), idempotency_key)


def lease_keepalive(leases: Sequence[int]) -> bytes:
    """Build a command that renews each lease for its full TTL."""
    return _command(LeaseKeepalive(leases))


def lease_revoke(lease: int, *, idempotency_key: bytes | None = None) -> bytes:
    """Build a command that revokes a lease and deletes its keys."""
    return _command(LeaseRevoke(lease), idempotency_key)


def expire(lease: int, expiry_ms: int) -> bytes:
    """Build a command that removes an expired lease, unless the lease was renewed after `expiry_ms` was read."""
    return _command(Expire(lease, expiry_ms))


def expire_part(lease: int, expiry_ms: int, keys_max: int) -> bytes:
    """Build a command that removes an expired lease, like `expire`, but deletes at most `keys_max` of its keys.

    Later expiry commands delete the rest.
    """
    return _command(ExpirePart(lease, expiry_ms, keys_max))


def compact(revision: int) -> bytes:
    """Build a command that compacts the history up to and including `revision`."""
    return _command(cluster.Compact(revision))


def skip_revisions(revision: int) -> bytes:
    """Build a command that advances an empty store to at least `revision`, and compacts all earlier history.

    The command is idempotent: it changes nothing if the history already starts at or after `revision`.
    """
    return _command(cluster.SkipRevisions(revision))


def move_copy(source: str, revision: int, keys: Sequence[MovedKey], *, is_last: bool) -> bytes:
    """Build a migration command that sets or deletes up to 1,024 keys to match the store `source` at `revision`.

    The first batch requires an empty store, which then rejects other writes until `move_end`. Like all migration
    commands, it is idempotent.
    """
    return _command(migration.MoveCopy(source, revision, keys, is_last))


def move_replay(source: str, revision: int, keys: Sequence[MovedKey]) -> bytes:
    """Build a migration command that replays the next revision of the store `source`.

    The command is rejected unless the resulting revisions and versions match those in `source`.
    """
    return _command(migration.MoveReplay(source, revision, keys))


def move_leases(source: str, ttls_ms: Mapping[int, int]) -> bytes:
    """Build a migration command that sets the TTL of up to 1,024 leases; a TTL of 0 removes a lease without keys.

    Any user who may write all keys of a migrated lease may use that lease.
    """
    return _command(migration.MoveLeases(source, [*ttls_ms], [*ttls_ms.values()]))


def move_names(source: str, names: Sequence[MovedName], now_s: int, roles: Sequence[MovedRole] = ()) -> bytes:
    """Build a migration command that replaces all users and roles imported so far.

    Roles need data format version 9.
    """
    if roles:
        return _command(migration.MoveRoles(source, names, now_s, roles))
    return _command(migration.MoveNames(source, names, now_s))


def move_end(source: str, revision: int) -> bytes:
    """Build the command that finishes a migration at `revision`: clients may write, and lease TTLs start to run."""
    return _command(migration.MoveEnd(source, revision))


def settings(changes: Mapping[str, int]) -> bytes:
    """Build a command that changes replicated settings (`raftkv_core.commands.cluster_settings`)."""
    return _command(cluster.Settings(_dictionary(changes)))


def name_add(
    name: str,
    read: Sequence[str] = (),
    write: Sequence[str] = (),
    *,
    admin: bool = False,
    metrics: bool = False,
    backup: bool = False,
    subject: str = "",
    digest: bytes = b"",
    now_s: int = 0,
    expires_s: int = 0,
) -> bytes:
    """Build a command that creates a user, or adds permissions or credentials to an existing user.

    `digest` is the SHA-256 of a new token. See `raftkv_server.auth.Administration`.
    """
    arguments = name, read, write, admin, metrics, subject, digest, now_s
    if not (backup or expires_s):
        return _command(users.NameAdd(*arguments))
    return _command((users.NameAddBackup if backup else users.NameAddUntil)(*arguments, expires_s))


def name_add_exchanged(name: str, *, digest: bytes, now_s: int, expires_s: int, issuer: str, person: str) -> bytes:
    """Build a command that adds a token to a user, issued in exchange for an external credential such as a JWT."""
    no_rights = (), (), False, False, ""
    return _command(users.NameAddExchanged(name, *no_rights, digest, now_s, expires_s, issuer, person))


def tokens_revoke(issuer: str = "", person: str = "") -> bytes:
    """Build a command that revokes tokens issued in exchange for external credentials, across all users.

    The tokens are selected by `issuer`, by `person`, or by both.
    """
    return _command(users.TokensRevoke(issuer, person))


def name_remove(
    name: str,
    read: Sequence[str] = (),
    write: Sequence[str] = (),
    *,
    admin: bool = False,
    metrics: bool = False,
    backup: bool = False,
    subject: bool = False,
    token_id: bytes = b"",
) -> bytes:
    """Build a command that removes permissions or credentials from a user, or deletes the user if none are given."""
    kind = users.NameRemoveBackup if backup else users.NameRemove
    return _command(kind(name, read, write, admin, metrics, subject, token_id))


def name_limit(name: str, limits: Mapping[str, int | None]) -> bytes:
    """Build a command that changes a user's limits (`key_permissions.LIMITS`). None removes a limit."""
    return _command(users.NameLimit(name, dict(limits)))


def user_create(name: str, password_hash: str, now_s: int) -> bytes:
    """Build a command that creates a user with a bcrypt password hash.

    With an empty hash, the user can never have a password, and the user name becomes the user's certificate subject
    unless another user already has that subject.
    """
    return _command(users.UserCreate(name, password_hash, now_s))


def user_delete(name: str) -> bytes:
    """Build a command that deletes a user. The last admin cannot be deleted."""
    return _command(users.UserDelete(name))


def password_set(name: str, password_hash: str, now_s: int) -> bytes:
    """Build a command that sets a user's bcrypt password hash; "" removes the password.

    A new hash invalidates the user's login sessions.
    """
    return _command(users.PasswordSet(name, password_hash, now_s))


def role_create(role: str) -> bytes:
    """Build a command that creates a role without permissions. The command is rejected if the role exists."""
    return _command(roles.RoleCreate(role))


def role_add(role: str, permissions: Sequence[Permission]) -> bytes:
    """Build a command that creates a role, or adds permissions to an existing role."""
    return _command(roles.RoleAdd(role, permissions))


def role_delete(role: str) -> bytes:
    """Build a command that deletes a role and revokes it from all users."""
    return _command(roles.RoleDelete(role))


def role_grant(role: str, name: str) -> bytes:
    """Build a command that grants a role to a user. `ROOT_ROLE` makes the user an admin."""
    return _command(roles.RoleGrant(role, name))


def role_revoke(role: str, name: str) -> bytes:
    """Build a command that revokes a role from a user. The last admin keeps `ROOT_ROLE`."""
    return _command(roles.RoleRevoke(role, name))


def permission_set(role: str, permission: Permission) -> bytes:
    """Build a command that grants a permission to an existing role, replacing any permission for the same range."""
    return _command(roles.PermissionSet(role, [permission]))


def permissions_remove(role: str, permissions: Sequence[Permission]) -> bytes:
    """Build a command that revokes permissions from a role. The command is rejected if the role lacks any of them."""
    return _command(roles.PermissionsRemove(role, permissions))


def names_seen(node_id: str, number: int) -> bytes:
    """Build a member's acknowledgement that all its worker processes enforce version `number` of the user list."""
    return _command(users.NamesSeen(node_id, number))


def quota_set(prefix: bytes, keys_max: int | None = None, bytes_max: int | None = None) -> bytes:
    """Build a command that creates or changes the quota on a key prefix. None keeps a limit; -1 removes it."""
    return _command(cluster.QuotaSet(prefix, keys_max, bytes_max))


def quota_remove(prefix: bytes) -> bytes:
    """Build a command that removes the quota on a key prefix. The command is rejected if there is no such quota."""
    return _command(cluster.QuotaRemove(prefix))


def quota_count(prefix: bytes) -> bytes:
    """Build a command that adds the next batch of existing keys to the usage of a newly created quota."""
    return _command(cluster.QuotaCount(prefix))


def _dictionary(settings: Mapping[str, int]) -> Any:
    """Convert settings to a dictionary for encoding. Invalid types are left for the checks to refuse."""
    return dict(settings) if isinstance(settings, Mapping) else settings


def genesis(
    cluster_id: bytes,
    history_id: bytes,
    values: Mapping[str, int],
    *,
    base_revision: int = 0,
    base: Base = NO_BASE,
) -> bytes:
    """Build the first command of a new Raft log. `history_id` identifies that log, which is also called an epoch.

    Ids have 16 bytes, and `values` contains every setting.

    Revisions begin at `base_revision`, which must not be below the revision of the existing data. `base` describes
    that data.
    """
    if type(base) is not Base:
        raise InvalidRequest(f"the bootstrap argument `base` must be a Base, not {safe_repr(base)}", code="bad_base")
    return _command(cluster.Genesis(cluster_id, history_id, limits.FORMAT, _dictionary(values), base_revision, base))


def report(node_id: str, formats: Sequence[int], *, low_space: bool, gone: bool = False) -> bytes:
    """Build a command that records which entry formats a member can read, and whether it is low on disk space.

    The leader reports on behalf of unreachable members. `gone` removes a report; the leader proposes that for former
    members.
    """
    return _command(cluster.Report(node_id, formats, low_space, gone))


def advertise(node_id: str, transport: str, urls: Sequence[str]) -> bytes:
    """Build a command that publishes a member's client URLs for one transport. An empty list withdraws them."""
    return _command(cluster.Advertise(node_id, transport, urls))


def check(node_id: str, index: int, digests: tuple[int, int]) -> bytes:
    """Build a consistency check with a member's state hashes (`digest`, `digest_local`) as of log entry `index`."""
    return _command(cluster.DigestReport(node_id, index, digests))


def seal(history_id: bytes) -> bytes:
    """Build a command that seals the Raft log, so that all later commands are rejected.

    `history_id` is a new 16-byte id for the epoch (the next log) that `raftkv migrate` starts afterwards.
    """
    return _command(cluster.Seal(history_id))


def format_5() -> bytes:
    """Build a command that upgrades the store to data format version 5, whose rules then apply to later commands."""
    return _command(cluster.Format5())


def format_6() -> bytes:
    """Build a command that upgrades the store to data format version 6.

    Releases before 0.1.4 cannot open the store afterwards.
    """
    return _command(cluster.Format6())


def format_7() -> bytes:
    """Build a command that upgrades the store to data format version 7.

    Releases before 0.1.5 cannot open the store afterwards.
    """
    return _command(cluster.Format7())


def format_8() -> bytes:
    """Build a command that upgrades the store to data format version 8.

    Releases before 0.1.6 cannot open the store afterwards.
    """
    return _command(cluster.Format8())


def format_9() -> bytes:
    """Build a command that upgrades the store to data format version 9.

    Releases before 0.1.7 cannot open the store afterwards.
    """
    return _command(cluster.Format9())


def format_10() -> bytes:
    """Build a command that upgrades the store to data format version 10, which finishes a rolling upgrade.

    Releases before 0.1.8 cannot open the store afterwards.
    """
    return _command(cluster.Format10())


def raise_limits(sizes: int) -> bytes:
    """Build a command that raises the store's size limits. `sizes` is a bit mask: 1 for keys, 2 for values."""
    return _command(cluster.RaiseLimits(sizes))


def time(after: int, revision: int, time_ms: int) -> bytes:
    """Build a command that timestamps the revisions in (`after`, `revision`] as written just before `time_ms`."""
    return _command(cluster.Time(after, revision, time_ms))


def tick(term: int, interval_ms: int) -> bytes:
    """Build a command that advances the replicated clock by `interval_ms`, the time that the proposer waited.

    The command takes effect only if `term` is the term of its log entry.
    """
    return _command(cluster.Tick(term, interval_ms))
