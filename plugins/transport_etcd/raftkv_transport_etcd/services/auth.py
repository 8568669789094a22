"""Authenticate, AuthEnable and AuthStatus. A user logs in with its password or one of its tokens."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raftkv_core.commands import ROOT_ROLE
from raftkv_core.errors import InvalidRequest, Refused
from raftkv_server.auth import Authenticator, LimitedStore, Unauthorized
from raftkv_server.frontend.connections import SafeLogger
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.users import ROOT_USER

__all__ = ["Auth"]


_logger = SafeLogger("raftkv.transport")


class Auth:
    def __init__(self, node: Node, authenticator: Authenticator, settings: EtcdSettings) -> None:
        self._settings = settings
        self._node = node
        self._authenticator = authenticator

    async def authenticate(self, request: pb.AuthenticateRequest, address: str) -> pb.AuthenticateResponse:
        """Check a user's password, and return an auth token that works on every node.

        A token given as the password is returned unchanged, and so keeps its lifetime. One from the token file
        belongs to no user, so any user name is accepted with it. An authentication plugin's token is exchanged for a
        RaftKV token where that is allowed.
        """
        if self._authenticator.is_open:
            raise InvalidRequest("authentication is not enabled on this port", code="auth_off")
        try:
            name, token = await self._sign_in_with_newest_users(request.name, request.password.encode(), address)
        except Unauthorized as error:
            raise InvalidRequest(str(error), code="bad_password") from None
        if name not in ("", request.name):
            raise InvalidRequest("the token given as password belongs to another user", code="bad_password")
        return pb.AuthenticateResponse(header=self._node.header(self._node.newest_sent), token=token.decode())

    async def _sign_in_with_newest_users(self, name: str, password: bytes, address: str) -> tuple[str, bytes]:
        """Log in, and on failure retry with up-to-date users.

        Clients give up after "authentication failed", so a lagging member must catch up before it reports that.
        """
        known = self._authenticator.user_changes
        try:
            return await self._sign_in(name, password, address)
        except Unauthorized:
            await self._authenticator.refresh_users()
            if self._authenticator.user_changes == known:
                raise
        return await self._sign_in(name, password, address)

    async def _sign_in(self, name: str, password: bytes, address: str) -> tuple[str, bytes]:
        """Return the user and token for a login, whose password may also be an external credential or a token."""
        token = await self._authenticator.log_in(name, password, address)
        if token:
            return name, token

        try:
            exchanged = await self._authenticator.exchange(password, address)
            if exchanged:
                return exchanged.name, exchanged.token
        except Refused as error:
            _logger.warning(
                "token exchange failed, so this login expires with the token given as password: %s", error
            )

        return self._authenticator.enter(password, "", address).name, password

    async def enable(self, store: LimitedStore, _request: pb.AuthEmptyRequest) -> pb.AuthChangeResponse:
        """Serve AuthEnable: succeed only if authentication is already on. Only the configuration can enable it."""
        store.require("admin")
        unprotected = ["this port"] if self._authenticator.is_open else await self._find_open_ports(store)
        if unprotected:
            raise Refused(
                f"every client is an admin at {', '.join(unprotected)}. To require logins, set "
                'access = "names" in [transport.etcd] and [transport.http] on every node, and restart the nodes',
                code="open_listener",
            )

        roles_of_root = (await store.roles()).of_users.get(ROOT_USER)
        if roles_of_root is not None and ROOT_ROLE not in roles_of_root:  # etcdctl grants it after this error
            raise Refused("user root is not an admin; run `etcdctl user grant-role root root`", code="root_no_admin")
        return pb.AuthChangeResponse(header=self._node.header(await self._node.local_revision()))

    async def status(self, _request: pb.AuthStatusRequest, _address: str) -> pb.AuthStatusResponse:
        return pb.AuthStatusResponse(header=self._node.header(0), enabled=not self._authenticator.is_open)

    async def _find_open_ports(self, store: LimitedStore) -> list[str]:
        """List the transports on reachable members that accept unauthenticated clients."""
        statuses = await store.statuses()
        own = statuses.get(self._node.id, {}).get("shared_options", {}).get("transport.etcd")
        found = []
        for node_id, status in statuses.items():
            tables = status.get("shared_options", {}) if own else {}
            places = [name for name, table in tables.items() if _is_open(table, own, self._settings)]
            found += [f"{place} of {node_id}" for place in places or _find_open_listeners(status)]
        return found


def _is_open(table: Mapping[str, str], own: Mapping[str, str], settings: EtcdSettings) -> bool:
    """Return whether a transport has authentication off, even if it is on loopback or requires mutual TLS.

    Members report only checksums of their options. The options `access` and `token_file` each have two possible
    values, so comparing with this port's checksums reveals them.
    """
    if not {"access", "token_file"} <= table.keys():
        return False
    has_names = (table["access"] == own["access"]) == (settings.access == "names")
    has_token_file = (table["token_file"] == own["token_file"]) == bool(settings.token_file)
    return not (has_names or has_token_file)


def _find_open_listeners(status: Mapping[str, Any]) -> Iterator[str]:
    """Yield non-loopback addresses without authentication. This covers plugins that lack the `access` option."""
    for listener in status.get("exposed_listeners", ()):
        if listener["name"] != "raft" and not listener["asks_for_credential"]:
            yield listener["bind"]
