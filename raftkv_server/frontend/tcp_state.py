"""Queries the Linux kernel about a client's connection, for facts that the event loop reports late or never.

On other systems, and on a pair of sockets inside one process, the event loop's knowledge has to do.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from typing import Final

from raftkv_core import system

if system.IS_LINUX:
    import fcntl
    import termios

__all__ = ["ESTABLISHED", "RESET", "STATE_CACHE_S", "queued_bytes", "silent_s", "state_of"]

ESTABLISHED: Final = 1
RESET: Final = 7
STATE_CACHE_S: Final = 0.1
"""How long a connection's TCP state is cached, so that busy clients cost no system calls."""

_LAST_DATA_SENT: Final = struct.Struct("44xI")
"""`tcpi_last_data_sent` of `struct tcp_info`, in milliseconds."""


def state_of(transport: asyncio.BaseTransport) -> int:
    """Return the TCP state. It shows that a client has disconnected while its last requests are still unread."""
    if transport.is_closing():
        return RESET
    endpoint = transport.get_extra_info("socket")
    if endpoint is None or not system.IS_LINUX or not isinstance(transport.get_extra_info("sockname"), tuple):
        return ESTABLISHED
    return int(endpoint.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0])


def silent_s(client: socket.socket) -> float:
    """Return the time since this side last sent data; for a new connection, the time that it waited for `accept`."""
    info = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_SENT.size)
    return int(_LAST_DATA_SENT.unpack(info)[0]) / 1_000


def queued_bytes(transport: asyncio.BaseTransport) -> int:
    """Return the number of undelivered bytes in the socket's kernel send buffer."""
    endpoint = transport.get_extra_info("socket")
    if endpoint is None or not system.IS_LINUX or endpoint.fileno() < 0:
        return 0
    return int.from_bytes(fcntl.ioctl(endpoint.fileno(), termios.TIOCOUTQ, bytes(4)), sys.byteorder)
