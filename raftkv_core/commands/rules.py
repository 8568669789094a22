"""Rules say which keys a user may read or write. A rule is an exact key, or a prefix that ends in `*`.

rules = Rules(["app/*", "motd"])
b"app/a" in rules                   # True
rules.cover(b"app/", b"app0")       # True: the whole range lies within them
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.errors import InvalidRequest
from raftkv_core.limits import KEY_BYTES_MAX

__all__ = ["DIGEST_BYTES", "LIMITS", "RULES_MAX", "TOKEN_ID_BYTES", "Rules", "check_rules", "rule_for"]

DIGEST_BYTES: Final = 32
TOKEN_ID_BYTES: Final = 4
"""A token's id is the start of its SHA-256."""
RULES_MAX: Final = 256
"""Limit on the rules of a user, which apply may have to compare with the keys of a lease."""
LIMITS: Final = {"writes": 1, "write_bytes": 1, "reads": 1, "watches": 0, "leases": 0}
"""The kinds of a user's limits, with the lowest number of each. The first three are per second."""

_LETTER: Final = r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff*]"
_RULE: Final = re.compile(rf"{_LETTER}+\*?|\*")


class Rules:
    """The keys that some rules allow."""

    __slots__ = ("bounds",)

    def __init__(self, rules: Iterable[str]) -> None:
        self.bounds: list[bytes] = []
        """Start and end of each allowed range in turn, ascending. Allowing all keys takes a start and no end."""
        for start, end in sorted(map(_range_of, rules)):
            if not end:
                self.bounds = [b""]
                break
            if self.bounds and start <= self.bounds[-1]:
                self.bounds[-1] = max(self.bounds[-1], end)
            else:
                self.bounds += start, end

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
