"""Addresses at which node and sidecar serve each other: UNIX sockets in a private folder, or TCP on loopback.

The path of a UNIX socket is limited to 107 bytes, so the sockets are in a folder with a short path
(`raftkv_server.process.socketdir`). The engine's own folder records that path, so that a killed node does not leave
another folder behind at each start.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from raftkv_consensus_sidecar_grpc.plugin import SidecarSettings
from raftkv_server.process import socketdir

__all__ = ["Sockets"]

_RECORD: Final = "sockets"
_SIDECAR_NAME: Final = "raft.sock"


class Sockets:
    """The addresses at which the node and its sidecar serve gRPC to each other, as `unix:/path` or `host:port`."""

    def __init__(self, directory: Path, settings: SidecarSettings) -> None:
        """Choose the addresses, creating a socket directory if needed. Raises OSError if that fails."""
        self._record = directory / _RECORD
        self._node_socket: Path | None = None
        if settings.tcp:
            self.node = settings.node_bind
            self.sidecar = settings.sidecar_bind
            return

        recorded = socketdir.read_record(self._record)
        self._node_socket = socketdir.reuse(recorded) or socketdir.create(directory)
        self._record.write_text(str(self._node_socket), "utf-8")
        self.node = f"unix:{self._node_socket}"
        self.sidecar = f"unix:{self._sidecar_socket}"

    @property
    def _sidecar_socket(self) -> Path:
        assert self._node_socket is not None
        return self._node_socket.with_name(_SIDECAR_NAME)

    def protect(self) -> None:
        """Restrict access to the node's socket, once it is bound. The sidecar does the same for its own."""
        if self._node_socket is not None:
            self._node_socket.chmod(0o600)

    def clear(self) -> None:
        """Remove the socket of a sidecar that was killed, before the next one binds."""
        if self._node_socket is not None:
            self._sidecar_socket.unlink(missing_ok=True)

    def remove(self) -> None:
        if self._node_socket is not None:
            self.clear()
            socketdir.remove(str(self._node_socket))
            self._record.unlink(missing_ok=True)
