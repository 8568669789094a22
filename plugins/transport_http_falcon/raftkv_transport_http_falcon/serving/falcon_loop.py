"""Runs a plugin's responder in Falcon's own request loop, so that cookies, events, callbacks and every kind of stream
work as Falcon documents them. Our own routes skip that loop (`app.App`)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, Final

import falcon.asgi

from raftkv_transport_http_falcon.api.description import Responder
from raftkv_transport_http_falcon.api.messages.answers import Response
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.connections.exchange import BODY
from raftkv_transport_http_falcon.serving.errors import answer_errors

__all__ = ["in_falcon_loop"]

_ROUTED: Final = "raftkv.routed"
"""Scope key for the request as our router admitted it, and the parameters of its path."""

_Messages = asyncio.Queue[Any]
"""Falcon's ASGI messages, and last the exception that ended its loop, if any."""


class _Repeated(str):
    """The name of a header that may occur several times. Each one is a key of its own in a dictionary."""

    __slots__ = ()
    __hash__ = object.__hash__
    __eq__ = object.__eq__


def in_falcon_loop(responder: Responder) -> Responder:
    """Return a responder that lets Falcon answer with `responder`, and passes that answer on."""

    async def sink(req: Request, resp: Response | None, **_groups: Any) -> None:
        assert resp is not None  # only a WebSocket has none
        routed, parameters = req.scope[_ROUTED]
        req.limits, req.store = routed.limits, routed.store
        await responder(req, resp, **parameters)

    app = falcon.asgi.App(request_type=Request, response_type=Response)
    app.add_sink(sink)
    answer_errors(app)

    async def respond(req: Request, resp: Response, **parameters: Any) -> None:
        messages: _Messages = asyncio.Queue(2)  # room for a head and a whole body
        task = _start(app, {**req.scope, _ROUTED: (req, parameters)}, messages)
        head = await _take(messages)
        if task.done():
            resp.data = (await _take(messages)).get("body", b"")
        else:
            resp.stream = _parts(messages)
        resp.status = head["status"]
        for raw_name, value in head["headers"]:
            name = raw_name.decode("latin-1")
            if name != "content-length" or req.method == "HEAD":
                resp.fields[_Repeated(name) if name in resp.fields else name] = value.decode("latin-1")

    return respond


def _start(app: falcon.asgi.App[Request, Response], scope: dict[str, Any], messages: _Messages) -> asyncio.Task[None]:
    """Run Falcon's loop in a task that ends with the current one."""
    unread = [{"type": "http.request", "body": scope[BODY]}]
    has_ended = asyncio.Event()

    async def receive() -> Any:
        if unread:
            return unread.pop()
        await has_ended.wait()
        return {"type": "http.disconnect"}

    async def run() -> None:
        try:
            await app(scope, receive, messages.put)
        except Exception as error:  # noqa: BLE001 - `_take` raises it
            await messages.put(error)
        finally:
            has_ended.set()

    request, task = asyncio.current_task(), asyncio.create_task(run())
    assert request is not None
    request.add_done_callback(lambda _request: task.cancel())
    return task


async def _take(messages: _Messages) -> Any:
    message = await messages.get()
    if isinstance(message, Exception):
        raise message
    return message


async def _parts(messages: _Messages) -> AsyncGenerator[bytes, None]:
    has_more = True
    while has_more:
        message = await _take(messages)
        has_more = message.get("more_body", False)
        yield message.get("body", b"")
