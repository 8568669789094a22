"""The durable log. `raftkv_core.interfaces.log.Log` describes how consensus engines use it; this module implements
that, and the functions that only the node uses.

```python
log = DurableLog(directory, executor=ThreadExecutor(loop), on_failed=machine.fatal)
```

These calls wait for the disk: `set_history`, `release_reserve`, `restore_reserve`, `close`, and `read` of entries
that are no longer in memory.

If writing or syncing fails or hangs, or a read meets damage, `on_failed(reason)` is called once, and nothing is
acknowledged after that. The process must then end, because the log on disk has to be read again.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from raftkv_core.errors import DataDirectoryError, LogDamaged
from raftkv_core.values import Entry, Position
from raftkv_server.wal.disk import Disk, RealDisk, SyncExecutor, Timer
from raftkv_server.wal.format import VOTE_BYTES_MAX, Ballot
from raftkv_server.wal.memory_index import Contents
from raftkv_server.wal.opening import open_directory
from raftkv_server.wal.reserve import Reserve
from raftkv_server.wal.writer import Failed, Report, Writer, Written

__all__ = ["CACHE_BYTES", "SEGMENT_BYTES", "STALL_S", "DurableLog"]

SEGMENT_BYTES: Final = 64 << 20
CACHE_BYTES: Final = 16 << 20
STALL_S: Final = 30.0
STALL_RECHECK_S: Final = 1.0
"""Grace period at the end of `stall_s`, at most half of it.

