"""The real clock, network and threads for consensus engines; a simulation passes its own."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from contextlib import suppress

from raftkv_core.addresses import Address
from raftkv_core.errors import ConfigError
from raftkv_server._util.pause_detector import boottime
from raftkv_server._util.threads import thread_pool
from raftkv_server.node.resolver import Resolver

__all__ = ["SystemClock", "SystemNetwork", "one_thread"]

_STREAM_BYTES = 1 << 20


class SystemClock:
    """The machine's clocks. These are the system's functions themselves, because they are called several times per
    entry."""

    monotonic = staticmethod(time.monotonic)
    boottime = staticmethod(boottime)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class SystemNetwork:
    """TCP, or a UNIX socket for addresses that begin with `unix:`."""

    def __init__(self) -> None:
        self._resolver = Resolver()

    async def listen(
        self, address: str, accept: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
    ) -> asyncio.AbstractServer:
        where = _parse(address)
        if where.port == -1:  # a UNIX socket
            return await asyncio.start_unix_server(accept, where.host.removeprefix("unix:"), limit=_STREAM_BYTES)
        host = None if where.is_wildcard else where.host
        return await asyncio.start_server(accept, host, where.port, limit=_STREAM_BYTES)

    async def connect(self, address: str, timeout_s: float) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to a UNIX socket, or to the first of the host's IP addresses that accepts."""
        where = _parse(address)
        if where.port == -1:  # a UNIX socket
            opening = asyncio.open_unix_connection(where.host.removeprefix("unix:"), limit=_STREAM_BYTES)
            return await asyncio.wait_for(opening, timeout_s)

        *others, last = await self._resolver.resolve(where.host)
        for host in others:
            with suppress(OSError, asyncio.TimeoutError):
                return await asyncio.wait_for(
                    asyncio.open_connection(host, where.port, limit=_STREAM_BYTES), timeout_s
                )

        return await asyncio.wait_for(asyncio.open_connection(last, where.port, limit=_STREAM_BYTES), timeout_s)


def _parse(address: str) -> Address:
    try:
        return Address.parse(address)
    except ValueError as error:
        raise ConfigError(str(error)) from error


def one_thread(name: str) -> Executor:
    """Make an executor with one thread of that name, for jobs that must run in the same thread, one after another."""
    return thread_pool(1, name)
