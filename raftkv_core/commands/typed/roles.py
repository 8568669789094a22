"""The operations on roles. A role is a named list of permissions, which users can hold."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftkv_core.commands.argument_validation import check_bound, check_flag
from raftkv_core.commands.key_permissions import RULES_MAX, Permission
from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.typed.base import describes
from raftkv_core.commands.typed.users import UserChange, check_reference
from raftkv_core.errors import InvalidRequest

__all__ = ["PermissionSet", "PermissionsRemove", "RoleAdd", "RoleCreate", "RoleDelete", "RoleGrant", "RoleRevoke"]

_ROLE: Final = re.compile(r"[^\x00-\x1f\x7f-\x9f\ud800-\udfff]{1,256}")


class _RoleChange(UserChange, frozen=True):
    role: str

    def check(self) -> None:
        check_reference(self.role)

    def audit_facts(self) -> Mapping[str, Any]:
        return {"role": self.role}


@describes(Op.ROLE_CREATE)
class RoleCreate(_RoleChange, frozen=True):
    """Creates a role without permissions. It is refused if the role exists."""

    audit_name = "role_create"

    def check(self) -> None:
        _check_new_name(self.role)


@describes(Op.ROLE_DELETE)
class RoleDelete(_RoleChange, frozen=True):
    """Deletes a role and revokes it from all users."""

    audit_name = "role_delete"


class _RoleAssignment(_RoleChange, frozen=True):
    name: str

    def check(self) -> None:
        super().check()
        check_reference(self.name)

    def audit_facts(self) -> Mapping[str, Any]:
        return {"role": self.role, "target": self.name}


@describes(Op.ROLE_GRANT)
class RoleGrant(_RoleAssignment, frozen=True):
    """Grants a role to a user."""

    audit_name = "role_grant"


@describes(Op.ROLE_REVOKE)
class RoleRevoke(_RoleAssignment, frozen=True):
    """Revokes a role from a user."""

    audit_name = "role_revoke"


class _PermissionsChange(_RoleChange, frozen=True):
    permission_rows: Sequence[Sequence[Any]]
    """Each has the fields of `Permission`."""

    def check(self) -> None:
        """Raise InvalidRequest unless the role's name is valid, and each row holds the fields of a `Permission`."""
        super().check()
        if type(self.permission_rows) not in (list, tuple) or len(self.permission_rows) > RULES_MAX:
            raise InvalidRequest(f"a role needs a list of at most {RULES_MAX} rules", code="bad_rule")
        for row in self.permission_rows:
            if not isinstance(row, list | tuple) or len(row) != len(Permission._fields):
                raise InvalidRequest(f"a permission needs fields {', '.join(Permission._fields)}", code="bad_type")
        for permission in self.permissions():
            check_bound(permission.key)
            check_bound(permission.range_end)
            check_flag("writes", permission.writes)

    def permissions(self) -> list[Permission]:
        return [Permission(*row) for row in self.permission_rows]

    def audit_facts(self) -> Mapping[str, Any]:
        read = [each.describe() for each in self.permissions() if not each.writes]
        write = [each.describe() for each in self.permissions() if each.writes]
        return {"role": self.role, "read": read, "write": write}


@describes(Op.PERMISSION_SET)
class PermissionSet(_PermissionsChange, frozen=True):
    """Grants permissions to an existing role. Each replaces the role's permission for the same range."""

    audit_name = "permission_set"

    def check(self) -> None:
        super().check()
        if any(each.is_empty() for each in self.permissions()):
            message = "a permission needs a key, and its range must end after that key"
            raise InvalidRequest(message, code="empty_permission")


@describes(Op.ROLE_ADD)
class RoleAdd(PermissionSet, frozen=True):
    """Creates a role, or adds permissions to an existing role. Never reduces the role's access."""

    audit_name = "role_add"

    def check(self) -> None:
        _check_new_name(self.role)
        super().check()


@describes(Op.PERMISSIONS_REMOVE)
class PermissionsRemove(_PermissionsChange, frozen=True):
    """Revokes permissions from a role. Revoking read access to a range also revokes write access."""

    audit_name = "permissions_remove"


def _check_new_name(role: str) -> None:
    if type(role) is not str or not _ROLE.fullmatch(role):
        raise InvalidRequest(
            f"a role name must have 1 to 256 characters, and no control characters; got {safe_repr(role)}",
            code="empty_role" if role == "" else "bad_name",
        )
