"""The log's contents as seen by the event loop: all appended entries, whether or not they are on disk yet.

Use it only on the loop's thread. Its size does not grow with the entries' data: it keeps one small tuple per frame,
one per run of equal terms, and a limited amount of recent entries.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final

from raftkv_core.errors import LogDamaged
from raftkv_core.values import Entry, Position, new
from raftkv_server.wal.format import HEADER_BYTES, decode_content, decode_entries, decode_header
from raftkv_server.wal.pointer_file import REPLACE
from raftkv_server.wal.segments import Segment
from raftkv_server.wal.writer import Written

__all__ = ["Contents", "FrameIndex", "RecentEntries", "Terms"]

_FIRST: Final = itemgetter(0)
"""Sort key: the first index of an extent, or of a run of terms."""


Extent = tuple[int, int, int, int]
"""(first, last, offset, size): the frame at `offset` holds the entries `first` to `last`."""


@dataclass(slots=True)
class IndexedSegment:
    """A segment file of the log, with the index range and file position of each group of entries in it."""

    segment: Segment
    base: Position
    """The position before the segment's first entry."""
    can_start_log: bool = True
    """Whether the log may begin with this segment. False if the entry at `base` was truncated."""
    extents: list[Extent] = field(default_factory=list)


class FrameIndex:
    """Maps a log index to the segment file and frame (a group of entries written together) that hold the entry.

    The frames' index ranges (extents) are in order and without gaps across all segments.
    """

    def __init__(self) -> None:
        self.segments: list[IndexedSegment] = []

    def open_segment(self, segment: Segment, base: Position, *, can_start_log: bool = True) -> None:
        self.segments.append(IndexedSegment(segment, base, can_start_log))

    def add(self, first: int, last: int, offset: int, size: int) -> None:
        """Record that entries `first` to `last` occupy `size` bytes at `offset` in the newest segment file.

        Does nothing if that range is empty because all its entries were truncated.
        """
        if first <= last:
            self.segments[-1].extents.append((first, last, offset, size))

    def cut(self, index: int) -> None:
        """Forget the log entries from `index` on, because the log is being truncated there.

        Each segment file has a list of extents, oldest first. An extent describes one write to that file: its first
        and last entry, and its offset and size. `base` is the entry just before the segment's first one.
        """
        for segment in self.segments:
            if segment.base.index >= index:
                # The entry before this segment is gone, so the log can never be trimmed to start here.
                segment.can_start_log = False
            extents = segment.extents
            while extents:
                first, last, offset, size = extents[-1]
                if last < index:
                    break
                extents.pop()
                if first < index:
                    # The cut falls inside this frame, whose earlier entries stay.
                    extents.append((first, index - 1, offset, size))

    def find(self, index: int) -> tuple[Segment, Extent] | None:
        for segment in reversed(self.segments):
            extents = segment.extents
            if extents and extents[0][0] <= index <= extents[-1][1]:
                place = bisect_right(extents, index, key=_FIRST) - 1
                return segment.segment, extents[place]
        return None

    def behind(self, size: int) -> int:
        """Return the log index up to which segment files can be dropped while at least `size` bytes of them remain.

        Returns 0 if the whole log is smaller.
        """
        for indexed in reversed(self.segments):
            size -= indexed.segment.size
            if size <= 0:
                return indexed.base.index
        return 0

    def trim(self, index: int) -> IndexedSegment | None:
        """Drop whole segments whose entries are all at or below `index`. Returns the new first segment, or None if
        none was dropped."""
        for place in range(len(self.segments) - 1, 0, -1):
            candidate = self.segments[place]
            if candidate.can_start_log and candidate.base.index <= index:
                del self.segments[:place]
                return candidate
        return None


class Terms:
    """The terms of all indexes above a base, stored as runs of equal terms. It does not know where the log ends."""

    def __init__(self, base: Position) -> None:
        self.last = base.term
        self.since = base.index
        """The first index with the term `last`."""
        self._older: list[tuple[int, int]] = []
        """(first index, term) of the earlier runs, both ascending."""

    def append(self, index: int, term: int) -> None:
        if term != self.last:
            self._older.append((self.since, self.last))
            self.since = index
            self.last = term

    def cut(self, index: int) -> None:
        """Forget the terms from `index` on, which must be above the base."""
        while self.since >= index:
            self.since, self.last = self._older.pop()

    def trim(self, base: Position) -> None:
        """Forget all terms below `base`."""
        if base.index >= self.since:
            self._older.clear()
            self.since = base.index
        else:
            self._older[: self._run_containing(base.index) + 1] = [base]

    def older(self, index: int) -> int:
        """Return the term of the entry at `index`, which must precede the newest term's first index (`since`)."""
        return self._older[self._run_containing(index)][1]

    def _run_containing(self, index: int) -> int:
        return bisect_right(self._older, index, key=_FIRST) - 1


