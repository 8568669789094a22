"""Sends a snapshot: to a backup, or to another member.

The snapshot is read from a pinned read transaction, which must stay on one thread and should be short: storage cannot
reuse any page meanwhile, so its file grows with every commit. The receiver may be slow, though. So a separate thread
reads a few chunks ahead. If it has to wait for the receiver, and the storage file has grown or `pin_max_s` has
passed, it writes the rest to a spool file at full speed and releases the pin. The receiver is served from the spool
file, also while it is being written. Without disk space for a spool file, the read transaction stays open.

A snapshot has no time limit. It fails if the receiver is slower than `RATE_BYTES_MIN`, or if continuing would take
the space that writes need.
"""

from __future__ import annotations

import asyncio
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Final

from raftkv_core import system
from raftkv_core._util.files import free_bytes, used_bytes
from raftkv_core.errors import Overloaded, StorageError, StorageFull
from raftkv_core.interfaces.consensus import Position
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server._util.store_threads import StoreThread
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource

__all__ = ["SenderLimits", "SnapshotSender"]

AHEAD_CHUNKS: Final = 8
SPOOL_CHUNK_BYTES: Final = 1 << 20
CHECK_INTERVAL_S: Final = 0.1
GROWTH_BYTES_MIN: Final = 1 << 20
GROWTH_SHARE: Final = 64
"""The store's files may grow by 1/GROWTH_SHARE of the snapshot's size before the rest is spooled to a file.

They may always grow by `GROWTH_BYTES_MIN`.
"""
RATE_BYTES_MIN: Final = 16 << 10
RATE_WINDOW_S: Final = 300.0
SENDERS_MAX: Final = 8

_ALLOCATING: Final = threading.Lock()
"""Serializes the allocation of spool files, so that two snapshots never count on the same free space."""


@dataclass(frozen=True)
class SenderLimits:
    """The disk, time and concurrency limits shared by one kind of snapshots (backups, or transfers to members)."""

    spool_directory: Path
    store_directory: Path
    pin_max_s: float
    keep_free_bytes: int = 0
    store_bytes_max: int = 0
    """The store size above which the pages that a snapshot pins could block writes; 0 if the size is unlimited."""
    revision: Callable[[], int] = int
    """Returns the store's current revision, in any thread."""
    senders: set[SnapshotSender] = field(default_factory=set)
    """The senders that are running."""


class _ClosedError(Exception):
    """The receiver has gone."""


