"""Reads the segments after a crash, and distinguishes a torn write from corruption.

A frame is written only after the previous one was synced, and records that. So a crash can spoil only the last frame,
which is cut off. If a bad frame is followed by one whose writer knew that everything before it was synced, the bad
one had been synced too. That is damage, and the log is refused instead of being shortened silently. Frames written
without sync (`[log] sync = false`) guarantee nothing: the log ends at the first invalid one.

Recovery changes only data beyond the log's end. It may be interrupted at any point and started again.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from raftkv_core.errors import DataDirectoryError, LogDamaged
from raftkv_server.wal.disk import Disk, DiskFile
from raftkv_server.wal.format import (
    FORMAT,
    FRAME_ALIGN,
    HEADER_BYTES,
    MAGIC,
    Content,
    Header,
    decode_content,
    decode_header,
    segment_seed,
)
from raftkv_server.wal.memory_index import FrameIndex, Terms
from raftkv_server.wal.pointer_file import REPLACE, Pointer
from raftkv_server.wal.segments import Segment, SegmentFiles, segment_name, segment_numbers
from raftkv_server.wal.writer import WriterState

__all__ = ["Recovered", "recover"]

_WINDOW_BYTES = 1 << 20


class Recovered(NamedTuple):
    """The log as read from disk at startup: its index, terms and write position. Everything in it is durable."""

    frames: FrameIndex
    terms: Terms
    last_index: int
    at: WriterState
    files: SegmentFiles
    cuts: list[str]
    """Log messages that locate the torn frames truncated during recovery."""


def recover(disk: Disk, directory: Path, pointer: Pointer, segment_bytes: int, *, sync: bool) -> Recovered:
    """Read the whole log, truncate any write that a crash left incomplete, and sync the rest.

    Raises LogDamaged, or DataDirectoryError for frames of another release's format.
    """
    opened: list[Segment] = []
    try:
        for number in segment_numbers(disk.names(directory)):
            path = directory / segment_name(number)
            file = disk.open(path)
            seed = segment_seed(pointer.log_id, number)
            opened.append(Segment(number, path, file, file.size(), file.written(), seed))
        return _recover(disk, directory, pointer, segment_bytes, opened, sync=sync)
    except (OSError, DataDirectoryError):
        for segment in opened:
            segment.file.close()
        raise


def _recover(
    disk: Disk, directory: Path, pointer: Pointer, segment_bytes: int, opened: list[Segment], *, sync: bool
) -> Recovered:
    """Read the log up to its last valid frame, and erase what a crash left beyond it.

    `opened` has all segment files in order. Those before number `pointer.first` were trimmed, and are only reused.
    """
    unread = [segment for segment in opened if segment.number >= pointer.first]
    _check_none_missing(directory, pointer.first, unread)

    reader = _LogScanner(unread[0])
    while unread and reader.read(unread[0]):
        del unread[0]

    strays = _find_strays(reader, unread)
    _check_strays(reader, strays)
    _check_sizes(reader, strays, unread)
    trimmed = [segment for segment in opened if segment.number < pointer.first]
    files = SegmentFiles(disk, directory, segment_bytes, trimmed)
    for stray in strays:
        # A leftover frame could otherwise be mistaken for part of the log after the next crash.
        files.erase(stray.segment, stray.offset)

    files.next = _keep_one_spare(disk, directory, files, unread)
    if sync:
        _make_durable(reader, files.next)

    return Recovered(
        frames=reader.index,
        terms=reader.terms,
        last_index=reader.last_index,
        at=WriterState(reader.segments, reader.offset, reader.last.header.sequence, reader.state),
        files=files,
        cuts=[f"{stray.segment.path} at offset {stray.offset}" for stray in strays],
    )


def _check_none_missing(directory: Path, first_number: int, segments: list[Segment]) -> None:
    """Raise LogDamaged unless the segments are numbered consecutively from `first_number`."""
    present = [segment.number for segment in segments]
    for expected in range(first_number, max(present, default=first_number) + 1):
        if expected not in present:
            # No crash leaves a gap: a segment is created only after the previous one is durably in the directory.
            raise LogDamaged(
                f"{directory / segment_name(expected)}, a segment of the log, is missing; put it back, or {REPLACE}"
            )


def _keep_one_spare(disk: Disk, directory: Path, files: SegmentFiles, unused: list[Segment]) -> Segment | None:
    """Remove the segments after the log's end, but keep and return the first one if it has its full size."""
    while len(unused) > 1 or (unused and unused[0].size < files.segment_bytes):
        files.discard(unused.pop())
        # Each removal is synced by itself, so that a crash leaves no gap in the numbers.
        disk.sync_directory(directory)
    return unused[0] if unused else None


