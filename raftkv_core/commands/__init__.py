"""Builds the commands that clients and nodes send to the state machine.

A command is one msgpack array, `[op, idempotency key | nil, arguments …]`. Only this module builds them:

    put("a", b"1")  →  b"\\x95\\x01\\xc0…"

The encoding is part of the format, so the bytes are the same on every node. The classes in `typed/` list each
operation's arguments. They check a command before it is proposed and again when it is applied, where an invalid
command gets the outcome `INVALID`.

The operations inside a transaction have no idempotency keys of their own. `sequence_numbers.py` describes the prefix
of a command whose idempotency key is a sequence number, and `principal.py` that of a user's.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import Any, Final

import msgpack
from msgspec.structs import astuple

from raftkv_core import limits
from raftkv_core.commands.arguments import check_idempotency_key, check_key, check_range
from raftkv_core.commands.cluster_settings import SETTINGS
from raftkv_core.commands.entries import check_entry
from raftkv_core.commands.lease_ids import LeaseIdGenerator
from raftkv_core.commands.operations import NO_BASE, Base, Op, Operator, Target
from raftkv_core.commands.plain_puts import are_plain, is_plain_put
from raftkv_core.commands.records import decode_record
from raftkv_core.commands.rules import ROOT_ROLE, RULES_MAX, Permission, Rules, rule_for
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.sequence_numbers import SEQUENCE_MARK, SEQUENCED_HEAD
from raftkv_core.commands.typed import cluster, moves, roles, users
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
from raftkv_core.commands.typed.moves import MovedKey, MovedName, MovedRole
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
    """A condition made by `compare`, which has checked it."""

    __slots__ = ()


class Operation(tuple[Any, ...]):
    """An operation made by one of the `op_…` functions, which has checked it."""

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
    """Set a key. The key leaves the lease that it had.

    With `lease`, the key ends with that lease, which must exist. With `ttl_ms`, it gets a new lease of its own, which
    also ends with the key or with its next put. `lease` is then the id of the new lease, for callers that need to
    know it.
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
    """A put without a lease uses PUT, which members of every release know."""
    if lease == 0 and ttl_ms == 0:
        return Put(key, value, lease, _plain(attributes), want_previous)
    if lease == 0:
        lease = LeaseIdGenerator(idempotency_key)()
    return PutLeased(key, value, lease, ttl_ms, _plain(attributes), want_previous)


def _plain(attributes: Mapping[str, str] | None) -> Any:
    """Convert attributes for encoding: to a dictionary, or None if there are none. Invalid types are left for the
    checks to refuse."""
    if isinstance(attributes, Mapping):
        return dict(attributes) or None
    return attributes


def add(key: bytes, delta: int, *, idempotency_key: bytes | None = None) -> bytes:
    """Add `delta` to the decimal number in a key's value, or to 0 if there is no key. Its lease and attributes
    stay."""
    return _command(Add(key, delta), idempotency_key)


def delete(
    key: bytes,
    end: bytes | None = None,
    *,
    want_previous: bool = False,
    idempotency_key: bytes | None = None,
) -> bytes:
    """Delete one key, or with `end` all keys with key <= k < end (b"": to the last one)."""
    return _command(Delete(key, end, want_previous), idempotency_key)


