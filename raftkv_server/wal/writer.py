"""Does all disk work of an open log, one step at a time, as jobs of the executor.

Entries passed by the event loop gather here while the writer is busy, so that one sync covers all of them. Entries
that are truncated before they were written are never written. Each call from the event loop gets a sequence number (a
*ticket*), so the writer can report up to which call everything is durable.

The writer chooses its next step itself, so that one sync follows another without waiting for the event loop. When
there is nothing to write, it creates and fills the next segment. After the first failure it stops: nobody knows what
a failed write or sync has left, so it is never retried.
"""

from __future__ import annotations

import errno
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct

from raftkv_core.values import Entry, Position
from raftkv_server._util.error_advice import advice_for
from raftkv_server.wal.disk import SyncExecutor
from raftkv_server.wal.format import Ballot, encode_frame, segment_seed
from raftkv_server.wal.pointer_file import ID_BYTES, PointerFile
from raftkv_server.wal.segments import Segment, SegmentFiles, is_full

__all__ = ["GROUP_BYTES_MAX", "Failed", "Report", "ResetDone", "Writer", "WriterState", "Written"]

GROUP_BYTES_MAX: Final = 1 << 20
"""Size limit of a group commit. A single entry may be larger."""


class Written(Struct, frozen=True):
    """Reports that a batch of entries is on disk as one frame, replacing any entries from index `first` on."""

    reset_count: int
    """Number of resets. Reports from before a reset do not apply to the new log."""
    newest_ticket: int
    """The sequence number (ticket) of the newest write request whose effect is in this group or an earlier one."""
    durable_ticket: int
    """The newest ticket that is completely durable with this group; 0 if the group was split and completes none."""
    first: int
    last: int
    segment: Segment
    offset: int
    size: int
    segment_base: Position | None
    """The position before the segment's first entry, if the group opened the segment."""
    seconds: float


class ResetDone(NamedTuple):
    """Reports that a new log has begun at `base`, in `segment`."""

    reset_count: int
    durable_ticket: int
    base: Position
    segment: Segment


class Failed(NamedTuple):
    """The writer thread's report that a disk operation failed. No report follows it."""

    reason: str
    full: bool
    """The disk was full."""


Report = Written | ResetDone | Failed


@dataclass
class WriterState:
    """The position in the segment files at which the next frame is written."""

    segments: list[Segment]
    """Oldest first. The last one is being written."""
    offset: int
    sequence: int
    """Sequence number of the last frame."""
    state: Ballot
    """The newest term and vote written in a frame."""


