"""The users, with their rights, their limits and the SHA-256 of their tokens.

All users are one row of `meta`, which the node also sends to its workers. Ordinary keys would let clients of older
members write them, and a new table would break released storage engines. The row is part of the second digest.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgpack

from raftkv_core.commands.principal import encode_principal
from raftkv_core.commands.records import check_head, encode_attributes, row_hash
from raftkv_core.commands.rules import LIMITS, RULES_MAX, TOKEN_ID_BYTES, Rules
from raftkv_core.commands.typed.moves import MovedName, MoveNames
from raftkv_core.commands.typed.users import NameAdd, NameRemove
from raftkv_core.limits import FORMAT, VALUE_BYTES_MAX
from raftkv_core.values import WRITER, Status
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.meta import DIGEST_MASK, USERS_KEY, State

__all__ = ["LOGIN", "Principal", "Token", "User", "Users", "decode_users"]

USERS_BYTES_MAX: Final = VALUE_BYTES_MAX
"""Room for about 8,000 users with a token and three rules each."""
LOGIN: Final = "password login"
"""The person of a token that was exchanged for a password."""
SCOPE_BYTES_MAX: Final = 66
"""Length of the longest `Principal.scope`."""
_RELEASED_FIELDS: Final = 7
"""The fields of a `User` that format 5 has."""


class Token(NamedTuple):
    digest: bytes
    created_s: int
    expires_s: int = 0
    """0: never. Apply does not look at it: see `node/writes/token_expiry.py`."""
    issuer: str = ""
    """Only a token that was exchanged in format 8 or later has this, and a person."""
    person: str = ""
    password_hash: str | None = None
    """If it is set, this is no token but the password of a user from a move, which is listed and removed like one."""

    @property
    def is_login(self) -> bool:
        return self.person == LOGIN and not self.issuer

    @property
    def id(self) -> bytes:
        return self.digest[:TOKEN_ID_BYTES]


class User(NamedTuple):
    rights_version: int
    """The number of the change that created the user, or last took something from it: see `commands/principal.py`."""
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

    @property
    def limits(self) -> dict[str, int]:
        """The limits that are enforced: an admin has none."""
        return {} if self.admin else dict(self.limit_rows)

    @property
    def tokens(self) -> list[Token]:
        return [Token(*fields) for fields in self.token_rows]

    @property
    def password_hash(self) -> str | None:
        """None unless it came from a move; "" admits nobody."""
        return next((each.password_hash for each in self.tokens if each.password_hash is not None), None)

    def without_stale_logins(self) -> User:
        """The tokens from a password end with it."""
        if self.password_hash:
            return self
        return self._replace(token_rows=tuple(row for row in self.token_rows if not Token(*row).is_login))


class Principal:
    """The details that apply needs about the user that sent a command."""

    __slots__ = ("encoded", "is_admin", "leases_max", "name", "scope", "tag", "writable")

    def __init__(self, name: str, known: User) -> None:
        self.name = name
        self.encoded = encode_principal(name, known.rights_version)
        self.is_admin = known.admin
        self.leases_max = known.limits.get("leases")
        self.writable = Rules(known.write)
        self.scope = b"\x00%s\x00" % name.encode()
        """Precedes its idempotency keys."""
        self.tag = encode_attributes({WRITER: name})
        """Precedes the value in the record of a plain put."""


def decode_users(row: bytes) -> tuple[int, dict[str, User]]:
    """Return the number of changes so far, and the users. b"" stands for a store that never had one."""
    if not row:
        return 0, {}
    check_head("list of names", row)
    number, users = msgpack.unpackb(row[2:], use_list=False)
    return number, {name: User(*fields) for name, fields in users}


def _fields_of(user: User) -> tuple[Any, ...]:
    """Leave out later fields that are not set, so that the row stays that of format 5."""
    count = len(user)
    while count > _RELEASED_FIELDS and not user[count - 1]:
        count -= 1
    return user[:count]


def _as_moved(old: User, moved: MovedName, created_s: int) -> User:
    rows = old.token_rows
    if old.password_hash != moved.password_hash:
        digest = sha256(f"{moved.name} {moved.password_hash}".encode()).digest()
        password = (digest, created_s, 0, "", "", moved.password_hash)
        rows = (password, *(row for row in rows if Token(*row).password_hash is None and not Token(*row).is_login))
    read, write = tuple(sorted({*moved.read})), tuple(sorted({*moved.write}))
    return old._replace(read=read, write=write, admin=moved.admin, subject=moved.subject, token_rows=rows)


def _first_expiries(users: dict[str, User]) -> dict[str, Token]:
    """Return the token with the earliest end, for each user that has a token with an end."""
    ending = [(name, token) for name, known in users.items() for token in known.tokens if token.expires_s]
    return dict(sorted(ending, key=lambda each: -each[1].expires_s))


class Users:
    """The users of one store."""

    def __init__(self, buffer: WriteBuffer, state: State) -> None:
        self._buffer = buffer
        self._state = state
        self.row = buffer.get("meta", USERS_KEY) or b""
        self.number, self._users = decode_users(self.row)
        principals = (Principal(name, known) for name, known in self._users.items())
        self.principals = {principal_id.encoded: principal_id for principal_id in principals}
        """The current principals, by their encoded form."""
        self._expiring = _first_expiries(self._users)
        self.limits = {name: limits for name, known in self._users.items() if (limits := known.limits)}
        """The limits of each user that has some."""

    def first_to_expire(self) -> tuple[str, Token] | None:
        """Return the token with the earliest end, and its user; None if no token has an end."""
        return min(self._expiring.items(), key=lambda each: each[1].expires_s, default=None)

    def admins_end_s(self) -> int | None:
        """Return when the last token of any admin ends; None if an admin has a credential without an end, or if none
        has a token."""
        if not self._expiring:
            return None
        admins = [known for known in self._users.values() if known.admin]
        ends = [token.expires_s for known in admins for token in known.tokens]
        return max(ends) if ends and all(ends) and not any(known.subject for known in admins) else None

    def add(self, change: NameAdd) -> int:
        """Create a user, or add to it. A subject replaces the one that it had. Returns the number of the change."""
        name, subject = change.name, change.subject
        old = self._users.get(name) or User(self.number + 1)
        for other, known in self._users.items():
            if subject and known.subject == subject and other != name:
                raise CommandRefused(
                    Status.INVALID, f"the subject {subject!r} leads to {other}; remove it there first"
                )
        is_new_token = change.digest and all(token.digest != change.digest for token in old.tokens)
        new = User(
            self.number + 1 if subject and old.subject not in ("", subject) else old.rights_version,
            tuple(sorted({*old.read, *change.read})),
            tuple(sorted({*old.write, *change.write})),
            old.admin or change.admin,
            old.metrics or change.metrics,
            subject or old.subject,
            (*old.token_rows, change.token_row()) if is_new_token else old.token_rows,
            old.limit_rows,
            old.backup or change.backup,
        )
        if len(new.read) + len(new.write) > RULES_MAX:
            raise CommandRefused(
                Status.TOO_LARGE, f"a name has at most {RULES_MAX} rules; use prefixes, such as 'app/*'"
            )
        return self._set({name: new}, grows=True)

    def remove(self, change: NameRemove) -> int:
        """Take something from a user, or remove the user if nothing is given. Returns the number of the change.

        Removing something that the user does not have is refused, so that a typing error cannot pass for a withdrawn
        right.
        """
        name, read, write, subject, token_id = change.name, change.read, change.write, change.subject, change.token_id
        old = self._existing(name)
        if not (read or write or change.admin or change.metrics or change.backup or subject or token_id):
            return self._set({name: None})
        tokens = tuple(token for token in old.token_rows if token[0][:TOKEN_ID_BYTES] != token_id)
        missing = [f"read rule {rule!r}" for rule in read if rule not in old.read]
        missing += [f"write rule {rule!r}" for rule in write if rule not in old.write]
        missing += ["right admin"] * (change.admin and not old.admin)
        missing += ["right metrics"] * (change.metrics and not old.metrics)
        missing += ["right backup"] * (change.backup and not old.backup)
        missing += ["subject"] * (subject and not old.subject)
        missing += [f"token {token_id.hex()}"] * (bool(token_id) and tokens == old.token_rows)
        if missing:
            raise CommandRefused(
                Status.NOT_GRANTED, f"{name} has no {missing[0]}; `raftkv token list` shows what it has"
            )
        new = User(
            self.number + 1,
            tuple(sorted({*old.read} - {*read})),
            tuple(sorted({*old.write} - {*write})),
            old.admin and not change.admin,
            old.metrics and not change.metrics,
            "" if subject else old.subject,
            tokens,
            old.limit_rows,
            old.backup and not change.backup,
        )
        return self._set({name: new.without_stale_logins()})

    def revoke(self, issuer: str, person: str) -> int:
        """Remove the tokens with this issuer and person, where "" fits any. Returns the number of the change."""
        changes = {}
        for name, old in self._users.items():
            kept = tuple(
                row
                for row, token in zip(old.token_rows, old.tokens, strict=True)
                if issuer not in ("", token.issuer) or person not in ("", token.person)
            )
            if kept != old.token_rows:
                changes[name] = old._replace(rights_version=self.number + 1, token_rows=kept).without_stale_logins()
        if not changes:
            raise CommandRefused(Status.NOT_GRANTED, "no token fits; `raftkv token list` shows issuers and persons")
        return self._set(changes)

    def move(self, move: MoveNames) -> int:
        """Replace the users of a move. They keep the tokens and limits that an admin has given them here. Returns the
        number of the change."""
        moved = {name: known for name, known in self._users.items() if known.password_hash is not None}
        subjects = {known.subject: name for name, known in self._users.items() if name not in moved}
        changes: dict[str, User | None] = dict.fromkeys(moved)
        for each in move.moved_names():
            if each.name in self._users and each.name not in moved:
                raise CommandRefused(Status.INVALID, f"the name {each.name} exists here already; remove it first")
            if each.subject and (other := subjects.setdefault(each.subject, each.name)) != each.name:
                raise CommandRefused(
                    Status.INVALID, f"the subject {each.subject!r} leads to {other}; remove it there"
                )
            if len(each.read) + len(each.write) > RULES_MAX:
                raise CommandRefused(Status.TOO_LARGE, f"{each.name} would have more than {RULES_MAX} rules")
            new = _as_moved(moved.get(each.name, User(0)), each, move.created_s)
            changes[each.name] = new if new == moved.get(each.name) else new._replace(rights_version=self.number + 1)
        return self._set(changes, grows=True)

    def limit(self, name: str, changes: Mapping[str, int | None]) -> int:
        """Set or lift some limits of a user. Returns the number of the change."""
        old = self._existing(name)
        limits = {**dict(old.limit_rows), **changes}
        rows = tuple((kind, most) for kind in LIMITS if (most := limits.get(kind)) is not None)
        return self._set({name: old._replace(limit_rows=rows)}, grows=len(rows) > len(old.limit_rows))

    def _existing(self, name: str) -> User:
        if name not in self._users:
            raise CommandRefused(Status.NO_SUCH_NAME, f"there is no name {name}; `raftkv token list` shows the names")
        return self._users[name]

    def _set(self, changes: Mapping[str, User | None], *, grows: bool = False) -> int:
        users = {other: known for other, known in {**self._users, **changes}.items() if known is not None}
        rows = [(other, _fields_of(users[other])) for other in sorted(users)]
        row: bytes = bytes((FORMAT, 0)) + msgpack.packb([self.number + 1, rows])
        if grows and len(row) > USERS_BYTES_MAX:
            raise CommandRefused(
                Status.TOO_LARGE, f"names, rules and tokens would take over {USERS_BYTES_MAX} bytes; remove some"
            )
        digest = self._state.local_digest + row_hash(USERS_KEY, row)
        self._state.local_digest = (digest - (row_hash(USERS_KEY, self.row) if self.row else 0)) & DIGEST_MASK
        self._buffer.put("meta", USERS_KEY, row)
        for name, new in changes.items():
            if name in self._users:
                del self.principals[encode_principal(name, self._users[name].rights_version)]
            self._expiring.pop(name, None)
            self.limits.pop(name, None)
            if new is not None:
                self.principals[encode_principal(name, new.rights_version)] = Principal(name, new)
                self._expiring.update(_first_expiries({name: new}))
                if new.limits:
                    self.limits[name] = new.limits
        self.row, self.number, self._users = row, self.number + 1, users
        return self.number
