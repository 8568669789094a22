"""An authenticated caller's permissions, and the authentication and authorization errors."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from time import time
from types import MappingProxyType
from typing import Any, Final, Literal

from raftkv_core.commands.key_permissions import Permission, Rules, rule_for
from raftkv_core.commands.principal import encode_principal, principal_head
from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_server.fsm.user_records import Role, Token, User

__all__ = ["Caller", "Forbidden", "Right", "SignInPending", "Unauthorized", "Validity"]

Right = Literal["read", "write", "admin", "metrics", "backup"]

_RULES_SHOWN: Final = 5


class Unauthorized(InvalidRequest):
    """The request has no credential that the listener accepts."""

    code = "unauthorized"


class SignInPending(Unavailable):
    """An authentication plugin is still verifying the credential. A transport can `wait`, then try again."""

    answered: asyncio.Future[None]

    async def wait(self) -> None:
        await asyncio.wait([self.answered])


class Forbidden(InvalidRequest):
    """The caller lacks a required permission."""

    code = "forbidden"
    name = ""
    right = ""
    """The missing permission (a `Right`), or "lease" for another user's lease."""
    rule = ""
    """The narrowest key pattern that would allow the request; "" if there is none."""


@dataclass(slots=True)
class Validity:
    """The time, on the `boottime` clock, until which cached permissions may be used without a new lookup.

    A group of `Caller` objects shares one instance.
    """

    until: float


@dataclass(slots=True)
class _DatedValidity:
    """A cache `Validity` that also ends when the caller's token expires."""

    group: Validity
    expires_s: float

    @property
    def until(self) -> float:
        return self.group.until if time() < self.expires_s else -inf


class Caller:
    """A snapshot of an authenticated user's permissions. Token files and open listeners yield an anonymous admin."""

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
        """Compute the permissions of the user record `known` and its roles.

        A caller whose credential expires is looked up again after `keep_s` at the latest. `label` names an anonymous
        admin in the audit log. `shown_rules` are the rule prefixes of checks with `WriteCheck.shows_rules`.
        """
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

        # A caller may also read the write checks' rules that govern the keys it may read.
        rules = [*self._rules["read"], *self._rules_of_roles("read")] if shown_rules else []
        shown = [folder + each for folder in shown_rules for rule in rules for each in _rule_and_parents(rule)]
        self.readable = Rules([*self._rules["read"], *shown], self._permissions("read"))
        self.writable = Rules(write, self._permissions("write"))
        self.head = principal_head(encode_principal(sender, known.rights_version), person) if sender else b""
        """The prefix that attributes a command to this caller."""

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
        """Return the caller's `admin`, `metrics` and `backup` permissions."""
        return {"admin": self.is_admin, "metrics": self.sees_metrics, "backup": self.may_back_up}

    def describe(self) -> dict[str, Any]:
        """Return the caller's name, permissions, limits and roles, for `LimitedStore.whoami`."""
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
        """Map each read or write permission that the caller has through a role to the name of such a role."""
        found = {}
        for name, role in self._roles.items():
            for permission in role.permissions:
                if permission.writes or right == "read":
                    found[permission] = name
        return found

    def _rules_of_roles(self, right: Right) -> set[str]:
        """Return the caller's role permissions as key patterns, omitting ranges that no pattern can express."""
        return {each.as_rule() for each in self._permissions(right)} - {""}

    def rule_that_allows(self, right: Right, key: bytes) -> tuple[str, str]:
        """Return the (key pattern, role) that lets the caller read or write `key`; "" for each that is absent."""
        for rule in self._rules[right]:
            if key in Rules([rule]):
                return rule, ""
        for permission, role in self._permissions(right).items():
            if key in Rules([], [permission]):
                return permission.describe(), role
        return "", ""

    def lacks(self, right: str, message: str = "", rule: str = "") -> Forbidden:
        error = Forbidden(message or f"{self.name} lacks the permission {right}")
        error.name = self.name
        error.right = right
        error.rule = rule
        return error

    def lacks_keys(self, right: Right, start: bytes, end: bytes | None, place: str = "") -> Forbidden:
        """Build the Forbidden error for a key or range. `place` identifies the part of a transaction."""
        rule = rule_for(start, end)
        message = f"{self.name} may not {right} "
        if end == start + b"\x00":
            return self.lacks(right, f"{message}{_quoted(start)}{place}", rule)

        own_rules = [*self._rules[right], *(each.describe() for each in self._permissions(right))]
        allowed = ", ".join(map(repr, own_rules[:_RULES_SHOWN]))
        if len(own_rules) > _RULES_SHOWN:
            allowed += " and more"

        is_exactly_rule = Rules([rule]).bounds == ([start] if end is None else [start, end])
        if is_exactly_rule:
            keys = f"all of {rule!r}"
        elif end is None:
            keys = f"all keys from {_quoted(start)} on"
        else:
            keys = f"all keys from {_quoted(start)} to {_quoted(end)}"
        return self.lacks(right, f"{message}{keys}{place}; it may {right} {allowed or 'no key'}", rule)


def _rule_and_parents(rule: str) -> Iterator[str]:
    """Yield a key pattern and each of its parent prefixes: `a/b/*` gives `a/b/*`, "", `a/` and `a/b/`."""
    yield rule
    yield from (rule[:end] for end in range(len(rule)) if not end or rule[end - 1] == "/")


def _quoted(key: bytes) -> str:
    try:
        return repr(key[:512].decode())
    except UnicodeDecodeError:
        return repr(key[:512])[1:]
