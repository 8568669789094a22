"""How a program reaches the server of a `file:` store: by a Unix socket in its folder, or else by a loopback port.

Either way, the program sends a secret from `address.json` and the `Purpose` of the connection. The server replies
with a second secret, so that no unrelated process on a dead server's port is sent any data.
"""

from __future__ import annotations

import hmac
import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum
from typing import Annotated, Final

import msgspec

from raftkv_core import system
from raftkv_core._util.files import write_file
from raftkv_core.errors import DirectoryLocked
from raftkv_ops.local.store_layout import StoreFolder
from raftkv_server.process.datadir import DirectoryLock
from raftkv_server.process.socketdir import PATH_BYTES_MAX

__all__ = [
    "OUTDATED",
    "Listener",
    "Purpose",
    "dial",
    "is_outdated",
    "is_served",
    "remove_dead_address",
    "retire_server",
]

OUTDATED: Final = b"!"
_PROTOCOL: Final = 1
_LOOPBACK: Final = "127.0.0.1"
_PROBE_TIMEOUT_S: Final = 2.0


class Purpose(Enum):
    PROBE = b"P"
    """Checks whether the server responds."""
    SESSION = b"S"
    """Keeps the server running.

    The server sends one line: an empty one once the store is open, or else why it cannot be opened. When the program
    closes its side, so does the server; for the last session, it closes the store first.
    """
    HTTP = b"H"
    CHECK_CODE = b"C"
    """The server sends `OUTDATED` if its code was removed or changed."""
    RETIRE = b"R"
    """Requests that an outdated server release the folder and then close the connection.

    An up-to-date server only closes the connection.
    """


_Secret = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
"""A secret has only hex digits, so that the folder's owner cannot make root send anything meaningful to another
socket.
"""


class _Address(msgspec.Struct, frozen=True):
    """The content of `address.json`. Later protocol versions must keep these fields."""

    protocol: int
    port: Annotated[int, msgspec.Meta(ge=0, le=65_535)]
    """The loopback port, or 0 if the server uses the Unix socket."""
    inode: int
    """The inode of the server's directory, so that a copy of the store does not connect to the original's port."""
    client_secret: _Secret
    server_secret: _Secret


class Listener:
    """The listening socket and server side of the handshake. The process must hold the server lock."""

    def __init__(self, folder: StoreFolder) -> None:
        """Listen on a Unix socket, or else on a loopback port, and publish the address with new secrets."""
        self._folder = folder
        self.withdraw()
        port = 0
        try:
            self.sock = system.unix_socket()
            with _short_path(folder) as path:
                self.sock.bind(path)
        except OSError:
            # Unix sockets fail on Windows, on some file systems, and with a long path on macOS.
            self.sock = socket.socket()
            self.sock.bind((_LOOPBACK, 0))
            port = self.sock.getsockname()[1]

        self.sock.listen(socket.SOMAXCONN)
        self._address = _Address(_PROTOCOL, port, _inode(folder), secrets.token_hex(32), secrets.token_hex(32))
        self._content = msgspec.json.encode(self._address)
        write_file(folder.address_file, self._content)

    def is_reachable(self) -> bool:
        """Return False if the socket file or `address.json` was removed or replaced."""
        with suppress(OSError):
            has_socket = bool(self._address.port) or self._folder.socket_file.exists()
            return has_socket and self._folder.address_file.read_bytes() == self._content
        return False

    def greet(self, sock: socket.socket) -> Purpose:
        """Authenticate a new connection, and return its purpose.

        Raises OSError or ValueError if the handshake fails.
        """
        hello = _receive(sock, len(self._address.client_secret) + 1)
        if not hmac.compare_digest(hello[:-1], self._address.client_secret.encode()):
            raise ValueError("the local store's handshake failed: wrong secret")
        sock.sendall(self._address.server_secret.encode())
        return Purpose(hello[-1:])

    def withdraw(self) -> None:
        _remove_address(self._folder)


