"""The users and roles of one store, and the changes that `raftkv token` makes to them."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from raftkv_core.commands.key_permissions import LIMITS, RULES_MAX, TOKEN_ID_BYTES, Rules
from raftkv_core.commands.principal import encode_principal
from raftkv_core.commands.row_encoding import encode_attributes, row_hash
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.typed.users import NameAdd, NameRemove
from raftkv_core.limits import VALUE_BYTES_MAX
from raftkv_core.values import WRITER, Status
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.meta import DIGEST_MASK, USERS_KEY, State
from raftkv_server.fsm.user_records import Role, Token, User, decode_users, encode_users

__all__ = ["Principal", "Users"]

USERS_BYTES_MAX: Final = VALUE_BYTES_MAX
"""Maximum size of the user list: enough for about 8,000 users with a token and three permissions each."""
LOGIN_BYTES: Final = 72
"""Upper bound on the encoded size of a password session token."""
_RESERVE_FORMAT: Final = 9
SCOPE_BYTES_MAX: Final = 66
"""Length of the longest `Principal.scope`."""


class Principal:
    """The user who sent a command, with the details that the state machine needs."""

    __slots__ = ("_roles", "_rules", "_writable", "encoded", "is_admin", "leases_max", "name", "scope", "tag")

    def __init__(self, name: str, user: User, roles: Mapping[str, Role]) -> None:
        self.name = name
        self.encoded = encode_principal(name, user.rights_version)
        self.is_admin = user.admin
        self.leases_max = user.limits.get("leases")
        self._rules = user.write
        self._roles = [roles[role] for role in user.roles]
        self._writable: Rules | None = None
        self.scope = b"\x00%s\x00" % name.encode()
        """Prefix of the user's idempotency keys."""
        self.tag = encode_attributes({WRITER: name})
        """The encoded writer attribute, which precedes the value in the record of a plain put."""

    @property
    def writable(self) -> Rules:
        """The keys that the user may write. Computed lazily, because a role can have thousands of users."""
        if self._writable is None:
            permissions = [each for role in self._roles for each in role.permissions if each.writes]
            self._writable = Rules(self._rules, permissions)
        return self._writable


def _first_expiries(users: dict[str, User]) -> dict[str, Token]:
    """Return each user's earliest-expiring token, for users who have an expiring token."""
    ending = [(name, token) for name, user in users.items() for token in user.tokens if token.expires_s]
    return dict(sorted(ending, key=lambda each: -each[1].expires_s))


def _check_rule_count(name: str, user: User, roles: Mapping[str, Role]) -> None:
    own = len(user.read) + len(user.write)
    if own > RULES_MAX:
        raise CommandRefused(Status.TOO_LARGE, f"a user may have up to {RULES_MAX} rules; use prefixes like 'app/*'")
    if own + sum(len(roles[role].permissions) for role in user.roles) > RULES_MAX:
        message = f"{name} would have more than {RULES_MAX} rules with its roles; use prefixes, such as 'app/*'"
        raise CommandRefused(Status.TOO_LARGE, message)


def _has_space_for_logins(users: Mapping[str, User], free_bytes: int) -> bool:
    """Return whether `free_bytes` fits one session token for each password user who has none yet."""
    # This upper bound saves most stores from counting.
    if free_bytes >= LOGIN_BYTES * len(users):
        return True
    return free_bytes >= LOGIN_BYTES * sum(user.lacks_login for user in users.values())


def _not_granted(user: User, change: NameRemove) -> list[str]:
    """Describe each permission or credential that `change` would remove, but that `user` does not have."""
    missing = [f"read permission {rule!r}" for rule in change.read if rule not in user.read]
    missing += [f"write permission {rule!r}" for rule in change.write if rule not in user.write]
    if change.admin and not user.admin:
        missing.append("permission admin")
    if change.metrics and not user.metrics:
        missing.append("permission metrics")
    if change.backup and not user.backup:
        missing.append("permission backup")
    if change.subject and not user.subject:
        missing.append("subject")
    if change.token_id and change.token_id not in map(_token_id, user.token_rows):
        missing.append(f"token {change.token_id.hex()}")
    return missing


def _token_id(token_row: tuple[Any, ...]) -> bytes:
    """Return a stored token's id, which is the start of its digest."""
    digest: bytes = token_row[0]
    return digest[:TOKEN_ID_BYTES]


