"""Shares the node's last acknowledged log index and minimum stale-read revision with workers, through memory.

A linearizable read sees everything that was acknowledged before it began. A member of a cluster has to query the
other members for that index, because another member may lead by now. A sole voter knows the index, and writes it to
memory that its workers map:

    node     acknowledged = IndexPublisher(); acknowledged.publish(index)     # before the client gets its response
    worker   seen = IndexReader(); seen.begin(acknowledged.place, acknowledged.token, socket)
             index = seen.index()                                       # 0: ask the node

The memory outlives the node, with an index that may be out of date. So the worker checks its connection after reading
the index: the connection ends before another node can start with the same data.

The *read floor* is the minimum revision that stale reads must see (`Store.raise_floor`). The floor still applies
after the node process has exited, because clients may know of that revision. It expires soon after the next node
process has started: without a quorum or with a full disk, the new process cannot apply the revision again, and stale
reads are then all that it can serve.

A read of one key need not wait for the floor if the key has not changed. So while keys are watched, the node marks
each change in a hash table of revisions. Keys that share a slot only make each other wait.
"""

from __future__ import annotations

import mmap
import os
import select
import time
from collections.abc import Sequence
from typing import Final
from zlib import crc32

from raftkv_server._util.memory_files import create_memory_file

__all__ = ["IndexPublisher", "IndexReader"]

TOKEN_BYTES: Final = 16
EARLIER_FLOOR_S: Final = 10.0
"""How long a restarted node has to reach the minimum stale-read revision of its previous process."""
SLOTS: Final = 4_096
_INDEX, _FLOOR, _MARKED_AFTER, _MARKED_UNTIL = range(SLOTS, SLOTS + 4)
"""Indexes of the words after the hash slots.

The slots cover every change above the revision in `_MARKED_AFTER`, up to the revision in `_MARKED_UNTIL`.
"""
_WORDS_BYTES: Final = 8 * (SLOTS + 4)
_NOTHING: Final = memoryview(bytes(_WORDS_BYTES)).cast("Q")


class IndexPublisher:
    """Publishes the node's acknowledged log index and minimum stale-read revision to workers in shared memory."""

    def __init__(self) -> None:
        descriptor = create_memory_file(b"raftkv-acknowledged")
        os.ftruncate(descriptor, _WORDS_BYTES + TOKEN_BYTES)
        self._memory = mmap.mmap(descriptor, _WORDS_BYTES + TOKEN_BYTES)
        self._words = memoryview(self._memory)[:_WORDS_BYTES].cast("Q")
        """The shared memory as aligned 64-bit words, so that a reader never sees a partly written number."""
        self._descriptor = descriptor
        self.token = self._memory[_WORDS_BYTES:] = os.urandom(TOKEN_BYTES)
        """Identifies the memory. In another container the process id in `place` may belong to a different process."""

    @property
    def place(self) -> str:
        return f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def publish(self, index: int) -> None:
        """Publish the log index that linearizable reads must see.

        With 0, workers must request a read index instead.
        """
        self._words[_INDEX] = index

    def publish_floor(self, revision: int) -> None:
        self._words[_FLOOR] = revision

    def mark(self, after: int, changes: Sequence[tuple[int, bytes]]) -> None:
        """Record the (revision, key) changes after revision `after` in the shared hash table of modified keys."""
        words = self._words
        if after != words[_MARKED_UNTIL]:
            words[_MARKED_AFTER] = after
        for revision, key in changes:
            words[crc32(key) % SLOTS] = revision
        words[_MARKED_UNTIL] = changes[-1][0]

    def close(self) -> None:
        """Release the shared memory, first clearing the published log index so that workers stop relying on it."""
        self.publish(0)
        self._words.release()
        self._memory.close()
        os.close(self._descriptor)


class IndexReader:
    """Reads the node's acknowledged log index from shared memory in a worker, between `begin` and `end`."""

    def __init__(self) -> None:
        self._index = self._floor = _NOTHING
        self._earlier_floor = 0
        """The minimum stale-read revision published before the node restarted."""
        self._earlier_until = 0.0

    def begin(self, place: str, token: bytes, connection: int) -> None:
        """Map the node's shared memory.

        `connection` is the descriptor of the socket to the node. Raises OSError if the memory is not this node's.
        """
        # The floor of the node's previous process still holds for a while.
        if self._floor[_FLOOR] > self._earlier_floor:
            self._earlier_floor = self._floor[_FLOOR]
            self._earlier_until = time.monotonic() + EARLIER_FLOOR_S
        self._floor = _NOTHING

        descriptor = os.open(place, os.O_RDONLY | os.O_CLOEXEC)
        try:
            memory = mmap.mmap(descriptor, _WORDS_BYTES + TOKEN_BYTES, prot=mmap.PROT_READ)
        except ValueError as error:
            # The file is too short.
            raise OSError(f"shared memory {place} was not created by this node's process: {error}") from error
        finally:
            os.close(descriptor)

        if memory[_WORDS_BYTES:] != token:
            memory.close()
            raise OSError(f"shared memory {place} was not created by this node's process")

        # A duplicate of the descriptor cannot be closed and reused by other code.
        self._connection = os.dup(connection)
        self._poll = select.poll()
        # The event mask is empty, because poll always reports a closed connection.
        self._poll.register(self._connection, 0)
        # The view also keeps the mapping alive.
        self._index = self._floor = memoryview(memory)[:_WORDS_BYTES].cast("Q")

    def index(self) -> int:
        """Return a log index that covers all writes acknowledged so far, or 0 if the node must be queried."""
        index = self._index[_INDEX]
        return index if index and not self._poll.poll(0) else 0

    def floor(self) -> int | None:
        """Return the minimum revision that stale reads must see, even after `end`; None if it is not available."""
        if self._earlier_floor and time.monotonic() > self._earlier_until:
            self._earlier_floor = 0
        return None if self._floor is _NOTHING else max(self._earlier_floor, self._floor[_FLOOR])

    def is_unchanged(self, key: bytes, after: int, until: int) -> bool:
        """Return whether the key is known to have no change above the revision `after`, up to `until`."""
        # The words must be read in the opposite order to that in which `mark` writes them.
        words = self._floor
        return until <= words[_MARKED_UNTIL] and words[crc32(key) % SLOTS] <= after >= words[_MARKED_AFTER]

    def end(self) -> None:
        if self._index is not _NOTHING:
            self._index = _NOTHING
            os.close(self._connection)
