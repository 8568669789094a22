"""Parses bytes into complete HTTP/1.1 requests, and enforces all limits on them.

    reader.feed(data)      # calls back with each complete request; raises Problem for invalid data

llhttp, inside httptools, is strict: it refuses duplicate, negative or huge Content-Length headers, a Content-Length
next to Transfer-Encoding, bare line feeds and the like. This module adds the limits on size, number and time. A
reader is always in one of these phases, each with its own deadline:

    IDLE        between requests (keepalive_s; before the first one header_timeout_s)
    HEAD        in a request line or headers (header_timeout_s)
    BODY        in a body (body_timeout_s)
    READY       a request is complete and being handled (deadlines are the application's)
    DISCARDING  all further input is discarded
"""

from __future__ import annotations

import asyncio
import math
import re
from enum import IntEnum
from typing import Any, Final, Protocol
from urllib.parse import quote, unquote

import httptools

from raftkv_core.limits import LARGE_VALUE_BYTES_MAX
from raftkv_server.frontend.connections import SafeLogger, head_without_upgrade, node_stopping
from raftkv_transport_http_falcon.connections.exchange import REFUSAL, Scope
from raftkv_transport_http_falcon.connections.streamed_body import STREAMED_BODY, Source, StreamedBody
from raftkv_transport_http_falcon.connections.worker_state import WorkerState
from raftkv_transport_http_falcon.problems import Problem, from_error

__all__ = ["KEY_PATH", "Phase", "Reader", "Receiver"]

KEY_PATH: Final = b"/v1/kv/"
"""The prefix of the path of a single key."""

_STREAMED_REQUEST: Final = (b"POST", b"/v1/import")
"""Method and path of the only request with a body of any length, which is passed on while it arrives."""

_ASCII: Final = bytes(range(128))
_READ_BYTES: Final = 256 << 10
"""The maximum that one read returns. The size of a head is checked exactly once it is complete; until then, it may
exceed the limit by this much."""
_WIRE_FACTOR: Final = 8
"""Maximum overhead of chunked bodies. Chunks of one byte take six on the wire; more than this is abuse."""
_NOT_ASCII: Final = re.compile(rb"[^\x00-\x7f]")
_LINES_MAX: Final = 100
"""How many lines with non-ASCII bytes to try when looking for the request line."""
_SMALL_BODY_BYTES: Final = 16 << 10
"""Bodies up to this size do not count towards `bodies_bytes_max`. For longer ones, the token is checked first."""
_INTERPRETED_HEADERS: Final = frozenset({b"host", b"content-length", b"transfer-encoding", b"expect"})

_logger = SafeLogger("raftkv.http")


class Phase(IntEnum):
    """The parsing state of an HTTP connection; the module docstring lists each state's timeout."""

    IDLE = 0
    HEAD = 1
    BODY = 2
    READY = 3
    DISCARDING = 4


IDLE, HEAD, BODY, READY, DISCARDING = Phase


class Receiver(Source, Protocol):
    """The connection callbacks that the HTTP request parser (`Reader`) invokes."""

    def take(self, scope: Scope, body: bytes, *, keep_alive: bool, reserved: int) -> None:
        """Accept a completely parsed request for handling. Raises Problem.

        `reserved` is the memory that its body takes from the worker's budget (`bodies_bytes`); the receiver must
        release it.
        """

    def admit(self, scope: Scope) -> bool:
        """Check a request before its body arrives. Returns whether the body will be read. Raises Problem."""

    def send_continue(self) -> None:
        """Send `100 Continue`, which the client waits for before it sends the body."""


