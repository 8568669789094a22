"""Rules say which keys a user may read or write. A rule is an exact key, or a prefix that ends in `*`.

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
"""Limit on the rules of a user and its roles, which apply may have to compare with the keys of a lease."""
ROOT_ROLE: Final = "root"
"""As in etcd, this role stands for the right `admin`."""
LIMITS: Final = {"writes": 1, "write_bytes": 1, "reads": 1, "watches": 0, "leases": 0}
"""The kinds of a user's limits, with the lowest number of each. The first three are per second."""

_LETTER: Final = r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff*]"
_RULE: Final = re.compile(rf"{_LETTER}+\*?|\*")


class Permission(NamedTuple):
    """A role's right to a key or a range. It has etcd's form, so that etcd's clients read back what they granted."""

    key: bytes
    range_end: bytes = b""
    """The first key after the range. b"" means only `key`, and one zero byte means all keys from `key` on."""
    writes: bool = False
    """Whether it allows writing as well as reading."""

    @classmethod
    def of_rule(cls, rule: str, *, writes: bool) -> Permission:
        """Return the permission for the keys of a rule. Raises InvalidRequest."""
        check_rules([rule])
        start, end = _range_of(rule)
        if rule.endswith("*"):
            return cls(start or b"\x00", end or b"\x00", writes)
        return cls(start, b"", writes)

    def bounds(self) -> tuple[bytes, bytes | None]:
        """Return the start and the end of its keys. None means no upper bound."""
        if not self.range_end:
            return self.key, self.key + b"\x00"
        start = b"" if self.key == b"\x00" else self.key
        return start, None if self.range_end == b"\x00" else self.range_end

    def is_empty(self) -> bool:
        """Return whether it covers no key. In etcd's permissions, the empty key is the largest."""
        end = self.bounds()[1]
        return not self.key or (end is not None and end <= self.key)

    def as_rule(self) -> str:
        """Return the rule from which `of_rule` makes this permission; "" if there is none."""
        rule = rule_for(*self.bounds()) if len(self.key) <= KEY_BYTES_MAX else ""
        return rule if rule and self.of_rule(rule, writes=self.writes) == self else ""

    def describe(self) -> str:
        """Name its keys for people: by a rule if one fits."""
        if rule := self.as_rule():
            return rule
        start, end = repr(self.key)[1:], repr(self.range_end)[1:]
        if not self.range_end:
            return f"the key {start}"
        return f"from {start} on" if self.range_end == b"\x00" else f"from {start} to {end}"


class Rules:
    """The keys that some rules and permissions cover."""

    __slots__ = ("bounds",)

    def __init__(self, rules: Iterable[str], permissions: Iterable[Permission] = ()) -> None:
        self.bounds: list[bytes] = []
        """Start and end of each allowed range in turn, ascending. The last range may have no end."""
        ranges = [_range_of(rule) for rule in rules]
        ranges += [(start, end or b"") for start, end in map(Permission.bounds, permissions)]
        for start, end in sorted(ranges):
            if self.bounds and start <= self.bounds[-1]:
                self.bounds[-1] = max(self.bounds[-1], end)
            else:
                self.bounds += start, end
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
        place = bisect_right(self.bounds, key)
        if not place & 1:
            return key
        return self.bounds[place] if place < len(self.bounds) else None


def _range_of(rule: str) -> tuple[bytes, bytes]:
    """Return start and end of a rule's keys; the end of `*` is b""."""
    if not rule.endswith("*"):
        return rule.encode(), rule.encode() + b"\x00"
    prefix = rule[:-1].encode()
    return prefix, prefix and prefix[:-1] + bytes((prefix[-1] + 1,))  # UTF-8 has no byte 0xff


def rule_for(start: bytes, end: bytes | None) -> str:
    """Return the narrowest rule that allows a range; "" for a single key that no rule can name."""
    text = start.decode(errors="surrogateescape")
    if end == start + b"\x00":
        return text if _RULE.fullmatch(text) and not text.endswith("*") and len(start) <= KEY_BYTES_MAX else ""
    usable = re.match(f"{_LETTER}*", text[:KEY_BYTES_MAX])
    prefix = usable[0] if usable else ""
    while prefix and (end is None or _range_of(prefix + "*")[1] < end):
        prefix = prefix[:-1]
    return prefix + "*"


def check_rules(rules: Sequence[str]) -> None:
    """Raise InvalidRequest unless all rules are valid."""
    if type(rules) not in (list, tuple):
        raise InvalidRequest(f"rules are a list of texts, not {safe_repr(rules)}", code="bad_rule")
    for rule in rules:
        if type(rule) is not str or not _RULE.fullmatch(rule) or len(rule.rstrip("*").encode()) > KEY_BYTES_MAX:
            raise InvalidRequest(
                f"a rule is a key, or a prefix with one * at its end, such as 'app/*'; it has at most "
                f"{KEY_BYTES_MAX} bytes and no control characters. Got {safe_repr(rule)}",
                code="bad_rule",
            )
