"""Sends HTTP requests to the management listeners in `node.join_addr`.

One entry of `join_addr` may be a DNS name for many nodes, such as a Compose alias. Resolvers tend to list a machine's
own address first, so a joining node that only connected to the name would always reach itself. `resolve_endpoints`
therefore returns each IP address of a name separately.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Final, NamedTuple

from raftkv_core.addresses import Address
from raftkv_core.config import NodeSettings
from raftkv_server.process.join_credentials import join_tls, join_token

__all__ = ["Endpoint", "Response", "resolve_endpoints", "send_request"]

CONNECT_TIMEOUT_S: Final = 5.0
RESPONSE_BYTES_MAX: Final = 64 << 10


class Endpoint(NamedTuple):
    """One listener that an entry of `node.join_addr` leads to."""

    address: str
    """The entry, as `host:port`. The Host header and the listener's certificate use this name."""
    ip: str = ""
    """The IP address to connect to, if the name has several."""
    has_fallback: bool = False
    """Whether a further IP address of the same name follows."""

    def __str__(self) -> str:
        return f"{self.address} ({self.ip})" if self.ip else self.address


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    """Keyed by lower-case header name."""
    text: str


async def resolve_endpoints(address: str) -> list[Endpoint]:
    """Return the endpoints of one entry of `node.join_addr`; always at least one."""
    ips = await _look_up(address)
    if len(ips) <= 1:
        return [Endpoint(address)]
    return [Endpoint(address, ip, has_fallback=ip != ips[-1]) for ip in ips]


async def _look_up(address: str) -> list[str]:
    """Return the distinct IP addresses of the host in `address`; none if the lookup fails."""
    host, port = Address.parse(address)
    lookup = asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    try:
        records = await asyncio.wait_for(lookup, CONNECT_TIMEOUT_S)
    except (OSError, UnicodeError, asyncio.TimeoutError):
        # The request connects to the name then, and reports why that fails.
        return []
    return list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in records))


async def send_request(node: NodeSettings, endpoint: Endpoint, path: str, *more_headers: str) -> Response:
    """Send one HTTP GET with this node's join credentials, and wait for the response without a timeout.

    Raises OSError, EOFError or asyncio.TimeoutError if the connection fails, ValueError if the response is not a
    member's, and ConfigError if the token or the certificates cannot be read.
    """
    # The token and the certificates are read for each request, because their files may have been replaced.
    token = join_token(node)
    tls = join_tls(node)
    lines = [f"GET {path} HTTP/1.1", f"Host: {endpoint.address}", "Connection: close", *more_headers]
    if token:
        lines.append(f"Authorization: Bearer {token}")

    host, port = Address.parse(endpoint.address)
    connecting = asyncio.open_connection(endpoint.ip or host, port, ssl=tls, server_hostname=host if tls else None)
    reader, writer = await asyncio.wait_for(connecting, CONNECT_TIMEOUT_S)
    try:
        if writer.is_closing():
            # Writing would make uvloop raise an error that looks like a bug.
            raise ConnectionResetError("the server closed the connection at once")
        writer.write("\r\n".join([*lines, "", ""]).encode())
        return await _read_response(reader)
    finally:
        writer.close()


async def _read_response(reader: asyncio.StreamReader) -> Response:
    """Read an HTTP response. Raises ValueError if it cannot be a member's."""
    try:
        head = await reader.readuntil(b"\r\n\r\n")
    except asyncio.LimitOverrunError as error:
        raise ValueError("the server at this address is not a RaftKV member") from error
    status_line, *header_lines = head.decode("latin-1").split("\r\n")
    fields = [line.partition(":") for line in header_lines]
    headers = {name.lower(): text.strip() for name, _, text in fields}

    length = min(int(headers.get("content-length", "0")), RESPONSE_BYTES_MAX)
    body = await reader.readexactly(length)
    return Response(_parse_status(status_line), headers, body.decode(errors="replace"))


def _parse_status(status_line: str) -> int:
    try:
        return int(status_line.split(" ")[1])
    except IndexError as error:
        raise ValueError("the server at this address does not speak HTTP") from error
