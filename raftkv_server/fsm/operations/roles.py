"""Handlers that change roles and grant them to users. Each returns the new version of the user list."""

from __future__ import annotations

from collections.abc import Iterable

from raftkv_core.commands.key_permissions import ROOT_ROLE, RULES_MAX, Permission
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.typed import roles
from raftkv_core.values import Status
from raftkv_server.fsm.context import ApplyContext
from raftkv_server.fsm.operations.handler_registry import applies
from raftkv_server.fsm.storage.buffer import CommandRefused
from raftkv_server.fsm.user_records import Role


@applies(roles.RoleCreate)
def _create(context: ApplyContext, create: roles.RoleCreate) -> int:
    if create.role in context.users.roles:
        raise CommandRefused(Status.ROLE_EXISTS, f"the role {safe_repr(create.role)} exists already")
    return context.users.save({}, {create.role: Role()}, grows=True)


@applies(roles.RoleDelete)
def _delete(context: ApplyContext, delete: roles.RoleDelete) -> int:
    if delete.role == ROOT_ROLE:
        raise CommandRefused(Status.LAST_ADMIN, "the role root cannot be deleted; revoke it from individual users")
    context.users.existing_role(delete.role)
    return context.users.save({}, {delete.role: None})


@applies(roles.RoleGrant)
def _grant(context: ApplyContext, grant: roles.RoleGrant) -> int:
    old = context.users.existing(grant.name)
    if grant.role == ROOT_ROLE:
        new = old._replace(admin=True)
    else:
        context.users.existing_role(grant.role)
        new = old._replace(roles=tuple(sorted({*old.roles, grant.role})))
    return context.users.save({grant.name: new}, grows=True)


@applies(roles.RoleRevoke)
def _revoke(context: ApplyContext, revoke: roles.RoleRevoke) -> int:
    """Take a role from a user. The role root stands for the admin flag, which the last admin must keep."""
    old = context.users.existing(revoke.name)
    if revoke.role not in old.all_roles:
        message = f"{revoke.name} has no role {safe_repr(revoke.role)}; `raftkv token list` shows what it has"
        raise CommandRefused(Status.ROLE_NOT_GRANTED, message)
    if revoke.role == ROOT_ROLE:
        context.users.refuse_last_admin(revoke.name)
        new = old._replace(admin=False)
    else:
        new = old._replace(roles=tuple(role for role in old.roles if role != revoke.role))
    return context.users.save({revoke.name: new._replace(rights_version=context.users.number + 1)})


@applies(roles.RoleAdd)
def _add(context: ApplyContext, add: roles.RoleAdd) -> int:
    old = context.users.roles.get(add.role, Role())
    new = _with_permissions(old, [*old.permissions, *add.permissions()])
    return context.users.save({}, {add.role: new}, grows=True)


@applies(roles.PermissionSet)
def _set_permission(context: ApplyContext, change: roles.PermissionSet) -> int:
    old = context.users.existing_role(change.role)
    by_range = {(each.key, each.range_end): each for each in change.permissions()}
    replaced = [by_range.get((each.key, each.range_end), each) for each in old.permissions]
    new = _with_permissions(old, [*replaced, *by_range.values()])
    return context.users.save({}, {change.role: new}, grows=len(new.permissions) > len(old.permissions))


@applies(roles.PermissionsRemove)
def _remove_permissions(context: ApplyContext, change: roles.PermissionsRemove) -> int:
    """Remove permissions from a role. Removing read access to a range also removes write access to it."""
    old = context.users.existing_role(change.role)
    removed: set[Permission] = set()
    for each in change.permissions():
        matching = {each, each._replace(writes=True)}
        if matching.isdisjoint(old.permissions):
            rule = f"{'write' if each.writes else 'read'} permission {safe_repr(each.describe())}"
            message = f"the role {safe_repr(change.role)} has no {rule}; `raftkv role list` shows what it has"
            raise CommandRefused(Status.NOT_GRANTED, message)
        removed |= matching

    new = _with_permissions(old, [each for each in old.permissions if each not in removed])
    return context.users.save({}, {change.role: new})


def _with_permissions(role: Role, permissions: Iterable[Permission]) -> Role:
    """Return the role with these permissions, without duplicates.

    As in etcd, those with the same key keep their order.
    """
    unique = dict.fromkeys(permissions)
    if len(unique) > RULES_MAX:
        raise CommandRefused(Status.TOO_LARGE, f"a role may have up to {RULES_MAX} rules; use prefixes like 'app/*'")
    return role._replace(permissions=tuple(sorted(unique, key=lambda each: each.key)))
