"""The operations on users, their permissions and their tokens."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final

from raftkv_core.commands.argument_validation import check_node_id, check_number
from raftkv_core.commands.key_permissions import DIGEST_BYTES, LIMITS, TOKEN_ID_BYTES, check_rules
from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.typed.base import describes
from raftkv_core.commands.typed.cluster import AdminOperation, NodeOperation
from raftkv_core.errors import InvalidRequest

__all__ = [
    "NameAdd",
    "NameAddBackup",
    "NameAddExchanged",
    "NameAddUntil",
    "NameLimit",
    "NameRemove",
    "NameRemoveBackup",
    "NamesSeen",
    "PasswordSet",
    "TokensRevoke",
    "UserChange",
    "UserCreate",
    "UserDelete",
    "check_password_hash",
    "check_reference",
]

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
_TEXT: Final = re.compile(r"[^\ud800-\udfff]{0,1024}")
_SUBJECT: Final = re.compile(r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{0,128}")
_BCRYPT: Final = re.compile(r"(\$2[aby]\$(0[4-9]|1[0-6])\$[./A-Za-z0-9]{53})?")
"""Matches a bcrypt hash with a cost of at most 16; above that, one password check takes over five seconds."""


class UserChange(AdminOperation, frozen=True):
    """Base of operations that change users or roles. Applying one re-encodes the whole user list."""


class _UserPermissionsChange(UserChange, frozen=True):
    name: str
    read: Sequence[str]
    write: Sequence[str]
    admin: bool
    metrics: bool
    backup: ClassVar[bool] = False
    """Whether the change includes the `backup` permission, which older formats lack."""

    def _check_permissions(self, *flags: bool) -> None:
        _check_name(self.name)
        check_rules(self.read)
        check_rules(self.write)
        for flag in (self.admin, self.metrics, *flags):
            if type(flag) is not bool:
                raise InvalidRequest(f"expected true or false, not {safe_repr(flag)}", code="bad_type")

    def _audit_fields(self, subject: str | bool, token: bytes, **more: Any) -> Mapping[str, Any]:
        rights = {"read": self.read, "write": self.write, "admin": self.admin, "metrics": self.metrics}
        facts = {"target": self.name, **rights, "subject": subject, "token_id": token[:TOKEN_ID_BYTES].hex(), **more}
        return {**facts, "backup": True} if self.backup else facts


@describes(Op.NAME_ADD)
class NameAdd(_UserPermissionsChange, frozen=True):
    """Creates a user, or adds permissions or credentials to an existing user."""

    subject: str
    digest: bytes
    """The SHA-256 of a new token, or b""."""
    created_s: int
    audit_name = "name_add"

    def check(self) -> None:
        self._check_permissions()
        if type(self.subject) is not str or not _SUBJECT.fullmatch(self.subject):
            raise InvalidRequest(
                "a subject must be a certificate's common name of up to 128 characters; got "
                f"{safe_repr(self.subject)}",
                code="bad_subject",
            )

        if type(self.digest) is not bytes or len(self.digest) not in (0, DIGEST_BYTES):
            message = f"expected a token's SHA-256 hash, not {safe_repr(self.digest)}"
            raise InvalidRequest(message, code="bad_token")
        _check_date(self.created_s)

    def token_row(self) -> tuple[Any, ...]:
        """Return the new token's fields as the user record stores them, starting with its hash and creation time."""
        return self.digest, self.created_s

    def audit_facts(self) -> Mapping[str, Any]:
        return self._audit_fields(self.subject, self.digest)


@describes(Op.NAME_ADD_UNTIL)
class NameAddUntil(NameAdd, frozen=True):
    expires_s: int
    raise_cause = "a token that expires"

    def check(self) -> None:
        super().check()
        _check_date(self.expires_s)

    def token_row(self) -> tuple[Any, ...]:
        return self.digest, self.created_s, self.expires_s

    def audit_facts(self) -> Mapping[str, Any]:
        return self._audit_fields(self.subject, self.digest, created=self.created_s, expires=self.expires_s)


@describes(Op.NAME_ADD_BACKUP)
class NameAddBackup(NameAddUntil, frozen=True):
    backup = True
    raise_cause = ""


@describes(Op.NAME_ADD_EXCHANGED)
class NameAddExchanged(NameAddUntil, frozen=True):
    """Adds a token to a user, issued in exchange for an external credential such as a JWT."""

    issuer: str
    person: str
    raise_cause = ""

    def check(self) -> None:
        super().check()
        _check_origin(self.issuer, self.person)

    def token_row(self) -> tuple[Any, ...]:
        return *super().token_row(), self.issuer, self.person

    def audit_facts(self) -> Mapping[str, Any]:
        return {**super().audit_facts(), "issuer": self.issuer}


