"""The transport contract's view from outside: listening sockets, processes, and bytes on the wire."""

from __future__ import annotations

import errno
import resource
import socket
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftkv_core.addresses import Address
from raftkv_testing.listening import listening_sockets
from raftkv_testing.transport_client import ANSWER_S, open_socket

__all__ = ["end_sending", "has_ended", "listening", "members", "memory_bytes", "numeric", "open_files", "recorded"]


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


def members(session: int, variable: str) -> set[int]:
    """Return the processes of a session, and all others with the environment variable `NAME=value`."""
    found = set()
    for folder in Path("/proc").iterdir():
        if not folder.name.isdecimal():
            continue
        with suppress(OSError):
            fields = (folder / "stat").read_text(errors="replace").rpartition(")")[2].split()
            state, _parent, _group, its_session = fields[:4]
            # Z is a zombie, and X is dead.
            is_alive = state not in "ZX"
            if is_alive and (int(its_session) == session or _has(folder, variable)):
                found.add(int(folder.name))
    return found


def _has(folder: Path, variable: str) -> bool:
    with suppress(OSError):
        return variable.encode() in (folder / "environ").read_bytes().split(b"\0")
    return False


def memory_bytes(pids: set[int]) -> int:
    """Return the resident memory of the processes."""
    pages = 0
    for pid in pids:
        with suppress(OSError):
            pages += int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * resource.getpagesize()


def open_files(pids: set[int]) -> set[str]:
    """Return the kernel's names of the files and sockets that the processes have open."""
    own = set()
    for pid in pids:
        with suppress(OSError):
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError):
                    own.add(str(descriptor.readlink()))
    return own


def listening(pids: set[int], besides: Iterable[str] = ()) -> set[Address]:
    """Return the TCP and UNIX addresses on which the processes accept connections, except for the sockets in
    `besides`, an earlier result of `open_files`."""
    own = open_files(pids).difference(besides)
    return {address for inode, address in listening_sockets() if f"socket:[{inode}]" in own}


def numeric(address: Address) -> Address:
    """Convert an address to the form that `listening` returns."""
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
