"""Turns etcd's users and roles into names with rules, and says where their rights would differ."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Final

from raftkv_core import commands
from raftkv_core.commands import RULES_MAX, MovedName, Rules, rule_for
from raftkv_core.errors import InvalidRequest
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.moving.snapshot import Snapshot

__all__ = ["Accept", "plan_names", "quoted"]

Accept = Callable[[str], bool]
"""Hears of a difference, and returns whether a right may be widened in that way."""

_Permission: Final = pb.StoredRole.Permission
_ROOT: Final = b"root"


def quoted(text: bytes) -> str:
    """Show a key or a name safely, and briefly."""
    return repr(text[:80].decode(errors="backslashreplace")) + "…" * (len(text) > 80)


def plan_names(snapshot: Snapshot, accept: Accept, *, with_subjects: bool) -> list[MovedName]:
    """Return the users that can come along; none if etcd does not ask for any. With `with_subjects`, a certificate
    with a user's name counts as that user."""
    roles = {role.name: role.keyPermission for role in snapshot.roles()}
    names = []
    for user in snapshot.users() if snapshot.has_auth else ():
        name = user.name.decode(errors="replace")
        permissions = [] if _ROOT in user.roles else [each for role in user.roles for each in roles.get(role, ())]
        read, write = _plan_rules(quoted(user.name), permissions, accept)
        # etcd 3.4 stores a password for such a user, but never accepts it.
        password_hash = "" if user.options.no_password else user.password.decode(errors="replace")
        moved = MovedName(name, read, write, _ROOT in user.roles, name * with_subjects, password_hash)
        if len(read) + len(write) > RULES_MAX:
            accept(f"the user {quoted(user.name)} is left out: it would have more than {RULES_MAX} rules")
            continue
        try:
            commands.move_names("check", [moved], 0)
        except InvalidRequest as error:
            accept(f"the user {quoted(user.name)} is left out: {error}")
            continue
        if not (password_hash or with_subjects):
            accept(f"the user {quoted(user.name)} has no password, and cannot log in without --certificates")
        names.append(moved)
    return names


def _plan_rules(
    user: str, permissions: list[pb.StoredRole.Permission], accept: Accept
) -> tuple[list[str], list[str]]:
    """A rule is a key or a prefix, and lets a writer read too."""
    read: set[str] = set()
    write: set[str] = set()
    for each in sorted(permissions, key=lambda each: each.permType == _Permission.WRITE):
        start, end = _bounds(each)
        if not each.key or (end is not None and end <= start):  # in etcd's rights, the empty key is the largest
            continue
        rules = _cover(start, end)
        shown, verb = " and ".join(map(repr, rules)), "read" if each.permType == _Permission.READ else "write"
        if Rules(rules).bounds != ([start] if end is None else [start, end]):
            keys = f"from {quoted(start)} {'on' if end is None else f'to {quoted(end)}'}"
            keys = quoted(start) if end == start + b"\0" else f"the keys {keys}"
            if not accept(f"the user {user} may {verb} {keys}, and here all of {shown}"):
                continue
        is_blind = each.permType == _Permission.WRITE and not Rules(read | write).cover(start, end)
        if not is_blind or accept(f"the user {user} may only write {shown}, and here read it too"):
            (read if verb == "read" else write).update(rules)
    return sorted(read - write), sorted(write)


def _cover(start: bytes, end: bytes | None) -> list[str]:
    """Return rules that allow a range. One from `a` to `c` is `a*` and `b*`; most others get a wider prefix."""
    if end is not None and start and start[:-1] == end[:-1] and len(start) == len(end):
        steps = [start[:-1] + bytes([last]) for last in range(start[-1], end[-1] + 1)]
        if Rules(rules := [rule_for(*each) for each in pairwise(steps)]).bounds == [start, end]:
            return rules
    return [rule_for(start, end) or rule_for(start, start + b"\0\0")]


def _bounds(permission: pb.StoredRole.Permission) -> tuple[bytes, bytes | None]:
    key, end = permission.key, permission.range_end
    if not end:
        return key, key + b"\0"
    return b"" if key == b"\0" else key, None if end == b"\0" else end
