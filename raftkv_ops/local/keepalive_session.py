"""A client's keep-alive connection to the server of a `file:` store. The server runs while any session is open."""

from __future__ import annotations

import logging
import socket
from contextlib import suppress
from typing import Final

from raftkv_client.system import input_probe

__all__ = ["Session"]

_CLOSE_TIMEOUT_S: Final = 30.0


class Session:
    """A program's connection to the background server of a `file:` store, which keeps the server running.

    This is the client side of `server_connection.Purpose.SESSION`.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._has_input = input_probe(sock)
        self._line = b""

    def wait_until_open(self, timeout_s: float) -> bool:
        """Return True if the server has the store open, and False if the server has exited.

        The server sends one line, which is empty or says why it cannot open the store; that raises OSError. Raises
        TimeoutError if the line does not come.
        """
        self._sock.settimeout(timeout_s)
        try:
            while not self._line.endswith(b"\n"):
                chunk = self._sock.recv(4096)
                if not chunk:
                    return False
                self._line += chunk
        except ConnectionError:
            return False

        reason = self._line.decode(errors="replace").strip()
        if reason:
            raise OSError(reason)
        # Nothing follows the line, so the socket becomes readable only when the server closes it.
        return not self._has_input()

    def close(self) -> None:
        """Close the session. If it was the last, wait until the server has closed the store."""
        # The server may have exited already.
        with self._sock, suppress(OSError):
            self._sock.settimeout(_CLOSE_TIMEOUT_S)
            self._sock.shutdown(socket.SHUT_WR)
            try:
                while self._sock.recv(4096):
                    pass
            except TimeoutError:
                logging.getLogger("raftkv").warning("timed out closing the local store; it may still be open")

    def leave_to_parent(self) -> None:
        """In a forked child, close the inherited socket without ending the parent's session."""
        self._sock.close()
