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
        elif each.name != ROOT_ROLE:  # that role means the same in both stores
            message = f"the role {safe_repr(each.name)} exists here already; remove it first"
            raise CommandRefused(Status.INVALID, message)
    return changes


def _plan_users(users: Users, move: migration.MoveNames) -> dict[str, User | None]:
    """Return the user changes that a migration command implies. Tokens and limits granted locally are kept."""
    moved = {name: known for name, known in users.by_name.items() if known.is_moved}
    subjects = {known.subject: name for name, known in users.by_name.items() if name not in moved}
    roles_of = _roles_by_holder(move)
    changes: dict[str, User | None] = dict.fromkeys(moved)
    for each in move.moved_names():
        if each.name in users.by_name and each.name not in moved:
            raise CommandRefused(Status.INVALID, f"the user {each.name} exists here already; remove it first")
        owner = subjects.setdefault(each.subject, each.name) if each.subject else each.name
        if owner != each.name:
            raise CommandRefused(Status.INVALID, f"the subject {each.subject!r} belongs to {owner}; remove it there")
        if len(each.read) + len(each.write) > RULES_MAX:
            raise CommandRefused(Status.TOO_LARGE, f"{each.name} would have more than {RULES_MAX} rules")

        old = moved.get(each.name, User(0))
        new = old.with_password(each.name, each.password_hash, move.created_s)._replace(
            read=tuple(sorted({*each.read})),
            write=tuple(sorted({*each.write})),
            admin=each.admin,
            subject=each.subject,
            roles=tuple(sorted(roles_of.get(each.name, ()))),
        )
        changes[each.name] = old if new == old else new._replace(rights_version=users.number + 1)

    return changes


def _roles_by_holder(move: migration.MoveNames) -> dict[str, set[str]]:
    roles_of: dict[str, set[str]] = {}
    for role in move.moved_roles():
        if role.name != ROOT_ROLE:
            for holder in role.holders:
                roles_of.setdefault(holder, set()).add(role.name)
    return roles_of
