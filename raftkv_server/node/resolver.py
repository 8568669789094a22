"""Resolves the host names of members, and falls back on the last result while DNS is slow or fails.

An outdated address is harmless: the handshake between members checks the identity of the peer.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

__all__ = ["Resolver"]

LOOKUP_TIMEOUT_S: Final = 15.0
REFRESH_WAIT_S: Final = 0.1
"""How long a caller waits for a lookup if an earlier result exists. The lookup continues in the background."""


class Resolver:
    def __init__(self) -> None:
        self._cached_addresses: dict[str, list[str]] = {}
        self._lookups: dict[str, asyncio.Task[Exception | None]] = {}

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of a host, or its cached ones if DNS is slow or fails.

        Raises OSError, or ValueError for a malformed name.
        """
        # An IP address needs no lookup.
        with suppress(ValueError):
            return [str(ip_address(host))]

        lookup = self._running_lookup(host)
        timeout_s = REFRESH_WAIT_S if host in self._cached_addresses else LOOKUP_TIMEOUT_S
        await asyncio.wait([lookup], timeout=timeout_s)
        if host in self._cached_addresses:
            return self._cached_addresses[host]
        lookup_error = lookup.result() if lookup.done() else None
        raise lookup_error or OSError(f"DNS did not resolve {host} within {LOOKUP_TIMEOUT_S:g} s")

    def _running_lookup(self, host: str) -> asyncio.Task[Exception | None]:
        """Return the task that is resolving `host` into the cache, after starting one if there is none."""
        lookup = self._lookups.get(host)
        if lookup is None or lookup.done():
            lookup = self._lookups[host] = asyncio.create_task(self._look_up(host))
        return lookup

    async def _look_up(self, host: str) -> Exception | None:
        """Resolve and cache `host`. Errors are returned, not raised, because all callers may have stopped waiting."""
        try:
            records = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, ValueError) as error:
            return error
        self._cached_addresses[host] = [str(address[0]) for *_, address in records]
        return None
