"""The calls of the Auth service that manage users and roles.

As in etcd, a non-admin may only read its own user and roles, and errors reveal nothing else. A change waits only for
reachable members, because etcd's tools time out after five seconds.

etcd gives permissions only through roles, so those from `raftkv token add` appear as read-only *virtual* roles.
"""

from __future__ import annotations

import base64
import time
from typing import Final

from raftkv_core import commands
from raftkv_core.commands import ROOT_ROLE, Permission
from raftkv_core.errors import InvalidRequest, Refused
from raftkv_server.auth import Administration, Authenticator, LimitedStore, VisibleRoles
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.response_header import Node

__all__ = ["ROOT_USER", "Users"]

ROOT_USER: Final = "root"
_VIRTUAL_PREFIX: Final = "raftkv:"
_SALT_END: Final = 29
"""Where the salt ends in a bcrypt hash. Its last letter holds only two bits."""
_EVERYTHING: Final = Permission(b"", b"\0", writes=True)
"""The permission that etcd shows for the role `root`."""


class Users:
    def __init__(self, node: Node, authenticator: Authenticator) -> None:
        self._node = node
        self._authenticator = authenticator

    async def _header(self) -> pb.ResponseHeader:
        return self._node.header(await self._node.local_revision())

    async def _change(self, store: LimitedStore, command: bytes) -> pb.AuthChangeResponse:
        # The header is read first, because nothing may fail after the change.
        header = await self._header()
        await Administration(store).change(command)
        return pb.AuthChangeResponse(header=header)

    # ---------------------------------------------------------------- users

    async def add(self, store: LimitedStore, request: pb.AuthUserAddRequest) -> pb.AuthChangeResponse:
        store.require("admin")
        password_hash = ""
        if not request.options.no_password:
            # etcd would ignore the hash here, and store the empty password.
            if request.hashedPassword and not request.password:
                raise InvalidRequest("a new user needs `password`, not `hashedPassword`", code="bad_token")
            password_hash = await self._authenticator.hash_password(request.name, request.password.encode())
        if not request.name:
            raise InvalidRequest("the user name must not be empty", code="empty_user")
        return await self._change(store, commands.user_create(request.name, password_hash, int(time.time())))

    async def get(self, store: LimitedStore, request: pb.AuthNameRequest) -> pb.AuthRolesResponse:
        visible = await store.roles()
        roles = visible.of_users.get(request.name)
        if roles is None:
            store.require("admin")
            raise Refused("there is no such user; `etcdctl user list` shows the users", code="no_such_name")
        roles = [*roles, *_virtual_roles(visible, request.name)]
        return pb.AuthRolesResponse(header=await self._header(), roles=roles)

    async def list_users(self, store: LimitedStore, _request: pb.AuthEmptyRequest) -> pb.AuthUserListResponse:
        visible = await store.roles()
        store.require("admin")
        return pb.AuthUserListResponse(header=await self._header(), users=[*visible.of_users])

    async def delete(self, store: LimitedStore, request: pb.AuthNameRequest) -> pb.AuthChangeResponse:
        store.require("admin")
        self._protect_root(request.name)
        return await self._change(store, commands.user_delete(request.name))

    async def change_password(
        self, store: LimitedStore, request: pb.AuthUserChangePasswordRequest
    ) -> pb.AuthChangeResponse:
        store.require("admin")
        if request.password:
            password_hash = await self._authenticator.hash_password(request.name, request.password.encode())
        else:
            password_hash = _decode_hash(request.hashedPassword)
        return await self._change(store, commands.password_set(request.name, password_hash, int(time.time())))

    async def grant_role(self, store: LimitedStore, request: pb.AuthUserGrantRoleRequest) -> pb.AuthChangeResponse:
        store.require("admin")
        return await self._change(store, commands.role_grant(request.role, request.user))

    async def revoke_role(self, store: LimitedStore, request: pb.AuthUserRevokeRoleRequest) -> pb.AuthChangeResponse:
        """Serve UserRevokeRole. Refuses a virtual role and, if authentication is on, the user root's role root."""
        store.require("admin")
        if request.role == ROOT_ROLE:
            self._protect_root(request.name)
        if request.role.startswith(_VIRTUAL_PREFIX):
            visible = await store.roles()
            if request.role in _virtual_roles(visible, request.name).keys() - visible.of_users.get(request.name, ()):
                message = "this role stands for the user's own permissions; remove them with `raftkv token remove`"
                raise Refused(message, code="virtual_role")
        return await self._change(store, commands.role_revoke(request.role, request.name))

    def _protect_root(self, name: str) -> None:
        if name == ROOT_USER and not self._authenticator.is_open:
            raise Refused("the etcd API cannot delete the user root; use `raftkv token remove`", code="last_admin")

    # ---------------------------------------------------------------- roles

    async def add_role(self, store: LimitedStore, request: pb.AuthNameRequest) -> pb.AuthChangeResponse:
        store.require("admin")
        return await self._change(store, commands.role_create(request.name))

    async def get_role(self, store: LimitedStore, request: pb.AuthRoleRequest) -> pb.AuthRoleGetResponse:
        """Serve etcd's RoleGet. A virtual role, `raftkv:USER:KIND`, shows permissions that a user has directly."""
        visible = await store.roles()
        permissions = visible.permissions.get(request.role)
        user = request.role.removeprefix(_VIRTUAL_PREFIX).partition(":")[0]
        direct_permissions = _virtual_roles(visible, user).get(request.role)
        if direct_permissions is not None:
            # A real role of the same name must not hide them.
            permissions = [*(permissions or ()), *direct_permissions]

        if permissions is None:
            # Only an admin may learn that a role does not exist.
            store.require("admin")
            raise Refused("there is no such role; `etcdctl role list` shows the roles", code="no_such_role")
        if request.role == ROOT_ROLE:
            permissions = [_EVERYTHING]

        response = pb.AuthRoleGetResponse(header=await self._header())
        for key, range_end, writes in permissions:
            response.perm.add(permType="READWRITE" if writes else "READ", key=key, range_end=range_end)
        return response

    async def list_roles(self, store: LimitedStore, _request: pb.AuthEmptyRequest) -> pb.AuthRolesResponse:
        visible = await store.roles()
        store.require("admin")
        return pb.AuthRolesResponse(header=await self._header(), roles=[*visible.permissions])

    async def delete_role(self, store: LimitedStore, request: pb.AuthRoleRequest) -> pb.AuthChangeResponse:
        store.require("admin")
        return await self._change(store, commands.role_delete(request.role))

    async def grant_permission(
        self, store: LimitedStore, request: pb.AuthRoleGrantPermissionRequest
    ) -> pb.AuthChangeResponse:
        store.require("admin")
        if not request.HasField("perm"):
            raise InvalidRequest("the permission field `perm` is missing", code="no_permission")
        given = request.perm
        if given.permType not in (pb.Permission.READ, pb.Permission.READWRITE):
            message = "write-only permissions are not supported; grant read or readwrite"
            raise InvalidRequest(message, code="write_only")
        permission = Permission(given.key, given.range_end, writes=given.permType == pb.Permission.READWRITE)
        return await self._change(store, commands.permission_set(request.name, permission))

    async def revoke_permission(
        self, store: LimitedStore, request: pb.AuthRoleRevokePermissionRequest
    ) -> pb.AuthChangeResponse:
        store.require("admin")
        permission = Permission(request.key, request.range_end)
        return await self._change(store, commands.permissions_remove(request.role, [permission]))