def compare(
    key: bytes, target: Target, operator: Operator, operand: int | bytes, *, end: bytes | None = None
) -> Compare:
    """Build a condition of a transaction. For a missing key all numbers are 0, and it has no value, so only NOT_EQUAL
    holds.

    With `end` it must hold for all keys with key <= k < end (b"": to the last one), and the transaction is wide. In
    an empty range all numbers are 0, and no compare of values holds.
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
    """Build a put like `put`. With `ttl_ms`, a transaction with an idempotency key also needs `lease`, from a
    `LeaseIdGenerator` for that key."""
    if ttl_ms == 0 and is_plain_put(key, value, lease, attributes, want_previous):
        return Operation((1, key, value, 0, None, False))
    return _operation(_put(key, value, lease, ttl_ms, attributes, want_previous))


def op_puts(keys: Sequence[bytes], values: Sequence[bytes]) -> list[Operation]:
    """Build an `op_put` for each key and its value."""
    if not are_plain(keys, values):
        return [*map(op_put, keys, values)]  # for a long one, or to raise the error for an invalid one
    return [*map(Operation, zip(repeat(1), keys, values, repeat(0), repeat(None), repeat(False)))]


def op_add(key: bytes, delta: int) -> Operation:
    """Build an addition like `add`."""
    return _operation(Add(key, delta))


def op_delete(key: bytes, end: bytes | None = None, *, want_previous: bool = False) -> Operation:
    """Build a delete like `delete`."""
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
    """Build a read for a wide transaction: of the first `limit` keys (None: all), as they were at `revision` (0:
    now, after the earlier operations). `count` counts the whole range, which may be empty or inverted."""
    return _operation(GetRange(key, end, revision, limit, keys_only, count))


def op_delete_range(key: bytes, end: bytes, *, want_previous: bool = False) -> Operation:
    """Build a delete of up to `WIDE_KEYS_MAX` keys, for a wide transaction. The range may be empty or inverted."""
    return _operation(DeleteRange(key, end, want_previous))


def op_put_keeping(key: bytes, value: bytes | None, *, lease: int | None, want_previous: bool = False) -> Operation:
    """Build a put of an existing key, for a wide transaction. None keeps the value with its attributes, or the
    lease."""
    return _operation(PutKeeping(key, value, lease, want_previous))


def op_txn(compares: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation] = ()) -> Operation:
    """Build a transaction within a wide one. Its compares see the keys as they were before the whole command."""
    _check_made(compares, then, otherwise)
    return Operation((int(Op.TXN_WIDE), tuple(compares), tuple(then), tuple(otherwise)))


def _check_made(compares: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation]) -> None:
    check_lists((compares, then, otherwise))
    for part, kind in ((compares, Compare), (then, Operation), (otherwise, Operation)):
        if not {kind}.issuperset(map(type, part)):
            raise InvalidRequest("a transaction is made of what compare() and op_…() return", code="bad_txn")


def txn(
    compares: Sequence[Compare],
    then: Sequence[Operation],
    otherwise: Sequence[Operation] = (),
    *,
    idempotency_key: bytes | None = None,
    is_strict: bool = False,
) -> bytes:
    """Execute `then` if all compares hold, and `otherwise` if not. All of it is atomic, in one revision.

    It uses the oldest operation that can express it. A wide transaction is refused until all members can read it.
    With `is_strict`, a compare of `MOD` must also hold for the revision of each deletion in its range, and for the
    compacted revision, up to which deletions are unknown. That raises the store to format 5.
    """
    _check_made(compares, then, otherwise)
    used = {operation[0] for operation in (*then, *otherwise)}
    if not is_strict and used <= LeasedTxn.allowed and max(map(len, compares), default=4) == 4:
        op = Op.TXN if used <= Txn.allowed else Op.TXN_LEASED
        return _encode(op, idempotency_key, compares, then, otherwise)
    WideTxn.parse((compares, then, otherwise))  # for the limits on all its levels together
    return _encode(Op.TXN_STRICT if is_strict else Op.TXN_WIDE, idempotency_key, compares, then, otherwise)


def lease_grant(lease: int, ttl_ms: int, *, idempotency_key: bytes | None = None) -> bytes:
    """Create a lease. Keys that name it end with it. The caller chooses a random id from 1 to 2^63 - 1."""
    return _command(LeaseGrant(lease, ttl_ms), idempotency_key)


def lease_keepalive(leases: Sequence[int]) -> bytes:
    """Restart the full time to live of each lease."""
    return _command(LeaseKeepalive(leases))


def lease_revoke(lease: int, *, idempotency_key: bytes | None = None) -> bytes:
    """End a lease and delete its keys."""
    return _command(LeaseRevoke(lease), idempotency_key)


def expire(lease: int, expiry_ms: int) -> bytes:
    """End an expired lease, unless it was kept alive after this expiry was read."""
    return _command(Expire(lease, expiry_ms))


def expire_part(lease: int, expiry_ms: int, keys_max: int) -> bytes:
    """Like `expire`, but remove at most `keys_max` keys. Later expiries remove the rest."""
    return _command(ExpirePart(lease, expiry_ms, keys_max))


def compact(revision: int) -> bytes:
    """Remove history at or below `revision`."""
    return _command(cluster.Compact(revision))


def skip_revisions(revision: int) -> bytes:
    """Let a store without keys continue at `revision` or above, with no history before that. It changes nothing if
    the history begins there or later already, so it may be repeated."""
    return _command(cluster.SkipRevisions(revision))


def move_copy(source: str, revision: int, keys: Sequence[MovedKey], *, is_last: bool) -> bytes:
    """Set or delete up to 1,024 keys, as the store `source` has them at `revision`. The first part needs a store
    without keys, which refuses other writes until `move_end`. Like all commands of a move, it may be repeated."""
    return _command(moves.MoveCopy(source, revision, keys, is_last))


def move_replay(source: str, revision: int, keys: Sequence[MovedKey]) -> bytes:
    """Make the changes of the next revision. It is refused unless they lead to the same numbers as in `source`."""
    return _command(moves.MoveReplay(source, revision, keys))


def move_leases(source: str, ttls_ms: Mapping[int, int]) -> bytes:
    """Set the time to live of up to 1,024 leases; 0 removes one that has no keys. Any user that may write all keys
    of such a lease may use it."""
    return _command(moves.MoveLeases(source, [*ttls_ms], [*ttls_ms.values()]))


def move_names(source: str, names: Sequence[MovedName], now_s: int, roles: Sequence[MovedRole] = ()) -> bytes:
    """Replace all users and roles that the move has brought so far. Roles need format 9."""
    if roles:
        return _command(moves.MoveRoles(source, names, now_s, roles))
    return _command(moves.MoveNames(source, names, now_s))


def move_end(source: str, revision: int) -> bytes:
    """End the move at `revision`: clients may write, and leases begin to age."""
    return _command(moves.MoveEnd(source, revision))


def settings(changes: Mapping[str, int]) -> bytes:
    """Change replicated settings (`raftkv_core.commands.cluster_settings`)."""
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
    """Create a user or add to it. `digest` is the SHA-256 of a new token. See `raftkv_server.auth.Administration`."""
    arguments = name, read, write, admin, metrics, subject, digest, now_s
    if not (backup or expires_s):
        return _command(users.NameAdd(*arguments))
    return _command((users.NameAddBackup if backup else users.NameAddUntil)(*arguments, expires_s))


def name_add_exchanged(name: str, *, digest: bytes, now_s: int, expires_s: int, issuer: str, person: str) -> bytes:
    """Give a user a token that was exchanged for a sign-in's credential."""
    no_rights = (), (), False, False, ""
    return _command(users.NameAddExchanged(name, *no_rights, digest, now_s, expires_s, issuer, person))


