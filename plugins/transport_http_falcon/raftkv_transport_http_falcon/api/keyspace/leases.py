"""`/v1/leases`: grant, renew, list and revoke leases. Ids are hexadecimal, as in the keys of locks.

POST /v1/leases?ttl_s=30           create one: {"lease": "5d1c…", "ttl_s": 30}
POST /v1/leases/5d1c…              renew it for its full time
POST /v1/leases/keepalive          renew several: {"leases": ["5d1c…", …]}
"""

from __future__ import annotations

import math
import re
from typing import Any, Final

from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.interfaces.transport import Lease, Store
from raftkv_core.limits import COMMAND_KEYS_MAX
from raftkv_core.values import raise_for_status
from raftkv_server.frontend.requests import ClientRenewals, RenewalWindow, build_from
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.request_bodies import read_document
from raftkv_transport_http_falcon.api.messages.requests import Query, Request
from raftkv_transport_http_falcon.api.messages.responses import (
    JSON,
    MSGPACK,
    key_row,
    read_headers,
    respond,
    wants_msgpack,
)
from raftkv_transport_http_falcon.api.route_decorators import READ_HEADERS, Answer, document, reads, writes
from raftkv_transport_http_falcon.connections.exchange import CONNECTION
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["KeepaliveResource", "LeaseResource", "LeasesResource", "lease_id", "read_lease", "read_ttl_ms"]

_ID: Final = re.compile(r"[0-9a-f]{1,16}")


def lease_id(lease: int) -> str:
    """Format a lease id as hexadecimal, because not all JSON clients handle 63-bit numbers."""
    return f"{lease:x}"


def read_lease(text: str) -> int:
    """Parse a lease id. Raises Problem 400."""
    lease = int(text, 16) if _ID.fullmatch(text) else 0
    if not 0 < lease < 1 << 63:
        raise Problem(400, "bad_lease", f"a lease id has up to 16 hexadecimal digits; got {text[:40]!r}")
    return lease


def read_ttl_ms(query: Query) -> int:
    """Read the parameter `ttl_s` in milliseconds; 0 if it is missing."""
    ttl_s = query.seconds("ttl_s")
    return 0 if ttl_s is None else math.ceil(ttl_s * 1_000)


