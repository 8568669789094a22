"""Routes that manage users, permissions, roles, limits and tokens, for `raftkv token` and `raftkv role`.

`/v1/whoami` returns the caller's own user and permissions.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from falcon.asgi import Response

from raftkv_server.auth import Administration
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.request_bodies import read_document
from raftkv_transport_http_falcon.api.messages.requests import Query, Request
from raftkv_transport_http_falcon.api.messages.responses import JSON, MSGPACK, respond
from raftkv_transport_http_falcon.api.route_decorators import document, reads, reports, writes
from raftkv_transport_http_falcon.connections.exchange import ADDRESS
from raftkv_transport_http_falcon.problems import Problem

__all__ = [
    "CanResource",
    "ExchangeResource",
    "GrantsResource",
    "LimitsResource",
    "RoleResource",
    "RolesResource",
    "TokensResource",
    "UserResource",
    "UsersResource",
    "WhoamiResource",
]

_FLAGS: Final = ("admin", "metrics", "backup", "subject")


class UsersResource(Resource):
    """GET: list the users."""

    @reads("[list users](#users-and-permissions) with their permissions", document(schemas.Names), right="admin")
    async def on_get(self, req: Request, resp: Response) -> None:
        req.query()
        respond(req, resp, await Administration(req.store).list())

    on_head = on_get


class UserResource(Resource):
    """POST: create a user, or add permissions or tokens. DELETE: remove the user, or some of these."""

    @writes(
        "create a user, or add permissions or a token to it",
        document(schemas.NameChanged),
        body={JSON: schemas.Grant, MSGPACK: None},
        right="admin",
    )
    async def on_post(self, req: Request, resp: Response, caller: bytes) -> None:
        req.query()
        grant = await _read_fields(req, schemas.Grant)
        respond(req, resp, await Administration(req.store).add(_text(caller), **grant))

    @writes(
        "remove a user, or parts of it", document(schemas.NameChanged), "id", "read", "write", *_FLAGS, right="admin"
    )
    async def on_delete(self, req: Request, resp: Response, caller: bytes) -> None:
        respond(req, resp, await Administration(req.store).remove(_text(caller), **_removal_arguments(req)))


class RolesResource(Resource):
    """GET: list the roles."""

    @reads(
        "[list roles](#users-and-permissions) with their permissions and users",
        document(schemas.Roles),
        right="admin",
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        req.query()
        respond(req, resp, await Administration(req.store).list_roles())

    on_head = on_get


class RoleResource(Resource):
    """POST: create a role or add permissions to it. DELETE: remove the role, or some of its permissions."""

    @writes(
        "create a role, or add permissions to it",
        document(schemas.RoleChanged),
        body={JSON: schemas.RoleRules, MSGPACK: None},
        right="admin",
    )
    async def on_post(self, req: Request, resp: Response, role_name: bytes) -> None:
        req.query()
        rules = await _read_fields(req, schemas.RoleRules)
        respond(req, resp, await Administration(req.store).add_role(_text(role_name), **rules))

    @writes(
        "remove a role, or some of its permissions", document(schemas.RoleChanged), "read", "write", right="admin"
    )
    async def on_delete(self, req: Request, resp: Response, role_name: bytes) -> None:
        respond(req, resp, await Administration(req.store).remove_role(_text(role_name), **_removal_arguments(req)))


class GrantsResource(Resource):
    """POST: grant a role to a user. DELETE: revoke it."""

    @writes("give a role to a user", document(schemas.RoleChanged), "role.granted", right="admin")
    async def on_post(self, req: Request, resp: Response, caller: bytes) -> None:
        respond(req, resp, await Administration(req.store).grant_role(_role_in_query(req), _text(caller)))

    @writes("take a role from a user", document(schemas.RoleChanged), "role.granted", right="admin")
    async def on_delete(self, req: Request, resp: Response, caller: bytes) -> None:
        respond(req, resp, await Administration(req.store).revoke_role(_role_in_query(req), _text(caller)))


class TokensResource(Resource):
    """DELETE: revoke, for all users, tokens that were issued in exchange for external credentials."""

    @writes(
        "revoke the exchanged tokens of an issuer or a person",
        document(schemas.TokensRevoked),
        "issuer",
        "person",
        right="admin",
    )
    async def on_delete(self, req: Request, resp: Response) -> None:
        req.query()
        origin = {name: given for name, given in _removal_arguments(req).items() if name in ("issuer", "person")}
        respond(req, resp, await Administration(req.store).revoke(**origin))


class LimitsResource(Resource):
    """PATCH: change a user's rate and resource limits. Also served on the client listener, for the web console."""

    @writes(
        "[set or lift a user's limits](../run/limits.md#rates)",
        document(schemas.Limited),
        body={JSON: schemas.LimitChanges, MSGPACK: None},
        right="admin",
    )
    async def on_patch(self, req: Request, resp: Response, caller: bytes) -> None:
        req.query()
        changes = await read_document(req)
        if not isinstance(changes, dict):
            raise Problem(400, "malformed_body", 'the body sets no limits; example: {"writes": 200, "leases": null}')
        respond(req, resp, await Administration(req.store).limit(_text(caller), changes))