class RecentEntries:
    """An in-memory cache of the newest log entries, without gaps and limited in bytes.

    Entries that are not on disk yet are kept whatever their size.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes = 0
        self.bytes_max = bytes_max
        self._entries: dict[int, Entry] = {}
        self.get = self._entries.get
        self._oldest = 0
        """The oldest cached index. Finding the dictionary's first key instead would get slow after many removals."""

    def append(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if not self._entries:
                self._oldest = entry.index
            self._entries[entry.index] = entry
            self.bytes += len(entry.data)

    def cut(self, index: int, last: int) -> None:
        """Forget the entries from `index` to `last`, which must be the newest."""
        for number in range(last, index - 1, -1):
            entry = self._entries.pop(number, None)
            if entry is None:
                break
            self.bytes -= len(entry.data)

    def evict(self, written: int) -> None:
        """Drop the oldest cached entries until the size limit is met.

        Entries above `written`, the last index that is on disk, always stay.
        """
        while self.bytes > self.bytes_max and self._oldest <= written:
            self.bytes -= len(self._entries.pop(self._oldest).data)
            self._oldest += 1

    def clear(self) -> None:
        self._entries.clear()
        self.bytes = 0


class Contents:
    """The log's in-memory index: the terms of all entries, the location of those on disk, and the data of recent
    ones.

    Use it only on the event loop.

    `DurableLog` adds durability. Public methods are those of `raftkv_core.interfaces.log.Log`.
    """

    def __init__(self, frames: FrameIndex, terms: Terms, last_index: int, cache_bytes: int) -> None:
        self.base = frames.segments[0].base
        self.last_index = last_index
        self.synced_index = last_index
        self._frames = frames
        self._terms = terms
        self._recent = RecentEntries(cache_bytes)
        self._decoded: list[Entry] = []
        """All entries of the last frame read, so that reading in small batches decodes each frame once."""
        self._decoded_at: tuple[Segment, int] | None = None
        self._cuts: list[tuple[int, int]] = []
        """(ticket, index) of truncations that the writer had not processed when it last reported. Frames written
        before that ticket are cut when they are added."""

    @property
    def first_index(self) -> int:
        return self.base.index + 1

    @property
    def last(self) -> Position:
        return new(Position, (self.last_index, self._terms.last))

    def term_at(self, index: int) -> int | None:
        if not self.base.index <= index <= self.last_index:
            return None
        return self._terms.last if index >= self._terms.since else self._terms.older(index)

    def _extend(self, entries: Sequence[Entry]) -> None:
        """Append entries in memory.

        Raises ValueError, and changes nothing, unless their indexes are consecutive and their terms never decrease.
        """
        index = self.last_index
        term = self._terms.last
        for entry in entries:
            index += 1
            if entry.index != index or entry.term < term:
                raise ValueError(f"entry {entry.index} of term {entry.term} cannot follow {self.last}")
            term = entry.term

        if term != self._terms.last:
            # The term index stores only where a new term begins, so most batches need not touch it.
            for entry in entries:
                self._terms.append(entry.index, entry.term)

        self._recent.append(entries)
        self.last_index = index

    def _cut(self, index: int) -> None:
        """Forget the entries from `index` on."""
        self._recent.cut(index, self.last_index)
        self._terms.cut(index)
        self._frames.cut(index)
        self.last_index = index - 1
        self.synced_index = min(self.synced_index, index - 1)

    def _trim(self, index: int) -> Segment | None:
        """Forget whole segments at or below `index`. Returns the new first segment, or None if none was dropped."""
        first = self._frames.trim(index)
        if first is None:
            return None
        self._terms.trim(first.base)
        self.base = first.base
        return first.segment

    def _begin(self, base: Position) -> None:
        """Discard all entries, and restart the log after `base`."""
        self.base = base
        self.last_index = self.synced_index = base.index
        self._terms = Terms(base)
        self._frames = FrameIndex()
        self._recent.clear()
        self._cuts.clear()

    def _index_written_frame(self, written: Written) -> None:
        """Index the disk location of a written batch, except for entries truncated meanwhile."""
        last = written.last
        # Only truncations that the writer had not seen yet affect this frame.
        if self._cuts:
            self._cuts = [cut for cut in self._cuts if cut[0] > written.newest_ticket]
            last = min([last, *(index - 1 for _, index in self._cuts)])
        if written.segment_base is not None:
            self._frames.open_segment(
                written.segment, written.segment_base, can_start_log=written.segment_base.index <= last
            )
        self._frames.add(written.first, last, written.offset, written.size)
        self.synced_index = last
        if self._recent.bytes > self._recent.bytes_max:
            self._recent.evict(last)

    def read(self, index: int, bytes_max: int) -> list[Entry]:
        """Return entries from `index` on, up to `bytes_max` bytes but at least one, from the cache or the disk."""
        if index <= self.base.index:
            raise LookupError(f"log entry {index} was compacted; the log begins at {self.first_index}")
        entries: list[Entry] = []
        bytes_left = bytes_max
        while index <= self.last_index:
            cached = self._recent.get(index)
            # A disk read returns this entry and all later ones that were written together with it.
            for entry in self._read_from_disk(index) if cached is None else (cached,):
                bytes_left -= len(entry.data)
                if entries and bytes_left < 0:
                    return entries
                entries.append(entry)
            index = entries[-1].index + 1

        return entries

    def _read_from_disk(self, index: int) -> list[Entry]:
        """Read log entries from disk: the entry at `index`, and those after it in the same frame."""
        found = self._frames.find(index)
        assert found is not None, "an entry stays in memory until it is on disk"
        segment, extent = found
        _, last, offset, _ = extent
        if self._decoded_at != (segment, offset):
            self._decoded = _read_frame(segment, extent)
            self._decoded_at = segment, offset
        start = index - self._decoded[0].index
        return self._decoded[start : start + last - index + 1]


def _read_frame(segment: Segment, extent: Extent) -> list[Entry]:
    """Read a frame's entries. Checksums are verified again, as the file may have been corrupted since startup."""
    first, last, offset, size = extent
    data = segment.file.read(offset, size)
    header = decode_header(segment.seed, data)
    if header is not None:
        payload = data[HEADER_BYTES : HEADER_BYTES + header.payload_bytes]
        with suppress(ValueError):
            if decode_content(segment.seed, header, payload) is not None:
                return decode_entries(header, payload)

    raise LogDamaged(
        f"{segment.path} at offset {offset}: the frame with the entries {first} to {last} is damaged; {REPLACE}"
    )