class LeasesResource(Resource):
    """GET: list leases. POST: create one."""

    @reads(
        "[list leases](../use/coordination.md#leases)",
        document(schemas.Leases, *READ_HEADERS),
        "after.lease",
        "limit.some",
        "timeout_s",
        right="any",
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        query = req.query()
        after = read_lease(query.text("after")) if "after" in query else 0
        limit = query.number("limit") or 100
        timeout_s = query.seconds("timeout_s")
        # One lease beyond the limit shows whether there is a next page.
        found, info = await req.store.leases(after + 1, limit=limit + 1, timeout_s=timeout_s)
        answer: dict[str, Any] = {"leases": [_row(lease) for lease in found[:limit]]}
        if len(found) > limit:
            answer["next"] = f"/v1/leases?limit={limit}&after={lease_id(found[limit - 1].lease)}"
        resp.set_headers(read_headers(info))
        respond(req, resp, answer)

    on_head = on_get

    @writes("create a lease", document(schemas.Granted), "ttl_s", "timeout_s", "Idempotency-Key")
    async def on_post(self, req: Request, resp: Response) -> None:
        query = req.query()
        ttl_ms = read_ttl_ms(query)
        if not ttl_ms:
            raise Problem(400, "bad_parameter", "missing parameter `ttl_s`: the TTL in seconds, such as 30")
        lease = req.lease_ids()()
        command = commands.lease_grant(lease, ttl_ms, idempotency_key=req.fields.get(b"idempotency-key"))
        await req.propose(command, timeout_s=query.seconds("timeout_s"))
        respond(req, resp, {"lease": lease_id(lease), "ttl_s": ttl_ms / 1_000})


class LeaseResource(Resource):
    """`/v1/leases/{lease}`. GET: return its TTL and keys. POST: renew it. DELETE: revoke it and delete its keys."""

    @reads("show a lease and its keys", document(schemas.Lease, *READ_HEADERS), "timeout_s", errors={404})
    async def on_get(self, req: Request, resp: Response, lease: bytes) -> None:
        timeout_s = req.timeout_s
        wanted = read_lease(lease.decode("latin-1"))
        found, info = await req.store.lease(wanted, timeout_s=timeout_s)
        if found is None:
            raise _lease_not_found(wanted)
        binary = wants_msgpack(req)
        resp.set_headers(read_headers(info))
        respond(req, resp, {**_row(found), "keys": [key_row(name, binary=binary) for name in found.keys]})

    on_head = on_get

    @writes("renew a lease", document(schemas.Granted), "timeout_s")
    async def on_post(self, req: Request, resp: Response, lease: bytes) -> None:
        timeout_s = req.timeout_s
        wanted = read_lease(lease.decode("latin-1"))
        (ttl_ms,) = await _renew(req, self._service.renewal_window, [wanted], timeout_s)
        if not ttl_ms:
            raise _lease_not_found(wanted)
        respond(req, resp, {"lease": lease_id(wanted), "ttl_s": ttl_ms / 1_000})

    @writes("revoke a lease and remove its keys", Answer(204, {}, ("Raftkv-Revision",)), "timeout_s")
    async def on_delete(self, req: Request, resp: Response, lease: bytes) -> None:
        timeout_s = req.timeout_s
        command = commands.lease_revoke(read_lease(lease.decode("latin-1")))
        outcome = await req.propose(command, timeout_s=timeout_s)
        resp.status = 204
        resp.set_header("raftkv-revision", str(outcome.revision))


class KeepaliveResource(Resource):
    """POST: renew several leases. The response has a TTL of 0 for a lease that no longer exists."""

    @writes("renew several leases", document(schemas.Kept), "timeout_s", body={JSON: schemas.Alive, MSGPACK: None})
    async def on_post(self, req: Request, resp: Response) -> None:
        """Renew the leases listed in the body, and respond with their TTLs."""
        timeout_s = req.timeout_s
        body = await read_document(req)
        names = body.get("leases") if isinstance(body, dict) and len(body) == 1 else None
        if not isinstance(names, list) or not names or not all(isinstance(name, str) for name in names):
            raise Problem(400, "malformed_body", 'the body must list lease ids, as in {"leases": ["5d1c", …]}')

        leases = await build_from(names, lambda: [read_lease(name) for name in names])
        found = await _renew(req, self._service.renewal_window, leases, timeout_s)
        rows = ({"lease": name, "ttl_s": ttl_ms / 1_000} for name, ttl_ms in zip(names, found, strict=True))
        await respond_with(req, resp, names, lambda: {"leases": [*rows]})


async def _renew(req: Request, window: RenewalWindow | None, leases: list[int], timeout_s: float | None) -> list[int]:
    """Renew leases, perhaps after a short wait for other clients' renewals. Return their TTLs in ms."""
    if window is None:
        return await _propose_renewals(req.store, leases, timeout_s)

    connection = req.scope[CONNECTION]
    if connection.renewals is None:
        connection.renewals = ClientRenewals(window)
    timeout_s = await connection.renewals.wait_for_others(leases, timeout_s)
    ttls_ms = await _propose_renewals(req.store, leases, timeout_s)
    connection.renewals.record(leases, ttls_ms)
    return ttls_ms


async def _propose_renewals(store: Store, leases: list[int], timeout_s: float | None) -> list[int]:
    """Renew leases in as many commands as needed. Return their TTLs in ms, or 0 for a lease that is gone."""
    ttls_ms: list[int] = []
    for first in range(0, len(leases), COMMAND_KEYS_MAX):
        command = commands.lease_keepalive(leases[first : first + COMMAND_KEYS_MAX])
        ttls_ms += raise_for_status(await store.propose(command, timeout_s=timeout_s)).payload
    return ttls_ms


def _row(lease: Lease) -> dict[str, Any]:
    return {"lease": lease_id(lease.lease), "ttl_s": lease.ttl_ms / 1_000, "left_s": lease.left_ms / 1_000}


def _lease_not_found(lease: int) -> Problem:
    return Problem(
        404, "lease_not_found", f"lease {lease_id(lease)} does not exist; it expired, was revoked, or never existed"
    )
