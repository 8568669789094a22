"""Remembers ranges without keys, so that scans need not step over the same deleted keys again.

A deleted key stays in the write buffer, and its row in storage, until the deletion is committed. Without this, a
client that deletes 100,000 keys and then reads the first key 1,024 times in one command would make every node step
over 100,000 rows 1,024 times.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

__all__ = ["EmptyRangeCache"]


class EmptyRangeCache:
    """Caches key ranges [start, end) that are known to be empty (gaps), disjoint and sorted. It may be incomplete."""

    __slots__ = ("ends", "starts")

    def __init__(self) -> None:
        self.starts: list[bytes] = []
        self.ends: list[bytes] = []

    def past(self, key: bytes) -> bytes:
        """Return the first key at or after `key` that is not in a range known to be empty."""
        index = bisect_right(self.starts, key) - 1
        return self.ends[index] if index >= 0 and key < self.ends[index] else key

    def next_start(self, key: bytes) -> bytes | None:
        """Return the start of the next known empty range after `key`."""
        index = bisect_right(self.starts, key)
        return self.starts[index] if index < len(self.starts) else None

    def add(self, start: bytes, end: bytes) -> None:
        """Record that [start, end) contains no keys; `start` must be below `end`. Adjacent ranges are merged."""
        first = bisect_left(self.ends, start)
        last = bisect_right(self.starts, end)
        if first < last:
            start = min(start, self.starts[first])
            end = max(end, self.ends[last - 1])
        self.starts[first:last] = [start]
        self.ends[first:last] = [end]

    def fill(self, key: bytes) -> None:
        """Split the known empty range around `key`, because that key may exist now."""
        index = bisect_right(self.starts, key) - 1
        if index < 0 or key >= self.ends[index]:
            return
        sides = ((self.starts[index], key), (key + b"\x00", self.ends[index]))
        left = [(start, end) for start, end in sides if start < end]
        self.starts[index : index + 1] = [start for start, _end in left]
        self.ends[index : index + 1] = [end for _start, end in left]

    def clear(self) -> None:
        self.starts.clear()
        self.ends.clear()
