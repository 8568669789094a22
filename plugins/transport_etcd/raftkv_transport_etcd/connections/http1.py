"""HTTP/1.1 for the JSON gateway, on one connection: one request at a time, in the order of their arrival."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import httptools

from raftkv_server.frontend.connections import head_without_upgrade
from raftkv_transport_etcd.connections.client_socket import ClientSocket
from raftkv_transport_etcd.connections.exchange import AHEAD_BYTES, BODY_BYTES_MAX, Exchange, Route
from raftkv_transport_etcd.connections.headers import HEAD_BYTES_MAX, Fields, Head, head_of

__all__ = ["Http1"]

PIPELINED_BYTES_MAX: Final = 64 << 10
"""The limit on pipelined bytes, which a client sends before it has the previous response."""
UNUSED_BYTES_MAX: Final = 2 * BODY_BYTES_MAX
"""How much of a rejected body is read and discarded. Closing the socket mid-upload would lose the error response."""
STEP_BYTES: Final = 4 << 10
"""The bytes fed to the parser at a time, so that the header size can be checked. The parser has no limit itself."""


class Request(Exchange):
    """One request and its response on an HTTP/1.1 connection."""

    def __init__(self, http1: Http1, head: Head, *, keeps_alive: bool, has_chunks: bool) -> None:
        Exchange.__init__(self, http1.connection, head, http1.route(head))
        self._http1 = http1
        self.keeps_alive = keeps_alive
        self._has_chunks = has_chunks

    def answer(self, fields: Fields, body: bytes, _trailers: Fields | None = None) -> None:
        if not self.is_answered:
            self._finish(self._response_head(fields, b"content-length: %d\r\n" % len(body)) + body)

    def begin(self, fields: Fields) -> None:
        if not self.is_answered:
            self.has_begun = True
            self.keeps_alive &= self._has_chunks
            framing = b"transfer-encoding: chunked\r\n" if self._has_chunks else b""
            self.connection.write(self._response_head(fields, framing))

    def send(self, data: bytes) -> None:
        """Send `data` as exactly one HTTP chunk, because some clients parse each chunk separately."""
        if not self.is_answered:
            self.connection.write(b"%x\r\n%b\r\n" % (len(data), data) if self._has_chunks else data)

    def end(self, _trailers: Fields | None = None) -> None:
        if not self.is_answered:
            self._finish(b"0\r\n\r\n" if self._has_chunks else b"")

    @property
    def unread_bytes(self) -> int:
        return self.connection.output.unread_bytes

    def feed(self, data: bytes) -> None:
        super().feed(data)
        self.pause_if_ahead()

    def complete(self) -> None:
        # Reading must continue, because only reading detects a disconnect.
        if self.route.is_stream:
            self.ask_for_more()
        super().complete()

    def pause_if_ahead(self) -> None:
        """Pause reading while a streaming RPC has more than `AHEAD_BYTES` of unconsumed input."""
        if self.route.is_stream and len(self.body) > AHEAD_BYTES and not (self.is_answered or self.is_complete):
            self.connection.input.pause()

    def ask_for_more(self) -> None:
        if not self.connection.output.is_full:
            self.connection.input.resume()

    def _response_head(self, fields: Fields, length: bytes) -> bytes:
        keeps = self.keeps_alive and not self.worker.is_stopping
        return b"%b%bconnection: %b\r\n\r\n" % (fields.lines, length, b"keep-alive" if keeps else b"close")

    def _finish(self, last: bytes) -> None:
        self.is_answered = True
        self.connection.write(last)
        self.close()
        self.ask_for_more()
        self._http1.advance()


class Http1:
    """The HTTP/1.1 handler of one connection. Most `on_` methods are httptools parser callbacks."""

    def __init__(self, route: Callable[[Head], Route], connection: ClientSocket) -> None:
        self.route = route
        self.connection = connection
        self._parser = httptools.HttpRequestParser(self)
        self._request: Request | None = None
        self._queued_events: deque[Callable[[], None]] = deque()
        """Parser events of pipelined requests, queued until the previous response is sent."""
        self._target = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._pipelined_bytes = self._discarded_bytes = self._header_bytes = 0
        self._is_receiving = self._closes_after_response = self._is_advancing = False
        self._receiving_since: float | None = None

    @property
    def is_idle(self) -> bool:
        return self._request is None and not self._is_receiving

    def feed(self, data: bytes) -> None:
        """Parse received bytes, and close the connection as soon as the client exceeds a size limit.

        The parser has no limits of its own, so it gets the bytes in small chunks, with a check after each.
        """
        for offset in range(0, len(data), STEP_BYTES):
            chunk = data[offset : offset + STEP_BYTES]
            self._header_bytes += len(chunk)
            self._parse(chunk)
            if self._queued_events:
                self._pipelined_bytes += len(chunk)
            else:
                self._pipelined_bytes = 0

            # The parser's callbacks reset this count at the end of the headers, and at each part of the body.
            if self._header_bytes > HEAD_BYTES_MAX + STEP_BYTES:
                self._reject(431, f"headers have more than {HEAD_BYTES_MAX} bytes")
            elif self._pipelined_bytes > PIPELINED_BYTES_MAX or self._discarded_bytes > UNUSED_BYTES_MAX:
                self._reject(413, "the client sent too much without reading the response")
            if self.connection.is_closing:
                return

    def on_half_close(self) -> bool:
        """Handle EOF from the client; return whether to keep the connection open for the pending response.

        Watches and lock waits are cancelled, because the client may be gone.
        """
        request = self._request
        if request is None or not request.is_complete or request.route.waits:
            return False
        self._closes_after_response = True
        return True

    def resume(self) -> None:
        if self._request is not None:
            self._request.pause_if_ahead()
            self._request.notify_drained()
        self.advance()

    def advance(self) -> None:
        """Retire the current request if it is done, and replay the queued parser events of pipelined requests."""
        if self._is_advancing:
            # An event in the loop below has called this method again. That loop continues the work.
            return

        self._is_advancing = True
        while not self.connection.is_closing:
            request = self._request
            if request is not None and self._is_done(request):
                self._request = None
                if self._closes_after_response or not request.keeps_alive:
                    self.connection.close()
            elif self._queued_events and not self._must_wait():
                parser_event = self._queued_events.popleft()
                parser_event()
            else:
                break

        self._is_advancing = False

    def _is_done(self, request: Request) -> bool:
        """Return whether the response is sent, and the rest of the request has been read or no longer matters."""
        return request.is_closed and (request.is_complete or self._closes_after_response)

    def expire(self, now: float) -> None:
        """Reject a request that is still arriving after `request_timeout_s`. An open stream has its own timer."""
        request = self._request
        if not self._is_receiving or self._queued_events:
            return
        if request and request.route.is_stream and not request.is_closed:
            request.expire(now)
            return
        timeout_s = self.connection.worker.settings.request_timeout_s
        self._receiving_since = self._receiving_since or now
        if now - self._receiving_since >= timeout_s:
            self._reject(408, f"the request was not complete after {timeout_s:g} s")

    def shut_down(self) -> None:
        self._closes_after_response = True
        if self._request is None:
            self.connection.close()
        else:
            self._request.shut_down()
            self.advance()

    def lost(self) -> None:
        self._queued_events.clear()
        if self._request is not None:
            self._request.close()

    # ---------------------------------------------------------------- the parser

    def on_message_begin(self) -> None:
        self._target = b""
        self._headers = []
        self._is_receiving = True
        self._receiving_since = None
        self.connection.idle_since = None

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        """Create the request from its headers, and open it once the earlier requests are done."""
        self._header_bytes = 0
        parser = self._parser
        # `_parse` feeds the request again, without the offer to upgrade.
        if parser.should_upgrade():
            return

        head = head_of(parser.get_method(), self._target, self._headers)._replace(is_grpc=False)
        has_chunks = parser.get_http_version() == "1.1"
        request = Request(self, head, keeps_alive=parser.should_keep_alive(), has_chunks=has_chunks)
        expects_continue = has_chunks and (b"expect", b"100-continue") in self._headers
        self._run_or_queue(partial(self._open, request, expects=expects_continue))

    def on_body(self, part: bytes) -> None:
        self._header_bytes = 0
        self._run_or_queue(partial(self._feed_body, part))

    def on_message_complete(self) -> None:
        self._is_receiving = False
        self._header_bytes = 0
        if not self._parser.should_upgrade():
            self._run_or_queue(self._complete)

    # ---------------------------------------------------------------- steps

    def _parse(self, data: bytes) -> None:
        """Feed received bytes to the HTTP parser. An offer to upgrade the protocol is ignored."""
        while data:
            parser = self._parser
            try:
                parser.feed_data(data)
            except httptools.HttpParserUpgrade as offer:
                method = parser.get_method()
                if method != b"CONNECT":
                    # The parser stops at such an offer, so a new parser gets the request again without it.
                    unparsed_offset = offer.args[0]
                    head = head_without_upgrade(method, self._target, parser.get_http_version(), self._headers)
                    data = head + data[unparsed_offset:]
                    self._parser = httptools.HttpRequestParser(self)
                    continue
                self._reject(400, "CONNECT is not supported: this server is not a proxy")
            except httptools.HttpParserCallbackError:
                # This is a bug in one of our callbacks, which must not be blamed on the client.
                raise
            except httptools.HttpParserError:
                self._reject(400, "malformed request; this port serves gRPC, and JSON over HTTP")

            return

    def _must_wait(self) -> bool:
        """Return whether the next request must wait, for the current response or for the client to read."""
        return self.connection.output.is_full if self._request is None else self._request.is_complete

    def _run_or_queue(self, step: Callable[[], None]) -> None:
        if self._queued_events or self._must_wait():
            self._queued_events.append(step)
        elif not self.connection.is_closing:
            step()

    def _open(self, request: Request, *, expects: bool) -> None:
        self._request = request
        self._discarded_bytes = 0
        if expects:
            self.connection.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.open()

    def _feed_body(self, part: bytes) -> None:
        assert self._request is not None
        if self._request.is_answered:
            self._discarded_bytes += len(part)
        self._request.feed(part)

    def _complete(self) -> None:
        assert self._request is not None
        self._request.complete()
        self.advance()

    def _reject(self, status: int, reason: str) -> None:
        """Close the connection with an error response, omitted if it could be mistaken for another request's."""
        if self.connection.is_closing:
            return
        request = self._request
        has_own_response = request and (request.is_complete or request.has_begun or request.is_answered)
        if not self._queued_events and not has_own_response:
            fields = Fields(status, (b"content-type", b"text/plain"), (b"connection", b"close"))
            self.connection.write(
                b"%bcontent-length: %d\r\n\r\n%b\n" % (fields.lines, len(reason) + 1, reason.encode())
            )

        self.connection.count_dropped(reason)
        self.connection.close()
