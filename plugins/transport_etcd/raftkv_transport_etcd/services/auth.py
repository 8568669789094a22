"""The Auth service. The password of a user is one of its tokens."""

from __future__ import annotations

from raftkv_core.errors import InvalidRequest
from raftkv_server.auth import Authenticator, Unauthorized
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.node import Node

__all__ = ["Auth"]


class Auth:
    def __init__(self, node: Node, authenticator: Authenticator) -> None:
        self._node = node
        self._authenticator = authenticator

    async def authenticate(self, request: pb.AuthenticateRequest, address: str) -> pb.AuthenticateResponse:
        """Return the password as the token, which thus works on every node and lasts as long. A token from the
        token file belongs to no user, so it goes with any."""
        if self._authenticator.is_open:
            raise InvalidRequest("this listener needs no user and password", code="auth_off")
        try:
            is_right = self._authenticator.enter(request.password.encode(), "", address).name in ("", request.name)
        except Unauthorized:
            is_right = False
        if not is_right:
            raise InvalidRequest("the password is not a token of this user", code="bad_password")
        return pb.AuthenticateResponse(header=self._node.header(self._node.newest_sent), token=request.password)

    async def status(self, _request: pb.AuthStatusRequest, _address: str) -> pb.AuthStatusResponse:
        return pb.AuthStatusResponse(header=self._node.header(0), enabled=not self._authenticator.is_open)