def dial(folder: StoreFolder, purpose: Purpose, timeout_s: float) -> socket.socket | None:
    """Connect to the store's background server, and authenticate both sides. Return None if none responds in time.

    Raises OSError if the server is incompatible.
    """
    address = _read_address(folder)
    if address is None:
        return None

    with suppress(OSError), ExitStack() as close_on_failure:
        sock = close_on_failure.enter_context(socket.socket() if address.port else system.unix_socket())
        if address.port:
            # An unrelated process may have a dead server's port by now, and never reply.
            sock.settimeout(min(timeout_s, _PROBE_TIMEOUT_S))
            sock.connect((_LOOPBACK, address.port))
        else:
            sock.settimeout(timeout_s)
            with _short_path(folder) as path:
                sock.connect(path)

        sock.sendall(address.client_secret.encode() + purpose.value)
        if hmac.compare_digest(_receive(sock, len(address.server_secret)), address.server_secret.encode()):
            close_on_failure.pop_all()
            return sock

    return None


def _read_address(folder: StoreFolder) -> _Address | None:
    """Return the address that a server has published, or None. Raises OSError if the server is incompatible."""
    try:
        address = msgspec.json.decode(folder.address_file.read_bytes(), type=_Address)
        is_from_copied_store = address.inode != _inode(folder)
    except (FileNotFoundError, NotADirectoryError, PermissionError, msgspec.DecodeError):
        # The next process that locks the store reports or repairs the problem.
        return None
    if is_from_copied_store:
        return None

    if address.protocol != _PROTOCOL:
        raise OSError(
            f"process {folder.server.lock_holder()} serves the store with a newer release of raftkv; upgrade this "
            f"environment, or end the programs that use the store and remove {folder.address_file}"
        )
    return address


def is_served(folder: StoreFolder) -> bool:
    """Return whether a background server for the `file:` store in `folder` responds.

    Raises OSError if the server is incompatible.
    """
    sock = dial(folder, Purpose.PROBE, _PROBE_TIMEOUT_S)
    if sock:
        sock.close()
    return sock is not None


def is_outdated(folder: StoreFolder, timeout_s: float = _PROBE_TIMEOUT_S) -> bool:
    """Return whether the store's background server reports that its Python code was changed or removed on disk.

    Raises OSError if the server is incompatible.
    """
    return _ask(folder, Purpose.CHECK_CODE, timeout_s) == OUTDATED


def retire_server(folder: StoreFolder, timeout_s: float) -> None:
    """Request that an outdated background server release the store's directory, and wait until it has.

    Raises the same errors as `dial`.
    """
    _ask(folder, Purpose.RETIRE, timeout_s)


def _ask(folder: StoreFolder, purpose: Purpose, timeout_s: float) -> bytes:
    sock = dial(folder, purpose, timeout_s)
    if sock:
        # The server may have exited, or hang.
        with sock, suppress(OSError):
            sock.settimeout(timeout_s)
            return sock.recv(1)
    return b""


def remove_dead_address(folder: StoreFolder) -> None:
    """Clean up after a killed server: many tools refuse to copy a folder with a socket in it."""
    if folder.address_file.exists():
        with suppress(DirectoryLocked), ExitStack() as stack:
            stack.callback(DirectoryLock.acquire(folder.server).close, for_children=True)
            _remove_address(folder)


def _inode(folder: StoreFolder) -> int:
    return folder.server.path.stat().st_ino


def _remove_address(folder: StoreFolder) -> None:
    folder.socket_file.unlink(missing_ok=True)
    try:
        folder.address_file.unlink(missing_ok=True)
    except PermissionError:
        # Windows cannot remove a file that a program is reading.
        os.truncate(folder.address_file, 0)


@contextmanager
def _short_path(folder: StoreFolder) -> Iterator[str]:
    """Yield a path to the server's Unix socket. On Linux, a path beyond the length limit is shortened via /proc."""
    if not system.IS_LINUX or len(os.fsencode(folder.socket_file)) <= PATH_BYTES_MAX:
        yield str(folder.socket_file)
        return
    descriptor = os.open(folder.server.path, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{folder.socket_file.name}"
    finally:
        os.close(descriptor)


def _receive(sock: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes, without reading ahead."""
    data = b""
    while len(data) < size:
        part = sock.recv(size - len(data))
        if not part:
            raise ConnectionResetError("the local store's handshake failed: the connection was closed")
        data += part
    return data
