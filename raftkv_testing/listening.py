"""Lists the sockets that accept connections on this machine, for the transport and the consensus contracts."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftkv_core.addresses import Address

__all__ = ["listening_ports", "listening_sockets"]

_TCP_LISTEN: Final = "0A"
_UNIX_ACCEPTS: Final = 0x10000


def listening_ports() -> set[int]:
    """Return the TCP ports on which any process of this machine accepts connections."""
    return {address.port for _inode, address in listening_sockets() if address.port != -1}


def listening_sockets() -> Iterator[tuple[str, Address]]:
    """Yield the inode and address of every listening socket in this network namespace; see proc(5)."""
    for table in ("tcp", "tcp6"):
        for columns in _rows(f"/proc/net/{table}"):
            local_address, state, inode = columns[1], columns[3], columns[9]
            if state == _TCP_LISTEN:
                hex_host, _, hex_port = local_address.partition(":")
                yield inode, Address(_host(hex_host), int(hex_port, 16))

    for columns in _rows("/proc/net/unix"):
        _slot, _references, _protocol, flags, _type, _state, inode, *path = columns
        # An unnamed socket has no path.
        if int(flags, 16) & _UNIX_ACCEPTS and path:
            yield inode, Address(f"unix:{path[0]}", -1)


def _rows(path: str) -> list[list[str]]:
    try:
        return [line.split() for line in Path(path).read_text(errors="replace").splitlines()[1:]]
    except FileNotFoundError:
        # This system has no IPv6.
        return []


def _host(digits: str) -> str:
    """Decode an address from the kernel's format: 32-bit words in the machine's byte order."""
    words = [bytes.fromhex(digits[at : at + 8])[::-1] for at in range(0, len(digits), 8)]
    return str(ipaddress.ip_address(b"".join(words)))
