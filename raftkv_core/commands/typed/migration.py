"""Operations for a move: a migration of keys, leases and users from another store, preserving its revisions.

A move begins with the first `MoveCopy`. From then until `MoveEnd`, only these operations change keys and leases.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftkv_core.commands.argument_validation import (
    check_flag,
    check_key,
    check_lease,
    check_number,
    check_ttl,
    check_value,
)
from raftkv_core.commands.key_permissions import Permission
from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.typed.base import Growth, KeyOperation, describes
from raftkv_core.commands.typed.cluster import AdminOperation
from raftkv_core.commands.typed.keys import Delete, Put, PutLeased
from raftkv_core.commands.typed.roles import RoleAdd
from raftkv_core.commands.typed.users import NameAdd, UserChange, check_password_hash, check_reference
from raftkv_core.errors import InvalidRequest
from raftkv_core.limits import COMMAND_KEYS_MAX, COMMAND_WEIGHT_MAX

__all__ = [
    "Move",
    "MoveCopy",
    "MoveEnd",
    "MoveLeases",
    "MoveNames",
    "MoveReplay",
    "MoveRoles",
    "MovedKey",
    "MovedName",
    "MovedRole",
]

_SOURCE: Final = re.compile(r"[ -~]{1,64}")
_REVISION_MAX: Final = 1 << 52
"""The highest revision that can be migrated. It leaves headroom below 2^53, up to which JSON numbers are exact."""


class MovedKey(NamedTuple):
    """A key migrated from the source store.

    A `value` of None deletes the key; revisions and version are then ignored.
    """

    key: bytes
    value: bytes | None = None
    lease: int = 0
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0


class MovedName(NamedTuple):
    """A user migrated from the source store."""

    name: str
    read: Sequence[str] = ()
    write: Sequence[str] = ()
    admin: bool = False
    subject: str = ""
    password_hash: str = ""
    """A bcrypt hash; "" disables password login."""


class MovedRole(NamedTuple):
    """A role migrated from the source store."""

    name: str
    permissions: Sequence[Permission] = ()
    holders: Sequence[str] = ()
    """The migrated users who have this role."""


class Move(AdminOperation, frozen=True):
    source: str
    """Identifies the source store, so that two migrations cannot be mixed."""
    audit_name = ""

    def check(self) -> None:
        if type(self.source) is not str or not _SOURCE.fullmatch(self.source):
            raise InvalidRequest(
                f"a migration's source must be 1 to 64 printable ASCII characters, not {safe_repr(self.source)}",
                code="bad_type",
            )

    def audit_facts(self) -> Mapping[str, Any]:
        return {"source": self.source}


class _KeysMove(Move, frozen=True):
    revision: int
    keys: Sequence[Sequence[Any]]
    """Each has the fields of `MovedKey`."""

    def check(self) -> None:
        super().check()
        check_number("a revision", self.revision, "bad_revision", minimum=1, maximum=_REVISION_MAX)
        for each in _rows(self.keys, MovedKey, COMMAND_KEYS_MAX):
            check_key(each.key)
            check_number("a lease", each.lease, "bad_lease")
            if each.value is not None:
                check_value(each.value)
                check_number("a mod revision", each.mod_revision, "bad_revision", maximum=self.newest_change)
                check_number(
                    "a create revision",
                    each.create_revision,
                    "bad_revision",
                    minimum=1,
                    maximum=each.mod_revision,
                )
                check_number("a version", each.version, "bad_revision", minimum=1, maximum=_REVISION_MAX)

    @property
    def newest_change(self) -> int:
        """The store's revision after this operation is applied."""
        return self.revision

    def moved_keys(self) -> list[MovedKey]:
        return [MovedKey(*each) for each in self.keys]

    def key_operations(self) -> Sequence[KeyOperation]:
        operations: list[KeyOperation] = []
        for key, value, lease, *_numbers in self.keys:
            if value is None:
                operations.append(Delete(key, None, False))
            elif lease:
                operations.append(PutLeased(key, value, lease, 0, None, False))
            else:
                operations.append(Put(key, value, 0, None, False))
        return operations

    def named_leases(self) -> Sequence[int]:
        return [each.lease for each in self.moved_keys() if each.lease]

    def growth(self) -> Growth:
        return Growth.DATA

    def weight(self) -> int:
        return min(COMMAND_WEIGHT_MAX, 1 + len(self.keys))

    def count_parts(self) -> int:
        return 1 + len(self.keys)