class _Frame(NamedTuple):
    header: Header
    content: Content
    offset: int


class _LogScanner:
    """Rebuilds the log's index at startup, by reading frames until their sequence numbers stop being consecutive."""

    def __init__(self, first: Segment) -> None:
        opening = next(_frames(first), None)
        if opening is None or opening.content.base is None or opening.content.state is None:
            raise LogDamaged(
                f"{first.path} at offset 0: the log's first segment is damaged or belongs to another log; {REPLACE}"
            )

        self.index = FrameIndex()
        self.terms = Terms(opening.content.base)
        self.last_index = opening.content.base.index
        self.state = opening.content.state
        self.segments: list[Segment] = []
        self.offset = 0
        """Offset in the last segment where the newest accepted frame ends."""
        self.last = opening
        self._base_index = self.last_index
        self._next_sequence = opening.header.sequence
        """The sequence number that the next frame must have."""

    def read(self, segment: Segment) -> bool:
        """Read the frames of a segment that continue the log. Returns whether there are any."""
        for frame in _frames(segment):
            opens = frame.content.base is not None
            # The first frame of a segment must open it, and no other frame may.
            is_misplaced = opens != (frame.offset == 0)
            if frame.header.sequence != self._next_sequence or is_misplaced:
                break
            self._add_frame(segment, frame)
        return bool(self.segments) and self.segments[-1] is segment

    def _add_frame(self, segment: Segment, frame: _Frame) -> None:
        """Add a frame, a group of log entries written together, to the index of entries and terms.

        A frame may start before the log's end, and then replaces the entries from there on. Raises LogDamaged if it
        leaves a gap, or starts before the log does.
        """
        header, content, offset = frame
        if not self._base_index < header.first_index <= self.last_index + 1:
            raise _frame_order_error(segment, offset, f"begins at entry {header.first_index}")

        self.index.cut(header.first_index)
        self.terms.cut(header.first_index)
        if content.base is not None:
            # Only a segment's first frame has a base. It must be the index and term of the preceding entry.
            if content.base != (header.first_index - 1, self.terms.last):
                raise _frame_order_error(segment, offset, f"continues after entry {content.base.index}")
            self.index.open_segment(segment, content.base)
            self.segments.append(segment)

        self.index.add(header.first_index, header.last_index, offset, header.size)
        for index, term in enumerate(content.terms, header.first_index):
            self.terms.append(index, term)

        self.last_index = header.last_index
        if content.state is not None:
            # The frame records a new Raft term or vote.
            self.state = content.state

        self.offset = offset + header.size
        self.last = frame
        self._next_sequence += 1


def _frame_order_error(segment: Segment, offset: int, what: str) -> LogDamaged:
    return LogDamaged(
        f"{segment.path} at offset {offset}: the frame {what}, which does not fit the frames before it; {REPLACE}"
    )


class _BufferedReader:
    """Reads a file from start to end in large chunks."""

    def __init__(self, file: DiskFile) -> None:
        self._file = file
        self._start = 0
        self._data = b""

    def read(self, offset: int, size: int) -> bytes:
        at = offset - self._start
        if at < 0 or at + size > len(self._data):
            self._data = self._file.read(offset, max(size, _WINDOW_BYTES))
            self._start = offset
            at = 0
        return self._data[at : at + size]


def _frames(segment: Segment) -> Iterator[_Frame]:
    """Yield a segment file's frames (groups of log entries), up to the first one that is missing or torn."""
    reader = _BufferedReader(segment.file)
    offset = 0
    while True:
        header = decode_header(segment.seed, reader.read(offset, HEADER_BYTES))
        if header is None:
            return
        if header.format != FORMAT:
            raise DataDirectoryError(
                f"{segment.path} at offset {offset}: a frame of log format {header.format}, this release reads "
                f"{FORMAT}; start the release that wrote it"
            )

        # The header may claim more bytes than the file has, and that much memory must not be requested.
        payload = reader.read(offset + HEADER_BYTES, min(header.payload_bytes, segment.size))
        try:
            content = decode_content(segment.seed, header, payload)
        except ValueError as error:
            raise LogDamaged(
                f"{segment.path} at offset {offset}: the frame is malformed ({error}); {REPLACE}"
            ) from error

        if content is None:
            # The payload does not match its checksum, as after a crash in the middle of the write.
            return
        yield _Frame(header, content, offset)
        offset += header.size


