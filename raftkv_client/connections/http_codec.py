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
        self._rest = bytearray()
        self._left = 0
        self._is_chunked = False

    def feed(self, data: bytes) -> bool:
        """Parse more data, empty if the server has closed the connection.

        Returns whether the response is complete.

        Raises BrokenAnswer.
        """
        if not data:
            if self.status and self._left == _UNTIL_CLOSE:
                return True
            raise BrokenAnswer("the connection was closed before the response was complete")

        self._rest += data
        while not self.status:
            if not self._read_head():
                return False

        if self._is_chunked:
            return self._read_chunks()
        if self._left != _UNTIL_CLOSE:
            if len(self._rest) > self._left:
                raise BrokenAnswer("more data arrived than the response announced")
            self._left -= len(self._rest)

        self.body += self._rest
        self._rest.clear()
        return self._left == 0

    def _read_head(self) -> bool:
        """Parse the headers. Returns False as long as they are incomplete."""
        end = self._rest.find(b"\r\n\r\n")
        if end < 0:
            if len(self._rest) > HEAD_BYTES_MAX or not b"HTTP/1.".startswith(self._rest[:7]):
                raise NoHttp("the server does not speak HTTP")
            return False

        first, *lines = self._rest[:end].decode("latin-1").split("\r\n")
        del self._rest[: end + 4]
        version = first[:9]
        status = first[9:12]
        if version not in ("HTTP/1.1 ", "HTTP/1.0 ") or not status.isdigit():
            raise NoHttp("the server does not speak HTTP")
        if status[0] == "1":  # a 1xx response; the final response follows
            return True

        headers = self.headers
        for line in lines:  # no comprehension: until Python 3.12, each costs a function call
            name, _, text = line.partition(":")
            headers[name.lower()] = text.strip(" \t")

        self.status = int(status)
        self.is_reusable = version == "HTTP/1.1 " and headers.get("connection", "").lower() != "close"
        if self.status in (204, 304):
            self._left = 0
        elif "transfer-encoding" in headers:
            self._is_chunked = True
        elif "content-length" in headers:
            self._left = _number(headers["content-length"], 10)
        else:
            self._left = _UNTIL_CLOSE
            self.is_reusable = False

        return True

    def _read_chunks(self) -> bool:
        """Parse chunks. `_left` counts the missing bytes of the current chunk, including its line end."""
        rest = self._rest
        while True:
            if self._left:
                part = min(self._left, len(rest))
                self.body += rest[: max(0, min(part, self._left - 2))]
                del rest[:part]
                self._left -= part
                if self._left:
                    return False

            end = rest.find(b"\r\n")
            if end < 0:
                return False

            size = _number(rest[:end].partition(b";")[0].decode("latin-1").strip(), 16)
            if size == 0:
                return rest.find(b"\r\n\r\n", end) >= 0  # trailers may come first; they are ignored

            del rest[: end + 2]
            self._left = size + 2


def document(answer: Response) -> Any:
    """Parse the JSON body of a response. Raises ValueError."""
    return json.loads(answer.body)


def _number(text: str, base: int) -> int:
    try:
        return int(text, base)
    except ValueError:
        raise BrokenAnswer(f"the response has an invalid length: {text[:40]!r}") from None
