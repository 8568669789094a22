"""Splits backup streams into encrypted parts, and uploads increments in the background."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from operator import methodcaller
from typing import Any, Final

from raftkv_backup import encryption
from raftkv_backup.async_target import Connection
from raftkv_backup.manifest import Part

__all__ = ["UploadQueue", "write_parts"]

QUEUE_BYTES_MAX: Final = 64 << 20
"""The memory for increments while the target is down. Further changes wait in the store's history."""
_OVERHEAD_BYTES: Final = 1_024


async def write_parts(
    chunks: AsyncIterator[bytes], recipients: Sequence[Any], put: Callable[[int, bytes], Awaitable[None]]
) -> list[Part]:
    """Split `chunks` into parts, compress and encrypt each in a thread, and call `put(number, data)` for each.

    Returns the descriptions of the parts; none if the input is empty.
    """
    parts: list[Part] = []
    pending = bytearray()
    part_bytes = encryption.PART_BYTES

    def pack(plain: bytearray) -> tuple[bytes, Part]:
        data = encryption.encrypt(plain, recipients)
        return data, Part.of(data)

    async def flush() -> None:
        data, part = await asyncio.to_thread(pack, pending[:part_bytes])
        del pending[:part_bytes]
        await put(len(parts), data)
        parts.append(part)

    async for chunk in chunks:
        pending += chunk
        while len(pending) >= part_bytes:
            await flush()

    if pending:
        await flush()
    return parts


class UploadQueue:
    """A bounded queue that uploads objects in order, retrying each until it succeeds."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._waiting: deque[tuple[str, bytes, Callable[[], None] | None]] = deque()
        self._bytes = 0
        self._changed = asyncio.Condition()

    def __len__(self) -> int:
        return len(self._waiting)

    async def put(self, name: str, data: bytes, on_stored: Callable[[], None] | None = None) -> None:
        """Queue an object for upload, waiting while the queue is full. `on_stored` is called after the upload."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._bytes < QUEUE_BYTES_MAX)
            self._waiting.append((name, data, on_stored))
            self._bytes += len(data) + _OVERHEAD_BYTES
            self._changed.notify_all()

    async def run(self) -> None:
        """Upload the queued objects in order until cancelled. Each stays in the queue until it is stored."""
        while True:
            async with self._changed:
                await self._changed.wait_for(lambda: self._waiting)
            name, data, on_stored = self._waiting[0]
            await self._connection.call_until_done("an upload of changes", methodcaller("put", name, data))
            async with self._changed:
                self._waiting.popleft()
                self._bytes -= len(data) + _OVERHEAD_BYTES
                self._changed.notify_all()
            if on_stored:
                on_stored()
