"""Key permissions of users and roles. A rule is a key pattern: an exact key, or a prefix that ends in `*`.

rules = Rules(["app/*", "motd"])
b"app/a" in rules                   # True
rules.cover(b"app/", b"app0")       # True: the whole range lies within them
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.errors import InvalidRequest
from raftkv_core.limits import KEY_BYTES_MAX
from raftkv_core.values import above_prefix

__all__ = [
    "DIGEST_BYTES",
    "LIMITS",
    "ROOT_ROLE",
    "RULES_MAX",
    "TOKEN_ID_BYTES",
    "Permission",
    "Rules",
    "check_rules",
    "rule_for",
]

DIGEST_BYTES: Final = 32
TOKEN_ID_BYTES: Final = 4
"""A token's id is the start of its SHA-256."""
RULES_MAX: Final = 256
"""Maximum key permissions of a user, including its roles. The state machine may compare all with a lease's keys."""
ROOT_ROLE: Final = "root"
"""As in etcd, this role grants the `admin` permission."""
LIMITS: Final = {"writes": 1, "write_bytes": 1, "reads": 1, "watches": 0, "leases": 0}
"""The kinds of per-user limit, with the minimum value of each. The first three are rates per second."""

_RULE_CHARACTER: Final = r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff*]"
_RULE: Final = re.compile(rf"{_RULE_CHARACTER}+\*?|\*")


class Permission(NamedTuple):
    """A role's permission on a key or range, stored as in etcd so that etcd clients read back what they granted."""

    key: bytes
    range_end: bytes = b""
    """The first key after the range. b"" means only `key`, and one zero byte means all keys from `key` on."""
    writes: bool = False
    """Whether the permission allows writing as well as reading."""

    @classmethod
    def of_rule(cls, rule: str, *, writes: bool) -> Permission:
        """Convert a key pattern such as `app/*` to a permission. Raises InvalidRequest."""
        check_rules([rule])
        start, end = _range_of(rule)
        if rule.endswith("*"):
            return cls(start or b"\x00", end or b"\x00", writes)
        return cls(start, b"", writes)

    def bounds(self) -> tuple[bytes, bytes | None]:
        """Return the covered key range as (start, exclusive end). None means no upper bound."""
        if not self.range_end:
            return self.key, self.key + b"\x00"
        start = b"" if self.key == b"\x00" else self.key
        return start, None if self.range_end == b"\x00" else self.range_end

    def is_empty(self) -> bool:
        """Return whether the permission covers no key. In etcd's permissions, the empty key sorts last."""
        end = self.bounds()[1]
        return not self.key or (end is not None and end <= self.key)

    def as_rule(self) -> str:
        """Return the equivalent key pattern, such as `app/*`, or "" if there is none. The inverse of `of_rule`."""
        rule = rule_for(*self.bounds()) if len(self.key) <= KEY_BYTES_MAX else ""
        return rule if rule and self.of_rule(rule, writes=self.writes) == self else ""

    def describe(self) -> str:
        """Describe the covered keys in human-readable form, as a key pattern if possible."""
        rule = self.as_rule()
        if rule:
            return rule
        start = repr(self.key)[1:]
        end = repr(self.range_end)[1:]
        if not self.range_end:
            return f"the key {start}"
        return f"from {start} on" if self.range_end == b"\x00" else f"from {start} to {end}"


class Rules:
    """A set of allowed keys, merged from key patterns (`app/*`) and range permissions."""

    __slots__ = ("bounds",)

    def __init__(self, rules: Iterable[str], permissions: Iterable[Permission] = ()) -> None:
        """Convert the rules and permissions to key ranges, and merge those that overlap or touch."""
        self.bounds: list[bytes] = []
        """Alternating starts and ends of the allowed ranges, ascending. The last range may have no end."""
        ranges = [_range_of(rule) for rule in rules]
        ranges += [(start, end or b"") for start, end in map(Permission.bounds, permissions)]
        for start, end in sorted(ranges):
            if self.bounds and start <= self.bounds[-1]:
                self.bounds[-1] = max(self.bounds[-1], end)
            else:
                self.bounds += start, end
            # This range has no upper bound, so it includes all later ones.
            if not end:
                self.bounds.pop()
                break

    def __contains__(self, key: bytes) -> bool:
        return bool(bisect_right(self.bounds, key) & 1)

    def cover(self, start: bytes, end: bytes | None) -> bool:
        """Return whether all keys with start <= key < end are allowed. None means no upper bound."""
        refused = self.first_refused(start)
        return refused is None or (end is not None and end <= refused)

    def first_refused(self, key: bytes) -> bytes | None:
        """Return the first key from `key` on that is not allowed; None if all are."""
        position = bisect_right(self.bounds, key)
        # After an even number of bounds, the key is outside every range.
        if not position & 1:
            return key
        return self.bounds[position] if position < len(self.bounds) else None


def _range_of(rule: str) -> tuple[bytes, bytes]:
    """Return the (start, exclusive end) range that a key pattern matches; the end of `*` is b""."""
    if not rule.endswith("*"):
        return rule.encode(), rule.encode() + b"\x00"
    prefix = rule[:-1].encode()
    return prefix, above_prefix(prefix) or b""


def rule_for(start: bytes, end: bytes | None) -> str:
    """Return the narrowest key pattern, such as `motd` or `app/*`, that covers the keys with start <= key < end.

    An `end` of None means no upper bound. Return "" for a single key that no pattern can express.
    """
    start_text = start.decode(errors="surrogateescape")
    is_single_key = end == start + b"\x00"
    if is_single_key:
        is_expressible = _RULE.fullmatch(start_text) and not start_text.endswith("*") and len(start) <= KEY_BYTES_MAX
        return start_text if is_expressible else ""
    if end is None:
        return "*"

    allowed_start = re.match(f"{_RULE_CHARACTER}*", start_text[:KEY_BYTES_MAX])
    prefix = allowed_start[0] if allowed_start else ""
    # Each shorter prefix covers more keys. Stop at the first whose range reaches `end`.
    while prefix and _range_of(prefix + "*")[1] < end:
        prefix = prefix[:-1]
    return prefix + "*"


def check_rules(rules: Sequence[str]) -> None:
    """Raise InvalidRequest unless each rule is a valid key pattern: an exact key, or a prefix followed by `*`."""
    if type(rules) not in (list, tuple):
        raise InvalidRequest(f"permission rules must be a list of strings, not {safe_repr(rules)}", code="bad_rule")
    for rule in rules:
        if type(rule) is not str or not _RULE.fullmatch(rule) or len(rule.rstrip("*").encode()) > KEY_BYTES_MAX:
            raise InvalidRequest(
                "a permission rule must be a key, or a prefix with one * at its end, such as 'app/*'; it has at "
                f"most {KEY_BYTES_MAX} bytes and no control characters. Got {safe_repr(rule)}",
                code="bad_rule",
            )
