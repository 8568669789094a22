"""Connects to a host with several addresses, some of which may not respond (Happy Eyeballs, RFC 8305).

The next address is tried when the previous one has failed or has not responded for a moment. Earlier attempts stay
open, and the first connection wins. The standard library gives each address the whole timeout, and uvloop cannot race
them. If the whole host is silent, other nodes join the race.
"""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Sequence
from typing import Any, Final

from raftkv_client import system
from raftkv_client.connections.nodes import Node, Overtaken, Rivals

__all__ = ["Addresses", "Race"]

NEXT_S: Final = 0.25
"""How long an address may be silent before the next one is tried too."""

Addresses = Sequence[tuple[Any, Any, int, str, Any]]
"""Addresses in the form that `getaddrinfo` returns."""


class Race:
    """Races connection attempts to a node's addresses, and after a delay also to the other nodes (`rivals`).

    The caller waits until a socket in `pending` is writable, for at most the time that `advance` returns, and then
    checks `winner`. If there is no winner, the caller resolves the addresses of `due_rivals` and passes them to
    `join`. Leaving the `with` block closes all sockets but the winner's.
    """

    def __init__(self, node: Node, addresses: Addresses, timeout: float, rivals: Rivals) -> None:
        self.pending: dict[int, tuple[Node, socket.socket]] = {}
        self._node = node
        self._untried_addresses = sorted(addresses, key=lambda each: node.routes.rank(each[4]))
        self._next_address_at = self._joined_at = 0.0
        self._deadline = time.monotonic() + timeout
        self._rivals = rivals.without(node).nodes
        self._other_nodes_at = time.monotonic() + rivals.after_s if self._rivals else math.inf
        self._last_error = OSError("the host has no address")

    def __enter__(self) -> Race:
        return self

    def __exit__(self, *_: object) -> None:
        for _node, sock in self.pending.values():
            sock.close()

    def advance(self) -> float:
        """Start connecting to the addresses that are due, and return the seconds until there is more to do.

        The next address is due after `NEXT_S`, or at once if no attempt is pending. Raises OSError if all attempts
        have failed, or at the deadline.
        """
        now = time.monotonic()
        while self._untried_addresses and (now >= self._next_address_at or not self.pending):
            self._next_address_at = now + NEXT_S
            self.join(self._node, [self._untried_addresses.pop(0)])
        if not self.pending:
            raise self._last_error
        if now >= self._deadline:
            raise TimeoutError("timed out")

        next_address_at = self._next_address_at if self._untried_addresses else math.inf
        next_event_at = min(self._deadline, self._other_nodes_at, next_address_at)
        return max(0.0, next_event_at - now)

    def due_rivals(self) -> Sequence[Node]:
        """Return the other nodes to try once the first node has not connected in time. Later calls return none."""
        if time.monotonic() < self._other_nodes_at:
            return ()
        self._other_nodes_at = math.inf
        return self._rivals

    def join(self, node: Node, addresses: Addresses) -> None:
        """Start a non-blocking connect to each of these addresses."""
        self._joined_at = time.monotonic()
        for family, kind, protocol, _name, address in addresses:
            try:
                sock = socket.socket(family, kind, protocol)
            except OSError as error:
                # For example, this machine may not support IPv6.
                self._record_error(node, error)
                continue
            self.pending[sock.fileno()] = node, sock
            sock.setblocking(False)
            code = sock.connect_ex(address)
            if code not in system.CONNECTING:
                self._fail(sock.fileno(), code)

    def winner(self, wait: float = 0.0) -> socket.socket | None:
        """Return a socket that is connected to the node, which now belongs to the caller, or None.

        Blocks for up to `wait` seconds. Raises Overtaken if another node connects first.
        """
        for number in system.connected(self.pending, wait):
            node, sock = self.pending[number]
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if code:
                self._fail(number, code)
            elif node is self._node:
                del self.pending[number]
                node.round_trip_s = min(node.round_trip_s, time.monotonic() - self._joined_at)
                return sock
            else:
                raise Overtaken(node)

        return None

    def _fail(self, number: int, code: int) -> None:
        node, sock = self.pending.pop(number)
        sock.close()
        self._record_error(node, system.error_of_socket(code))

    def _record_error(self, node: Node, error: OSError) -> None:
        if node is self._node:
            self._last_error = error
            self._next_address_at = 0.0
