"""Builds an admin's commands for users, roles and their credentials."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftkv_core.commands.builders.encoding import encode_operation
from raftkv_core.commands.key_permissions import Permission
from raftkv_core.commands.typed import roles, users

__all__ = [
    "name_add",
    "name_add_exchanged",
    "name_limit",
    "name_remove",
    "password_set",
    "permission_set",
    "permissions_remove",
    "role_add",
    "role_create",
    "role_delete",
    "role_grant",
    "role_revoke",
    "tokens_revoke",
    "user_create",
    "user_delete",
]


def name_add(
    name: str,
    read: Sequence[str] = (),
    write: Sequence[str] = (),
    *,
    admin: bool = False,
    metrics: bool = False,
    backup: bool = False,
    subject: str = "",
    digest: bytes = b"",
    now_s: int = 0,
    expires_s: int = 0,
) -> bytes:
    """Build a command that creates a user, or adds permissions or credentials to an existing user.

    `digest` is the SHA-256 of a new token. See `raftkv_server.auth.Administration`.
    """
    arguments = name, read, write, admin, metrics, subject, digest, now_s
    if not (backup or expires_s):
        return encode_operation(users.NameAdd(*arguments))
    kind = users.NameAddBackup if backup else users.NameAddUntil
    return encode_operation(kind(*arguments, expires_s))


def name_add_exchanged(name: str, *, digest: bytes, now_s: int, expires_s: int, issuer: str, person: str) -> bytes:
    """Build a command that adds a token to a user, issued in exchange for an external credential such as a JWT."""
    no_rights = (), (), False, False, ""
    return encode_operation(users.NameAddExchanged(name, *no_rights, digest, now_s, expires_s, issuer, person))


def tokens_revoke(issuer: str = "", person: str = "") -> bytes:
    """Build a command that revokes tokens issued in exchange for external credentials, across all users.

    The tokens are selected by `issuer`, by `person`, or by both.
    """
    return encode_operation(users.TokensRevoke(issuer, person))


def name_remove(
    name: str,
    read: Sequence[str] = (),
    write: Sequence[str] = (),
    *,
    admin: bool = False,
    metrics: bool = False,
    backup: bool = False,
    subject: bool = False,
    token_id: bytes = b"",
) -> bytes:
    """Build a command that removes permissions or credentials from a user, or deletes the user if none are given."""
    kind = users.NameRemoveBackup if backup else users.NameRemove
    return encode_operation(kind(name, read, write, admin, metrics, subject, token_id))


def name_limit(name: str, limits: Mapping[str, int | None]) -> bytes:
    """Build a command that changes a user's limits (`key_permissions.LIMITS`). None removes a limit."""
    return encode_operation(users.NameLimit(name, dict(limits)))


def user_create(name: str, password_hash: str, now_s: int) -> bytes:
    """Build a command that creates a user with a bcrypt password hash.

    With an empty hash, the user can never have a password, and the user name becomes the user's certificate subject
    unless another user already has that subject.
    """
    return encode_operation(users.UserCreate(name, password_hash, now_s))


def user_delete(name: str) -> bytes:
    """Build a command that deletes a user. The last admin cannot be deleted."""
    return encode_operation(users.UserDelete(name))


def password_set(name: str, password_hash: str, now_s: int) -> bytes:
    """Build a command that sets a user's bcrypt password hash; "" removes the password.

    A new hash invalidates the user's login sessions.
    """
    return encode_operation(users.PasswordSet(name, password_hash, now_s))


def role_create(role: str) -> bytes:
    """Build a command that creates a role without permissions. The command is rejected if the role exists."""
    return encode_operation(roles.RoleCreate(role))


def role_add(role: str, permissions: Sequence[Permission]) -> bytes:
    """Build a command that creates a role, or adds permissions to an existing role."""
    return encode_operation(roles.RoleAdd(role, permissions))


def role_delete(role: str) -> bytes:
    """Build a command that deletes a role and revokes it from all users."""
    return encode_operation(roles.RoleDelete(role))


def role_grant(role: str, name: str) -> bytes:
    """Build a command that grants a role to a user. `ROOT_ROLE` makes the user an admin."""
    return encode_operation(roles.RoleGrant(role, name))


def role_revoke(role: str, name: str) -> bytes:
    """Build a command that revokes a role from a user. The last admin keeps `ROOT_ROLE`."""
    return encode_operation(roles.RoleRevoke(role, name))


def permission_set(role: str, permission: Permission) -> bytes:
    """Build a command that grants a permission to an existing role, replacing any permission for the same range."""
    return encode_operation(roles.PermissionSet(role, [permission]))


def permissions_remove(role: str, permissions: Sequence[Permission]) -> bytes:
    """Build a command that revokes permissions from a role. The command is rejected if the role lacks any of them."""
    return encode_operation(roles.PermissionsRemove(role, permissions))
