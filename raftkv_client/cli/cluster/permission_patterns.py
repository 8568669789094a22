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

_LOCK_KINDS: Final = ("locks", "elections", "semaphores")


def team_rules(teams: Iterable[str]) -> list[str]:
    """Return the permission patterns for the keys, locks, elections and semaphores whose names begin with `TEAM/`."""
    rules = []
    for team in teams:
        if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}", team):
            raise InvalidRequest(
                f"team names have 1 to 64 letters, digits and . _ @ -, and begin with a letter or digit; got {team!r}"
            )
        if team in _LOCK_KINDS:
            raise InvalidRequest(
                f"the prefix {team}/ is reserved for the {team} of all teams; choose another team name"
            )
        rules += [f"{team}/*", *(f"{kind}/{team}%2F*" for kind in _LOCK_KINDS)]

    return rules


def warning_for(rule: str) -> str:
    """Return a warning if a permission pattern matches fewer keys than it seems to; otherwise return "".

    A pattern is either one key, or a prefix followed by `*`.
    """
    if rule != rule.strip(" '\""):
        return f"the spaces or quotes around {rule!r} are part of the permission, so only keys that have them match"
    if rule.endswith("/.*"):
        corrected = rule.removesuffix(".*") + "*"
        return f"{rule!r} is not a regex: the dot is literal. For all keys there, use {corrected!r}"

    first_segment, _, rest = rule.partition("/")
    is_about_locks = first_segment in _LOCK_KINDS and rest and not rest.startswith("/")
    if is_about_locks:
        return _lock_pattern_warning(rule, first_segment, rest)
    if rule.endswith("/"):
        return f"{rule!r} is one key. For the keys below it, use {rule + '*'!r}"
    return ""


def _lock_pattern_warning(rule: str, kind: str, rest: str) -> str:
    """Return a warning if the permission pattern `rule`, which is `kind/rest`, covers less than it seems to; or "".

    `kind` is "locks", "elections" or "semaphores". Their keys are `KIND/NAME/LEASE`, with NAME percent-escaped.
    """
    singular = kind.removesuffix("s")
    typed_name = rest.removesuffix("*").removesuffix("/")
    name = typed_name.replace("%2f", "/").replace("%2F", "/")
    escaped_name = _escape_lock_name(typed_name)

    one_name_rule = f"{kind}/{escaped_name}/*"
    name_prefix_rule = f"{kind}/{escaped_name}*"
    folder_rule = f"{kind}/{escaped_name}%2F*"
    folder_advice = f"For the {kind} whose names begin with {name + '/'!r}, use {folder_rule!r}"

    if rule == one_name_rule:
        # A user who escaped a slash knows the key layout. Others may take `locks/team/*` for a folder of locks.
        return "" if "/" in name else f"{rule!r} covers only the {singular} {name!r}. {folder_advice}"
    if rule == name_prefix_rule:
        return ""

    is_unescaped_name_prefix = rule.endswith("*") and not rule.endswith("/*")
    if is_unescaped_name_prefix:
        return f"{rule!r} covers no {singular}: in its key, / is %2F and % is %25. Use {name_prefix_rule!r}"
    return f"{rule!r} covers no {singular}. For the {singular} {name!r}, use {one_name_rule!r}. {folder_advice}"


def _escape_lock_name(name: str) -> str:
    """Spell a name as in a key, with / as %2F and % as %25. Escapes that the user has already written are kept."""
    return re.sub(r"%(?!25|2F)", "%25", name.replace("%2f", "%2F")).replace("/", "%2F")