def tokens_revoke(issuer: str = "", person: str = "") -> bytes:
    """Remove, from all users, the exchanged tokens of an issuer, of a person, or of that issuer's person."""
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
    """Take rules, rights or credentials from a user; without any, remove the user."""
    kind = users.NameRemoveBackup if backup else users.NameRemove
    return _command(kind(name, read, write, admin, metrics, subject, token_id))


def name_limit(name: str, limits: Mapping[str, int | None]) -> bytes:
    """Change some limits of a user, by their kinds in `rules.LIMITS`. None lifts one."""
    return _command(users.NameLimit(name, dict(limits)))


def user_create(name: str, password_hash: str, now_s: int) -> bytes:
    """Create a user with the bcrypt hash of its password. With "", it can never have a password, and its name
    becomes its certificate's subject unless another user has that subject."""
    return _command(users.UserCreate(name, password_hash, now_s))


def user_delete(name: str) -> bytes:
    """Remove a user, unless it is the last admin."""
    return _command(users.UserDelete(name))


def password_set(name: str, password_hash: str, now_s: int) -> bytes:
    """Replace a user's password by a bcrypt hash, or remove it with "". A new hash ends the user's logins."""
    return _command(users.PasswordSet(name, password_hash, now_s))


def role_create(role: str) -> bytes:
    """Create a role without permissions. It is refused if the role exists."""
    return _command(roles.RoleCreate(role))


def role_add(role: str, permissions: Sequence[Permission]) -> bytes:
    """Create a role, or add permissions to it."""
    return _command(roles.RoleAdd(role, permissions))


def role_delete(role: str) -> bytes:
    """Remove a role, and take it from its holders."""
    return _command(roles.RoleDelete(role))


def role_grant(role: str, name: str) -> bytes:
    """Give a role to a user. `ROOT_ROLE` makes it an admin."""
    return _command(roles.RoleGrant(role, name))


