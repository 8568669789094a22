"""Expands `--team` into key patterns, and warns about permission patterns that match less than they seem to.

Locks, elections and semaphores are keys `KIND/NAME/LEASE`, in which a `/` of NAME is `%2F`. Users should not have to
know that to give a team its locks.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from raftkv_client.errors import InvalidRequest

__all__ = ["team_rules", "warning_for"]

_KINDS: Final = ("locks", "elections", "semaphores")


def team_rules(teams: Iterable[str]) -> list[str]:
    """Return the permission patterns for the keys, locks, elections and semaphores whose names begin with `TEAM/`."""
    rules = []
    for team in teams:
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}", team):
            raise InvalidRequest(
                f"team names have 1 to 64 letters, digits and . _ @ -, and begin with a letter or digit; got {team!r}"
            )
        if team in _KINDS:
            raise InvalidRequest(
                f"the prefix {team}/ is reserved for the {team} of all teams; choose another team name"
            )
        rules += [f"{team}/*", *(f"{kind}/{team}%2F*" for kind in _KINDS)]

    return rules


def warning_for(rule: str) -> str:
    """Return a warning if a permission pattern matches fewer keys than it seems to; otherwise return ""."""
    kind, _, rest = rule.partition("/")
    if rule != rule.strip(" '\""):
        return f"the spaces or quotes around {rule!r} are part of the permission, so only keys that have them match"
    if rule.endswith("/.*"):
        return f"{rule!r} is not a regex: the dot is literal. For all keys there, use {rule[:-2] + '*'!r}"
    if kind in _KINDS and rest and not rest.startswith("/"):
        return _claims_warning(rule, kind, rest)
    if rule.endswith("/"):
        return f"{rule!r} is one key. For the keys below it, use {rule + '*'!r}"
    return ""


def _claims_warning(rule: str, kind: str, rest: str) -> str:
    """Return a warning if a permission on locks or elections covers less than it seems to; or ""."""
    singular = kind.removesuffix("s")
    name = rest.removesuffix("*").removesuffix("/")

    # Spell the name as in a key, with / as %2F and % as %25. The user may have escaped some of it already.
    escaped = re.sub(r"%(?!25|2F)", "%25", name.replace("%2f", "%2F")).replace("/", "%2F")
    exact_rule = f"{kind}/{escaped}/*"
    folder_rule = f"{kind}/{escaped}%2F*"

    name = name.replace("%2f", "/").replace("%2F", "/")
    folder_advice = f"For the {kind} whose names begin with {name + '/'!r}, use {folder_rule!r}"

    if rule == exact_rule:
        return "" if "/" in name else f"{rule!r} covers only the {singular} {name!r}. {folder_advice}"
    if rule == f"{kind}/{escaped}*":
        return ""
    if rule.endswith("*") and not rule.endswith("/*"):
        return f"{rule!r} covers no {singular}: in its key, / is %2F and % is %25. Use {f'{kind}/{escaped}*'!r}"
    return f"{rule!r} covers no {singular}. For the {singular} {name!r}, use {exact_rule!r}. {folder_advice}"