class Users:
    """The users and roles of one store. Only `save` changes them."""

    def __init__(self, buffer: WriteBuffer, state: State) -> None:
        self._buffer = buffer
        self._state = state
        self.row = buffer.get("meta", USERS_KEY) or b""
        self.number, self.by_name, self.roles = decode_users(self.row)
        principals = (Principal(name, user, self.roles) for name, user in self.by_name.items())
        self.principals = {principal_id.encoded: principal_id for principal_id in principals}
        """The current principals, by their encoded form."""
        self._expiring = _first_expiries(self.by_name)
        self.limits = {name: user.limits for name, user in self.by_name.items() if user.limits}
        """The limits of each user that has some."""

    def first_to_expire(self, after_s: float = 0) -> tuple[str, Token] | None:
        """Return the (user, token) that expires first after the Unix time `after_s`; None if there is none."""
        candidates = []
        for name, first in self._expiring.items():
            tokens = [first] if first.expires_s > after_s else self.by_name[name].tokens
            candidates += [(name, token) for token in tokens if token.expires_s > after_s]
        return min(candidates, key=lambda each: each[1].expires_s, default=None)

    def admins_expiry_s(self) -> int | None:
        """Return when the last admin token expires.

        Returns None if an admin has a credential that never expires, or if no admin has a token.
        """
        if not self._expiring:
            return None
        admins = [user for user in self.by_name.values() if user.admin]
        if any(user.subject for user in admins):
            return None

        ends = [token.expires_s for user in admins for token in user.tokens]
        return max(ends) if ends and all(ends) else None

    def add(self, change: NameAdd) -> int:
        """Create a user, or add permissions or credentials. Returns the new version of the user list.

        A certificate subject replaces the previous one.
        """
        name = change.name
        subject = change.subject
        next_version = self.number + 1
        old = self.by_name.get(name) or User(rights_version=next_version)
        if subject:
            self._check_subject_is_free(subject, name)

        is_new_token = change.digest and all(token.digest != change.digest for token in old.tokens)
        # Replacing a subject revokes a credential, and each revocation raises the user's permissions version.
        replaces_subject = subject and old.subject not in ("", subject)
        new = old._replace(
            rights_version=next_version if replaces_subject else old.rights_version,
            read=tuple(sorted({*old.read, *change.read})),
            write=tuple(sorted({*old.write, *change.write})),
            admin=old.admin or change.admin,
            metrics=old.metrics or change.metrics,
            subject=subject or old.subject,
            token_rows=(*old.token_rows, change.token_row()) if is_new_token else old.token_rows,
            backup=old.backup or change.backup,
        )
        # The token of a password login may use the part of the user list's size limit that is reserved for logins.
        return self.save({name: new}, grows=True, is_login=Token(*change.token_row()).is_login)

    def _check_subject_is_free(self, subject: str, name: str) -> None:
        """Raise CommandRefused if a user other than `name` has this certificate subject."""
        for other_name, other in self.by_name.items():
            if other.subject == subject and other_name != name:
                raise CommandRefused(
                    Status.INVALID, f"certificate subject {subject!r} belongs to {other_name}; remove it there first"
                )

    def remove(self, change: NameRemove) -> int:
        """Remove permissions or credentials from a user, or delete the user if none are given.

        Returns the new version of the user list. Removing something that the user does not have is refused, so that
        a typing error cannot pass for a revoked permission.
        """
        name = change.name
        old = self.existing(name)
        to_remove = (
            change.read,
            change.write,
            change.admin,
            change.metrics,
            change.backup,
            change.subject,
            change.token_id,
        )
        if not any(to_remove):
            return self.save({name: None})

        missing = _not_granted(old, change)
        if missing:
            raise CommandRefused(
                Status.NOT_GRANTED, f"{name} has no {missing[0]}; `raftkv token list` shows what it has"
            )

        new = old._replace(
            rights_version=self.number + 1,
            read=tuple(sorted({*old.read} - {*change.read})),
            write=tuple(sorted({*old.write} - {*change.write})),
            admin=old.admin and not change.admin,
            metrics=old.metrics and not change.metrics,
            subject="" if change.subject else old.subject,
            token_rows=tuple(row for row in old.token_rows if _token_id(row) != change.token_id),
            backup=old.backup and not change.backup,
        )
        return self.save({name: new.without_stale_logins()})

    def revoke(self, issuer: str, person: str) -> int:
        """Revoke the tokens with this issuer and person, where "" matches any.

        Returns the new version of the user list.
        """
        changes = {}
        for name, old in self.by_name.items():
            kept_rows = tuple(
                row
                for row, token in zip(old.token_rows, old.tokens, strict=True)
                if issuer not in ("", token.issuer) or person not in ("", token.person)
            )
            if kept_rows != old.token_rows:
                changes[name] = old._replace(
                    rights_version=self.number + 1, token_rows=kept_rows
                ).without_stale_logins()

        if not changes:
            raise CommandRefused(Status.NOT_GRANTED, "no such token; `raftkv token list` shows issuers and persons")
        return self.save(changes)

    def limit(self, name: str, changes: Mapping[str, int | None]) -> int:
        """Set or remove some of a user's limits. Returns the new version of the user list."""
        old = self.existing(name)
        limits = {**dict(old.limit_rows), **changes}
        rows = tuple((kind, most) for kind in LIMITS if (most := limits.get(kind)) is not None)
        return self.save({name: old._replace(limit_rows=rows)}, grows=len(rows) > len(old.limit_rows))

    def existing(self, name: str) -> User:
        """Return a user, or raise CommandRefused."""
        if name not in self.by_name:
            raise CommandRefused(Status.NO_SUCH_NAME, f"there is no user {name}; `raftkv token list` shows the users")
        return self.by_name[name]

    def existing_role(self, name: str) -> Role:
        """Return a role, or raise CommandRefused."""
        if name not in self.roles:
            message = f"there is no role {safe_repr(name)}; `raftkv role list` shows the roles"
            raise CommandRefused(Status.NO_SUCH_ROLE, message)
        return self.roles[name]

    def refuse_last_admin(self, name: str) -> None:
        """Raise CommandRefused if the user is an admin and no other admin can log in, or if it does not exist."""
        if not self.existing(name).admin:
            return
        for other, user in self.by_name.items():
            if other != name and user.admin and user.can_log_in:
                return
        raise CommandRefused(
            Status.LAST_ADMIN, f"{name} is the last admin; grant the role root to another user first"
        )

    def _updated_role_holders(
        self, changes: Mapping[str, User | None], role_changes: Mapping[str, Role | None]
    ) -> dict[str, User]:
        """Return updated records of the users who have a changed role.

        Deleted roles are removed, and losing any access raises the user's permissions version.
        """
        changed = {name for name, role in role_changes.items() if role != self.roles.get(name)}
        deleted = {name for name, role in role_changes.items() if role is None}
        narrowed = {
            name
            for name, role in role_changes.items()
            if role is None or not role.includes(self.roles.get(name, Role()))
        }
        holders = {}
        for name, user in sorted({**self.by_name, **changes}.items()):
            if user is not None and not changed.isdisjoint(user.roles):
                kept = tuple(role for role in user.roles if role not in deleted)
                version = user.rights_version if narrowed.isdisjoint(user.roles) else self.number + 1
                holders[name] = user._replace(rights_version=version, roles=kept)

        return holders

    def _has_space(self, row: bytes, users: Mapping[str, User], *, is_login: bool) -> bool:
        """Return whether the encoded user list fits its size limit.

        From data format version 9 on, space is reserved for logins, so that new users cannot lock existing ones out.
        """
        free_bytes = USERS_BYTES_MAX - len(row)
        if is_login or self._state.format_version < _RESERVE_FORMAT:
            return free_bytes >= 0
        return _has_space_for_logins(users, free_bytes)

    def save(
        self,
        changes: Mapping[str, User | None],
        role_changes: Mapping[str, Role | None] = MappingProxyType({}),
        *,
        grows: bool = False,
        is_login: bool = False,
    ) -> int:
        """Store changed users and roles, where None removes one. Returns the new version of the user list.

        This cannot be rolled back, so nothing may refuse the command afterwards. A change that `grows` the list is
        refused if it exceeds the size limit. `is_login` lets it use the space that is reserved for login tokens.
        """
        if role_changes:
            # Changing a role also changes the permissions of every user that holds it.
            changes = {**changes, **self._updated_role_holders(changes, role_changes)}
        users = {name: user for name, user in {**self.by_name, **changes}.items() if user is not None}
        roles = {name: role for name, role in {**self.roles, **role_changes}.items() if role is not None}
        for name, new in changes.items():
            if new is not None:
                _check_rule_count(name, new, roles)

        row = encode_users(self.number + 1, users, roles)
        if grows and not self._has_space(row, users, is_login=is_login):
            raise CommandRefused(
                Status.TOO_LARGE,
                f"users, permissions and tokens would take over {USERS_BYTES_MAX} bytes; remove some",
            )

        self._write_row(row)
        self._update_caches(changes, roles)
        self.number += 1
        self.by_name = users
        self.roles = roles
        return self.number

    def _write_row(self, row: bytes) -> None:
        """Replace the stored user list, and its hash in the store's digest."""
        old_hash = row_hash(USERS_KEY, self.row) if self.row else 0
        self._state.local_digest = (self._state.local_digest + row_hash(USERS_KEY, row) - old_hash) & DIGEST_MASK
        self._buffer.put("meta", USERS_KEY, row)
        self.row = row

    def _update_caches(self, changes: Mapping[str, User | None], roles: Mapping[str, Role]) -> None:
        """Update three lookup tables for the users in `changes`, where None removes a user.

        `principals` has each user's permissions, by name and permissions version. `_expiring` has the user's token
        that expires first, and `limits` its limits, if any. `by_name` must still hold the old users.
        """
        for name, new in changes.items():
            if name in self.by_name:
                del self.principals[encode_principal(name, self.by_name[name].rights_version)]
            self._expiring.pop(name, None)
            self.limits.pop(name, None)
            if new is not None:
                self.principals[encode_principal(name, new.rights_version)] = Principal(name, new, roles)
                self._expiring.update(_first_expiries({name: new}))
                if new.limits:
                    self.limits[name] = new.limits
