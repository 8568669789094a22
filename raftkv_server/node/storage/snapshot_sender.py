"""Sends a snapshot: to a backup, to a new member, or into a snapshot file.

The snapshot is read from a pinned read transaction, which must stay on one thread and must be short. The receiver may
be slow, though. So a separate thread reads a few chunks ahead. If the receiver has not finished after `pin_max_s`,
the thread writes the rest to a spool file at full speed and releases the pin, and the receiver is served from the
file.

If there is no room for the file, the snapshot fails, even one to a member: below the space threshold all members
refuse growth, and the spool file could take the room needed by writes that were already admitted.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final

from raftkv_core._util.files import free_bytes
from raftkv_core.errors import StorageError, StorageFull
from raftkv_core.interfaces.consensus import Position
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource

__all__ = ["SnapshotSender"]

AHEAD_CHUNKS: Final = 8
SPOOL_CHUNK_BYTES: Final = 256 << 10


class SnapshotSender:
    """A `Snapshot`. Iterate `chunks` once, and always call `close`."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, spool_directory: Path, pin_max_s: float, keep_free_bytes: int
    ) -> None:
        self._loop = loop
        self._spool_directory = spool_directory
        self._pin_max_s = pin_max_s
        self._keep_free_bytes = keep_free_bytes
        self._chunks: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._slots = threading.Semaphore(AHEAD_CHUNKS)
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None
        self._begun: asyncio.Future[None] = loop.create_future()
        self._error: BaseException | None = None
        self._ended = asyncio.Event()
        self.label = Position(0, 0)
        self.length_bytes = 0
        self.spooled = False
        """The receiver took longer than `pin_max_s`, so the rest went to the spool file."""

    @classmethod
    async def begin(
        cls, read: Callable[[], ReadTransaction], spool_directory: Path, pin_max_s: float, keep_free_bytes: int = 0
    ) -> SnapshotSender:
        """Pin the transaction that `read` opens. If spooling would leave less than `keep_free_bytes` free, the
        snapshot fails instead. Raises StorageError."""
        loop = asyncio.get_running_loop()
        sender = cls(loop, spool_directory, pin_max_s, keep_free_bytes)
        sender._thread = threading.Thread(target=sender._run, args=(read,), name="raftkv-stream", daemon=True)
        sender._thread.start()
        try:
            await sender._begun
        except asyncio.CancelledError:  # the caller never gets the snapshot, so it cannot close it
            sender._closing.set()
            sender._slots.release()
            raise
        return sender

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield `length_bytes` bytes in all. Raises StorageError if the snapshot cannot be read to its end."""
        while (chunk := await self._chunks.get()) is not None:
            self._slots.release()
            yield chunk
        if self._error is not None:
            raise StorageError(f"the snapshot could not be read completely: {self._error}") from self._error

    async def close(self) -> None:
        """End the snapshot and release the pin, whether or not all was read."""
        self._closing.set()
        self._slots.release()
        await self._ended.wait()

    # ---------------------------------------------------------------- in the thread

    def _run(self, read: Callable[[], ReadTransaction]) -> None:
        try:
            self._pump(read)
        except BaseException as error:  # noqa: BLE001 - the caller on the event loop gets it
            self._error = error
        self._call_on_loop(self._finish)

    def _pump(self, read: Callable[[], ReadTransaction]) -> None:
        with tempfile.TemporaryFile(dir=self._spool_directory) as spool:
            with read() as txn:
                unpin_at = time.monotonic() + self._pin_max_s
                source = SnapshotSource(txn)
                self.label, self.length_bytes = source.label, source.length_bytes
                self._call_on_loop(self._begin)
                left = self.length_bytes
                for chunk in source.chunks():
                    if not self.spooled and self._wait_for_slot(unpin_at - time.monotonic()):
                        self._put(chunk)
                    elif self._closing.is_set():
                        return
                    else:
                        if not self.spooled:
                            self._take_room(spool.fileno(), left)
                        self.spooled = True
                        spool.write(chunk)
                    left -= len(chunk)
            spool.seek(0)
            while chunk := spool.read(SPOOL_CHUNK_BYTES):
                if not self._wait_for_slot(None):
                    return
                self._put(chunk)

    def _take_room(self, spool: int, left: int) -> None:
        """Allocate the rest of the snapshot at once, so that no other snapshot counts on the same space. Raises
        StorageFull if too little would be left."""
        if free_bytes(self._spool_directory) < left + self._keep_free_bytes:
            raise StorageFull(
                f"the receiver was too slow, and there is no room to spool the remaining {left} bytes; use a faster "
                "destination, free some space, or raise limits.pin_max_s"
            )
        os.posix_fallocate(spool, 0, left)

    def _wait_for_slot(self, timeout_s: float | None) -> bool:
        """Return False if the snapshot is closed or no slot becomes free in time."""
        got = self._slots.acquire(timeout=None if timeout_s is None else max(0.0, timeout_s))
        return got and not self._closing.is_set()

    def _put(self, chunk: bytes) -> None:
        self._call_on_loop(self._chunks.put_nowait, chunk)

    def _call_on_loop(self, callback: Callable[..., None], *arguments: bytes) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:  # the event loop has ended, and the receiver with it
            self._closing.set()

    # ---------------------------------------------------------------- on the loop

    def _begin(self) -> None:
        if not self._begun.done():
            self._begun.set_result(None)

    def _finish(self) -> None:
        if not self._begun.done():
            self._begun.set_exception(StorageError(f"the store cannot be read: {self._error}"))
        self._chunks.put_nowait(None)
        self._ended.set()