It starts only while this process runs, because a suspended process may not have seen the write complete yet.
"""


class DurableLog(Contents):
    """A node's log. Implements `raftkv_core.interfaces.log.Log`, which documents the methods that engines use."""

    def __init__(
        self,
        directory: Path,
        *,
        executor: SyncExecutor,
        on_failed: Callable[[str], None],
        on_synced: Callable[[int], None] = lambda _: None,
        disk: Disk | None = None,
        sync: bool = True,
        segment_bytes: int = SEGMENT_BYTES,
        cache_bytes: int = CACHE_BYTES,
        reserve_bytes: int = 0,
        stall_s: float = STALL_S,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        """Open the log in `directory`, or create it. Blocks while it reads the whole log.

        With `sync=False` writes are not synced: a killed process loses nothing, but a power loss may lose any number
        of the newest entries. `cache_bytes` of entries are kept in memory, and `reserve_bytes` of disk space are held
        back (see `release_reserve`). A group commit that takes longer than `stall_s` counts as a failure.

        Raises LogDamaged if synced data cannot be read back, DirectoryFull if there is no space for the first writes,
        and DataDirectoryError if the directory cannot be used or has the format of another release.
        """
        disk = RealDisk() if disk is None else disk
        self._reserve = Reserve(disk, directory, reserve_bytes)
        self.created, pointer, recovered = open_directory(
            disk, directory, self._reserve, segment_bytes, random_bytes, sync=sync
        )

        self.on_synced = on_synced
        self.on_sync_time: Callable[[float], None] = lambda _seconds: None
        """Called with the duration of each synced write."""
        self.history_id = pointer.value.history_id
        """16 bytes, or b"" until `set_history` or `reset` has set one."""
        self.cuts = recovered.cuts
        """Log messages that locate the torn writes truncated during recovery."""
        self._on_failed = on_failed
        self._executor = executor
        self._pointer = pointer
        super().__init__(recovered.frames, recovered.terms, recovered.last_index, cache_bytes)
        self.term, self.vote = recovered.at.state
        self._files = recovered.files

        self._writer = Writer(
            recovered.at,
            self.last,
            files=recovered.files,
            pointer=pointer,
            executor=executor,
            report=self._on_report,
            sync=sync,
            random_bytes=random_bytes,
        )

        self._recheck_s = min(STALL_RECHECK_S, stall_s / 2)
        self._suspect_s = stall_s - self._recheck_s
        self._durable_ticket = 0
        """The sequence number (ticket) of the newest durable write request."""
        self._progress_at = 0.0
        """When the disk last made progress, or when the pending write was submitted."""
        self._is_stall_rechecked = False
        self._stall_timer: Timer | None = None
        self._waiters: deque[tuple[int, Callable[[], None], asyncio.Future[None] | None]] = deque()
        """(ticket, callback for when it is durable, future that fails if that will never happen)."""
        self._pending_resets = 0
        self.failure: str | None = None
        """The reason passed to `on_failed`."""
        self.full = False
        """Whether the log failed because the disk is full."""
        self._closed = False
        self._end_reason: str | None = None
        """Why nothing more will be flushed."""

        self._groups = 0
        self._grouped_entries = 0
        self._sync_s_last = 0.0
        self._sync_s_max = 0.0
        self._sync_s_total = 0.0
        self._writer.wake()

    def _read_from_disk(self, index: int) -> list[Entry]:
        try:
            return super()._read_from_disk(index)
        except LogDamaged as error:
            # Whatever the consensus engine does with the error, this node must no longer vote or lead.
            self._fail(str(error))
            raise

    # Writing.

    def append(self, entries: Sequence[Entry]) -> None:
        self._extend(entries)
        if entries:
            self._start_stall_timer()
            self._writer.hand_over(entries)

    def set_state(self, term: int, vote: str | None) -> None:
        if term < self.term:
            raise ValueError(f"the term cannot decrease from {self.term} to {term}")
        if vote is not None and len(vote.encode()) > VOTE_BYTES_MAX:
            raise ValueError(f"a node id must have at most {VOTE_BYTES_MAX} bytes")
        self.term = term
        self.vote = vote
        self._start_stall_timer()
        self._writer.hand_over(state=Ballot(term, vote))

    def truncate(self, index: int) -> None:
        """Remove the entries from `index` on: from memory at once, and from the disk with the next write."""
        if index <= self.base.index:
            raise ValueError(
                f"log entry {index} was compacted and cannot be truncated; the log starts after {self.base}"
            )
        if index > self.last_index:
            return
        self._cut(index)
        self._start_stall_timer()
        self._writer.cut(index, self._terms.last)
        self._cuts.append((self._writer.ticket, index))

    def index_behind(self, size_bytes: int) -> int:
        """Return an index after which the log holds at least `size_bytes`, but less than one segment more; 0 if it
        holds less."""
        return self._frames.behind(size_bytes)

    def trim(self, index: int) -> None:
        """Drop whole segments whose entries are all at or below `index`."""
        first = self._trim(index)
        if first is not None:
            self._writer.trim(first)

    def discard_retired(self) -> None:
        """Give the space of trimmed segments back to the file system. The log keeps a file for its next segment."""
        self._writer.discard_retired()

    def reset(self, base: Position, history_id: bytes | None = None) -> None:
        """Discard all entries, and begin a new log after the position `base`.

        If `history_id` is given, it replaces the cluster-wide id of the log (the epoch). A crash before the reset is
        durable leaves the old entries and the old id.
        """
        self._begin(base)
        if history_id is not None:
            self.history_id = history_id
        self._pending_resets += 1
        self._start_stall_timer()
        self._writer.reset(base, Ballot(self.term, self.vote), history_id)

    def set_history(self, history_id: bytes) -> None:
        """Durably record `history_id`, the cluster-wide id of this Raft log (the epoch). Blocks for about 1 ms.

        Raises DataDirectoryError if it cannot be written, after calling `on_failed`.
        """
        if history_id == self.history_id:
            return
        if self.failure is not None:
            raise DataDirectoryError(self.failure)
        if self._pending_resets:
            raise RuntimeError("cannot set the epoch id during a log reset: pass it to `reset`, or flush first")

        try:
            # Sync the entries first, or a crash could keep the id but lose the entry that introduced it.
            for indexed in self._frames.segments:
                indexed.segment.file.sync()
            self._pointer.update(history_id=history_id)
        except OSError as error:
            reason = f"the log's epoch id cannot be written: {error}"
            self._fail(reason)
            raise DataDirectoryError(f"{reason}; check the disk") from error

        self.history_id = history_id

    # Durability.

    def barrier(self, callback: Callable[[], None]) -> None:
        if self._durable_ticket == self._writer.ticket:
            callback()
        elif self._end_reason is None:
            self._waiters.append((self._writer.ticket, callback, None))

    async def wait_flushed(self) -> None:
        """Wait until all writes so far are durable. Raises DataDirectoryError if the log fails or closes."""
        if self._durable_ticket == self._writer.ticket:
            return
        if self._end_reason is not None:
            raise DataDirectoryError(self._end_reason)

        future = asyncio.get_running_loop().create_future()

        def flushed() -> None:
            if not future.done():
                future.set_result(None)

        self._waiters.append((self._writer.ticket, flushed, future))
        await future

    @property
    def waiting_s(self) -> float:
        return 0.0 if self._durable_ticket == self._writer.ticket else self._executor.time() - self._progress_at

    # Disk space, metrics and closing.

    def resize(self, segment_bytes: int, reserve_bytes: int) -> None:
        """Set the size of future segment files, and raise the amount of space held back for a full disk.

        The additional space is allocated by the next `restore_reserve`.
        """
        self._files.segment_bytes = segment_bytes
        self._reserve.size = max(self._reserve.size, reserve_bytes)

    def release_reserve(self) -> None:
        """Free the reserved disk space, so that replay and trimming can finish. Blocks while the file is removed."""
        self._reserve.release()

    @property
    def wanted_bytes(self) -> int:
        """The free space that the log needs to continue. 0 while it has a spare segment, because the log is trimmed
        before that one is full."""
        return 0 if self._files.has_spare else self._files.segment_bytes

    @property
    def reserve_missing_bytes(self) -> int:
        """Bytes missing from the space held back for a full disk, which `restore_reserve` would allocate."""
        return self._reserve.missing_bytes

    def restore_reserve(self) -> bool:
        """Reallocate the disk space that `release_reserve` freed. Blocks. Returns whether enough space was free."""
        return self._reserve.hold()

    def figures(self) -> dict[str, int | float]:
        segments = self._frames.segments
        return {
            "first_index": self.first_index,
            "last_index": self.last_index,
            "synced_index": self.synced_index,
            "segments": len(segments),
            "segments_retired": self._files.retired_count,
            "segments_prepared": int(self._files.prepared),
            "segment_bytes": sum(indexed.segment.size for indexed in segments),
            "reserve_bytes": self._reserve.held_bytes,
            "cache_bytes": self._recent.bytes,
            "groups": self._groups,
            "group_entries": self._grouped_entries,
            "sync_s_last": self._sync_s_last,
            "sync_s_max": self._sync_s_max,
            "sync_s_total": self._sync_s_total,
            "waiting_s": self.waiting_s,
        }

    def close(self, timeout_s: float = 10.0) -> None:
        if self._closed:
            return
        self._closed = True
        self._end("the log was closed")
        self._executor.submit(self._writer.finish)
        self._executor.close(timeout_s)

    # Internals.

    def _start_stall_timer(self) -> None:
        """Start the timer that detects a hung disk write. Call this before passing work to the writer thread."""
        if self._durable_ticket == self._writer.ticket:
            self._progress_at = self._executor.time()
        if self._stall_timer is None and self._end_reason is None:
            self._stall_timer = self._executor.call_later(self._suspect_s, self._check_stall)

    def _on_report(self, report: Report) -> None:
        """Handle the writer thread's report of a completed write, a failure or a completed reset, on the event loop.

        Each request to the writer has a rising number, its ticket. A report says up to which ticket all is durable.
        After the log has failed or closed, all reports are ignored, even successes.
        """
        if self._end_reason is not None:
            return
        if isinstance(report, Written):
            # One frame, a group of entries, is on disk. These statistics are shown in the node's status.
            self._groups += 1
            self._grouped_entries += report.last - report.first + 1
            self._sync_s_last = report.seconds
            self._sync_s_max = max(self._sync_s_max, report.seconds)
            self._sync_s_total += report.seconds
            self.on_sync_time(report.seconds)
            # A reset replaces the log with an empty one. A frame written before the newest reset is obsolete.
            if report.reset_count == self._writer.reset_count:
                self._index_written_frame(report)
        elif isinstance(report, Failed):
            self.full = report.full
            self._fail(report.reason)
            return
        else:
            # A reset has completed. Its new segment is used, unless another reset was requested since.
            self._pending_resets -= 1
            if report.reset_count == self._writer.reset_count:
                self._frames.open_segment(report.segment, report.base)

        # The disk has made progress, so the watchdog for hung writes starts over for any requests still pending.
        self._is_stall_rechecked = False
        self._durable_ticket = max(self._durable_ticket, report.durable_ticket)
        if self._durable_ticket < self._writer.ticket:
            self._progress_at = self._executor.time()

        self.on_synced(self.synced_index)
        # Each waiter is (ticket, callback, future). Call back those whose ticket is now durable.
        while self._waiters and self._waiters[0][0] <= self._durable_ticket:
            self._waiters.popleft()[1]()

    def _check_stall(self) -> None:
        """Fail the log if a disk write has been pending for too long."""
        self._stall_timer = None
        if self._durable_ticket == self._writer.ticket:
            return

        left_s = round(self._suspect_s - self.waiting_s, 3)
        if left_s > 0:
            self._stall_timer = self._executor.call_later(left_s, self._check_stall)
        elif not self._is_stall_rechecked:
            self._is_stall_rechecked = True
            self._stall_timer = self._executor.call_later(self._recheck_s, self._check_stall)
        else:
            self._fail(f"log write blocked on disk I/O for {self.waiting_s:.1f} s")

    def _fail(self, reason: str) -> None:
        if self.failure is None:
            self.failure = reason
            self._writer.stop()
            self._end(reason)
            self._on_failed(reason)

    def _end(self, reason: str) -> None:
        """Fail all pending flush waiters, because nothing more will be flushed."""
        self._end_reason = self._end_reason or reason
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None
        waiters = self._waiters
        self._waiters = deque()
        for _, _, future in waiters:
            if future is not None and not future.done():
                future.set_exception(DataDirectoryError(reason))
