"""Request and response headers, in a form shared by HTTP/1.1 and HTTP/2."""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus
from typing import Final, NamedTuple

__all__ = ["HEAD_BYTES_MAX", "Fields", "Head", "head_of", "varint"]

HEAD_BYTES_MAX: Final = 16 << 10
"""Limit on the headers of a request, both compressed and expanded."""


class Head(NamedTuple):
    """The headers of a request that this server uses."""

    method: bytes
    path: bytes
    """The URL path without the query string."""
    is_grpc: bool
    token: bytes
    """The auth token; b"" if there is none."""
    needs_leader: bool
    """Whether the call must fail when this node has no leader (etcd's `WithRequireLeader`)."""
    is_from_browser: bool
    query: bytes
    user_agent: bytes


def head_of(method: bytes, target: bytes, headers: Iterable[tuple[bytes, bytes]]) -> Head:
    """Extract the fields that this server uses from request headers with lowercase names."""
    found = dict(headers)
    token = found.get(b"token") or found.get(b"authorization") or found.get(b"grpc-metadata-token", b"")
    if token[:7].lower() == b"bearer ":
        token = token[7:]

    path, _mark, query = target.partition(b"?")
    return Head(
        method,
        path,
        found.get(b"content-type", b"").startswith(b"application/grpc"),
        token.strip(),
        b"true" in (found.get(b"hasleader"), found.get(b"grpc-metadata-hasleader")),
        b"origin" in found,
        query,
        found.get(b"user-agent", b""),
    )


class Fields:
    """Pre-encoded response headers or trailers. Values must be printable ASCII."""

    __slots__ = ("block", "lines")

    def __init__(self, status: int | None, *fields: tuple[bytes, bytes]) -> None:
        """Encode the fields for both HTTP versions. `status` is None for trailers."""
        # Each block says that it uses no dynamic table, so the client may ask for a table of any size at any time.
        block = b"\x20"
        lines = b""
        if status is not None:
            # HPACK's static table has `:status: 200` at index 8. Other codes reuse that name, with a 3-byte value.
            block += b"\x88" if status == 200 else b"\x08\x03%d" % status
            lines = b"HTTP/1.1 %d %b\r\n" % (status, HTTPStatus(status).phrase.encode())
        self.block = block + b"".join(b"\0" + _literal(name) + _literal(value) for name, value in fields)
        """The fields as an HPACK header block, for HTTP/2."""
        self.lines = lines + b"".join(b"%b: %b\r\n" % field for field in fields)
        """The status line and header lines, for HTTP/1.1."""


def _literal(text: bytes) -> bytes:
    length = len(text)
    return (bytes([length]) if length < 127 else b"\x7f" + varint(length - 127)) + text


def varint(number: int) -> bytes:
    """Encode a non-negative integer as a base-128 varint, as HPACK and protobuf do."""
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
