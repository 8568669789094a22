"""Connects to a host with several addresses, some of which may be silent, as RFC 8305 describes.

The next address is tried when the previous one has failed or has not answered for a moment. Earlier attempts stay
open, and the first connection wins. The standard library gives each address the whole timeout, and uvloop cannot race
them.
"""

from __future__ import annotations

import errno
import math
import os
import select
import socket
import time
from collections.abc import Sequence
from typing import Any, Final

__all__ = ["Race", "first_to_accept"]

NEXT_S: Final = 0.25
"""How long an address may be silent before the next one is tried too."""

Addresses = Sequence[tuple[Any, Any, int, str, Any]]
"""Addresses in the form that `getaddrinfo` returns."""


class Race:
    """Connection attempts to one host.

    The caller waits until one of `pending` is writable, for as long as `advance` says, and then asks for the
    `winner`. Leaving the `with` block closes all other sockets.
    """

    def __init__(self, addresses: Addresses, timeout: float) -> None:
        self.pending: dict[int, socket.socket] = {}
        self._untried = list(addresses)
        self._next = 0.0
        self._until = time.monotonic() + timeout
        self._error = OSError("the host has no address")

    def __enter__(self) -> Race:
        return self

    def __exit__(self, *_: object) -> None:
        for sock in self.pending.values():
            sock.close()

    def advance(self) -> float:
        """Begin the attempts that are due, and return the seconds to wait. Raises OSError if all have failed, or the
        time is over."""
        now = time.monotonic()
        while self._untried and (now >= self._next or not self.pending):
            family, kind, protocol, _name, address = self._untried.pop(0)
            try:
                sock = socket.socket(family, kind, protocol)
            except OSError as error:  # for example, this machine has no IPv6
                self._error = error
                continue
            self.pending[sock.fileno()] = sock
            self._next = now + NEXT_S
            sock.setblocking(False)
            if (code := sock.connect_ex(address)) not in (0, errno.EINPROGRESS):
                self._fail(sock.fileno(), code)
        if not self.pending:
            raise self._error
        if now >= self._until:
            raise TimeoutError("timed out")
        return min(self._until, self._next if self._untried else math.inf) - now

    def winner(self, wait: float = 0.0) -> socket.socket | None:
        """Return a connected socket, which now belongs to the caller, or None. Blocks for up to `wait` seconds."""
        ready = select.poll()
        for number in self.pending:
            ready.register(number, select.POLLOUT)
        for number, _events in ready.poll(wait * 1_000):
            if not (code := self.pending[number].getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                return self.pending.pop(number)
            self._fail(number, code)
        return None

    def _fail(self, number: int, code: int) -> None:
        self.pending.pop(number).close()
        self._error, self._next = OSError(code, os.strerror(code)), 0.0


def first_to_accept(addresses: Addresses, timeout: float) -> socket.socket:
    """Return a non-blocking socket that is connected to one of the addresses. Raises OSError."""
    with Race(addresses, timeout) as race:
        while (sock := race.winner(race.advance())) is None:
            pass
    return sock