class Writer:
    """Writes the log. The event loop calls the public methods except `finish`; all others run in jobs. Reports go to
    the event loop."""

    def __init__(
        self,
        at: WriterState,
        last: Position,
        *,
        files: SegmentFiles,
        pointer: PointerFile,
        executor: SyncExecutor,
        report: Callable[[Report], None],
        sync: bool,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._cursor = at
        self._files = files
        self._pointer = pointer
        self._executor = executor
        self._report = report
        self._sync = sync
        self._random_bytes = random_bytes
        self._stopped = False

        self._lock = threading.RLock()
        """Protects the fields below. Held for microseconds."""
        self.ticket = 0
        """The sequence number of the newest write request. Only the event loop changes it."""
        self.reset_count = 0
        self._next_index = last.index + 1
        """The log index at which the next group commit starts. It replaces any entries from that index on."""
        self._prior_term = last.term
        """Term of the entry before `_next_index`."""
        self._queued_entries: list[Entry] = []
        self._queued_state: Ballot | None = None
        self._has_pending_write = False
        """Whether a group must be written, even one without entries."""
        self._trims_and_resets: deque[Callable[[], None]] = deque()
        """Trims and resets, to be done before the next group."""
        self._scheduled = False

    def hand_over(self, entries: Sequence[Entry] = (), state: Ballot | None = None) -> None:
        """Queue entries and hard state for writing, after everything queued earlier."""
        with self._lock:
            self.ticket += 1
            self._queued_entries.extend(entries)
            self._queued_state = state or self._queued_state
            self._has_pending_write = True
            self._schedule()

    def cut(self, index: int, prior_term: int) -> None:
        """Truncate the entries from `index` on. `prior_term` is the term of the entry before."""
        with self._lock:
            if index > self._next_index:
                del self._queued_entries[index - self._next_index :]
            else:
                self._queued_entries.clear()
                self._next_index = index
                self._prior_term = prior_term
            self.hand_over()

    def trim(self, first: Segment) -> None:
        """Queue the removal of all segments before `first`."""
        self._trims_and_resets.append(partial(self._trim, first))
        self.wake()

    def discard_retired(self) -> None:
        """Queue the removal of the segments that are kept for reuse, including those of the trims queued so far."""
        self._trims_and_resets.append(self._files.discard_retired)
        self.wake()

    def reset(self, base: Position, state: Ballot, history_id: bytes | None) -> None:
        """Begin a new log, and drop all unwritten entries. Later entries go to the new log."""
        with self._lock:
            self.ticket += 1
            self.reset_count += 1
            self._next_index = base.index + 1
            self._prior_term = base.term
            self._queued_entries = []
            self._queued_state = None
            self._has_pending_write = False
            self._trims_and_resets.append(
                partial(self._reset, self.reset_count, self.ticket, base, state, history_id)
            )
            self._schedule()

    def wake(self) -> None:
        """Schedule the writer's next step on the executor, unless one is already scheduled."""
        with self._lock:
            self._schedule()

    def _schedule(self) -> None:
        """Like `wake`, for callers that hold the lock."""
        if not (self._scheduled or self._stopped):
            self._scheduled = True
            self._executor.submit(self._step)

    def stop(self) -> None:
        """Stop the writer after its current step."""
        self._stopped = True

    def finish(self) -> None:
        """Write everything that is left and close the files. This must be the last job."""
        while not self._stopped and (self._trims_and_resets or self._has_pending_write):
            self._step()
        self._stopped = True
        self._files.close()
        for segment in self._cursor.segments:
            segment.file.close()

    def _step(self) -> None:
        """In the log's thread, do one piece of work, and schedule the next step if any work is left.

        In order of urgency: run a queued trim or reset of the log, write queued entries, or prepare the next file.
        """
        if self._stopped:
            return
        has_preparation_left = False
        try:
            # `_write_group` declines, and returns False, while a trim or reset is queued.
            did_other_work = self._write_group()
            if not did_other_work and self._trims_and_resets:
                self._trims_and_resets.popleft()()
                did_other_work = True

            # The next file is prepared only in a step that did nothing else, so that writes are not delayed.
            # `prepare` does a small part of that work, and returns whether more is left.
            has_preparation_left = not self._files.prepared and (
                did_other_work or self._files.prepare(self._cursor.segments[-1], self._cursor.offset, fill=self._sync)
            )
        except OSError as error:
            self._fail(_describe_failure(error), full=is_full(error))
        except Exception as error:  # noqa: BLE001 - nothing may be acknowledged after any error
            self._fail(f"the log cannot be written: {error!r}")

        with self._lock:
            self._scheduled = False
            if has_preparation_left or self._has_pending_write or self._trims_and_resets:
                self._schedule()

    def _fail(self, reason: str, *, full: bool = False) -> None:
        self._stopped = True
        self._executor.call_soon(partial(self._report, Failed(reason, full)))

    def _write_group(self) -> bool:
        """Write the queued log entries to disk as one frame (a group commit), and report that to the event loop.

        Returns False, and does nothing, if no write is queued or if a trim or reset of the log must run first.
        A ticket is the serial number of a write request. The hard state is Raft's term and vote.
        """
        # The event loop keeps changing the queue, so everything that describes this write is taken under the lock.
        with self._lock:
            if self._trims_and_resets or not self._has_pending_write:
                return False
            reset_count = self.reset_count
            newest_ticket = self.ticket
            first_index = self._next_index
            prior_term = self._prior_term
            new_hard_state = self._queued_state
            self._queued_state = None

            # Entries beyond a frame's size limit are moved out of `entries`, and stay queued for the next call.
            entries = self._queued_entries
            self._queued_entries = _split_off_excess(entries) if len(entries) > 1 else []
            has_entries_left = bool(self._queued_entries)
            self._has_pending_write = has_entries_left
            if entries:
                self._next_index += len(entries)
                self._prior_term = entries[-1].term

        cursor = self._cursor
        began = self._executor.time()
        cursor.state = new_hard_state or cursor.state
        segment = cursor.segments[-1]
        free_bytes = segment.size - cursor.offset
        frame = encode_frame(
            segment.seed,
            cursor.sequence + 1,
            first_index,
            entries,
            state=new_hard_state,
            prior_synced=self._sync,
            room_bytes=free_bytes,
        )
        segment_base = None
        if len(frame) > free_bytes:
            # The current file is full. A file's first frame has extra fields, so the entries are encoded again.
            segment = self._open_next_segment(self._pointer.value.log_id)
            segment_base = Position(first_index - 1, prior_term)
            frame = self._encode_first_frame(segment, segment_base, entries)

        # Writing advances the cursor past the frame, so the frame's offset is noted first.
        frame_offset = cursor.offset
        self._write_frame(frame, sync=self._sync)
        report = Written(
            reset_count,
            newest_ticket=newest_ticket,
            # A request is not durable while some of its entries are still queued. 0 confirms no request.
            durable_ticket=0 if has_entries_left else newest_ticket,
            first=first_index,
            last=first_index + len(entries) - 1,
            segment=segment,
            offset=frame_offset,
            size=len(frame),
            segment_base=segment_base,
            seconds=self._executor.time() - began,
        )
        self._executor.call_soon(partial(self._report, report))
        return True

    def _encode_first_frame(self, segment: Segment, base: Position, entries: Sequence[Entry]) -> bytearray:
        """Encode the entries after the log position `base` as the first frame of a segment file.

        The frame also holds `base` and the current term and vote, because earlier files may be deleted.
        """
        return encode_frame(
            segment.seed,
            self._cursor.sequence + 1,
            base.index + 1,
            entries,
            base=base,
            state=self._cursor.state,
            prior_synced=self._sync,
            room_bytes=segment.size,
        )

    def _write_frame(self, frame: bytearray, *, sync: bool) -> None:
        at = self._cursor
        segment = at.segments[-1]
        segment.file.write(at.offset, frame, sync=sync)
        at.offset += len(frame)
        at.sequence += 1
        segment.filled = max(segment.filled, at.offset)
        segment.size = max(segment.size, at.offset)

    def _open_next_segment(self, log_id: bytes) -> Segment:
        """Move the write position to the start of the next segment file, and return that segment."""
        at = self._cursor
        number = at.segments[-1].number + 1
        segment = self._files.begin(number)
        segment.seed = segment_seed(log_id, number)
        at.segments.append(segment)
        at.offset = 0
        return segment

    def _trim(self, first: Segment) -> None:
        """Make `first` the log's first segment in the pointer file, and retire the segments before it."""
        # The pointer may name the segment only once its first frame is on disk, which is not certain without `sync`.
        first.file.sync()
        try:
            self._pointer.update(first=first.number)
        except OSError as error:
            if is_full(error):
                # Keeping the segments does no harm, and the next trim removes them too.
                return
            raise
        self._retire_before(first)

    def _reset(self, reset_count: int, ticket: int, base: Position, state: Ballot, history_id: bytes | None) -> None:
        """Replace the log with an empty one that begins at `base`, in a new segment and under a new log id."""
        at = self._cursor
        log_id = self._random_bytes(ID_BYTES)
        segment = self._open_next_segment(log_id)
        at.state = state
        frame = encode_frame(
            segment.seed, at.sequence + 1, base.index + 1, [], base=base, state=state, room_bytes=segment.size
        )
        self._write_frame(frame, sync=True)
        # The new log replaces the old one here. Before this, its segment was an unused one of the old log.
        self._pointer.update(log_id=log_id, history_id=history_id, first=segment.number)
        self._retire_before(segment)
        self._executor.call_soon(partial(self._report, ResetDone(reset_count, ticket, base, segment)))

    def _retire_before(self, first: Segment) -> None:
        place = self._cursor.segments.index(first)
        retired = self._cursor.segments[:place]
        self._cursor.segments = self._cursor.segments[place:]
        for segment in retired:
            self._files.retire(segment)


def _split_off_excess(entries: list[Entry]) -> list[Entry]:
    """Shorten `entries` in place to about `GROUP_BYTES_MAX`, the size of one group commit; return the rest."""
    size = 0
    for count, entry in enumerate(entries, 1):
        size += len(entry.data)
        if size >= GROUP_BYTES_MAX:
            beyond = entries[count:]
            del entries[count:]
            return beyond
    return []


def _describe_failure(error: OSError) -> str:
    """Say why the log cannot be written, without blaming the disk for a lack of file descriptors."""
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return f"the log cannot be written: {error}; {advice_for(error)}"
    what = "the disk is full" if is_full(error) else "the disk failed"
    return f"the log cannot be written, {what}: {error}"
