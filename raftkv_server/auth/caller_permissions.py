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
        "_direct_patterns",
        "_expires_s",
        "_roles",
        "_user",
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
        """Compute the permissions of the user record `known` and its roles. Without one, the caller is an admin.

        `trust` says how long the result may be cached. A credential that expires (at `expires_s`; 0: never) shortens
        that, to at most `keep_s`. The audit log shows `label` for a caller without a `name`, and also `person`, an
        external identity. `shown_rules` are the key prefixes under which write validators keep readable rules.
        """
        user = known or User(0, admin=True)
        self._user = user
        self._roles = {role: roles[role] for role in user.roles}
        self._expires_s = int(expires_s)
        self.trust = _DatedValidity(trust, min(expires_s, time() + keep_s)) if expires_s else trust
        self.name = name
        self.audit_name = name or label
        self.person = person
        self.limits = user.limits
        self.is_admin = user.admin
        self.sees_metrics = user.admin or user.metrics
        self.may_back_up = user.admin or user.backup

        write_patterns = ("*",) if user.admin else user.write
        read_patterns = sorted({*user.read, *write_patterns})
        self._direct_patterns = {"read": read_patterns, "write": sorted(write_patterns)}
        write_check_patterns = self._patterns_of_check_rules(shown_rules)
        self.readable = Rules([*read_patterns, *write_check_patterns], self._role_permissions("read"))
        self.writable = Rules(write_patterns, self._role_permissions("write"))

        self.head = b""
        """The prefix that attributes a command to this caller; empty for an anonymous one."""
        if self.audit_name:
            self.head = principal_head(encode_principal(self.audit_name, user.rights_version), person)

    def _patterns_of_check_rules(self, rule_prefixes: Sequence[str]) -> list[str]:
        """Return key patterns for those write check rules that govern the keys that this caller may read."""
        if not rule_prefixes:
            return []
        readable = [*self._direct_patterns["read"], *self._role_patterns("read")]
        return [prefix + each for prefix in rule_prefixes for rule in readable for each in _rule_and_parents(rule)]

    @property
    def tokens(self) -> list[Token]:
        return self._user.tokens

    @property
    def password_hash(self) -> str:
        return self._user.password_hash or ""

    @property
    def audit_facts(self) -> dict[str, str]:
        return {"name": self.audit_name, **({"person": self.person} if self.person else {})}

    def flags(self) -> dict[str, bool]:
        """Return the caller's `admin`, `metrics` and `backup` permissions."""
        return {"admin": self.is_admin, "metrics": self.sees_metrics, "backup": self.may_back_up}

    def describe(self) -> dict[str, Any]:
        """Return the caller's name, permissions, limits and roles, for `LimitedStore.whoami`."""
        write_by_role = self._role_patterns("write")
        read = sorted({*self._user.read, *(self._role_patterns("read") - write_by_role)})
        write = sorted({*self._user.write, *write_by_role})
        facts: dict[str, Any] = {"name": self.name, **self.flags(), "read": read, "write": write}
        facts["expires"] = self._expires_s or None
        if self.limits:
            facts["limits"] = self.limits
        if self._roles:
            facts["roles"] = [*self._roles]
        return facts

    def _role_permissions(self, right: Right) -> dict[Permission, str]:
        """Map each read or write permission that the caller has through a role to the name of such a role."""
        found = {}
        for name, role in self._roles.items():
            for permission in role.permissions:
                if permission.writes or right == "read":
                    found[permission] = name
        return found

    def _role_patterns(self, right: Right) -> set[str]:
        """Return the caller's role permissions as key patterns, omitting ranges that no pattern can express."""
        return {each.as_rule() for each in self._role_permissions(right)} - {""}

    def rule_that_allows(self, right: Right, key: bytes) -> tuple[str, str]:
        """Return the (key pattern, role) that lets the caller read or write `key`.

        The role is "" if the pattern was granted directly to the user. Both are "" if access is denied.
        """
        for pattern in self._direct_patterns[right]:
            if key in Rules([pattern]):
                return pattern, ""
        for permission, role in self._role_permissions(right).items():
            if key in Rules([], permissions=[permission]):
                return permission.describe(), role
        return "", ""

    def lacks(self, right: str, message: str = "", rule: str = "") -> Forbidden:
        error = Forbidden(message or f"{self.name} lacks the permission {right}")
        error.name = self.name
        error.right = right
        error.rule = rule
        return error

    def lacks_keys(self, right: Right, start: bytes, end: bytes | None, place: str = "") -> Forbidden:
        """Build the Forbidden error for the keys from `start` to `end`. `place` names the part of a transaction."""
        needed_pattern = rule_for(start, end)
        is_single_key = end == start + b"\x00"
        if is_single_key:
            return self.lacks(right, f"{self.name} may not {right} {_quoted(start)}{place}", needed_pattern)

        keys = _describe_range(start, end, needed_pattern)
        allowed = self._describe_allowed_keys(right)
        return self.lacks(
            right, f"{self.name} may not {right} {keys}{place}; it may {right} {allowed}", needed_pattern
        )

    def _describe_allowed_keys(self, right: Right) -> str:
        """List the first few key patterns that the caller may read or write, for an error message."""
        patterns = [*self._direct_patterns[right], *(each.describe() for each in self._role_permissions(right))]
        listed = ", ".join(map(repr, patterns[:_RULES_SHOWN]))
        if len(patterns) > _RULES_SHOWN:
            listed += " and more"
        return listed or "no key"


def _describe_range(start: bytes, end: bytes | None, pattern: str) -> str:
    """Describe a key range for an error message: as the key `pattern` if that is exact, otherwise by its bounds."""
    bounds = [start] if end is None else [start, end]
    if Rules([pattern]).bounds == bounds:
        return f"all of {pattern!r}"
    if end is None:
        return f"all keys from {_quoted(start)} on"
    return f"all keys from {_quoted(start)} to {_quoted(end)}"


def _rule_and_parents(rule: str) -> Iterator[str]:
    """Yield a key pattern and each of its parent prefixes: `a/b/*` gives `a/b/*`, "", `a/` and `a/b/`."""
    yield rule
    yield from (rule[:end] for end in range(len(rule)) if not end or rule[end - 1] == "/")


def _quoted(key: bytes) -> str:
    try:
        return repr(key[:512].decode())
    except UnicodeDecodeError:
        return repr(key[:512])[1:]