def role_revoke(role: str, name: str) -> bytes:
    """Take a role from a user. The last admin keeps `ROOT_ROLE`."""
    return _command(roles.RoleRevoke(role, name))


def permission_set(role: str, permission: Permission) -> bytes:
    """Give a permission to an existing role, in place of the one for the same range."""
    return _command(roles.PermissionSet(role, [permission]))


def permissions_remove(role: str, permissions: Sequence[Permission]) -> bytes:
    """Take permissions from a role. It is refused if the role lacks one of them."""
    return _command(roles.PermissionsRemove(role, permissions))


def names_seen(node_id: str, number: int) -> bytes:
    """Report that all workers of a member enforce the changes of users up to `number`."""
    return _command(users.NamesSeen(node_id, number))


def quota_set(prefix: bytes, keys_max: int | None = None, bytes_max: int | None = None) -> bytes:
    """Create a quota, or change its limits. None keeps a limit as it is, and -1 lifts it."""
    return _command(cluster.QuotaSet(prefix, keys_max, bytes_max))


def quota_remove(prefix: bytes) -> bytes:
    """Remove a quota. It is refused if there is none."""
    return _command(cluster.QuotaRemove(prefix))


def quota_count(prefix: bytes) -> bytes:
    """Count the next keys of a new quota."""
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
    """Build the first command of an epoch. Ids have 16 bytes, and `values` contains every setting.

    Revisions begin at `base_revision`, which must not be below the revision of the existing data. `base` describes
    that data.
    """
    if type(base) is not Base:
        raise InvalidRequest(f"the base of a history is a Base, not {safe_repr(base)}", code="bad_base")
    return _command(cluster.Genesis(cluster_id, history_id, limits.FORMAT, _dictionary(values), base_revision, base))


def report(node_id: str, formats: Sequence[int], *, low_space: bool, gone: bool = False) -> bytes:
    """Report a member's formats and whether it is low on space. The leader reports for members that are away. `gone`
    removes a report; no node proposes that, because the member's formats would then be unknown."""
    return _command(cluster.Report(node_id, formats, low_space, gone))


def advertise(node_id: str, transport: str, urls: Sequence[str]) -> bytes:
    """Add the URLs at which clients reach a member's transport to its report. No URLs withdraw them."""
    return _command(cluster.Advertise(node_id, transport, urls))


def check(node_id: str, index: int, digests: tuple[int, int]) -> bytes:
    """Report a member's digests (`digest`, `digest_local`) right after the entry at `index`."""
    return _command(cluster.DigestReport(node_id, index, digests))


def seal(history_id: bytes) -> bytes:
    """End the store's epoch: later commands are refused. `history_id` is a new id of 16 bytes for the epoch that
    `raftkv migrate` begins afterwards."""
    return _command(cluster.Seal(history_id))


def format_5() -> bytes:
    """Raise the store's format to 5, so that later commands follow the rules of that format."""
    return _command(cluster.Format5())


def format_6() -> bytes:
    """Raise the store to format 6. Releases before 0.1.4 cannot open it afterwards."""
    return _command(cluster.Format6())


def format_7() -> bytes:
    """Raise the store to format 7. Releases before 0.1.5 cannot open it afterwards."""
    return _command(cluster.Format7())


def format_8() -> bytes:
    """Raise the store to format 8. Releases before 0.1.6 cannot open it afterwards."""
    return _command(cluster.Format8())


def format_9() -> bytes:
    """Raise the store to format 9. Releases before 0.1.7 cannot open it afterwards."""
    return _command(cluster.Format9())


def format_10() -> bytes:
    """Raise the store to format 10, which finishes an upgrade. Releases before 0.1.8 cannot open it afterwards."""
    return _command(cluster.Format10())


def raise_limits(sizes: int) -> bytes:
    """Let later commands have long keys, large values or both."""
    return _command(cluster.RaiseLimits(sizes))


def time(after: int, revision: int, time_ms: int) -> bytes:
    """Note that the store was at `revision` at this time, and that the revisions above `after` were made just
    before it."""
    return _command(cluster.Time(after, revision, time_ms))


def tick(term: int, interval_ms: int) -> bytes:
    """Advance the cluster's clock by the interval that the proposer waited, if `term` is the entry's own term."""
    return _command(cluster.Tick(term, interval_ms))
