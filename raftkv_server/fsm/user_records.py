"""Users, tokens and roles as they are stored.

All of them are one row of `meta`, which the node also sends to its workers. If they were ordinary keys, clients of
members with older releases could overwrite them, and a new table would break released storage engines. The row is
part of `digest_local`.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgpack

from raftkv_core.commands.key_permissions import ROOT_ROLE, TOKEN_ID_BYTES, Permission
from raftkv_core.commands.row_encoding import check_head
from raftkv_core.limits import FORMAT

__all__ = ["LOGIN", "Role", "Token", "User", "UserTable", "decode_users", "encode_users"]

LOGIN: Final = "password login"
"""The `person` value that marks a token issued by a password login."""
_RELEASED_FIELDS: Final = 7
"""The number of `User` fields in format 5."""


class Token(NamedTuple):
    digest: bytes
    created_s: int
    expires_s: int = 0
    """Expiry in Unix time; 0 for never. The state machine does not check it: see `node/writes/token_expiry.py`."""
    issuer: str = ""
    """Issuer of the external credential that this token was exchanged for. Like `person`, set from format 8 on."""
    person: str = ""
    password_hash: str | None = None
    """If set, this entry is the user's password, which is listed and removed like a token."""

    @property
    def is_login(self) -> bool:
        return self.person == LOGIN and not self.issuer

    @property
    def id(self) -> bytes:
        return self.digest[:TOKEN_ID_BYTES]


class User(NamedTuple):
    rights_version: int
    """Version of the user list that created the user or last revoked something: see `commands/principal.py`."""
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    admin: bool = False
    metrics: bool = False
    subject: str = ""
    token_rows: tuple[tuple[Any, ...], ...] = ()
    """The fields of each token, oldest first. One that never expires has only two, which older releases read."""
    limit_rows: tuple[tuple[str, int], ...] = ()
    """The kind and number of each limit, in the order of `LIMITS`."""
    backup: bool = False
    roles: tuple[str, ...] = ()
    """The user's roles, sorted. `root` is never listed, because `admin` represents it."""
    is_made_here: bool = False
    """Set when a locally created user gets a password. Before format 9, only migrated users had one."""

    @property
    def is_moved(self) -> bool:
        """Whether a migration imported this user, and may therefore replace it."""
        return self.password_hash is not None and not self.is_made_here

    @property
    def all_roles(self) -> list[str]:
        """The user's roles, sorted, including `root` for an admin."""
        return sorted([*self.roles, ROOT_ROLE] if self.admin else self.roles)

    @property
    def limits(self) -> dict[str, int]:
        """The rate and resource limits enforced on the user; none for an admin."""
        return {} if self.admin else dict(self.limit_rows)

    @property
    def tokens(self) -> list[Token]:
        return [Token(*fields) for fields in self.token_rows]

    @property
    def password_hash(self) -> str | None:
        """The user's bcrypt hash; None if there is no password, "" if the user may never have one."""
        return next((each.password_hash for each in self.tokens if each.password_hash is not None), None)

    @property
    def can_log_in(self) -> bool:
        """Whether the user has a credential: a password, a token or a certificate subject."""
        return bool(self.subject) or any(each.password_hash != "" for each in self.tokens)

    @property
    def lacks_login(self) -> bool:
        """Whether the user has a password, but no session token from a password login yet."""
        return bool(self.password_hash) and not any(each.is_login for each in self.tokens)

    def with_password(self, name: str, password_hash: str | None, created_s: int) -> User:
        """Return the user with a new password, dropping the session tokens of the old one."""
        if password_hash == self.password_hash:
            return self
        rows = [row for row in self.token_rows if Token(*row).password_hash is None and not Token(*row).is_login]
        if password_hash is not None:
            digest = sha256(f"{name} {password_hash}".encode()).digest()
            rows.insert(0, (digest, created_s, 0, "", "", password_hash))
        return self._replace(token_rows=tuple(rows))

    def without_stale_logins(self) -> User:
        """Return the user, with its session tokens dropped if it no longer has a password."""
        if self.password_hash:
            return self
        return self._replace(token_rows=tuple(row for row in self.token_rows if not Token(*row).is_login))


class Role(NamedTuple):
    permissions: tuple[Permission, ...] = ()
    """Sorted by key. A range can have one permission for reading and one for writing, as for a user."""
    is_moved: bool = False
    """Whether a migration imported this role, and may therefore replace it."""

    def includes(self, other: Role) -> bool:
        """Return whether this role has every range of `other`, with at least the same access."""
        own = {*self.permissions}
        return all(each in own or each._replace(writes=True) in own for each in other.permissions)


class UserTable(NamedTuple):
    number: int
    """The version of the user list: the number of changes so far."""
    users: dict[str, User]
    roles: dict[str, Role]


def decode_users(row: bytes) -> UserTable:
    """Decode the stored row of all users and roles. b"" stands for a store that never had a user."""
    if not row:
        return UserTable(0, {}, {})
    check_head("list of users", row)
    number, users, *rest = msgpack.unpackb(row[2:], use_list=False)
    roles = {}
    for name, (permissions, is_moved) in rest[0] if rest else ():
        roles[name] = Role(tuple(Permission(*fields) for fields in permissions), is_moved)
    return UserTable(number, {name: User(*fields) for name, fields in users}, roles)


def encode_users(number: int, users: Mapping[str, User], roles: Mapping[str, Role]) -> bytes:
    """Encode all users and roles as one row. `number` is the version of the user list.

    If there are no roles, the row holds only `number` and the users, as in data format versions before 9.
    """
    parts = [number, [(name, _fields_of(users[name])) for name in sorted(users)]]
    if roles:
        parts.append(sorted(roles.items()))
    packed: bytes = msgpack.packb(parts)
    return bytes((FORMAT, 0)) + packed


def _fields_of(user: User) -> tuple[Any, ...]:
    """Return a user's fields for encoding, omitting unset trailing ones to stay compatible with format 5."""
    count = len(user)
    while count > _RELEASED_FIELDS and not user[count - 1]:
        count -= 1
    return user[:count]
