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

_IMPORT: Final = (b"POST", b"/v1/import")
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
_SMALL_BYTES: Final = 16 << 10
"""Bodies up to this size do not count towards `bodies_bytes_max`. For longer ones, the token is checked first."""
_SPECIAL: Final = frozenset({b"host", b"content-length", b"transfer-encoding", b"expect"})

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
        "_chunked",
        "_content_length",
        "_expect",
        "_fields",
        "_head_bytes",
        "_hosts",
        "_is_stopping",
        "_keep_alive",
        "_limits",
        "_line",
        "_loop",
        "_parser",
        "_phase_before",
        "_read_bytes",
        "_receiver",
        "_scope",
        "_shared",
        "_target",
        "_upgrading",
        "_wire_bytes",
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
        self._line = b""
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
        """Parse received data. Raises Problem for an invalid request; then the connection cannot be read any
        further."""
        while True:
            self._read_bytes = len(data)
            self._phase_before = self.phase
            try:
                self._parser.feed_data(data)  # calls the `on_` methods
                break
            except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
                data = self._rewritten(error, data)

            # Parse outside the `except` block: within it, Python would replace the cause of the parser's next error.
            if not data:
                return
            self._parser = httptools.HttpRequestParser(self)

        if self.phase == HEAD:
            self._head_bytes += self._read_bytes
            if self._head_bytes > self._limits.header_bytes_max + _READ_BYTES:
                raise self._header_too_large()
            if not self.deadline:
                self.deadline = self._loop.time() + self._limits.header_timeout_s
        elif self.phase == BODY and self.streamed_body is None:
            # Check access once, before a large body is buffered. If it is not needed, start the request without it.
            if not self._wire_bytes and (self.reserved or self._chunked) and not self._receiver.admit(self._scope):
                self.drop_body()
                self._stream_body()
                return

            if self._chunked:
                self._reserve(len(self._body) - self.reserved)
            self._wire_bytes += len(data)
            if self._wire_bytes > _WIRE_FACTOR * self._limits.body_bytes_max:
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

    def _rewritten(self, error: Exception, data: bytes) -> bytes:
        """Handle an error of the parser. Returns the request in a form that a new parser accepts, with the data after
        it, or b"" if there is nothing to parse now. Raises Problem if the request is invalid."""
        if isinstance(error, httptools.HttpParserUpgrade):
            head = head_without_upgrade(self.method.encode(), self._target, self._scope["http_version"], self._fields)
            end_of_head = error.args[0]
            return head + data[end_of_head:]

        if isinstance(error, httptools.HttpParserCallbackError):
            cause = error.__context__
            if isinstance(cause, Problem):
                raise cause from None
            _logger.error("cannot process a request", exc_info=cause)
            raise Problem(500, "internal_error", "the request could not be processed; see the node's log") from cause

        if isinstance(error, httptools.HttpParserInvalidURLError):
            line = self._refused_line(data)
            if line:
                return self._encode_target(line)

        if self.phase != DISCARDING:  # data after the last request is ignored
            raise Problem(400, "malformed_request", f"this is not a valid HTTP/1.1 request: {error}") from error
        return b""

    def _refused_line(self, data: bytes) -> bytes:
        """Return `data` from the start of the request line whose target the parser refused; b"" if it is not
        found."""
        if self._line:  # the parser repeats its error for any further data
            return self._line + data
        if self._target:  # the line began in earlier data
            return b"%b %b%b" % (self._parser.get_method(), self._target, data)
        if self._phase_before not in (IDLE, READY):
            return b""

        # Bodies of earlier requests may contain such lines, so a second parser has to find the right one.
        parser = httptools.HttpRequestParser(object())
        end = 0
        for _ in range(_LINES_MAX):
            found = _NOT_ASCII.search(data, end)
            if found is None:
                break

            # Feed all that precedes the line with this byte, and then the line itself: data[start:end].
            start = data.rfind(b"\n", end, found.start()) + 1 or end
            try:
                parser.feed_data(data[end:start])
                end = data.find(b"\n", start) + 1 or len(data)
                parser.feed_data(data[start:end])
            except httptools.HttpParserInvalidURLError:
                return data[start:]
            except httptools.HttpParserError:
                break

        return b""

    def _encode_target(self, data: bytes) -> bytes:
        """Percent-encode the target in the first line: curl and others encode the path, but not the query. Returns
        b"" until the line is complete. Raises Problem."""
        line, end, rest = data.partition(b"\r\n")
        if len(line) > self._limits.header_bytes_max:
            raise self._header_too_large()

        if not end and not line.isascii():
            self._line = data
            if not self.deadline:
                self.deadline = self._loop.time() + self._limits.header_timeout_s
            return b""

        try:
            encoded = quote(line.decode(), safe=_ASCII).encode()
        except UnicodeDecodeError:
            encoded = line

        if line.isascii() or encoded == line:
            raise Problem(
                400, "malformed_request", "a request target must be ASCII or UTF-8, without control characters"
            )

        self._line = b""
        return encoded + end + rest

    # called by the parser

    def on_message_begin(self) -> None:
        if self.phase == DISCARDING:  # the owner ignores this error, as it already has the last request
            raise Problem(400, "connection_closing", "request not processed: the connection is closing")
        self.phase = HEAD
        self.deadline = 0.0
        self._head_bytes = 0
        self._wire_bytes = 0
        self._hosts = 0
        self._target = b""
        self._fields: list[tuple[bytes, bytes]] = []
        self._content_length = 0
        self._chunked = False
        self._expect = False
        self._upgrading = False
        self._body = b""

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        """Record a header, and interpret those that affect parsing: Host, the body's framing, and Expect."""
        if self.phase != HEAD:
            return  # a trailer; its size counts as part of the body
        name = name.lower()
        self._fields.append((name, value))
        if name not in _SPECIAL:
            return

        if name == b"host":
            self._hosts += 1
        elif name == b"content-length":
            self._content_length = int(value)
        elif name == b"transfer-encoding":
            if value.rstrip(b" ").lower() != b"chunked":
                raise Problem(501, "transfer_encoding", "the only supported Transfer-Encoding is chunked")
            self._chunked = True
        elif value.strip(b" \t").lower() == b"100-continue":  # the remaining special header is Expect
            self._expect = self._parser.get_http_version() == "1.1"
        else:
            raise Problem(417, "expectation_failed", "the Expect header supports only 100-continue")

    def on_headers_complete(self) -> None:
        """Validate the request's head, build its ASGI scope, and prepare for its body. Raises Problem."""
        limits = self._limits
        if len(self._fields) > limits.headers_max or self._head_bytes + self._read_bytes > limits.header_bytes_max:
            self._check_head()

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
        if self._hosts != 1 and (self._hosts or version == "1.1"):  # HTTP/1.0 may omit it
            raise Problem(400, "bad_host", "a request must have exactly one Host header")
        if self._chunked and version == "1.0":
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
        self._upgrading = parser.should_upgrade()
        self.phase = BODY
        self.deadline = 0.0
        if self._upgrading:
            return

        if (method, raw_path) == _IMPORT:
            self._stream_body()
        elif self._content_length or self._chunked:
            if self._content_length > _SMALL_BYTES:
                self._reserve(self._content_length)
            if self._expect:
                self._answer_expectation()

    def _answer_expectation(self) -> None:
        self._receiver.admit(self._scope)
        if REFUSAL in self._scope:  # the application sends it, without the body
            self.drop_body()
            self._stream_body()
        else:
            self._receiver.send_continue()

    def _check_head(self) -> None:
        """Enforce the exact header size and count limits. Called only if a cheap estimate exceeds them."""
        size = len(self._target) + sum(len(name) + len(value) + 4 for name, value in self._fields)
        if len(self._fields) > self._limits.headers_max or size > self._limits.header_bytes_max:
            raise self._header_too_large()

    def _stream_body(self) -> None:
        """Start the request now, and pass its body on while it arrives."""
        timeout_s = self._limits.body_timeout_s
        self.streamed_body = StreamedBody(self._receiver, self._loop, timeout_s=timeout_s, expected=self._expect)
        self._scope[STREAMED_BODY] = self.streamed_body
        try:
            self._receiver.take(self._scope, b"", keep_alive=self._keep_alive, reserved=0)
        except Problem:
            self.streamed_body = None  # no handler reads it, so the connection must respond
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
        """End a streamed body, or hand the complete request and its memory reservation to the receiver."""
        if self._upgrading:
            return  # it is parsed again without the Upgrade header
        if self.streamed_body is not None:
            streamed_body = self.streamed_body
            self.streamed_body = None
            if self.phase != DISCARDING:
                self.phase = READY if self._keep_alive else DISCARDING
                self.deadline = 0.0
            streamed_body.end()
            return

        if self._chunked:
            self._reserve(len(self._body) - self.reserved)
        self.phase = READY if self._keep_alive else DISCARDING
        self.deadline = 0.0
        body = self._body
        self._body = b""
        reserved = self.reserved
        self.reserved = 0
        # drop the scope, so that its body is freed with the request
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


def _path_of(target: bytes) -> bytes:
    """The path and query of a whole URL, whose authority is ignored. Raises Problem 400."""
    scheme, separator, rest = target.partition(b"://")
    if separator and scheme.lower() in (b"http", b"https"):
        slash = rest.find(b"/")
        return b"/" if slash < 0 else rest[slash:]
    if target == b"*":  # for OPTIONS
        return target
    raise Problem(400, "bad_target", "the request target must be a path that begins with /")
