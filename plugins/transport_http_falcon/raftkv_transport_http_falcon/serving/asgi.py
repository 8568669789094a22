"""The server's side of ASGI: runs an application for an `Exchange`, and sends it the lifespan events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, Literal

from raftkv_core.errors import PluginError
from raftkv_transport_http_falcon.connections.exchange import BODY, Exchange

__all__ = ["FREE_BODY", "Lifespan", "Message", "serve_exchange"]

FREE_BODY: Final = "raftkv.free_body"
"""Scope key for `Exchange.free_body`."""

Application = Callable[..., Coroutine[Any, Any, None]]
Message = dict[str, Any]


async def serve_exchange(app: Application, exchange: Exchange) -> None:
    """Run an ASGI application for one request.

    It runs in the current task, so that a slow client applies backpressure and a disconnect cancels the stream.
    """
    channel = _Channel(exchange)
    exchange.scope[FREE_BODY] = exchange.free_body
    try:
        await app(exchange.scope, channel.receive, channel.send)
    except _StreamAborted:
        exchange.end_stream(channel.status)
    except Exception as error:  # noqa: BLE001 - the connection must survive
        exchange.fail(error)
    finally:
        # This reference cycle would keep the request's body in memory.
        del exchange.scope[FREE_BODY]
        channel.has_ended.set()


class _StreamAborted(Exception):
    """Raised to stop a response stream whose client has disconnected or sent a HEAD request."""


class _RepeatedHeaderName(str):
    """A header name that compares by identity, so that a dictionary can hold the same header several times."""

    __slots__ = ()
    __hash__ = object.__hash__
    __eq__ = object.__eq__


class _Channel:
    """The ASGI `receive` and `send` callables of one request."""

    def __init__(self, exchange: Exchange) -> None:
        self.has_ended = asyncio.Event()
        self.status = 0
        self._exchange = exchange
        self._headers: dict[str, str] = {}
        self._is_body_read = self._is_stream = False

    async def receive(self) -> Message:
        if not self._is_body_read:
            self._is_body_read = True
            return {"type": "http.request", "body": self._exchange.scope[BODY]}
        await self.has_ended.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        """Pass an ASGI message on to the exchange: the head, a whole body, or one chunk of a stream."""
        if message["type"] == "http.response.start":
            self._start_response(message)
            return

        exchange = self._exchange
        body = message.get("body", b"")
        if not self._is_stream:
            exchange.answer(self.status, self._headers, body)
            return

        is_connected = exchange.write_part(body)
        if not is_connected:
            raise _StreamAborted
        if message.get("more_body"):
            await exchange.drain()
        else:
            exchange.end_stream(self.status)

    def _start_response(self, message: Message) -> None:
        """Keep the response's status and headers. A stream sends them now, any other response with its body."""
        self.status = message["status"]
        self._keep_headers(message["headers"])
        # `is_stream` is our extension of ASGI, so that a stream's headers need not wait for its first chunk.
        self._is_stream = message["is_stream"]
        if self._is_stream:
            body_follows = self._exchange.begin_stream(self.status, self._headers)
            if not body_follows:
                raise _StreamAborted

    def _keep_headers(self, raw_headers: Iterable[tuple[bytes, bytes]]) -> None:
        """Decode the headers of an ASGI response into the dictionary that the exchange will send."""
        for raw_name, value in raw_headers:
            # The exchange rejects line feeds, but some clients also end a line at a carriage return.
            if b"\r" in raw_name or b"\r" in value:
                raise ValueError("a response header contains a line break")
            name = raw_name.decode("latin-1")
            # The exchange computes the length itself, except for HEAD, whose body it never sees.
            if name == "content-length" and self._exchange.scope["method"] != "HEAD":
                continue
            unique_name = _RepeatedHeaderName(name) if name in self._headers else name
            self._headers[unique_name] = value.decode("latin-1")


class Lifespan:
    """Lets Falcon call the middleware's `process_startup` and `process_shutdown`."""

    def __init__(self, app: Application) -> None:
        self._events: asyncio.Queue[Message] = asyncio.Queue()
        self._replies: asyncio.Queue[Message] = asyncio.Queue()
        scope = {"type": "lifespan", "asgi": {"version": "3.0", "spec_version": "2.0"}}
        self._task = asyncio.create_task(app(scope, self._events.get, self._replies.put))

    async def notify(self, event: Literal["startup", "shutdown"]) -> None:
        """Return once all middleware has handled the event. Raises PluginError if one fails."""
        self._events.put_nowait({"type": f"lifespan.{event}"})
        reply = await self._replies.get()
        if reply["type"].endswith(".failed"):
            raise PluginError(f"a middleware's process_{event} failed: {reply['message']}")
