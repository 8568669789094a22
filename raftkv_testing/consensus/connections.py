"""Finds and breaks the TCP connections of engines that run on real sockets.

    with Connections(cluster.configured).recording() as connections:
        await cluster.start()
        connections.exempt_helpers()
        connections.break_all()

It knows nothing about an engine or its server. It sees the sockets that Python code connects in a member's tasks, but
not those of a native driver, a thread pool or another process.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple
from unittest.mock import patch

from raftkv_core.addresses import Address
from raftkv_core.interfaces.consensus import Member
from raftkv_testing.consensus.cluster import CURRENT_MEMBER
from raftkv_testing.listening import listening_ports

__all__ = ["Connections"]


class _Connection(NamedTuple):
    socket: socket.socket
    port: int
    members: set[str]
    """The ids of the member that opened the connection, and of the member that it leads to, if any."""


class Connections:
    """The connections from members to each other and to outside servers. Create this before the members start."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._members_by_port = {Address.parse(member.address).port: member.node_id for member in members}
        self._earlier_ports = listening_ports()
        self._helper_ports: set[int] = set()
        self.recorded: list[_Connection] = []
        """The connections that the tests may break, including those that are closed by now."""
        self._cut_off = ""

    @contextmanager
    def recording(self) -> Iterator[Connections]:
        """Record the members' new connections, and refuse those of a member that is cut off."""
        real_connect = socket.socket.connect

        def connect(sock: socket.socket, address: Any) -> None:
            is_tcp = sock.family in (socket.AF_INET, socket.AF_INET6) and sock.type == socket.SOCK_STREAM
            if is_tcp and CURRENT_MEMBER.get() and address[1] not in self._helper_ports:
                self._record(sock, port=address[1])
            real_connect(sock, address)

        with patch.object(socket.socket, "connect", connect):
            yield self

    def _record(self, sock: socket.socket, port: int) -> None:
        source = CURRENT_MEMBER.get()
        members = {source, self._members_by_port.get(port, source)}
        if self._cut_off in members:
            raise ConnectionRefusedError(f"the test has cut {self._cut_off} off")
        self.recorded.append(_Connection(sock, port, members))

    def exempt_helpers(self) -> None:
        """Never break connections to the ports that the engines have opened beside their peer addresses.

        Such a port may belong to a member's own helper process, which no network fault can separate from it.
        """
        self._helper_ports = listening_ports().difference(self._earlier_ports, self._members_by_port)
        self.recorded = [connection for connection in self.recorded if connection.port not in self._helper_ports]

    def break_all(self) -> None:
        """Break every connection once. The engines may reconnect."""
        for connection in self.recorded:
            _break(connection)

    def cut_off(self, node_id: str) -> None:
        """Break a member's connections in both directions, and refuse new ones until `heal`."""
        self._cut_off = node_id
        for connection in self.recorded:
            if node_id in connection.members:
                _break(connection)

    def heal(self) -> None:
        self._cut_off = ""


def _break(connection: _Connection) -> None:
    # The socket may be closed already.
    with suppress(OSError):
        connection.socket.shutdown(socket.SHUT_RDWR)