class SnapshotSender:
    """Streams a snapshot from a pinned read transaction. Iterate `chunks` once, and always call `close`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, limits: SenderLimits) -> None:
        self._loop = loop
        self._limits = limits
        self._chunks: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._slots = threading.Semaphore(AHEAD_CHUNKS)
        self._closing = threading.Event()
        self._begun: asyncio.Future[None] = loop.create_future()
        self._error: BaseException | None = None
        self._ended = asyncio.Event()
        self._pin: _Pin | None = None
        self._sent_bytes = 0
        self._check_at = 0.0
        self._rate_window = (time.monotonic(), 0)
        """Time and `_sent_bytes` from which the receiver's rate is measured."""
        self.label = Position(0, 0)
        self.length_bytes = 0
        self.spooled = False
        """Whether the rest of the snapshot is written to the spool file."""

    @classmethod
    async def begin(cls, read: Callable[[], ReadTransaction], limits: SenderLimits) -> SnapshotSender:
        """Start a snapshot of the read transaction that `read` opens, and return the sender that streams it.

        Raises StorageError, or Overloaded if too many snapshots are being sent.
        """
        if len(limits.senders) >= SENDERS_MAX:
            raise Overloaded(f"this node is already sending {SENDERS_MAX} snapshots; retry when one has finished")
        sender = cls(asyncio.get_running_loop(), limits)
        limits.senders.add(sender)
        StoreThread(lambda: sender._run(read), "raftkv-stream").start()
        try:
            await sender._begun
        except asyncio.CancelledError:
            # The caller never gets the snapshot, so it cannot close it.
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
        """Stop sending and release the read transaction, whether or not all chunks were read."""
        self._closing.set()
        self._slots.release()
        await self._ended.wait()

    # ---------------------------------------------------------------- in the thread

    def _run(self, read: Callable[[], ReadTransaction]) -> None:
        """Read and send the snapshot, release its read transaction, and then send what is left in the spool file."""
        try:
            with suppress(_ClosedError), tempfile.TemporaryFile(dir=self._limits.spool_directory) as spool:
                with read() as txn:
                    self._read(txn, spool)
                self._pin = None
                while self._sent_bytes < self.length_bytes and self._send_spooled(spool, CHECK_INTERVAL_S):
                    self._check_limits()
        except BaseException as error:  # noqa: BLE001 - the caller on the event loop gets it
            self._error = error

        self._limits.senders.remove(self)
        self._call_on_loop(self._finish)

    def _read(self, txn: ReadTransaction, spool: IO[bytes]) -> None:
        """In a thread, send the snapshot's chunks. If a slow receiver pins storage for long, spool the rest."""
        source = SnapshotSource(txn)
        pin = self._pin = _Pin(self._limits, source)
        self.label = source.label
        self.length_bytes = source.length_bytes
        self._call_on_loop(self._begin)

        for chunk in source.chunks():
            # Wait for the receiver, but switch to the spool file once the open transaction costs too much.
            wait_s = 0.0
            while not self.spooled and not self._take_slot(wait_s):
                self.spooled = pin.is_costly and self._allocate(spool)
                wait_s = CHECK_INTERVAL_S
                self._check_limits()

            if self.spooled:
                spool.write(chunk)
                self._send_spooled(spool, 0.0)
            else:
                self._send(chunk)

            self._check_limits()

    def _allocate(self, spool: IO[bytes]) -> bool:
        """Preallocate the temporary file `spool`, which buffers the rest of the snapshot for a slow receiver.

        Returns False if that would leave too little free disk space.

        Each byte keeps its offset, so the file begins with a hole.
        """
        left = self.length_bytes - self._sent_bytes
        with _ALLOCATING:
            if free_bytes(self._limits.spool_directory) < left + self._limits.keep_free_bytes:
                return False
            system.allocate(spool.fileno(), self._sent_bytes, left)
        spool.seek(self._sent_bytes)
        return True

    def _send_spooled(self, spool: IO[bytes], wait_s: float) -> bool:
        """Send the next chunk from the snapshot's temporary file `spool`, if the receiver is ready within `wait_s`.

        Returns False if the file holds no unsent data.
        """
        size = min(SPOOL_CHUNK_BYTES, spool.tell() - self._sent_bytes)
        if size > 0 and self._take_slot(wait_s):
            spool.flush()
            self._send(system.read_at(spool.fileno(), size, self._sent_bytes))
        return size > 0

    def _check_limits(self) -> None:
        """Abort the snapshot if its receiver is too slow, or if it takes disk space that writes need."""
        now = time.monotonic()
        if now < self._check_at:
            return
        self._check_at = now + CHECK_INTERVAL_S
        self._check_receiver_rate(now)
        self._check_disk_space()

    def _check_receiver_rate(self, now: float) -> None:
        """At the end of each `RATE_WINDOW_S`, raise StorageError if the receiver has read too little in it."""
        window_began_at, sent_before_bytes = self._rate_window
        if now - window_began_at < RATE_WINDOW_S:
            return
        if self._sent_bytes - sent_before_bytes < RATE_BYTES_MIN * RATE_WINDOW_S:
            raise StorageError(
                f"the snapshot receiver read less than {RATE_BYTES_MIN >> 10} KiB a second for {RATE_WINDOW_S:g} "
                "s; use a faster link or destination"
            )
        self._rate_window = now, self._sent_bytes

    def _check_disk_space(self) -> None:
        """Raise StorageFull if the spool file, or the pages that the read transaction pins, crowd out writes."""
        limits = self._limits
        is_spool_full = self.spooled and free_bytes(limits.spool_directory) < limits.keep_free_bytes
        if is_spool_full or (self._pin is not None and self._pin.endangers_writes(is_spooled=self.spooled)):
            raise StorageFull(
                "the snapshot would use disk space that writes need (twice limits.space_low_bytes); give this node "
                f"space for {self.length_bytes - self._sent_bytes} more bytes, or use a faster destination"
            )

    def _take_slot(self, wait_s: float) -> bool:
        """Wait up to `wait_s` until the receiver has capacity for another chunk; return whether it has."""
        is_taken = self._slots.acquire(timeout=wait_s)
        if self._closing.is_set():
            raise _ClosedError
        return is_taken

    def _send(self, chunk: bytes) -> None:
        self._sent_bytes += len(chunk)
        self._call_on_loop(self._chunks.put_nowait, chunk)

    def _call_on_loop(self, callback: Callable[..., None], *arguments: bytes) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *arguments)
        except RuntimeError:
            # The event loop has ended, and the receiver with it.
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


class _Pin:
    """Measures how much a long-lived read transaction makes the store's files grow."""

    def __init__(self, limits: SenderLimits, source: SnapshotSource) -> None:
        self._limits = limits
        self._due_at = time.monotonic() + limits.pin_max_s
        self._revision = limits.revision()
        self._began_bytes = self._store_bytes = used_bytes(limits.store_directory)
        self._growth_bytes_max = max(GROWTH_BYTES_MIN, source.length_bytes // GROWTH_SHARE)

    @property
    def is_costly(self) -> bool:
        """Whether to buffer the rest of the snapshot in a file instead of keeping its read transaction open.

        True once the store's files had grown too much at the last measurement, or the transaction is too old.
        """
        has_grown = self._store_bytes - self._began_bytes > self._growth_bytes_max
        return has_grown or self._is_near_limit or time.monotonic() >= self._due_at

    @property
    def _is_near_limit(self) -> bool:
        return 0 < self._limits.store_bytes_max < self._store_bytes

    def endangers_writes(self, *, is_spooled: bool) -> bool:
        """Return whether space is low and the open transaction is consuming it.

        Low space alone is not enough, so that a full store can still be copied while little is written. Writes first
        use the file's free pages, which cannot be measured; so any write counts once the transaction is overdue.
        """
        limits = self._limits
        self._store_bytes = used_bytes(limits.store_directory)
        is_space_low = self._is_near_limit or free_bytes(limits.store_directory) < limits.keep_free_bytes
        if not is_space_low:
            return False

        is_overdue = not is_spooled and time.monotonic() >= self._due_at and limits.revision() != self._revision
        return is_overdue or self._store_bytes - self._began_bytes > GROWTH_BYTES_MIN
