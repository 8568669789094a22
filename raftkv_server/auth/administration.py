"""Manages users and roles, for `raftkv token`, `raftkv role` and the transports' management requests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence, Set
from math import inf
from typing import Any, Final, cast, get_args

from raftkv_core import commands
from raftkv_core.commands.key_permissions import ROOT_ROLE, TOKEN_ID_BYTES, Permission, Rules
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.errors import InvalidRequest, Refused, RequestError, Unavailable
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Outcome, raise_for_status
from raftkv_server._util.pause_detector import boottime
from raftkv_server.auth.caller_permissions import Caller, Right, Validity
from raftkv_server.auth.token_format import digest_of, make_token
from raftkv_server.fsm.user_records import Role, Token, User, UserTable, decode_users

__all__ = ["Administration", "await_reachable"]

ADD_TIMEOUT_S: Final = 2.0
"""How long `add` waits for the reachable members, so that a new token works on all of them at once."""
REMOVE_TIMEOUT_S: Final = 30.0
REPORTS_TIMEOUT_S: Final = 2.0
RETRY_INTERVAL_S: Final = 0.05
TTL_MAX_S: Final = 100 * 365 * 86_400
_NEVER_EXPIRES: Final = 0


class Administration:
    """Manages users. Results are ready for JSON; `unconfirmed` lists the members that may not enforce a change yet.

    All methods raise RequestError. On a `LimitedStore` they need the `admin` permission.
    """

    def __init__(self, store: Store) -> None:
        self._store = store

    async def add(
        self,
        name: str,
        *,
        read: Sequence[str] = (),
        write: Sequence[str] = (),
        admin: bool = False,
        metrics: bool = False,
        backup: bool = False,
        subject: str = "",
        token: bool = True,
        ttl_s: int | None = None,
    ) -> dict[str, Any]:
        """Create a user, or add permissions or credentials to an existing user.

        `read` and `write` are key patterns, and `subject` is the common name of a client certificate. With `token`, a
        new token is issued, which appears only in this result; with `ttl_s`, it expires, and an existing user must
        have all the permissions already. The result's `unconfirmed` lists the cluster members that may not enforce
        the change yet.
        """
        if ttl_s is not None and not token:
            raise InvalidRequest(
                "a TTL applies only to a new token, not to permissions or certificates", code="bad_ttl"
            )
        if ttl_s is not None and not 1 <= ttl_s <= TTL_MAX_S:
            raise InvalidRequest(f"a token's TTL must be 1 second to 100 years, not {ttl_s} s", code="bad_ttl")
        if ttl_s is not None:
            flags = {"admin": admin, "metrics": metrics, "backup": backup}
            await self._refuse_new_permissions(name, read, write, flags)

        now_s = int(time.time())
        expires_s = now_s + ttl_s if ttl_s else _NEVER_EXPIRES
        secret = make_token(expires_s) if token else b""
        digest = digest_of(secret) if token else b""
        rights: dict[str, Any] = {"admin": admin, "metrics": metrics, "backup": backup, "subject": subject}
        command = commands.name_add(name, read, write, **rights, digest=digest, now_s=now_s, expires_s=expires_s)
        unconfirmed = await self.change(command)
        token_fields = {"token": secret.decode(), "id": digest[:TOKEN_ID_BYTES].hex(), **_expiry(expires_s)}
        return {"name": name, **token_fields, "unconfirmed": unconfirmed}

    async def _refuse_new_permissions(
        self, name: str, read: Sequence[str], write: Sequence[str], flags: Mapping[str, bool]
    ) -> None:
        """Raise InvalidRequest if the user exists and lacks one of the permissions, which would outlast a token."""
        table = await self._read_table()
        if name not in table.users:
            return

        caller = Caller(Validity(until=inf), name, table.users[name], roles=table.roles)
        gains_flag = any(is_wanted and not caller.flags()[flag] for flag, is_wanted in flags.items())
        if gains_flag or not (_covers(caller.readable, read) and _covers(caller.writable, write)):
            raise InvalidRequest(
                f"only the token would expire, and the user {name} would keep the new permissions for ever; nothing "
                f"was changed. For temporary access, make a new user: raftkv token add {name}-temp PERMISSIONS "
                f"--expires TIME. To grant them for good, first run: raftkv token add {name} PERMISSIONS --no-token",
                code="bad_ttl",
            )

    async def remove(
        self,
        name: str,
        *,
        token_id: str = "",
        read: Sequence[str] = (),
        write: Sequence[str] = (),
        admin: bool = False,
        metrics: bool = False,
        backup: bool = False,
        subject: bool = False,
    ) -> dict[str, Any]:
        """Remove a user, or only the given token, permissions or certificate subject.

        Returns when every member enforces the removal, or after 30 s.
        """
        command = commands.name_remove(
            name,
            read,
            write,
            admin=admin,
            metrics=metrics,
            backup=backup,
            subject=subject,
            token_id=_token_id(token_id),
        )
        return {"name": name, "unconfirmed": await self.change(command, withdraws=True)}

    async def revoke(self, *, issuer: str = "", person: str = "") -> dict[str, Any]:
        """Revoke the tokens exchanged for external credentials of `issuer`, `person` or both. Waits like `remove`."""
        return {"unconfirmed": await self.change(commands.tokens_revoke(issuer, person), withdraws=True)}

    async def limit(self, name: str, limits: Mapping[str, int | None]) -> dict[str, Any]:
        """Set some of a user's limits, or remove them with None.

        The limits are `writes`, `write_bytes` and `reads` per second, `watches` and `leases`. The result has all the
        user's limits, and whether the user is an admin, to whom none applies.
        """
        command = commands.name_limit(name, limits)
        # Read the user first, because an error after the change would make the change look failed.
        known = (await self._read_table()).users.get(name) or User(0)
        unconfirmed = await self.change(command)

        merged = {**dict(known.limit_rows), **limits}
        stored = {kind: most for kind, most in merged.items() if most is not None}
        return {"name": name, "limits": stored, "admin": known.admin, "unconfirmed": unconfirmed}

    async def add_role(self, role: str, *, read: Sequence[str] = (), write: Sequence[str] = ()) -> dict[str, Any]:
        """Create a role, or add key permissions to it."""
        command = commands.role_add(role, _permissions_of(role, read, write))
        return {"role": role, "unconfirmed": await self.change(command)}

    async def remove_role(self, role: str, *, read: Sequence[str] = (), write: Sequence[str] = ()) -> dict[str, Any]:
        """Remove a role, or only the given key permissions. Waits like `remove`."""
        permissions = _permissions_of(role, read, write)
        command = commands.permissions_remove(role, permissions) if permissions else commands.role_delete(role)
        return {"role": role, "unconfirmed": await self.change(command, withdraws=True)}

    async def grant_role(self, role: str, name: str) -> dict[str, Any]:
        """Grant a role to a user."""
        return {"role": role, "unconfirmed": await self.change(commands.role_grant(role, name))}

    async def revoke_role(self, role: str, name: str) -> dict[str, Any]:
        """Revoke a role from a user. Waits like `remove`."""
        return {"role": role, "unconfirmed": await self.change(commands.role_revoke(role, name), withdraws=True)}

    async def list_roles(self) -> dict[str, Any]:
        """Return all roles in order, with their permissions and users."""
        table = await self._read_table()
        rows = {name: _describe_role(name, role) for name, role in table.roles.items()}
        for name, known in table.users.items():
            for role in rows.keys() & known.all_roles:
                rows[role]["users"].append(name)
        return {"roles": [*rows.values()]}

    async def moved(self) -> tuple[Set[str], Set[str]]:
        """Return the names of the users and of the roles that were imported by a migration."""
        table = await self._read_table()
        users = {name for name, known in table.users.items() if known.is_moved}
        return users, {name for name, role in table.roles.items() if role.is_moved}

    async def change(self, command: bytes, *, withdraws: bool = False) -> list[str]:
        """Propose a change of users or roles, and wait up to 2 s for the reachable members to enforce it.

        Returns the ids of the members that have not yet reported that they enforce the change.

        Pass `withdraws` if the change takes access away. The wait then lasts up to 30 s and includes unreachable
        members, because they may still serve reads.
        """
        number = raise_for_status(await self._propose(command)).payload
        try:
            if withdraws:
                return await self._store.names_unconfirmed(number, timeout_s=REMOVE_TIMEOUT_S)
            return await await_reachable(self._store, number, ADD_TIMEOUT_S)
        except RequestError:
            # The change is applied, so this error must not look like a failure.
            return ["all members"]

    async def _propose(self, command: bytes) -> Outcome:
        """Propose `command`, retrying briefly while a member's release is unknown.

        Members of a new cluster report their release only just after they are ready.
        """
        for _attempt in range(round(REPORTS_TIMEOUT_S / RETRY_INTERVAL_S)):
            try:
                return await self._store.propose(command)
            except Unavailable as error:
                if error.code != "release_unknown":
                    raise
            await asyncio.sleep(RETRY_INTERVAL_S)
        return await self._store.propose(command)

    async def can(self, name: str, right: str, key: bytes = b"") -> dict[str, Any]:
        """Return whether a user has the permission `right`, and which key pattern (`rule`) and role grant it.

        `read` and `write` apply to `key`. The other permissions are global, so they have no key pattern.
        """
        if right not in get_args(Right):
            raise InvalidRequest(
                f"the permission must be read, write, admin, metrics or backup, not {safe_repr(right)}",
                code="bad_right",
            )

        table = await self._read_table()
        user = table.users.get(name)
        if user is None:
            raise Refused(
                f"there is no user {safe_repr(name)}; `raftkv token list` shows the users", code="no_such_name"
            )

        caller = Caller(Validity(until=inf), name, user, roles=table.roles)
        global_permissions = caller.flags()
        if right in global_permissions:
            return {"allowed": global_permissions[right], "rule": ""}

        commands.check_key(key)
        rule, role = caller.rule_that_allows(cast(Right, right), key)
        result = {"allowed": bool(rule), "rule": rule}
        if role:
            result["role"] = role
        return result

    async def _read_table(self) -> UserTable:
        """Return users and roles, including every change acknowledged before this call."""
        # An empty read is a read barrier: it waits until this node has applied all acknowledged changes.
        await self._store.get_many([])
        return decode_users((await self._store.names()).row)

    async def list(self) -> dict[str, Any]:
        """Return all users in order, with their permissions and the ids of their tokens."""
        table = await self._read_table()
        rows = []
        for name, known in table.users.items():
            row = {
                "name": name,
                "read": [*known.read],
                "write": [*known.write],
                "admin": known.admin,
                "metrics": known.metrics,
                "backup": known.backup,
                "subject": known.subject,
                "tokens": [*map(_describe, known.tokens)],
            }
            if known.limit_rows:
                row["limits"] = dict(known.limit_rows)
            if known.roles:
                row["roles"] = [*known.roles]
            rows.append(row)

        return {"names": rows}


async def await_reachable(store: Store, users_version: int, timeout_s: float) -> list[str]:
    """Wait until all reachable cluster members enforce this version of the user list, or until the timeout.

    Returns the ids of the members that have not confirmed the version, including the unreachable ones.
    """
    deadline = boottime() + timeout_s
    while True:
        try:
            unconfirmed = await store.names_unconfirmed(users_version, timeout_s=RETRY_INTERVAL_S)
            if not unconfirmed or boottime() >= deadline:
                return unconfirmed
            unreachable = {member.node_id for member in await store.members() if member.reachable is False}
            if unreachable.issuperset(unconfirmed):
                return unconfirmed
        except Unavailable:
            # A node that is merely busy can miss the short timeout of one poll, so retry until the deadline.
            if boottime() >= deadline:
                raise
            await asyncio.sleep(RETRY_INTERVAL_S)


def _covers(allowed: Rules, patterns: Sequence[str]) -> bool:
    """Return whether every key that the key patterns match is allowed. Raises InvalidRequest for a bad pattern."""
    return all(allowed.cover(*Permission.of_rule(pattern, writes=False).bounds()) for pattern in patterns)


def _permissions_of(role: str, read: Sequence[str], write: Sequence[str]) -> list[Permission]:
    if role == ROOT_ROLE and (read or write):
        raise InvalidRequest("the role root allows everything; grant permissions to another role", code="bad_rule")
    permissions = [Permission.of_rule(rule, writes=False) for rule in read]
    return permissions + [Permission.of_rule(rule, writes=True) for rule in write]


def _describe_role(name: str, role: Role) -> dict[str, Any]:
    """Describe a role for JSON, with an empty list of `users` for the caller to fill.

    Permissions are key patterns under `read` and `write`. Those that no pattern can express are text under `ranges`.
    """
    is_admin = name == ROOT_ROLE
    row: dict[str, Any] = {"role": name, "admin": is_admin, "read": [], "write": [], "ranges": [], "users": []}
    if is_admin:
        # An admin may access every key, so there is nothing to list.
        return row

    for permission in role.permissions:
        access = "write" if permission.writes else "read"
        key_pattern = permission.as_rule()
        if key_pattern:
            row[access].append(key_pattern)
        else:
            row["ranges"].append(f"{access} {permission.describe()}")

    return row


def _describe(token: Token) -> dict[str, Any]:
    origin: dict[str, Any] = (
        {"issuer": token.issuer, "person": token.person} if token.issuer or token.is_login else {}
    )
    if token.password_hash is not None:
        origin = {"password": bool(token.password_hash)}
    return {"id": token.id.hex(), "created": token.created_s, **_expiry(token.expires_s), **origin}


def _expiry(expires_s: int) -> dict[str, int]:
    return {"expires": expires_s} if expires_s else {}


def _token_id(text: str) -> bytes:
    if text and (len(text) != 2 * TOKEN_ID_BYTES or text.strip("0123456789abcdef")):
        raise InvalidRequest(
            f"a token's id must have {2 * TOKEN_ID_BYTES} hexadecimal digits, as `raftkv token list` shows it",
            code="bad_token",
        )
    return bytes.fromhex(text)
