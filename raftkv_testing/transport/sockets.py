"""The transport contract's view from outside: addresses, processes, and bytes on the wire."""

from __future__ import annotations

import errno
import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from raftkv_core.addresses import Address
from raftkv_testing.transport_client import ANSWER_S, open_socket

__all__ = ["end_sending", "has_ended", "members", "memory_bytes", "numeric", "recorded"]


def end_sending(connection: socket.socket) -> None:
    """Close our sending side, unless the other end has already reset the connection."""
    try:
        connection.shutdown(socket.SHUT_WR)
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise


def has_ended(connection: socket.socket) -> bool:
    """Return at once whether the other end has closed its sending side. Discards what it has sent."""
    connection.setblocking(False)
    try:
        while connection.recv(65_536):
            pass
    except BlockingIOError:
        return False
    return True


def members(session: int, variable: str, value: str) -> set[int]:
    """Return the running processes of a session, and all others whose environment has this value of `variable`."""
    found = set()
    for process in psutil.process_iter():
        with suppress(psutil.Error, ProcessLookupError):
            is_alive = process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
            if is_alive and (os.getsid(process.pid) == session or process.environ().get(variable) == value):
                found.add(process.pid)
    return found


def memory_bytes(pids: set[int]) -> int:
    """Return the resident memory of the processes."""
    total = 0
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            total += psutil.Process(pid).memory_info().rss
    return total


def numeric(address: Address) -> Address:
    """Convert an address to the form that `listening_addresses` returns."""
    if address.port == -1:
        return address
    host = address.host if address.host not in ("", "*") else "0.0.0.0"  # noqa: S104 - compared with, not bound
    return Address(str(socket.getaddrinfo(host, address.port, type=socket.SOCK_STREAM)[0][4][0]), address.port)


class Wire:
    """A proxy between a client and the transport that records the client's bytes."""

    def __init__(self, target: Address) -> None:
        self._target = target
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = Address(*self._listener.getsockname())
        self._parts: list[bytes] = []
        self.response_offsets: list[int] = []
        """For each part of the server's responses, how many bytes the client had sent before it."""
        self._thread = threading.Thread(target=self._serve, name="raftkv-kit-wire", daemon=True)
        self._thread.start()

    @property
    def sent(self) -> bytes:
        return b"".join(self._parts)

    def _serve(self) -> None:
        """Serve a single client."""
        with suppress(OSError):
            client, _ = self._listener.accept()
            with client, open_socket(self._target) as server:
                client.settimeout(ANSWER_S)
                back = threading.Thread(target=self._forward_responses, args=(server, client), daemon=True)
                back.start()
                while part := client.recv(65_536):
                    self._parts.append(part)
                    server.sendall(part)
                server.shutdown(socket.SHUT_WR)
                back.join(ANSWER_S)

    def _forward_responses(self, server: socket.socket, client: socket.socket) -> None:
        with suppress(OSError):
            while part := server.recv(65_536):
                self.response_offsets.append(sum(map(len, self._parts)))
                client.sendall(part)

    def close(self) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._thread.join(ANSWER_S)


@contextmanager
def recorded(target: Address) -> Iterator[Wire]:
    """Forward clients of `wire.address` to `target`, and record their bytes in `wire.sent`."""
    wire = Wire(target)
    try:
        yield wire
    finally:
        wire.close()