def _virtual_roles(visible: VisibleRoles, name: str) -> dict[str, list[Permission]]:
    """Return made-up roles that show the user's directly granted permissions, as etcd knows only roles."""
    grants = visible.own.get(name)
    if grants is None:
        return {}
    permissions_by_kind: dict[str, list[Permission]] = {}
    key_patterns = sorted({*grants.read, *grants.write})
    if key_patterns:
        permissions_by_kind["rules"] = [
            Permission.of_rule(each, writes=each in grants.write) for each in key_patterns
        ]
    # These two permissions cover no keys, so only the role's name shows them.
    if grants.backup:
        permissions_by_kind["backup"] = []
    if grants.metrics:
        permissions_by_kind["metrics"] = []
    return {f"{_VIRTUAL_PREFIX}{name}:{kind}": permissions for kind, permissions in permissions_by_kind.items()}


def _decode_hash(encoded: str) -> str:
    """Decode and validate a client's `hashedPassword`: a bcrypt hash in base64. Raises InvalidRequest."""
    try:
        password_hash = base64.b64decode(encoded, validate=True).decode()
    except ValueError:
        raise InvalidRequest("`hashedPassword` must be a bcrypt hash in base64", code="bad_token") from None
    # With any other last letter of the salt, bcrypt would raise an error at each login.
    if password_hash[_SALT_END - 1 : _SALT_END] not in ".Oeu":
        raise InvalidRequest("`hashedPassword` has an invalid salt; hash the password again", code="bad_token")
    return password_hash
