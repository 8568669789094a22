"""Handlers that change users, tokens and passwords. Each change returns the new version of the user list."""

from __future__ import annotations

from raftkv_core.commands.typed import users
from raftkv_core.values import Status
from raftkv_server.fsm.context import ApplyContext
from raftkv_server.fsm.operations.handler_registry import applies
from raftkv_server.fsm.storage.buffer import CommandRefused
from raftkv_server.fsm.user_records import User


@applies(users.NameAdd, users.NameAddUntil, users.NameAddBackup, users.NameAddExchanged)
def _add_to_user(context: ApplyContext, change: users.NameAdd) -> int:
    return context.users.add(change)


@applies(users.NameRemove, users.NameRemoveBackup)
def _remove_from_user(context: ApplyContext, change: users.NameRemove) -> int:
    return context.users.remove(change)


@applies(users.TokensRevoke)
def _revoke_tokens(context: ApplyContext, revoke: users.TokensRevoke) -> int:
    return context.users.revoke(revoke.issuer, revoke.person)


@applies(users.NameLimit)
def _limit_user(context: ApplyContext, change: users.NameLimit) -> int:
    return context.users.limit(change.name, change.limits)


@applies(users.NamesSeen)
def _record_users_seen(context: ApplyContext, seen: users.NamesSeen) -> None:
    context.users_seen[seen.node_id] = seen.number


@applies(users.UserCreate)
def _create_user(context: ApplyContext, create: users.UserCreate) -> int:
    """Create a user. Without a password, its name becomes its certificate subject, unless that is taken."""
    name = create.name
    known = context.users.by_name
    if name in known:
        raise CommandRefused(Status.USER_EXISTS, f"the user {name} exists already")
    is_subject_free = all(each.subject != name for each in known.values())
    subject = name if is_subject_free and not create.password_hash else ""
    new = User(context.users.number + 1, subject=subject, is_made_here=True)
    return context.users.save({name: new.with_password(name, create.password_hash, create.created_s)}, grows=True)


@applies(users.UserDelete)
def _delete_user(context: ApplyContext, delete: users.UserDelete) -> int:
    context.users.refuse_last_admin(delete.name)
    return context.users.save({delete.name: None})


@applies(users.PasswordSet)
def _set_password(context: ApplyContext, change: users.PasswordSet) -> int:
    """Set or remove a user's password, which ends its login sessions."""
    name = change.name
    password_hash = change.password_hash or None
    old = context.users.existing(name)
    # As in etcd, a user that was added without a password cannot be given one.
    if old.password_hash in ("", password_hash):
        return context.users.number
    new = old.with_password(name, password_hash, change.created_s)
    if not new.can_log_in:
        context.users.refuse_last_admin(name)
    new = new._replace(rights_version=context.users.number + 1, is_made_here=not old.is_moved)
    return context.users.save({name: new}, grows=old.password_hash is None)
