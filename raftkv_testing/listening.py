"""Lists the sockets that accept connections, for the transport and the consensus contracts."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from raftkv_core.addresses import Address

__all__ = ["listening_addresses", "listening_ports"]

_UNIX_ACCEPTS: Final = 0x10000


def listening_ports() -> set[int]:
    """Return the TCP ports on which any process of this machine accepts connections."""
    return {
        each.laddr.port for each in psutil.net_connections("tcp") if each.status == psutil.CONN_LISTEN and each.laddr
    }


def listening_addresses(pids: Iterable[int]) -> set[Address]:
    """Return the TCP and UNIX addresses on which the processes accept connections."""
    sockets = []
    for pid in pids:
        with suppress(psutil.Error):
            sockets += psutil.Process(pid).net_connections("all")

    tcp_addresses = {Address(*each.laddr) for each in sockets if each.status == psutil.CONN_LISTEN}
    unix_paths = {str(each.laddr) for each in sockets if each.family == socket.AF_UNIX}
    return tcp_addresses | {Address(f"unix:{path}", -1) for path in unix_paths & _listening_unix_paths()}


def _listening_unix_paths() -> set[str]:
    """Return the paths of the UNIX sockets that listen, which psutil cannot tell from connected ones; see proc(5)."""
    paths = set()
    for row in Path("/proc/net/unix").read_text(errors="replace").splitlines()[1:]:
        _slot, _references, _protocol, flags, _type, _state, _inode, *path = row.split()
        # An unnamed socket has no path.
        if int(flags, 16) & _UNIX_ACCEPTS and path:
            paths.add(path[0])
    return paths
