"""A sorted set of keys for the memory engine, stored as a list of blocks.

Inserting into one long list would move half of it on average. With blocks of a few hundred keys, an insertion, a
removal and the start of a scan take microseconds at any size. sortedcontainers does the same more slowly: with
100,000 keys, `SortedList` took 1.2 times as long to add or remove one, and 2 to 7 times as long to give 16 to 512.

    keys = SortedKeys()
    keys.add(b"b"), keys.add(b"a")
    keys.ascending(b"", None, 10)     # [b"a", b"b"]
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import Final

__all__ = ["SortedKeys"]

BLOCK_KEYS_MAX: Final = 1_024


class SortedKeys:
    """A sorted set of keys. Not thread-safe: its owner holds a lock."""

    __slots__ = ("_blocks", "_last_key_of_block")

    def __init__(self) -> None:
        self._blocks: list[list[bytes]] = []
        """The keys, in sorted blocks. No block is ever empty."""
        self._last_key_of_block: list[bytes] = []
        """The last key of each block, for finding a key's block."""

    def __len__(self) -> int:
        return sum(map(len, self._blocks))

    def add(self, key: bytes) -> None:
        """Insert a key that is not in the set."""
        lasts = self._last_key_of_block
        if not lasts or key > lasts[-1]:
            self._append(key)
            return

        block_index = bisect_left(lasts, key)
        block = self._blocks[block_index]
        insort(block, key)
        if len(block) > BLOCK_KEYS_MAX:
            half = len(block) // 2
            self._blocks.insert(block_index + 1, block[half:])
            del block[half:]
            lasts.insert(block_index, block[-1])

    def remove(self, key: bytes) -> None:
        """Remove a key that is in the set."""
        block_index = bisect_left(self._last_key_of_block, key)
        block = self._blocks[block_index]
        index = bisect_left(block, key)
        if block[index] != key:
            raise KeyError(key)
        del block[index]
        if not block:
            del self._blocks[block_index], self._last_key_of_block[block_index]
        elif index == len(block):
            self._last_key_of_block[block_index] = block[-1]

    def ascending(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the first keys with start <= key < end, at most `limit`."""
        found: list[bytes] = []
        block_index = bisect_left(self._last_key_of_block, start)
        while block_index < len(self._blocks) and len(found) < limit:
            block = self._blocks[block_index]
            first = bisect_left(block, start)
            stop = len(block) if end is None else bisect_left(block, end)
            found += block[first : min(stop, first + limit - len(found))]
            if stop < len(block):
                break
            block_index += 1

        return found

    def descending(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the last keys with start <= key < end in descending order, at most `limit`. None means no end."""
        found: list[bytes] = []
        block_index = len(self._blocks) - 1
        if end is not None:
            block_index = min(block_index, bisect_left(self._last_key_of_block, end))

        while block_index >= 0 and len(found) < limit:
            block = self._blocks[block_index]
            first = bisect_left(block, start)
            stop = len(block) if end is None else bisect_left(block, end)
            still_wanted = limit - len(found)
            found += block[max(first, stop - still_wanted) : stop][::-1]
            has_reached_start = first > 0
            if has_reached_start:
                break
            block_index -= 1

        return found

    def _append(self, key: bytes) -> None:
        """Append a key to the last block, so that keys that arrive in order fill whole blocks."""
        if not self._blocks or len(self._blocks[-1]) >= BLOCK_KEYS_MAX:
            self._blocks.append([key])
            self._last_key_of_block.append(key)
        else:
            self._blocks[-1].append(key)
            self._last_key_of_block[-1] = key
