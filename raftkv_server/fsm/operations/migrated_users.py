"""Handler that replaces the users and roles imported by a migration, leaving locally created ones alone."""

from __future__ import annotations

from raftkv_core.commands.key_permissions import ROOT_ROLE, RULES_MAX
from raftkv_core.commands.safe_repr import safe_repr
from raftkv_core.commands.typed import migration
from raftkv_core.values import Status
from raftkv_server.fsm.context import ApplyContext
from raftkv_server.fsm.operations.handler_registry import applies
from raftkv_server.fsm.operations.migration import current_move
from raftkv_server.fsm.storage.buffer import CommandRefused
from raftkv_server.fsm.user_records import Role, User
from raftkv_server.fsm.users import Users


@applies(migration.MoveNames, migration.MoveRoles)
def _move_users(context: ApplyContext, move: migration.MoveNames) -> int:
    current_move(context, move)
    return context.users.save(_plan_users(context.users, move), _plan_roles(context.users, move), grows=True)


def _plan_roles(users: Users, move: migration.MoveNames) -> dict[str, Role | None]:
    """Return the role changes of a migration: all imported roles are replaced, and None deletes a role."""
    changes: dict[str, Role | None] = {name: None for name, role in users.roles.items() if role.is_moved}
    for each in move.moved_roles():
        known = users.roles.get(each.name)
        if known is None or known.is_moved:
            changes[each.name] = Role(tuple(each.permissions), is_moved=True)
        elif each.name != ROOT_ROLE:
            # The root role is exempt, because it means the same in both stores.
            message = f"the role {safe_repr(each.name)} exists here already; remove it first"
            raise CommandRefused(Status.INVALID, message)
    return changes


def _plan_users(users: Users, move: migration.MoveNames) -> dict[str, User | None]:
    """Return the changes that replace all users imported from etcd by those in `move`. None deletes a user.

    Raises CommandRefused for a conflict over a name or a certificate subject. Tokens and limits set locally are kept.
    """
    imported = {name: user for name, user in users.by_name.items() if user.is_moved}
    subject_owners = {user.subject: name for name, user in users.by_name.items() if name not in imported}
    roles_of = _roles_by_holder(move)
    # Every user that was imported earlier is deleted, unless the loop below finds it in `move` again.
    changes: dict[str, User | None] = dict.fromkeys(imported)
    for etcd_user in move.moved_names():
        name = etcd_user.name
        is_local_user = name in users.by_name and name not in imported
        if is_local_user:
            raise CommandRefused(Status.INVALID, f"the user {name} exists here already; remove it first")
        if etcd_user.subject:
            _reserve_subject(subject_owners, etcd_user.subject, name)
        if len(etcd_user.read) + len(etcd_user.write) > RULES_MAX:
            raise CommandRefused(Status.TOO_LARGE, f"{name} would have more than {RULES_MAX} rules")

        old = imported.get(name, User(rights_version=0))
        new = old.with_password(name, etcd_user.password_hash, move.created_s)._replace(
            read=tuple(sorted({*etcd_user.read})),
            write=tuple(sorted({*etcd_user.write})),
            admin=etcd_user.admin,
            subject=etcd_user.subject,
            roles=tuple(sorted(roles_of.get(name, ()))),
        )
        # A new permissions version invalidates the user's commands in flight, so an unchanged user keeps its own.
        next_version = users.number + 1
        changes[name] = old if new == old else new._replace(rights_version=next_version)

    return changes


def _reserve_subject(subject_owners: dict[str, str], subject: str, name: str) -> None:
    """Record that a certificate subject belongs to the user `name`. Raises CommandRefused if another user has it."""
    owner = subject_owners.setdefault(subject, name)
    if owner != name:
        raise CommandRefused(Status.INVALID, f"the subject {subject!r} belongs to {owner}; remove it there")


def _roles_by_holder(move: migration.MoveNames) -> dict[str, set[str]]:
    roles_of: dict[str, set[str]] = {}
    for role in move.moved_roles():
        if role.name != ROOT_ROLE:
            for holder in role.holders:
                roles_of.setdefault(holder, set()).add(role.name)
    return roles_of
