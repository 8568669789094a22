"""Receives a snapshot stream from the node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from raftkv_core.errors import RequestError
from raftkv_core.interfaces.consensus import Position
from raftkv_server.ipc.messages import Cancel, Chunk, Credit

__all__ = ["IncomingSnapshot"]


class IncomingSnapshot:
    """A snapshot that is being received. Iterate `chunks` once, and always call `close`."""

    def __init__(
        self, stream_id: int, send: Callable[[Credit | Cancel], None], forget: Callable[[int], object]
    ) -> None:
        """Prepare to receive the snapshot transfer `stream_id`.

        `send` sends flow-control and cancellation messages to the node. `forget(stream_id)` ends the delivery of
        chunks.
        """
        self._id = stream_id
        self._send = send
        self._forget = forget
        self._queue: asyncio.Queue[Chunk | RequestError] = asyncio.Queue()
        self._ended = False
        self.label = Position(0, 0)
        self.length_bytes = 0

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield `length_bytes` bytes in all. Raises Unavailable if the node ends the snapshot early."""
        while not self._ended:
            item = await self._queue.get()
            if isinstance(item, RequestError):
                self._ended = True
                raise item
            self._ended = not item.more
            if item.data:
                self._send(Credit(self._id, len(item.data)))
                yield item.data

    async def close(self) -> None:
        """Stop receiving the snapshot, and cancel the transfer on the node if it is incomplete."""
        self._forget(self._id)
        if not self._ended:
            self._ended = True
            self._send(Cancel(self._id))

    def put(self, item: Chunk | RequestError) -> None:
        """Deliver a chunk or an error from the node."""
        self._queue.put_nowait(item)
