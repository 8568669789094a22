"""HTTP/1.1 without sockets: encodes requests, parses responses, and defines how both can fail.

    answer = Response()
    while not answer.feed(receive()):
        pass
    answer.status, answer.headers, answer.body

Both clients use it. The standard library's parser takes several times as long, and does not work with asyncio.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from raftkv_client.connections.address_failover import NO_ROUTE, Route

__all__ = ["BrokenAnswer", "NoHttp", "NotSent", "Request", "Response", "SpeaksTls", "document"]

HEAD_BYTES_MAX: Final = 64 << 10
_UNTIL_CLOSE: Final = -1
"""The length of a body that ends when the server closes the connection."""
_CRLF_BYTES: Final = 2
_NONE: Final[Mapping[str, str]] = MappingProxyType({})


class NotSent(OSError):
    """The request was not sent, because there was no connection."""


class SpeaksTls(OSError):
    """The server closed a plain connection without a response, because it expects TLS."""


class BrokenAnswer(ConnectionError):
    """The response is not valid HTTP, or is incomplete."""


class NoHttp(BrokenAnswer):
    """The server does not speak HTTP."""


class Request:
    """A request. `target` is sent unchanged, because the server reads keys from it byte by byte."""

    __slots__ = ("body", "headers", "method", "target")

    def __init__(self, method: str, target: str, headers: Mapping[str, str] = _NONE, body: bytes = b"") -> None:
        self.method = method
        self.target = target
        self.headers = headers
        self.body = body

    def encode(self, common: str) -> bytes:
        """Return the bytes to send. `common`: the header lines that every request to this node has."""
        head = f"{self.method} {self.target} HTTP/1.1\r\n{common}"
        for name, text in self.headers.items():
            head += f"{name}: {text}\r\n"
        if self.body or self.method not in ("GET", "DELETE"):
            head += f"content-length: {len(self.body)}\r\n"
        return f"{head}\r\n".encode("latin-1") + self.body


class Response:
    """An incrementally parsed HTTP response. To read it as a stream, clear `body` after each `feed`."""

    def __init__(self, route: Route = NO_ROUTE) -> None:
        self.route = route
        """The route of the connection on which the response arrived."""
        self.status = 0
        """0 until the headers have arrived."""
        self.headers: dict[str, str] = {}
        """Headers by their lower-case names."""
        self.body = bytearray()
        self.is_reusable = True
        """Whether the connection can be reused for another request."""
        self._buffer = bytearray()
        self._remaining_bytes = 0
        self._is_chunked = False

    def feed(self, data: bytes) -> bool:
        """Parse newly received bytes, and return whether the HTTP response is complete. Raises BrokenAnswer.

        Empty `data` means that the server has closed the connection. `status` is 0 until the headers are parsed.
        """
        if not data:
            if self.status and self._remaining_bytes == _UNTIL_CLOSE:
                return True
            raise BrokenAnswer("the connection was closed before the response was complete")

        self._buffer += data
        # This repeats only after an interim 1xx response, which leaves `status` at 0.
        while not self.status:
            if not self._read_head():
                return False

        if self._is_chunked:
            return self._read_chunks()
        if self._remaining_bytes != _UNTIL_CLOSE:
            if len(self._buffer) > self._remaining_bytes:
                raise BrokenAnswer("more data arrived than the response announced")
            self._remaining_bytes -= len(self._buffer)

        self.body += self._buffer
        self._buffer.clear()
        return self._remaining_bytes == 0

    def _read_head(self) -> bool:
        """Parse the buffered status line and headers, and determine how the body is delimited.

        Returns False if they are incomplete. Raises NoHttp if the data cannot be an HTTP/1 response.
        """
        head_end = self._buffer.find(b"\r\n\r\n")
        if head_end < 0:
            # The first bytes already reveal another protocol, whose server may never send a blank line.
            if len(self._buffer) > HEAD_BYTES_MAX or not b"HTTP/1.".startswith(self._buffer[:7]):
                raise NoHttp("the server does not speak HTTP")
            return False

        status_line, *header_lines = self._buffer[:head_end].decode("latin-1").split("\r\n")
        del self._buffer[: head_end + 4]
        # A status line has fixed columns, as in "HTTP/1.1 200 OK".
        version = status_line[:9]
        status = status_line[9:12]
        if version not in ("HTTP/1.1 ", "HTTP/1.0 ") or not status.isdigit():
            raise NoHttp("the server does not speak HTTP")
        if status[0] == "1":
            # Skip an interim 1xx response. `self.status` stays 0, so the caller parses the final response next.
            return True

        headers = self.headers
        # A comprehension would cost a function call before Python 3.12.
        for line in header_lines:
            name, _, text = line.partition(":")
            headers[name.lower()] = text.strip(" \t")

        self.status = int(status)
        self.is_reusable = version == "HTTP/1.1 " and headers.get("connection", "").lower() != "close"
        if self.status in (204, 304):
            # "No Content" and "Not Modified" never have a body.
            self._remaining_bytes = 0
        elif "transfer-encoding" in headers:
            self._is_chunked = True
        elif "content-length" in headers:
            self._remaining_bytes = _number(headers["content-length"], 10)
        else:
            self._remaining_bytes = _UNTIL_CLOSE
            self.is_reusable = False

        return True

    def _read_chunks(self) -> bool:
        """Decode buffered data in chunked transfer encoding into `body`. Returns whether the last chunk has arrived.

        `_remaining_bytes` is the unread part of the current chunk, including its final CRLF; 0 between chunks.
        """
        buffer = self._buffer
        while True:
            if self._remaining_bytes:
                available_bytes = min(self._remaining_bytes, len(buffer))
                remaining_payload_bytes = max(0, self._remaining_bytes - _CRLF_BYTES)
                self.body += buffer[:remaining_payload_bytes]
                del buffer[:available_bytes]
                self._remaining_bytes -= available_bytes
                if self._remaining_bytes:
                    return False

            size_line_end = buffer.find(b"\r\n")
            if size_line_end < 0:
                return False

            hex_size, _, _extensions = buffer[:size_line_end].partition(b";")
            chunk_size = _number(hex_size.decode("latin-1").strip(), 16)
            if chunk_size == 0:
                # The last chunk is empty. Optional trailers, which are ignored, and a blank line follow it.
                return buffer.find(b"\r\n\r\n", size_line_end) >= 0

            del buffer[: size_line_end + _CRLF_BYTES]
            self._remaining_bytes = chunk_size + _CRLF_BYTES


def document(answer: Response) -> Any:
    """Parse the JSON body of a response. Raises ValueError."""
    return json.loads(answer.body)


def _number(text: str, base: int) -> int:
    try:
        return int(text, base)
    except ValueError:
        raise BrokenAnswer(f"the response has an invalid length: {text[:40]!r}") from None