@describes(Op.NAME_REMOVE)
class NameRemove(_UserPermissionsChange, frozen=True):
    """Removes permissions or credentials from a user, or deletes the user if none are given."""

    subject: bool
    token_id: bytes
    audit_name = "name_remove"

    def check(self) -> None:
        self._check_permissions(self.subject)
        if type(self.token_id) is not bytes or len(self.token_id) not in (0, TOKEN_ID_BYTES):
            message = f"a token id must have {TOKEN_ID_BYTES} bytes, not {safe_repr(self.token_id)}"
            raise InvalidRequest(message, code="bad_token")

    def audit_facts(self) -> Mapping[str, Any]:
        return self._audit_fields(self.subject, self.token_id)


@describes(Op.NAME_REMOVE_BACKUP)
class NameRemoveBackup(NameRemove, frozen=True):
    backup = True


@describes(Op.TOKENS_REVOKE)
class TokensRevoke(UserChange, frozen=True):
    """Revokes, for all users, tokens issued in exchange for external credentials. "" matches any issuer or person."""

    issuer: str
    person: str
    audit_name = "tokens_revoke"

    def check(self) -> None:
        _check_origin(self.issuer, self.person)

    def audit_facts(self) -> Mapping[str, Any]:
        return {"issuer": self.issuer, "target": self.person}


@describes(Op.NAME_LIMIT)
class NameLimit(UserChange, frozen=True):
    name: str
    limits: dict[str, int | None]
    """The new limits, keyed as in `key_permissions.LIMITS`. None removes a limit."""
    audit_name = "name_limit"

    def check(self) -> None:
        _check_name(self.name)
        if type(self.limits) is not dict or not self.limits or not self.limits.keys() <= LIMITS.keys():
            raise InvalidRequest(f"expected one or more of the limits {', '.join(LIMITS)}", code="bad_limit")
        for kind, most in self.limits.items():
            if most is not None and not (type(most) is int and LIMITS[kind] <= most <= 1 << 40):
                wanted = f"a whole number from {LIMITS[kind]} to 2**40, or none"
                raise InvalidRequest(f"the limit on {kind} must be {wanted}, not {safe_repr(most)}", code="bad_limit")

    def audit_facts(self) -> Mapping[str, Any]:
        return {"target": self.name, "limits": self.limits}


@describes(Op.PASSWORD_SET)
class PasswordSet(UserChange, frozen=True):
    """Replaces a user's password, and invalidates the login sessions opened with the old password."""

    name: str
    password_hash: str
    """A bcrypt hash; "" for no password."""
    created_s: int
    audit_name = "password_set"

    def check(self) -> None:
        check_reference(self.name)
        check_password_hash(self.name, self.password_hash)
        _check_date(self.created_s)

    def audit_facts(self) -> Mapping[str, Any]:
        return {"target": self.name, "has_password": bool(self.password_hash)}


@describes(Op.USER_CREATE)
class UserCreate(PasswordSet, frozen=True):
    """Creates a user without permissions. Unlike `NameAdd`, it is refused if the user exists."""

    audit_name = "user_create"

    def check(self) -> None:
        _check_name(self.name)
        super().check()


@describes(Op.USER_DELETE)
class UserDelete(UserChange, frozen=True):
    """Removes a user. Unlike `NameRemove`, it is refused for the last admin."""

    name: str
    audit_name = "user_delete"

    def check(self) -> None:
        check_reference(self.name)

    def audit_facts(self) -> Mapping[str, Any]:
        return {"target": self.name}


@describes(Op.NAMES_SEEN)
class NamesSeen(NodeOperation, frozen=True):
    """A member's acknowledgement that all its worker processes enforce version `number` of the user list."""

    node_id: str
    number: int

    def check(self) -> None:
        check_node_id(self.node_id)
        check_number("the version of the user list", self.number, "bad_index")


def check_reference(name: str) -> None:
    """Validate a user or role name used only for lookup. A name that cannot exist passes, and is later not found."""
    if type(name) is not str or not _TEXT.fullmatch(name):
        raise InvalidRequest(f"expected the name of a user or a role, not {safe_repr(name)}", code="bad_name")


def check_password_hash(name: str, password_hash: str) -> None:
    if type(password_hash) is not str or not _BCRYPT.fullmatch(password_hash):
        raise InvalidRequest(f"the password of {name} must be a bcrypt hash of cost 16 or less", code="bad_token")


def _check_name(name: str) -> None:
    if type(name) is not str or not _NAME.fullmatch(name):
        raise InvalidRequest(
            "a user name must have 1 to 64 letters, digits and . _ @ -, and begin with a letter or digit; got "
            f"{safe_repr(name)}",
            code="bad_name",
        )


def _check_date(date_s: int) -> None:
    if type(date_s) is not int or not 0 <= date_s < 1 << 63:
        raise InvalidRequest(f"a token's dates must be Unix timestamps, not {safe_repr(date_s)}", code="bad_token")


def _check_origin(issuer: str, person: str) -> None:
    is_text = all(type(each) is str and _TEXT.fullmatch(each) for each in (issuer, person))
    if not (is_text and (issuer or person)):
        raise InvalidRequest("`issuer` or `person` is required, with up to 1,024 characters", code="bad_token")
