"""A subset of Consul's HTTP API on aiohttp: keys, blocking queries, and sessions with locks."""

import asyncio
import json
import logging
import re
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from urllib.parse import unquote_to_bytes
from uuid import UUID

from aiohttp import web

from raftkv_core import commands, errors
from raftkv_core.commands import Operator, Target
from raftkv_core.errors import InvalidRequest, RequestError
from raftkv_core.interfaces.consensus import Level
from raftkv_core.values import Record
from raftkv_server.auth import LimitedStore
from raftkv_server.frontend import ProtocolTransport, raise_for_status, to_request_error
from raftkv_server.frontend.paging import above, read_page
from raftkv_server.frontend.requests import above_prefix

Handler = Callable[[web.Request, LimitedStore], Awaitable[web.Response]]

KEY = r"/v1/kv/{key:[\s\S]*}"
STATUS = {InvalidRequest: 400, errors.Refused: 409, errors.Overloaded: 429, errors.OutcomeUnknown: 504}
UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3_600}


class ConsulTransport(ProtocolTransport):
    async def open_server(self) -> web.Server:
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        app = web.Application(client_max_size=2 << 20)
        for method, path, handler, options in (
            ("GET", KEY, self.get, "recurse keys index wait stale consistent"),
            ("PUT", KEY, put, "cas acquire release"),
            ("DELETE", KEY, delete, "cas recurse"),
            ("PUT", "/v1/session/create", create_session, ""),
            ("PUT", "/v1/session/renew/{id}", renew_session, ""),
            ("PUT", "/v1/session/destroy/{id}", destroy_session, ""),
            ("*", "/{path:.*}", refuse_route, ""),
        ):
            app.router.add_route(method, path, partial(self.serve, handler, options))
        self.runner = web.AppRunner(
            app,
            access_log=None,
            handler_cancellation=True,  # ends the blocking query of a client that has left
            keepalive_timeout=self.settings.keepalive_s,
            shutdown_timeout=self.settings.graceful_timeout_s / 2,  # aiohttp waits twice
            max_line_size=1 << 15,
        )
        await self.runner.setup()
        assert self.runner.server is not None
        return self.runner.server

    async def close_server(self, _deadline_s: float) -> None:
        self.stopping.set_result(None)
        await self.runner.cleanup()

    async def serve(self, handler: Handler, options: str, request: web.Request) -> web.Response:
        """Run a handler with the caller's store, and turn any error into a response."""
        try:
            bearer = request.headers.get("Authorization", "").removeprefix("Bearer ")
            token = request.headers.get("X-Consul-Token") or request.query.get("token") or bearer
            store = await self.store_for(request.transport, token.encode(errors="replace"))
            refuse_unknown(request.query, f"token {options}")
            try:
                await asyncio.wait_for(request.read(), self.settings.request_timeout_s)
            except (asyncio.TimeoutError, web.HTTPException, web.RequestPayloadError) as cause:
                raise InvalidRequest("the body is incomplete or too large") from cause
            return await handler(request, store)
        except Exception as cause:
            if not isinstance(cause, RequestError):
                logging.getLogger(__name__).exception("a request failed")
            error = to_request_error(cause)
            status = 403 if error.code in ("unauthorized", "forbidden") else STATUS.get(type(error), 503)
            return web.Response(status=status, text=f"{type(error).__name__}: {error}")

    async def get(self, request: web.Request, store: LimitedStore) -> web.Response:
        key, query = key_of(request), request.query
        is_prefix = "recurse" in query or "keys" in query
        end = above_prefix(key) if is_prefix else above(key)
        if after := parse_index(query.get("index", "0")):
            timeout_s = parse_duration_s(query.get("wait", "5m"))
            change = asyncio.create_task(wait_for_change(store, after, key, end))
            try:
                await asyncio.wait([change, self.stopping], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                if change.done():
                    change.result()
            finally:
                change.cancel()
        level: Level = "stale" if "stale" in query else "linearizable"
        if is_prefix:
            rows, more, _count, info = await read_page(
                store.range, key, end, limit=10_000, bytes_max=8 << 20, level=level
            )
            if more:
                raise InvalidRequest("the listing is too large; use a longer prefix")
        else:
            record, info = await store.get(key, level=level)
            rows = [(key, record)] if record else []
        entries = [describe(*row) for row in rows]
        body = [entry["Key"] for entry in entries] if "keys" in query else entries
        return reply(body, info.revision, 200 if rows else 404)


async def wait_for_change(store: LimitedStore, after: int, start: bytes, end: bytes | None) -> None:
    with suppress(errors.Compacted):  # a change may have been missed, so respond now
        async for page in store.watch(after, start=start, end=end, is_patient=False):
            if page.changes:
                return


async def put(request: web.Request, store: LimitedStore) -> web.Response:
    key, value, query = key_of(request), await request.read(), request.query
    refuse_combination(request)
    plain, is_free = commands.op_put(key, value), equals(key, Target.LEASE, 0)
    if "acquire" in query:
        lease = parse_session(query["acquire"])
        take = [commands.op_put(key, value, lease=lease)]
        take_again = commands.op_txn(equals(key, Target.LEASE, lease), take)
        outcome = raise_for_status(await store.propose(commands.txn(is_free, take, [take_again])))
        was_free, results = outcome.payload
        return reply(was_free or results[0][0], outcome.revision)
    if "release" in query:
        return await write_if(store, equals(key, Target.LEASE, parse_session(query["release"])), plain)
    if len(value) > 512 << 10:  # too large to fit into one command twice
        return await write_if(store, is_free + cas_of(request), plain)
    keeping_lock = commands.op_txn(is_free, [plain], [commands.op_put_keeping(key, value, lease=None)])
    return await write_if(store, cas_of(request), keeping_lock)


async def delete(request: web.Request, store: LimitedStore) -> web.Response:
    refuse_combination(request)
    key = key_of(request)
    span = (key or b"\0", above_prefix(key) or b"") if "recurse" in request.query else (key, None)
    return await write_if(store, cas_of(request), commands.op_delete(*span))


async def write_if(store: LimitedStore, compares: list[commands.Compare], write: commands.Operation) -> web.Response:
    outcome = raise_for_status(await store.propose(commands.txn(compares, [write])))
    return reply(not compares or outcome.payload[0], outcome.revision)


async def create_session(request: web.Request, store: LimitedStore) -> web.Response:
    try:
        fields = {name.lower(): str(value) for name, value in json.loads(await request.read() or "{}").items()}
    except (ValueError, AttributeError):
        raise InvalidRequest("the body must be a JSON object") from None
    refuse_unknown(fields, "ttl behavior lockdelay")
    if "ttl" not in fields or fields.get("behavior") != "delete" or parse_duration_s(fields.get("lockdelay", "15s")):
        raise InvalidRequest("a session needs a TTL, Behavior delete and LockDelay 0s")
    lease, ttl_ms = commands.LeaseIdGenerator()(), int(parse_duration_s(fields["ttl"]) * 1_000)
    outcome = raise_for_status(await store.propose(commands.lease_grant(lease, ttl_ms)))
    return reply({"ID": str(UUID(int=lease))}, outcome.revision)


async def renew_session(request: web.Request, store: LimitedStore) -> web.Response:
    session = request.match_info["id"]
    outcome = raise_for_status(await store.propose(commands.lease_keepalive([parse_session(session)])))
    (ttl_ms,) = outcome.payload
    return reply([{"ID": session, "TTL": f"{ttl_ms // 1_000}s"}], outcome.revision, 200 if ttl_ms else 404)


async def destroy_session(request: web.Request, store: LimitedStore) -> web.Response:
    outcome = raise_for_status(await store.propose(commands.lease_revoke(parse_session(request.match_info["id"]))))
    return reply(True, outcome.revision)


async def refuse_route(request: web.Request, _store: LimitedStore) -> web.Response:
    raise InvalidRequest(f"not implemented: {request.method} {request.path!r}")  # clients read 404 as "no data"


def refuse_unknown(given: Iterable[str], known: str) -> None:
    if unknown := set(given) - set(known.split()):
        raise InvalidRequest(f"not implemented: {sorted(unknown)}")


def refuse_combination(request: web.Request) -> None:
    if len(given := set(request.query) - {"token"}) > 1:
        raise InvalidRequest(f"use only one of {sorted(given)}")


def key_of(request: web.Request) -> bytes:
    return unquote_to_bytes(request.rel_url.raw_path.removeprefix("/v1/kv/"))


def cas_of(request: web.Request) -> list[commands.Compare]:
    return equals(key_of(request), Target.MOD, parse_index(request.query["cas"])) if "cas" in request.query else []


def equals(key: bytes, target: Target, number: int) -> list[commands.Compare]:
    return [commands.compare(key, target, Operator.EQUAL, number)]


def parse_index(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,18}", text):
        raise InvalidRequest(f"not an index: {text!r}")
    return int(text)


def parse_duration_s(text: str) -> float:
    if not (match := re.fullmatch(r"([0-9]{1,9})(ms|s|m|h)", text)):
        raise InvalidRequest(f"not a duration such as 10s: {text!r}")
    return int(match[1]) * UNITS_S[match[2]]


def parse_session(text: str) -> int:
    with suppress(ValueError):
        if lease := UUID(text).int:
            return lease
    raise InvalidRequest(f"not a session: {text!r}")


def describe(key: bytes, record: Record) -> dict[str, object]:
    return {
        "Key": key.decode(errors="replace"),
        "Value": b64encode(record.value).decode() or None,
        "Flags": 0,
        "CreateIndex": record.create_revision,
        "ModifyIndex": record.mod_revision,
        **({"Session": str(UUID(int=record.lease))} if record.lease else {}),
    }


def reply(body: object, revision: int, status: int = 200) -> web.Response:
    return web.json_response(body, status=status, headers={"X-Consul-Index": str(revision)})