class CanResource(Resource):
    """`GET /v1/can`: check whether a user has a permission."""

    @reads(
        "check whether a user has a permission",
        document(schemas.Allowed),
        "name.caller",
        "right",
        "key",
        errors={404},
        right="admin",
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        query = req.query()
        name, right, key = (query.get(each) or b"" for each in ("name", "right", "key"))
        respond(req, resp, await Administration(req.store).can(_text(name), _text(right), key))

    on_head = on_get


class WhoamiResource(Resource):
    """GET: the caller's user and permissions."""

    @reports(
        "[show the caller's user and permissions](#users-and-permissions)", document(schemas.Caller), right="any"
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        req.query()
        respond(req, resp, req.store.whoami())

    on_head = on_get


class ExchangeResource(Resource):
    """`POST /v1/exchange`: trade the request's external credential, such as a JWT, for a longer-lived token."""

    @writes(
        "exchange a sign-in's token, such as a JWT, for one that lasts longer",
        document(schemas.Exchanged),
        right="any",
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        req.query()
        credential = req.fields.get(b"authorization", b"")[len(b"bearer ") :].strip()
        made = await self._service.authenticator.exchange(credential, req.scope[ADDRESS])
        if made is None:
            raise Problem(409, "no_exchange", "token exchange needs a JWT whose issuer has exchange_s configured")
        respond(req, resp, {"name": made.name, "token": made.token.decode(), "expires": made.expires_s})


async def _read_fields(req: Request, schema: type[msgspec.Struct]) -> dict[str, Any]:
    """Read an optional body. Raises Problem 400 unless it fits the schema."""
    try:
        return msgspec.structs.asdict(msgspec.convert(await read_document(req) if req.body() else {}, schema))
    except msgspec.ValidationError as error:
        fields = ", ".join(schema.__struct_fields__)
        raise Problem(400, "malformed_body", f"{error}; the fields are {fields}") from None


def _role_in_query(req: Request) -> str:
    role = req.query().get("role")
    if not role:
        raise Problem(400, "bad_parameter", "missing parameter `role`, as in ?role=readers")
    return _text(role)


def _removal_arguments(req: Request) -> dict[str, Any]:
    """Parse a DELETE's query into keyword arguments that select which permissions or credentials to remove.

    Raises Problem 400 for an empty parameter, because a request that selects nothing deletes the whole user or role.
    """
    arguments: dict[str, Any] = {"read": [], "write": []}
    # `Query` rejects repeated names, but `read` and `write` may be repeated, so each pair is parsed on its own.
    for pair in req.scope["query_string"].split(b"&"):
        query = Query(pair, req.limits)
        for name, raw_value in query:
            value = query.flag(name) if name in _FLAGS else _text(raw_value)
            if not value:
                raise Problem(400, "bad_parameter", f"parameter {name} is empty or false; set it, or leave it out")
            if name in ("read", "write"):
                arguments[name].append(value)
                continue

            keyword = "token_id" if name == "id" else name
            if keyword in arguments and arguments[keyword] != value:
                raise Problem(400, "repeated_parameter", f"the parameter {name!r} is given twice")
            arguments[keyword] = value

    return arguments


def _text(raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise Problem(400, "bad_parameter", "users, roles and permissions must be UTF-8 text") from None
