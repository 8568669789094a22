"""The rights of one caller, and the errors for refused requests."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from time import time
from types import MappingProxyType
from typing import Any, Final, Literal

from raftkv_core.commands.principal import encode_principal, principal_head
from raftkv_core.commands.rules import Permission, Rules, rule_for
from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_server.fsm.user_records import Role, Token, User

__all__ = ["Caller", "Forbidden", "Right", "SignInPending", "Unauthorized", "Validity"]

Right = Literal["read", "write", "admin", "metrics", "backup"]

_RULES_SHOWN: Final = 5


class Unauthorized(InvalidRequest):
    """The request has no credential that the listener accepts."""

    code = "unauthorized"


class SignInPending(Unavailable):
    """A sign-in is asking its issuer. A transport can `wait`, and then admit the request again."""

    answered: asyncio.Future[None]

    async def wait(self) -> None:
        await asyncio.wait([self.answered])


class Forbidden(InvalidRequest):
    """The caller lacks a right."""

    code = "forbidden"
    name = ""
    right = ""
    """A `Right`, or "lease" for the lease of another user."""
    rule = ""
    """The narrowest rule that would allow the request; "" if there is none."""


@dataclass(slots=True)
class Validity:
    """The time on the boot clock until which a group of callers need not be looked up again."""

    until: float


@dataclass(slots=True)
class _DatedValidity:
    """The validity of a group, which for one token also ends at a time of day."""

    group: Validity
    expires_s: float

    @property
    def until(self) -> float:
        return self.group.until if time() < self.expires_s else -inf


class Caller:
    """A user's rights at one moment. Token files and open listeners give an admin without a name."""

    __slots__ = (
        "_expires_s",
        "_known",
        "_roles",
        "_rules",
        "audit_name",
        "head",
        "is_admin",
        "limits",
        "may_back_up",
        "name",
        "person",
        "readable",
        "sees_metrics",
        "trust",
        "writable",
    )

    def __init__(
        self,
        trust: Validity,
        name: str = "",
        known: User | None = None,
        expires_s: float = 0,
        *,
        keep_s: float = inf,
        label: str = "",
        person: str = "",
        shown_rules: Sequence[str] = (),
        roles: Mapping[str, Role] = MappingProxyType({}),
    ) -> None:
        """A caller whose credential expires is looked up again after `keep_s` at the latest. `label` stands
        in the audit log for an admin without a name. `shown_rules` are the folders of `WriteCheck.shows_rules`."""
        self.person = person
        self._known = known = known or User(0, admin=True)
        self._expires_s = int(expires_s)
        self.trust = _DatedValidity(trust, min(expires_s, time() + keep_s)) if expires_s else trust
        self.name = name
        self.audit_name = sender = name or label
        self.is_admin = known.admin
        self.limits = known.limits
        self.sees_metrics = known.admin or known.metrics
        self.may_back_up = known.admin or known.backup
        write = ("*",) if known.admin else known.write
        self._rules = {"read": sorted({*known.read, *write}), "write": sorted(write)}
        self._roles = {role: roles[role] for role in known.roles}
        rules = [*self._rules["read"], *self._rules_of_roles("read")] if shown_rules else []
        shown = [folder + each for folder in shown_rules for rule in rules for each in _governing(rule)]
        self.readable = Rules([*self._rules["read"], *shown], self._permissions("read"))
        self.writable = Rules(write, self._permissions("write"))
        self.head = principal_head(encode_principal(sender, known.rights_version), person) if sender else b""
        """The bytes that precede each of this caller's commands."""

    @property
    def tokens(self) -> list[Token]:
        return self._known.tokens

    @property
    def password_hash(self) -> str:
        return self._known.password_hash or ""

    @property
    def audit_facts(self) -> dict[str, str]:
        return {"name": self.audit_name, **({"person": self.person} if self.person else {})}

    def flags(self) -> dict[str, bool]:
        """Return the rights that concern no keys."""
        return {"admin": self.is_admin, "metrics": self.sees_metrics, "backup": self.may_back_up}

    def describe(self) -> dict[str, Any]:
        """Implement `LimitedStore.whoami`."""
        write_by_role = self._rules_of_roles("write")
        read = sorted({*self._known.read, *(self._rules_of_roles("read") - write_by_role)})
        write = sorted({*self._known.write, *write_by_role})
        facts: dict[str, Any] = {"name": self.name, **self.flags(), "read": read, "write": write}
        facts["expires"] = self._expires_s or None
        if self.limits:
            facts["limits"] = self.limits
        if self._roles:
            facts["roles"] = [*self._roles]
        return facts

    def _permissions(self, right: Right) -> dict[Permission, str]:
        """Return the permissions of its roles that allow reading, or writing, each with a role that has it."""
        found = {}
        for name, role in self._roles.items():
            for permission in role.permissions:
                if permission.writes or right == "read":
                    found[permission] = name
        return found

    def _rules_of_roles(self, right: Right) -> set[str]:
        """Return those permissions as rules. Ranges that no rule can name are left out."""
        return {each.as_rule() for each in self._permissions(right)} - {""}

    def rule_that_allows(self, right: Right, key: bytes) -> tuple[str, str]:
        """Return a rule that lets the caller read or write the key, and the role that has it; "" for none."""
        for rule in self._rules[right]:
            if key in Rules([rule]):
                return rule, ""
        for permission, role in self._permissions(right).items():
            if key in Rules([], [permission]):
                return permission.describe(), role
        return "", ""

    def lacks(self, right: str, message: str = "", rule: str = "") -> Forbidden:
        error = Forbidden(message or f"{self.name} lacks the right {right}")
        error.name, error.right, error.rule = self.name, right, rule
        return error

    def lacks_keys(self, right: Right, start: bytes, end: bytes | None, place: str = "") -> Forbidden:
        """Make the error for a range or a key. `place` names a part of a transaction."""
        rule = rule_for(start, end)
        message = f"{self.name} may not {right} "
        if end == start + b"\x00":
            return self.lacks(right, f"{message}{_quoted(start)}{place}", rule)
        mine = [*self._rules[right], *(each.describe() for each in self._permissions(right))]
        allowed = ", ".join(map(repr, mine[:_RULES_SHOWN])) + (" and more" if len(mine) > _RULES_SHOWN else "")
        keys = f"all of {rule!r}"
        if Rules([rule]).bounds != ([start] if end is None else [start, end]):
            keys = f"all keys from {_quoted(start)} {'on' if end is None else 'to ' + _quoted(end)}"
        return self.lacks(right, f"{message}{keys}{place}; it may {right} {allowed or 'no key'}", rule)


def _governing(rule: str) -> Iterator[str]:
    """Yield a rule, and each folder above its keys."""
    yield rule
    yield from (rule[:end] for end in range(len(rule)) if not end or rule[end - 1] == "/")


def _quoted(key: bytes) -> str:
    try:
        return repr(key[:512].decode())
    except UnicodeDecodeError:
        return repr(key[:512])[1:]