class Reader:
    """Parses the HTTP requests of one connection.

    Its owner checks `phase` and `deadline` (loop time, 0 for none), and sets them after each response.
    """

    __slots__ = (
        "_base_scope",
        "_body",
        "_body_wire_bytes",
        "_content_length",
        "_expects_continue",
        "_fields",
        "_head_bytes",
        "_host_header_count",
        "_is_chunked",
        "_is_stopping",
        "_keep_alive",
        "_limits",
        "_loop",
        "_parser",
        "_partial_request_line",
        "_phase_before_feed",
        "_read_bytes",
        "_receiver",
        "_scope",
        "_shared",
        "_target",
        "_wants_upgrade",
        "deadline",
        "phase",
        "reserved",
        "streamed_body",
    )

    def __init__(
        self, receiver: Receiver, shared: WorkerState, loop: asyncio.AbstractEventLoop, base_scope: Scope
    ) -> None:
        """Create a parser that passes requests to `receiver`. Each request's ASGI scope extends `base_scope`."""
        self._receiver = receiver
        self._shared = shared
        self._limits = shared.limits
        self._loop = loop
        self._base_scope = base_scope
        self._parser: Any = httptools.HttpRequestParser(self)
        self._partial_request_line = b""
        """The beginning of a request line that has to be percent-encoded."""
        self._is_stopping = False
        self.phase = IDLE
        self.deadline = loop.time() + self._limits.header_timeout_s
        self.reserved = 0
        """Share of `bodies_bytes` that the body being read takes."""
        self.streamed_body: StreamedBody | None = None
        """The body that is being passed on while it arrives."""

    def close(self) -> None:
        """Close the reader, and break its reference cycle with the parser."""
        self.phase = DISCARDING
        self._parser = None
        self._body: bytes | bytearray = b""
        if self.streamed_body is not None:
            self.streamed_body.abort(
                Problem(400, "malformed_request", "the client disconnected before the end of the body")
            )
            self.streamed_body = None

    def feed(self, data: bytes) -> None:
        """Parse received data, and enforce the size and time limits on a request that remains incomplete.

        Raises Problem for an invalid request; then the connection cannot be read any further.
        """
        while True:
            self._read_bytes = len(data)
            self._phase_before_feed = self.phase
            try:
                self._parser.feed_data(data)
                break
            except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
                # Some requests are acceptable once rewritten, but a parser that has failed cannot be reused.
                data = self._recover_from_parser_error(error, data)
            if not data:
                return
            self._parser = httptools.HttpRequestParser(self)

        if self.phase == HEAD:
            self._head_bytes += self._read_bytes
            # The count may include earlier requests from the same read, so allow the size of one read on top.
            if self._head_bytes > self._limits.header_bytes_max + _READ_BYTES:
                raise self._header_too_large()
            if not self.deadline:
                self.deadline = self._loop.time() + self._limits.header_timeout_s
        elif self.phase == BODY and self.streamed_body is None:
            begins_large_body = not self._body_wire_bytes and (self.reserved or self._is_chunked)
            if begins_large_body and not self._receiver.admit(self._scope):
                # The handler will not read this body, so start the request now instead of buffering it.
                self.drop_body()
                self._stream_body()
                return

            if self._is_chunked:
                # The length is not known in advance, so memory is reserved as the body grows.
                self._reserve(len(self._body) - self.reserved)
            self._body_wire_bytes += len(data)
            if self._body_wire_bytes > _WIRE_FACTOR * self._limits.body_bytes_max:
                raise self._body_too_large()
            if not self.deadline:
                self.deadline = self._loop.time() + self._limits.body_timeout_s

    @property
    def method(self) -> str:
        """The method of the request that is being read."""
        return str(self._parser.get_method(), "ascii")

    def make_last(self, within_s: float) -> None:
        """Accept no further request, as the server is stopping.

        Finish reading the current body if it arrives in time.
        """
        self._keep_alive = False
        self._is_stopping = True
        self.deadline = min(self.deadline or math.inf, self._loop.time() + within_s)

    def too_slow(self) -> Problem:
        """Build the error for request headers or a body that did not arrive in time."""
        if self._is_stopping:
            return from_error(node_stopping())
        if self.phase == HEAD:
            code = "header_timeout"
            seconds = self._limits.header_timeout_s
        else:
            code = "body_timeout"
            seconds = self._limits.body_timeout_s
        return Problem(408, code, f"the request did not arrive within {seconds:g} s", retryable=True)

    def _recover_from_parser_error(self, error: Exception, data: bytes) -> bytes:
        """Rewrite `data`, which the parser refused, so that a new parser accepts it. Raises Problem if it is invalid.

        Returns b"" if there is nothing to parse now. Parse the result outside the `except` block of `error`: within
        it, Python would replace the `__context__` of the parser's next error.
        """
        if isinstance(error, httptools.HttpParserUpgrade):
            # Protocol upgrades are not supported, so serve the request as if it had not asked for one.
            head = head_without_upgrade(self.method.encode(), self._target, self._scope["http_version"], self._fields)
            end_of_head = error.args[0]
            return head + data[end_of_head:]

        if isinstance(error, httptools.HttpParserCallbackError):
            callback_error = error.__context__
            if isinstance(callback_error, Problem):
                raise callback_error from None
            _logger.error("cannot process a request", exc_info=callback_error)
            detail = "the request could not be processed; see the node's log"
            raise Problem(500, "internal_error", detail) from callback_error

        if isinstance(error, httptools.HttpParserInvalidURLError):
            # Clients such as curl send non-ASCII characters in a query without percent-encoding them.
            request = self._from_refused_request_line(data)
            if request:
                return self._encode_target(request)

        if self.phase == DISCARDING:
            # Data after the connection's last request is ignored.
            return b""
        raise Problem(400, "malformed_request", f"this is not a valid HTTP/1.1 request: {error}") from error

    def _from_refused_request_line(self, data: bytes) -> bytes:
        """Return the input from the start of the request line whose URL the parser refused; b"" if not found."""
        if self._partial_request_line:
            # The line was refused in an earlier read, and the parser repeats its error for any further data.
            return self._partial_request_line + data
        if self._target:
            # The line began in an earlier read, so rebuild its start from what the parser has reported.
            return b"%b %b%b" % (self._parser.get_method(), self._target, data)
        data_starts_with_request = self._phase_before_feed in (IDLE, READY)
        return _from_first_invalid_request_line(data) if data_starts_with_request else b""

    def _encode_target(self, data: bytes) -> bytes:
        """Percent-encode the UTF-8 characters in the request line with which `data` starts, and return all of `data`.

        An incomplete line is kept for the next read, and b"" is returned. Raises Problem if encoding cannot help.
        """
        line, line_break, rest = data.partition(b"\r\n")
        if len(line) > self._limits.header_bytes_max:
            raise self._header_too_large()

        if not line_break and not line.isascii():
            self._partial_request_line = data
            if not self.deadline:
                self.deadline = self._loop.time() + self._limits.header_timeout_s
            return b""

        try:
            encoded_line = quote(line.decode(), safe=_ASCII).encode()
        except UnicodeDecodeError:
            encoded_line = line
        if line.isascii() or encoded_line == line:
            # Encoding changes nothing, so the parser would refuse the line again.
            raise Problem(
                400, "malformed_request", "a request target must be ASCII or UTF-8, without control characters"
            )

        self._partial_request_line = b""
        return encoded_line + line_break + rest

    # called by the parser

    def on_message_begin(self) -> None:
        # The connection ignores this error, as it already has its last request.
        if self.phase == DISCARDING:
            raise Problem(400, "connection_closing", "request not processed: the connection is closing")
        self.phase = HEAD
        self.deadline = 0.0
        self._head_bytes = 0
        self._body_wire_bytes = 0
        self._host_header_count = 0
        self._target = b""
        self._fields: list[tuple[bytes, bytes]] = []
        self._content_length = 0
        self._is_chunked = False
        self._expects_continue = False
        self._wants_upgrade = False
        self._body = b""

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        """Record a header, and interpret those that affect parsing: Host, the body's framing, and Expect."""
        if self.phase != HEAD:
            # This is a trailer after a chunked body. It is ignored, and its size counts as part of the body.
            return
        name = name.lower()
        self._fields.append((name, value))
        if name not in _INTERPRETED_HEADERS:
            return

        if name == b"host":
            self._host_header_count += 1
        elif name == b"content-length":
            self._content_length = int(value)
        elif name == b"transfer-encoding":
            if value.rstrip(b" ").lower() != b"chunked":
                raise Problem(501, "transfer_encoding", "the only supported Transfer-Encoding is chunked")
            self._is_chunked = True
        elif value.strip(b" \t").lower() == b"100-continue":
            # Only Expect is left here. An HTTP/1.0 client would not understand an interim response.
            self._expects_continue = self._parser.get_http_version() == "1.1"
        else:
            raise Problem(417, "expectation_failed", "the Expect header supports only 100-continue")

    def on_headers_complete(self) -> None:
        """Validate the request's head, build its ASGI scope, and prepare for its body. Raises Problem."""
        limits = self._limits
        # The bytes read so far are a cheap upper bound on the size of the head.
        if len(self._fields) > limits.headers_max or self._head_bytes + self._read_bytes > limits.header_bytes_max:
            self._check_exact_head_size()

        parser = self._parser
        method = parser.get_method()
        version = parser.get_http_version()
        if version not in ("1.1", "1.0"):
            raise Problem(505, "http_version", "this HTTP version is not supported; use HTTP/1.1")
        if method == b"CONNECT":
            raise Problem(
                405,
                "method_not_allowed",
                "CONNECT is not supported: this server is not a proxy",
                headers={"allow": "GET, PUT, DELETE, POST"},
            )
        # Only HTTP/1.0 may omit the Host header.
        if self._host_header_count != 1 and (self._host_header_count or version == "1.1"):
            raise Problem(400, "bad_host", "a request must have exactly one Host header")
        if self._is_chunked and version == "1.0":
            raise Problem(400, "malformed_request", "Transfer-Encoding is not allowed in HTTP/1.0")

        self._keep_alive = parser.should_keep_alive() and version == "1.1"
        target = self._target if self._target.startswith(b"/") else _path_of(self._target)
        if b"#" in target:
            raise Problem(400, "bad_target", "the URL contains a #; write it as %23")

        raw_path, _, query = target.partition(b"?")
        path = raw_path.decode("ascii")
        self._scope = {
            **self._base_scope,
            "http_version": version,
            "method": method.decode("ascii"),
            "path": unquote(path) if "%" in path else path,
            "raw_path": raw_path,
            "query_string": query,
            "headers": self._fields,
        }
        self._wants_upgrade = parser.should_upgrade()
        self.phase = BODY
        self.deadline = 0.0
        if self._wants_upgrade:
            # The request will be parsed again without its Upgrade header.
            return
        if (method, raw_path) == _STREAMED_REQUEST:
            self._stream_body()
        elif self._content_length or self._is_chunked:
            if self._content_length > _SMALL_BODY_BYTES:
                self._reserve(self._content_length)
            if self._expects_continue:
                self._send_continue_or_refuse()

    def _send_continue_or_refuse(self) -> None:
        self._receiver.admit(self._scope)
        # The application sends the refusal, and does not need the body for that.
        if REFUSAL in self._scope:
            self.drop_body()
            self._stream_body()
        else:
            self._receiver.send_continue()

    def _check_exact_head_size(self) -> None:
        """Enforce the exact header size and count limits. Called only if a cheap estimate exceeds them."""
        size = len(self._target) + sum(len(name) + len(value) + 4 for name, value in self._fields)
        if len(self._fields) > self._limits.headers_max or size > self._limits.header_bytes_max:
            raise self._header_too_large()

    def _stream_body(self) -> None:
        """Start the request now, and pass its body on while it arrives."""
        timeout_s = self._limits.body_timeout_s
        self.streamed_body = StreamedBody(
            self._receiver, self._loop, timeout_s=timeout_s, expected=self._expects_continue
        )
        self._scope[STREAMED_BODY] = self.streamed_body
        try:
            self._receiver.take(self._scope, b"", keep_alive=self._keep_alive, reserved=0)
        except Problem:
            # No handler reads the body, so the connection itself must respond.
            self.streamed_body = None
            raise

    def on_body(self, part: bytes) -> None:
        if self.streamed_body is not None:
            self.streamed_body.feed(part)
            return
        if not self._body:
            self._body = part
        else:
            if not isinstance(self._body, bytearray):
                self._body = bytearray(self._body)
            self._body += part

    def partial_scope(self) -> Scope:
        """Return the ASGI scope of the request being read, as far as it has been parsed."""
        return dict(self._scope if self.phase == BODY else self._base_scope)

    def drop_body(self) -> None:
        """Discard a partly received body, and release its memory reservation."""
        self._shared.bodies_bytes -= self.reserved
        self.reserved = 0
        self._body = b""

    def _reserve(self, size: int) -> None:
        """Reserve memory for a body, within the limits for one body and for those of all connections."""
        if self.reserved + size > self._limits.body_bytes_max:
            raise self._body_too_large()
        shared = self._shared
        if shared.bodies_bytes + size > self._limits.bodies_bytes_max:
            raise Problem(503, "overloaded", "too many request bodies are being received; try again", retryable=True)
        shared.bodies_bytes += size
        self.reserved += size

    def on_message_complete(self) -> None:
        """At the end of a request, hand it to the receiver, together with the memory reserved for its body."""
        if self._wants_upgrade:
            # The request will be parsed again without its Upgrade header.
            return
        if self.streamed_body is not None:
            # The handler is already running, and only needs to learn that the body has ended.
            streamed_body = self.streamed_body
            self.streamed_body = None
            # A connection that has begun to close must not accept requests again.
            if self.phase != DISCARDING:
                self.phase = READY if self._keep_alive else DISCARDING
                self.deadline = 0.0
            streamed_body.end()
            return

        if self._is_chunked:
            # The chunks of the last read have no reservation yet.
            self._reserve(len(self._body) - self.reserved)
        self.phase = READY if self._keep_alive else DISCARDING
        self.deadline = 0.0

        # Keep no reference to the request, so that its memory is freed as soon as it is handled.
        body = self._body
        self._body = b""
        reserved = self.reserved
        self.reserved = 0
        scope = self._scope
        self._scope = self._base_scope
        self._receiver.take(scope, bytes(body), keep_alive=self._keep_alive, reserved=reserved)

    def _header_too_large(self) -> Problem:
        limits = self._limits
        detail = f"the limits are {limits.headers_max} headers and {limits.header_bytes_max} bytes including the URL"
        return Problem(431, "header_too_large", detail)

    def _body_too_large(self) -> Problem:
        is_value = self._scope["method"] == "PUT" and self._scope["raw_path"].startswith(KEY_PATH)
        # If the value itself is small enough, the excess is the overhead of chunked encoding.
        if is_value and max(self._content_length, len(self._body)) > LARGE_VALUE_BYTES_MAX:
            return Problem(413, "value_too_large", f"a value must have at most {LARGE_VALUE_BYTES_MAX} bytes")
        return Problem(413, "body_too_large", f"a request body must have at most {self._limits.body_bytes_max} bytes")