class _Stray(NamedTuple):
    """A valid frame header beyond the log's end."""

    header: Header
    segment: Segment
    offset: int


def _find_strays(reader: _LogScanner, later_segments: list[Segment]) -> list[_Stray]:
    """Return all valid frame headers beyond the log's end: in the rest of its last segment, and in later ones."""
    strays = []
    regions = [(reader.segments[-1], reader.offset)] + [(segment, 0) for segment in later_segments]
    for segment, start in regions:
        file = _BufferedReader(segment.file)
        # A frame can start only at a multiple of `FRAME_ALIGN`.
        for offset in range(start, segment.size, FRAME_ALIGN):
            data = file.read(offset, HEADER_BYTES)
            if not data.startswith(MAGIC):
                continue
            header = decode_header(segment.seed, data)
            if header is not None:
                strays.append(_Stray(header, segment, offset))
    return strays


def _check_strays(reader: _LogScanner, strays: list[_Stray]) -> None:
    """Raise LogDamaged if a frame beyond the log's end proves that the first invalid frame had been synced.

    That frame is then corrupt, and not merely torn by a crash.
    """
    invalid_sequence = reader.last.header.sequence + 1
    for stray in strays:
        if stray.header.sequence > invalid_sequence and stray.header.prior_synced:
            path, offset = _locate_damage(reader, stray, invalid_sequence)
            raise LogDamaged(
                f"{path} at offset {offset}: the frame that was synced here is damaged "
                f"(a later one is in {stray.segment.path.name} at offset {stray.offset}); {REPLACE}"
            )


def _locate_damage(reader: _LogScanner, stray: _Stray, invalid_sequence: int) -> tuple[Path, int]:
    """Return the file and offset of the corrupt frame with `invalid_sequence`, given a later frame `stray`."""
    last_segment = reader.segments[-1]
    predecessors_segment = stray.segment.number - 1 if stray.offset == 0 else stray.segment.number
    if predecessors_segment > last_segment.number and stray.header.sequence == invalid_sequence + 1:
        # Only one frame is missing: the first one of the next segment.
        return last_segment.path.with_name(segment_name(last_segment.number + 1)), 0
    return last_segment.path, reader.offset


def _check_sizes(reader: _LogScanner, strays: list[_Stray], later_segments: list[Segment]) -> None:
    """Raise LogDamaged if a log file is shorter than it provably was, so that the log's end may have been lost.

    `reader` has read up to the last valid frame. `strays` and `later_segments` are the frames and files beyond it.
    No crash shortens a file, because its size is synced before its first frame is written.
    """
    # A file's size is synced before the next file is created, so a crash can leave only the newest file empty.
    minimum_sizes = [(segment, FRAME_ALIGN) for segment in later_segments[:-1]]

    last_valid_frame = (reader.last.header, reader.segments[-1], reader.last.offset)
    for header, segment, offset in (last_valid_frame, *strays):
        if header.room_after:
            # The frame's writer recorded that the file had space for another frame behind it.
            frame_end = offset + header.size
            minimum_sizes.append((segment, frame_end + HEADER_BYTES))

    for segment, minimum_size in minimum_sizes:
        if segment.size < minimum_size:
            raise LogDamaged(f"{segment.path} at offset {segment.size}: the file was truncated; {REPLACE}")


def _make_durable(reader: _LogScanner, next_segment: Segment | None) -> None:
    """Sync everything that was read, because it may be only in memory: its writer was killed, or its sync failed.

    After a failed sync the operating system may consider the pages clean, so that another sync does nothing. Only the
    last frame can be affected, so it is written again.
    """
    for segment in reader.segments:
        segment.file.sync()
    if next_segment is not None:
        next_segment.file.sync()
    file = reader.segments[-1].file
    file.write(reader.last.offset, file.read(reader.last.offset, reader.last.header.size), sync=True)
