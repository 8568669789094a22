"""Addresses in the configuration: `host:port`, `[ipv6]:port`, `unix:/path`."""

from __future__ import annotations

import ipaddress
from typing import NamedTuple

__all__ = ["Address"]

_UNIX_SOCKET_PORT = -1


class Address(NamedTuple):
    """An address to listen on or connect to. A UNIX socket has its path as host, and port -1."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse `host:port`, `[ipv6]:port`, `unix:/path`, or `:port` for every interface. Raises ValueError."""
        if text.startswith("unix:"):
            return cls(text, _UNIX_SOCKET_PORT)
        host, colon, port = text.rpartition(":")
        is_number = port.isascii() and port.isdecimal()
        if not colon or not is_number or int(port) > 65535:
            raise ValueError(f"expected host:port with a port from 0 to 65535, not {text!r}")

        is_bracketed = host.startswith("[") and host.endswith("]")
        is_bare_ipv6 = ":" in host and not is_bracketed
        has_space = any(letter.isspace() for letter in host)
        if is_bare_ipv6 or has_space:
            raise ValueError(f"expected host:port, an IPv6 address in brackets ([::1]:8080), not {text!r}")

        host = host.strip("[]")
        try:
            # A DNS lookup encodes the name in this way, and would fail later with an obscure error.
            host.encode("idna")
        except UnicodeError:
            raise ValueError(
                f"{host!r} is not a valid host name: each label needs 1 to 63 letters; correct it, or use an IP "
                "address"
            ) from None

        return cls(host, int(port))

    @property
    def is_wildcard(self) -> bool:
        """Whether the address binds all network interfaces."""
        return self.host in {"", "*"} or self._is_ip_address_that("is_unspecified")

    @property
    def is_loopback(self) -> bool:
        """Whether the address is reachable only from this host."""
        return (
            self.port == _UNIX_SOCKET_PORT
            or self.host.lower() == "localhost"
            or self._is_ip_address_that("is_loopback")
        )

    def overlaps(self, other: Address) -> bool:
        """Return whether listeners on the two addresses would conflict."""
        # Port 0 never conflicts, because the system then chooses a free port.
        if self.port != other.port or self.port == 0:
            return False
        if self.port == _UNIX_SOCKET_PORT:
            return self.host == other.host
        if self.is_wildcard or other.is_wildcard or self.host.lower() == other.host.lower():
            return True
        return "localhost" in {self.host.lower(), other.host.lower()} and self.is_loopback and other.is_loopback

    def _is_ip_address_that(self, attribute: str) -> bool:
        try:
            return bool(getattr(ipaddress.ip_address(self.host), attribute))
        except ValueError:
            return False