def _from_first_invalid_request_line(data: bytes) -> bytes:
    """Return pipelined requests from the first request line with a non-ASCII URL on; b"" if none is found.

    A line with non-ASCII bytes may also be a header or part of a body, so a scratch parser tests each candidate.
    """
    parser = httptools.HttpRequestParser(object())
    parsed_until = 0
    for _ in range(_LINES_MAX):
        non_ascii = _NOT_ASCII.search(data, parsed_until)
        if non_ascii is None:
            break

        previous_newline = data.rfind(b"\n", parsed_until, non_ascii.start())
        line_start = previous_newline + 1 if previous_newline >= 0 else parsed_until
        next_newline = data.find(b"\n", line_start)
        line_end = next_newline + 1 if next_newline >= 0 else len(data)
        try:
            parser.feed_data(data[parsed_until:line_start])
            parser.feed_data(data[line_start:line_end])
        except httptools.HttpParserInvalidURLError:
            return data[line_start:]
        except httptools.HttpParserError:
            break
        parsed_until = line_end

    return b""


def _path_of(target: bytes) -> bytes:
    """The path and query of a whole URL, whose authority is ignored. Raises Problem 400."""
    scheme, separator, rest = target.partition(b"://")
    if separator and scheme.lower() in (b"http", b"https"):
        slash = rest.find(b"/")
        return b"/" if slash < 0 else rest[slash:]
    # An OPTIONS request may address the whole server.
    if target == b"*":
        return target
    raise Problem(400, "bad_target", "the request target must be a path that begins with /")
