"""Members stay reachable by name while DNS fails."""

import asyncio
import socket

import pytest

from raftkv_server.node.resolver import Resolver
from raftkv_testing.simulation.virtual import run_virtual


def test_cached_address_is_used_while_dns_fails_or_is_slow():
    """The first lookup may be slow. Later ones finish in the background, and then replace the address."""
    records = {}

    async def getaddrinfo(host, _port, **_options):
        await asyncio.sleep(4.5)
        if host not in records:
            raise socket.gaierror("temporary failure")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (records[host], 0))]

    async def scenario():
        asyncio.get_running_loop().getaddrinfo = getaddrinfo
        resolver = Resolver()
        with pytest.raises(OSError, match="temporary failure"):
            await resolver.resolve("peer")
        records["peer"] = "127.0.0.1"
        assert await resolver.resolve("peer") == ["127.0.0.1"]
        records.clear()
        assert await resolver.resolve("peer") == ["127.0.0.1"]
        await asyncio.sleep(5)
        records["peer"] = "127.0.0.2"
        assert await resolver.resolve("peer") == ["127.0.0.1"]
        await asyncio.sleep(5)
        assert await resolver.resolve("peer") == ["127.0.0.2"]
        await asyncio.sleep(5)

    run_virtual(scenario())
