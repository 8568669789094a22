"""The log's segment files: created ahead of time, filled with zeros, and reused after trimming.

The first write to a block also makes the file system update its metadata, and syncing that costs two to three times
as much as syncing a block that was written before. So a new segment is filled with zeros in small steps while the log
is idle, and a trimmed segment is renamed and reused. Its old frames become invalid then, because checksums depend on
the segment's number.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftkv_server.wal.disk import Disk, DiskFile
from raftkv_server.wal.format import FRAME_ALIGN

__all__ = ["Segment", "SegmentFiles", "is_full", "segment_name", "segment_numbers"]

_NAME = re.compile(r"(\d{12})\.segment")
_FILL_BYTES = 256 << 10
"""Bytes zero-filled in one step. A log write may have to wait for that step."""

RETIRED_MAX: Final = 2
"""Number of trimmed segments kept for reuse."""


def segment_name(number: int) -> str:
    return f"{number:012d}.segment"


def segment_numbers(names: Iterable[str]) -> list[int]:
    """Return the segment numbers among these file names, ascending."""
    matches = map(_NAME.fullmatch, names)
    return sorted(int(match[1]) for match in matches if match)


def is_full(error: OSError) -> bool:
    """Return whether an operation failed because the disk is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


@dataclass(eq=False, slots=True)
class Segment:
    """An open segment file."""

    number: int
    path: Path
    file: DiskFile
    size: int
    """Bytes that can be written without growing the file."""
    filled: int
    """All blocks below this offset have been written before."""
    seed: int = 0
    """Initial value of its frames' checksums, while it is part of a log."""


class SegmentFiles:
    """Creates, fills, retires and removes segment files. After the log is open, only the writer's thread may use
    it."""

    def __init__(self, disk: Disk, directory: Path, segment_bytes: int, retired: list[Segment]) -> None:
        self._disk = disk
        self._directory = directory
        self.segment_bytes = segment_bytes
        self.next: Segment | None = None
        """The next segment, empty, created ahead of time."""
        self.prepared = False
        """Whether the next segment has been created and filled, so that no preparation is left."""
        self._is_out_of_space = False
        """There was no space for the next segment. Creation is retried when it is needed, or after one was
        retired."""
        self._retired: list[Segment] = []
        for segment in retired:
            self.retire(segment)

    @property
    def retired_count(self) -> int:
        return len(self._retired)

    @property
    def has_spare(self) -> bool:
        """Whether another segment can begin without more disk space. May be read from any thread, and may be slightly
        out of date."""
        return self.next is not None or bool(self._retired)

    def begin(self, number: int) -> Segment:
        """Return the segment file to write next: the one prepared in advance, or else a new segment `number`."""
        segment = self.next or self.make(number)
        self.next = None
        self.prepared = self._is_out_of_space = False
        return segment

    def prepare(self, last: Segment, offset: int, *, fill: bool) -> bool:
        """Do one short step of preparing the next segment file. Returns whether to call this again.

        The first step creates the file. With `fill`, later steps write zeros, which makes future syncs cheaper: first
        to the current segment `last`, from its write position `offset` on, and then to the next segment.
        """
        if self.next is None and not self._is_out_of_space:
            try:
                self.next = self.make(last.number + 1)
            except OSError as error:
                if not is_full(error):
                    raise
                # A full disk is no failure yet, because the current segment can still be written.
                self._is_out_of_space = True
            return True

        # `self.fill` writes one chunk of zeros, and returns False if the file has no unfilled space left.
        has_written_zeros = fill and self.fill(last, offset)
        if fill and not has_written_zeros and self.next is not None:
            has_written_zeros = self.fill(self.next, 0)

        # Preparation is complete once nothing was left to fill, unless the next file could not be created.
        self.prepared = not has_written_zeros and not self._is_out_of_space
        return has_written_zeros

    def make(self, number: int) -> Segment:
        """Create an empty segment with this number. It is durably in the directory when this returns."""
        path = self._directory / segment_name(number)
        if self._retired:
            old = self._retired.pop()
            self._disk.rename(old.path, path)
            self._disk.sync_directory(self._directory)
            return Segment(number, path, old.file, old.size, old.size)

        # This is read only once, because the event loop may change it meanwhile.
        size = self.segment_bytes
        file = self._disk.open(path, create=True)
        try:
            file.allocate(size)
            file.sync()
            self._disk.sync_directory(self._directory)
        except OSError:
            file.close()
            self._disk.remove(path)
            raise

        return Segment(number, path, file, size, 0)

    def fill(self, segment: Segment, above: int) -> bool:
        """Zero-fill the segment's next chunk, at or after offset `above`.

        Returns False if nothing was left to fill.
        """
        start = max(segment.filled, above)
        if start >= segment.size:
            return False
        zeros = bytes(min(_FILL_BYTES, segment.size - start))
        segment.file.write(start, zeros, sync=True)
        segment.filled = start + len(zeros)
        return True

    def erase(self, segment: Segment, offset: int) -> None:
        """Durably remove the frame at `offset` by overwriting its header."""
        segment.file.write(offset, bytes(FRAME_ALIGN), sync=True)

    def retire(self, segment: Segment) -> None:
        """Keep a segment that was trimmed from the log for reuse, or remove it."""
        self._is_out_of_space = False
        fits = self.segment_bytes <= segment.size <= 2 * self.segment_bytes
        if fits and len(self._retired) < RETIRED_MAX:
            self._retired.append(segment)
        else:
            self.discard(segment)

    def discard_retired(self) -> None:
        """Remove the segments that are kept for reuse, except one if the next segment has no file yet."""
        needed = 1 if self.next is None else 0
        while len(self._retired) > needed:
            self.discard(self._retired.pop())

    def close(self) -> None:
        for segment in (*self._retired, self.next):
            if segment is not None:
                segment.file.close()
        self._retired.clear()

    def discard(self, segment: Segment) -> None:
        """Close and remove a segment."""
        segment.file.close()
        self._disk.remove(segment.path)
