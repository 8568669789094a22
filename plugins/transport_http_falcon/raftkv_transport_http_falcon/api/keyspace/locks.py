"""`/v1/locks/NAME`, `/v1/elections/NAME` and `/v1/semaphores/NAME`.

Each is a queue of claims (requests to acquire it), of which the oldest are granted.

POST ?ttl_s=10&wait_s=60&holder=host-7     acquire it; responds once the claim is granted
GET                                        show holders and waiters
DELETE ?lease=5d1c…                        release it

A claim expires after `ttl_s` unless its lease is renewed: by this node while the request waits, and by the client
after that.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from falcon.asgi import Response

from raftkv_core.errors import RequestError
from raftkv_server.locks import Claim, Held, HolderInfo, holding
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.keyspace.leases import lease_id, read_lease, read_ttl_ms
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import respond_with
from raftkv_transport_http_falcon.api.messages.requests import Query, Request
from raftkv_transport_http_falcon.api.messages.responses import respond
from raftkv_transport_http_falcon.api.route_decorators import NO_CONTENT, document, reads, with_description, writes
from raftkv_transport_http_falcon.connections.exchange import ADDRESS, CONNECTION, LONG_POLL, STOPPING
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["ElectionResource", "LockResource", "SemaphoreResource"]

_TTL_MS: Final = 10_000
_CLAIM: Final = ("ttl_s", "wait_s.long", "holder")
_HOLDER_BYTES_MAX: Final = 256
_HOLDER_CHARS_MAX: Final = 1_024
"""Maximum characters returned of a holder's name or address. Other clients may write lock keys of any size."""


class LockResource(Resource):
    """`/v1/locks/{name}`: inspect, acquire and release an exclusive or shared lock."""

    KIND = b"locks"
    IS_SEMAPHORE = False

    @reads(
        "[show a lock's holder and waiters](#locks-elections-semaphores)",
        document(schemas.Claims),
        *("wait_s.long", "after.token"),
        errors={409},
    )
    async def on_get(self, req: Request, resp: Response, name: bytes) -> None:
        """Respond with the holders and waiters; with `wait_s`, first wait for another holder than `after`."""
        query = req.query()
        text = _name(name)
        wait_s = query.seconds("wait_s")
        after = query.number("after") or 0
        if wait_s is None:
            claims = await req.store.claims(self.KIND).standing(text)
        else:
            req.scope[LONG_POLL] = True
            await req.scope[CONNECTION].require_room_to_wait()
            close = await req.store.open_watch()
            try:
                with close.guard():
                    claims = await req.store.claims(self.KIND).changed(text, after, wait_s)
            finally:
                close()

        await respond_with(req, resp, claims, partial(self.describe, text, claims))

    on_head = on_get

    @writes("acquire a lock", document(schemas.Won), *_CLAIM, "shared", "Idempotency-Key")
    async def on_post(self, req: Request, resp: Response, name: bytes) -> None:
        """Acquire the lock with a new lease, waiting up to `wait_s`, and respond with the granted claim."""
        req.scope[LONG_POLL] = True
        query = req.query()
        text = _name(name)
        holders = query.number("holders") or 1
        if self.IS_SEMAPHORE and "holders" not in query:
            raise Problem(400, "bad_parameter", "missing parameter `holders`: the size of the semaphore")

        ttl_ms = read_ttl_ms(query) or _TTL_MS
        claim = await req.store.claims(self.KIND).claim(
            text,
            HolderInfo(
                holder=_holder(query),
                address=req.scope[ADDRESS],
                holders=holders,
                shared=query.flag("shared"),
            ),
            ttl_ms=ttl_ms,
            wait_s=query.seconds("wait_s") or 0.0,
            lease=req.lease_ids()(),
            comes_back=partial(_will_retry, req),
        )
        respond(req, resp, {"name": text, **self._row(claim), "ttl_s": ttl_ms / 1_000})

    @writes("release a lock or a semaphore's slot", NO_CONTENT, "lease")
    async def on_delete(self, req: Request, resp: Response, name: bytes) -> None:
        query = req.query()
        if "lease" not in query:
            raise Problem(400, "bad_parameter", "missing parameter `lease`: the lease id returned by POST")
        if not await req.store.claims(self.KIND).release(_name(name), read_lease(query.text("lease"))):
            raise Problem(404, "claim_not_found", "no holder or waiter has this lease; it expired or was released")
        resp.status = 204

    @classmethod
    def describe(cls, name: str, claims: list[Claim]) -> dict[str, Any]:
        """Build the response that lists a lock's holders and waiters from its queue, oldest first."""
        rows = [cls._row(claim) for claim in claims]
        held = len(holding(claims))
        return {"name": name, "holders": rows[:held], "waiting": rows[held:]}

    @classmethod
    def _row(cls, claim: Claim) -> dict[str, Any]:
        row: dict[str, Any] = {"lease": lease_id(claim.lease)}
        if not cls.IS_SEMAPHORE:  # fencing would exclude all holders but the newest
            row["token"] = claim.token
        who = claim.who
        return row | {
            "holder": who.holder[:_HOLDER_CHARS_MAX],
            "address": who.address[:_HOLDER_CHARS_MAX],
            "since": who.since,
        }


class ElectionResource(LockResource):
    """An election: a lock whose holder is the leader."""

    KIND = b"elections"

    on_get = on_head = with_description(
        LockResource.on_get, what="show an election's leader, or wait for the next one"
    )
    on_post = with_description(
        LockResource.on_post, what="campaign in an election", parameters=(*_CLAIM, "Idempotency-Key")
    )
    on_delete = with_description(LockResource.on_delete, what="resign as the leader of an election")


class SemaphoreResource(LockResource):
    """A semaphore: a lock with several holders. Each acquire request states the maximum number."""

    KIND = b"semaphores"
    IS_SEMAPHORE = True

    on_get = on_head = with_description(LockResource.on_get, what="show a semaphore's holders and waiters")
    on_post = with_description(
        LockResource.on_post, what="acquire a slot of a semaphore", parameters=(*_CLAIM, "holders", "Idempotency-Key")
    )


def _will_retry(req: Request, error: BaseException) -> bool:
    """Return whether the client is expected to retry its lock request after `error`, on any node.

    It will not if it has disconnected, or if its time to wait for the lock is over.
    """
    if b"idempotency-key" not in req.fields:
        return False
    if isinstance(error, RequestError):
        return error.retryable and not isinstance(error, Held)
    return STOPPING in req.scope


def _name(name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise Problem(400, "bad_name", "the lock or election name must be UTF-8 text") from None


def _holder(query: Query) -> str:
    holder = query.get("holder") or b""
    if len(holder) > _HOLDER_BYTES_MAX:
        raise Problem(400, "bad_parameter", f"parameter `holder` must have at most {_HOLDER_BYTES_MAX} bytes")
    return holder.decode(errors="replace")
