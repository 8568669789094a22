"""Queues many clients for one lock, each on its own connection, and checks that they are served in order."""

from __future__ import annotations

import asyncio
import json
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

from benchmarks.rig.peers import answer

__all__ = ["EtcdLock", "HttpLock", "serve_waiters"]

TTL_S: Final = 3_600
"""So long that no lease is renewed. Renewals cost the same for each waiter and second, however long the queue is."""
STEP: Final = 100
"""How many clients arrive, or give up, at a time."""
POLL_INTERVAL_S: Final = 0.02
TIMEOUT_S: Final = 600


class Connection:
    """One client's HTTP connection, which costs the measuring process little."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def request(self, method: str, target: str, document: dict[str, Any] | None = None) -> Any:
        """Return the decoded response, or None for status 409, with which a held lock is refused."""
        body = json.dumps(document) if document else ""
        head = f"{method} {target} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n\r\n"
        self._writer.write((head + body).encode())
        response_head = (await self._reader.readuntil(b"\r\n\r\n")).lower()
        length = response_head.partition(b"content-length:")[2].partition(b"\r")[0]
        content = await self._reader.readexactly(int(length or 0))
        status = int(response_head.split()[1])
        if status == 409:
            return None
        if status >= 300:
            raise RuntimeError(f"{method} {target} returned {status}: {content.decode()}")
        return json.loads(content or "{}")


@asynccontextmanager
async def _connect(url: str) -> AsyncIterator[Connection]:
    address = urlsplit(url)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    try:
        yield Connection(reader, writer)
    finally:
        writer.close()


@dataclass(frozen=True)
class HttpLock:
    """A lock or semaphore of the HTTP API. With `shared_run`, that many readers follow each writer."""

    kind: str = "locks"
    holders: int = 1
    shared_run: int = 0

    async def acquire(self, connection: Connection, number: int) -> str:
        """Return the lease of the granted claim. Like a new Python client, first try without waiting."""
        target = f"/v1/{self.kind}/queue?ttl_s={TTL_S}"
        if self.kind == "semaphores":
            target += f"&holders={self.holders}"
        if number % (self.shared_run + 1):
            target += "&shared=true"
        granted = await connection.request("POST", target)
        granted = granted or await connection.request("POST", f"{target}&wait_s={TIMEOUT_S}")
        return str(granted["lease"])

    async def release(self, connection: Connection, lease: str) -> None:
        await connection.request("DELETE", f"/v1/{self.kind}/queue?lease={lease}")


@dataclass(frozen=True)
class EtcdLock:
    """A lock of etcd's port, through its JSON gateway."""

    kind = "locks"
    holders = 1
    shared_run = 0

    async def acquire(self, connection: Connection, number: int) -> str:
        lease = number + 1
        await connection.request("POST", "/v3/lease/grant", {"ID": lease, "TTL": TTL_S})
        name = b64encode(b"locks/queue").decode()
        granted = await connection.request("POST", "/v3/lock/lock", {"name": name, "lease": lease})
        return b64decode(granted["key"]).decode().rpartition("/")[2]

    async def release(self, connection: Connection, lease: str) -> None:
        key = b64encode(f"locks/queue/{lease}".encode()).decode()
        await connection.request("POST", "/v3/lock/unlock", {"key": key})


async def serve_waiters(lock: HttpLock | EtcdLock, url: str, http_url: str, count: int, *, half_leave: bool) -> None:
    """Queue `count` clients at `url`, and then let each release the lock as soon as it has it.

    `http_url` is the same node's HTTP API, which shows the queue. Exits if a client is served out of turn.
    """
    is_queue_complete = asyncio.Event()
    served: list[int] = []

    async def client(number: int) -> None:
        async with _connect(url) as connection:
            lease = await lock.acquire(connection, number)
            served.append(int(lease, 16))
            if is_queue_complete.is_set():
                await lock.release(connection, lease)
                return

        # The node may close a connection that stays idle while the queue grows.
        await is_queue_complete.wait()
        async with _connect(url) as connection:
            await lock.release(connection, lease)

    async def wait_for_claims() -> None:
        target = f"{http_url}/v1/kv?prefix={lock.kind}/queue/&count&limit=0"
        while (await asyncio.to_thread(answer, target))["count"] != len(clients):
            for task in clients.values():
                if task.done():
                    task.result()
            await asyncio.sleep(POLL_INTERVAL_S)

    clients: dict[int, asyncio.Task[None]] = {}
    # The holders come first, so that no client that gives up has been granted the lock.
    arrivals = [range(lock.holders), *_in_steps(range(lock.holders, count))]
    for numbers in arrivals:
        clients |= {number: asyncio.ensure_future(client(number)) for number in numbers}
        await wait_for_claims()
    for numbers in _in_steps(range(lock.holders, count, 2)) if half_leave else ():
        for number in numbers:
            clients.pop(number).cancel()
        await wait_for_claims()

    queue = await asyncio.to_thread(answer, f"{http_url}/v1/{lock.kind}/queue")
    is_queue_complete.set()
    await asyncio.wait_for(asyncio.gather(*clients.values()), TIMEOUT_S)
    _check_order(lock, [int(claim["lease"], 16) for claim in queue["holders"] + queue["waiting"]], served)


def _in_steps(numbers: range) -> list[range]:
    return [numbers[first : first + STEP] for first in range(0, len(numbers), STEP)]


def _check_order(lock: HttpLock | EtcdLock, queued: list[int], served: list[int]) -> None:
    """Exit if a client was served while more clients ahead of it were waiting than can hold the lock with it."""
    positions = {lease: position for position, lease in enumerate(queued)}
    # Clients that arrive together may be queued in any order, so all readers of two steps can become neighbours.
    concurrent_holders = 2 * STEP if lock.shared_run else lock.holders
    for served_before, lease in enumerate(served):
        if positions[lease] - served_before >= concurrent_holders:
            raise SystemExit(f"waiter {positions[lease]} was served after only {served_before} others")