@describes(Op.MOVE_COPY)
class MoveCopy(_KeysMove, frozen=True):
    """Imports a batch of the source store's keys as of `revision`. Compacts the history and records no changes."""

    is_last: bool
    """Whether this is the final batch. Only the final batch may contain keys modified at `revision`."""
    audit_name = "move_copy"

    def check(self) -> None:
        check_flag("is_last", self.is_last)
        super().check()

    @property
    def newest_change(self) -> int:
        return self.revision if self.is_last else self.revision - 1

    def audit_facts(self) -> Mapping[str, Any]:
        return {"source": self.source, "revision": self.revision, "keys": len(self.keys)}


@describes(Op.MOVE_REPLAY)
class MoveReplay(_KeysMove, frozen=True):
    """Replays all changes of the source store's next revision, in order, during a migration."""

    def check(self) -> None:
        super().check()
        if not self.keys:
            raise InvalidRequest("a revision copied from etcd needs at least one change", code="bad_revision")


@describes(Op.MOVE_LEASES)
class MoveLeases(Move, frozen=True):
    """Sets the TTL of migrated leases, creating any that are missing. A TTL of 0 removes a lease that has no keys."""

    leases: Sequence[int]
    ttls_ms: Sequence[int]

    def check(self) -> None:
        super().check()
        are_lists = {type(self.leases), type(self.ttls_ms)} <= {list, tuple}
        if not (are_lists and len(self.leases) == len(self.ttls_ms) <= COMMAND_KEYS_MAX):
            raise InvalidRequest(f"expected at most {COMMAND_KEYS_MAX} leases, each with a TTL", code="bad_lease")
        for lease, ttl_ms in zip(self.leases, self.ttls_ms, strict=True):
            check_lease(lease)
            check_ttl(ttl_ms, minimum=0)

    def named_leases(self) -> Sequence[int]:
        return self.leases

    def growth(self) -> Growth:
        return Growth.CLAIM

    def count_parts(self) -> int:
        return 1 + len(self.leases)


@describes(Op.MOVE_NAMES)
class MoveNames(Move, UserChange, frozen=True):
    """Replaces all users that the migration has imported so far."""

    names: Sequence[Sequence[Any]]
    """Each has the fields of `MovedName`."""
    created_s: int
    audit_name = "move_names"

    def check(self) -> None:
        super().check()
        check_number("a date", self.created_s, "bad_token")
        for each in _rows(self.names, MovedName, 8 * COMMAND_KEYS_MAX):
            NameAdd(each.name, each.read, each.write, each.admin, False, each.subject, b"", 0).check()
            check_password_hash(each.name, each.password_hash)

    def moved_names(self) -> list[MovedName]:
        return [MovedName(*each) for each in self.names]

    def moved_roles(self) -> list[MovedRole]:
        return []

    def audit_facts(self) -> Mapping[str, Any]:
        names = {each.name: dict(zip(each._fields[1:-1], each[1:-1], strict=True)) for each in self.moved_names()}
        return {"source": self.source, "names": names}


@describes(Op.MOVE_ROLES)
class MoveRoles(MoveNames, frozen=True):
    """Replaces all users and roles that the migration has imported so far."""

    roles: Sequence[Sequence[Any]]
    """Each has the fields of `MovedRole`."""

    def check(self) -> None:
        super().check()
        for each in _rows(self.roles, MovedRole, 8 * COMMAND_KEYS_MAX):
            RoleAdd(each.name, each.permissions).check()
            if type(each.holders) not in (list, tuple):
                raise InvalidRequest("a role's users must be a list of user names", code="bad_type")
            for holder in each.holders:
                check_reference(holder)

    def moved_roles(self) -> list[MovedRole]:
        return [MovedRole(name, [Permission(*row) for row in rows], holders) for name, rows, holders in self.roles]

    def audit_facts(self) -> Mapping[str, Any]:
        roles = [{**RoleAdd(name, rows).audit_facts(), "holders": holders} for name, rows, holders in self.roles]
        return {**super().audit_facts(), "roles": roles}


@describes(Op.MOVE_END)
class MoveEnd(Move, frozen=True):
    """Finishes a migration if the store is at `revision`: clients may write, and each lease restarts its full TTL."""

    revision: int
    audit_name = "move_end"

    def check(self) -> None:
        super().check()
        check_number("a revision", self.revision, "bad_revision")

    def audit_facts(self) -> Mapping[str, Any]:
        return {"source": self.source, "revision": self.revision}


def _rows(rows: Any, kind: Any, count_max: int) -> list[Any]:
    """Convert a list of up to `count_max` rows to instances of the named tuple `kind`. Raises InvalidRequest."""
    if type(rows) not in (list, tuple) or len(rows) > count_max:
        raise InvalidRequest(f"expected a list of up to {count_max} rows", code="txn_too_large")
    if not all(isinstance(each, list | tuple) and len(each) == len(kind._fields) for each in rows):
        raise InvalidRequest(f"each row must have the fields {', '.join(kind._fields)}", code="bad_type")
    return [kind(*each) for each in rows]
