"""Reads the beginnings of large rows from the data file, for lists of keys.

py-lmdb touches every page of a value before it returns it, even as a view, so a list through its cursor reads all
values from the disk. This module walks the tree itself. It knows only the file format of LMDB 0.9 on 64-bit systems,
which is frozen, and never writes. LMDB changes no page of a snapshot while its transaction is open.
"""

from __future__ import annotations

import struct
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Final

from raftkv_core.errors import StorageDamaged

__all__ = ["IS_SUPPORTED", "Head", "Heads"]

IS_SUPPORTED: Final = sys.maxsize > 1 << 32

_TABLE: Final = struct.Struct("=6xH32xQ")
"""`MDB_db`: the depth of the tree, and its root page."""
_PAGE: Final = struct.Struct("=Q4xH2x")
"""`MDB_page`: its number, and where the offsets of its nodes end."""
_NODE: Final = struct.Struct("=IHH")
"""`MDB_node`: the size of the value, flags, and the size of the key. In a branch, the first two are a page number."""
_PAGE_NUMBER: Final = struct.Struct("=Q")
_IN_OWN_PAGES: Final = 1

_Rows = Iterator[tuple[bytes, bytes]]


class Head(bytes):
    """The beginning of a value."""

    whole_bytes: int


class Heads:
    """One table of a snapshot. `table` is its row in LMDB's unnamed table; `read(size, offset)` reads the file."""

    def __init__(self, table: bytes, read: Callable[[int, int], bytes], page_bytes: int, head_bytes: int) -> None:
        self._depth, self._root = _TABLE.unpack(table)
        self._read = read
        self._page_bytes = page_bytes
        self._head_bytes = head_bytes

    def rows(self, bound: bytes, reverse: bool) -> _Rows:
        """Iterate from `bound` on, or backwards from below it, to the end of the table. Values that have pages of
        their own are cut to `head_bytes`."""
        try:
            for page, nodes in self._leaves(self._root, self._depth, bound, reverse):
                for node in nodes:
                    size, flags, key_bytes = _NODE.unpack_from(page, node)
                    key_at = node + _NODE.size
                    at = key_at + key_bytes
                    if flags & _IN_OWN_PAGES:
                        (number,) = _PAGE_NUMBER.unpack_from(page, at)
                        first = self._page(number, _PAGE.size + min(size, self._head_bytes))
                        head = Head(first[_PAGE.size :])
                        head.whole_bytes = size
                        yield page[key_at:at], head
                    else:
                        yield page[key_at:at], page[at : at + size]
        except struct.error as error:
            raise StorageDamaged(f"lmdb: reading: the file is damaged: {error}; replace this node") from error

    def _leaves(
        self, number: int, depth: int, bound: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, tuple[int, ...]]]:
        """Yield the leaves below a page, each with the offsets of its nodes that lie past `bound`, in order."""
        page = self._page(number, self._page_bytes)
        nodes = struct.unpack_from(f"={(_PAGE.unpack_from(page)[1] - _PAGE.size) // 2}H", page, _PAGE.size)
        if bound is not None:

            def key_of(node: int) -> bytes:
                return page[node + _NODE.size : node + _NODE.size + _NODE.unpack_from(page, node)[2]]

            if depth == 1:
                at = bisect_left(nodes, bound, key=key_of)
            else:  # the key of a branch's first node means nothing
                at = bisect_right(nodes, bound, 1, key=key_of) - (not reverse)
            nodes = nodes[:at] if reverse else nodes[at:]
        if reverse:
            nodes = nodes[::-1]
        if depth == 1:
            yield page, nodes
            return
        for node in nodes:
            low, high, _key_bytes = _NODE.unpack_from(page, node)
            yield from self._leaves(high << 32 | low, depth - 1, bound, reverse)
            bound = None

    def _page(self, number: int, size: int) -> bytes:
        page = self._read(size, number * self._page_bytes)
        if len(page) != size or _PAGE.unpack_from(page)[0] != number:
            raise StorageDamaged(f"lmdb: reading: the file is damaged at page {number}; replace this node")
        return page
