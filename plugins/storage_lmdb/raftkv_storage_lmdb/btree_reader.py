"""Reads LMDB's B-tree directly, to list keys without loading large values and to count keys from page headers.

py-lmdb touches every page of a value before it returns it, even as a view, so a list through its cursor reads all
values from the disk. This module walks the tree itself. It knows only the file format of LMDB 0.9 on 64-bit systems,
which is frozen, and never writes. LMDB changes no page of a snapshot while its transaction is open.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, repeat
from operator import itemgetter, le
from typing import Final

from raftkv_core.errors import StorageDamaged

__all__ = ["IS_SUPPORTED", "BTreeReader", "LeafSizes", "TruncatedValue", "keys_out_of_order"]

IS_SUPPORTED: Final = sys.maxsize > 1 << 32

_TABLE: Final = struct.Struct("=6xH32xQ")
"""`MDB_db`: the depth of the tree, and its root page."""
_PAGE: Final = struct.Struct("=Q2xHHH")
"""`MDB_page`: its number, flags, where the offsets of its nodes end, and where the nodes begin."""
_BRANCH, _LEAF, _KINDS = 1, 2, 0b1111
"""Flags of a page."""
_ONE_KEY_END: Final = _PAGE.size + 2
"""End of the node offset array on a page with one key, the minimum for a valid page."""
_PAGES_MAX: Final = 1 << 48
"""Upper bound on page numbers: a branch cannot address more, and their file offsets would overflow."""
_NO_PAGE: Final = (1 << 64) - 1
"""The root of an empty table."""
_NODE: Final = struct.Struct("=IHH")
"""`MDB_node`: the size of the value, flags, and the size of the key. In a branch, the first two are a page number."""
_CHILD: Final = struct.Struct("=I")
"""The page number in a node of a branch, in a file below 16 TiB."""
_PAGE_NUMBER: Final = struct.Struct("=Q")
_OVERFLOW_FLAG: Final = 1
_LEAF_DEPTH: Final = 1
"""Depths count from the leaves up, so the root has the depth of the whole tree."""
_DEPTH_MAX: Final = 32
"""Maximum tree depth, as in LMDB's cursors."""

_Rows = Iterator[tuple[bytes, bytes]]
_SumKeys = Callable[[list[int]], int | None]


class TruncatedValue(bytes):
    """The first bytes of a truncated value; `full_bytes` is the full length."""

    full_bytes: int


class LeafSizes:
    """Reads the key counts in leaf page headers through a separate memory map of the data file.

    A system call per leaf would cost as much as visiting its keys. The map is closed when its last reference is
    dropped.
    """

    def __init__(self, file: int, page_bytes: int) -> None:
        """Map the data file read-only, with one view for each field of a page header. Raises OSError.

        Each view steps a whole page at a time, so it is indexed by page number. See `_PAGE` for the layout.
        """
        self.file_bytes = os.fstat(file).st_size // page_bytes * page_bytes
        view = memoryview(mmap.mmap(file, self.file_bytes, access=mmap.ACCESS_READ))
        self._numbers = view.cast("Q")[:: page_bytes // 8]
        self._ends = view.cast("H")[6 :: page_bytes // 2]
        self._flags = view.cast("H")[5 :: page_bytes // 2]
        self._nodes_at = view.cast("H")[7 :: page_bytes // 2]
        self._page_bytes = page_bytes

    def sum_keys(self, numbers: list[int]) -> int:
        """Return the total key count of the given leaf pages. Raises StorageDamaged if a page header is invalid."""
        # `pick` reads one header field of all pages. It repeats a page, as for one item it would return no tuple.
        pick = itemgetter(*numbers, numbers[0])
        with suppress(IndexError):
            has_right_numbers = [*pick(self._numbers)[:-1]] == numbers
            if has_right_numbers and all(each & _KINDS == _LEAF for each in {*pick(self._flags)}):
                ends = pick(self._ends)[:-1]
                is_in_page = min(ends) >= _ONE_KEY_END and max(ends) < self._page_bytes // 2
                if is_in_page and all(map(le, ends, pick(self._nodes_at))):
                    # Each key has an offset of two bytes after the page's header.
                    return int(sum(ends) - _PAGE.size * len(ends)) // 2
        raise _corruption_error(f"a B-tree leaf near page {numbers[0]} has an invalid header")


class BTreeReader:
    """Walks one table's B-tree directly in the data file, reading only the start of large values.

    `table` is the table's row in LMDB's unnamed database; `read(size, offset)` reads the file.
    """

    def __init__(self, table: bytes, read: Callable[[int, int], bytes], page_bytes: int, head_bytes: int) -> None:
        self._depth, self._root = _TABLE.unpack(table)
        self._read = read
        self._page_bytes = page_bytes
        self._head_bytes = head_bytes

    def rows(self, bound: bytes, reverse: bool) -> _Rows:
        """Yield the table's (key, value) rows from the key `bound` on, or with `reverse` backwards from below it.

        LMDB keeps a large value in separate overflow pages. Only the start of such a value is read.
        """
        try:
            for page, node_offsets in self._leaves(self._root, self._depth, bound, reverse):
                for node_offset in node_offsets:
                    value_bytes, flags, key_bytes = _NODE.unpack_from(page, node_offset)
                    key_offset = node_offset + _NODE.size
                    value_offset = key_offset + key_bytes
                    if flags & _OVERFLOW_FLAG:
                        (overflow_number,) = _PAGE_NUMBER.unpack_from(page, value_offset)
                        overflow_page = self._read_page(
                            overflow_number, _PAGE.size + min(value_bytes, self._head_bytes)
                        )
                        truncated = TruncatedValue(overflow_page[_PAGE.size :])
                        truncated.full_bytes = value_bytes
                        yield page[key_offset:value_offset], truncated
                    else:
                        yield page[key_offset:value_offset], page[value_offset : value_offset + value_bytes]
        except struct.error as error:
            raise _corruption_error(error) from error

    def count(self, start: bytes, end: bytes, sum_keys: _SumKeys) -> Iterator[int]:
        """Yield partial key counts that sum to the number of keys in [start, end).

        `sum_keys` works like `LeafSizes.sum_keys`; if it returns None, each leaf is read from the file.
        """
        try:
            if self._root != _NO_PAGE and start < end:
                yield from self._count(self._root, self._depth, start, end, sum_keys)
        except struct.error as error:
            raise _corruption_error(error) from error

    def _count(
        self, page_number: int, depth: int, start: bytes | None, end: bytes | None, sum_keys: _SumKeys
    ) -> Iterator[int]:
        """Yield numbers that add up to the count of keys in [start, end) in the B-tree below a page.

        A bound is None if it lies outside this subtree. `sum_keys` counts whole leaves at once from their headers,
        or returns None if it cannot.
        """
        page, node_offsets = self._read_node_offsets(page_number, depth)
        first = 0 if start is None else _index_of_first_node(page, node_offsets, start, depth)
        stop = None if end is None else _bisect_nodes(page, node_offsets, end, depth)
        offsets_in_range = node_offsets[first:stop]
        if depth == _LEAF_DEPTH:
            yield len(offsets_in_range)
            return

        if not offsets_in_range:
            raise _corruption_error(f"the B-tree branch at page {page_number} has an invalid header")
        children = _read_child_page_numbers(page, offsets_in_range)

        # Only the first and the last child can be partly outside the range.
        if start is not None:
            first_child = children.pop(0)
            is_only_child = not children
            yield from self._count(first_child, depth - 1, start, end if is_only_child else None, sum_keys)
        if end is not None and children:
            yield from self._count(children.pop(), depth - 1, None, end, sum_keys)
        yield from self._count_whole_subtrees(children, depth - 1, sum_keys)

    def _count_whole_subtrees(self, page_numbers: list[int], depth: int, sum_keys: _SumKeys) -> Iterator[int]:
        """Yield numbers that add up to the count of all keys below the given pages."""
        if depth == _LEAF_DEPTH and page_numbers:
            key_count = sum_keys(page_numbers)
            if key_count is not None:
                yield key_count
                return

        for page_number in page_numbers:
            yield from self._count(page_number, depth, None, None, sum_keys)

    def _leaves(
        self, page_number: int, depth: int, bound: bytes | None, reverse: bool
    ) -> Iterator[tuple[bytes, tuple[int, ...]]]:
        """Yield the B-tree's leaf pages below a page, in scan order, each with the offsets of its entries to visit.

        These are the keys from `bound` on, or with `reverse` those below it, or all keys if `bound` is None.
        """
        page, node_offsets = self._read_node_offsets(page_number, depth)
        if bound is not None and reverse:
            node_offsets = node_offsets[: _bisect_nodes(page, node_offsets, bound, depth)]
        elif bound is not None:
            node_offsets = node_offsets[_index_of_first_node(page, node_offsets, bound, depth) :]

        if reverse:
            node_offsets = node_offsets[::-1]
        if depth == _LEAF_DEPTH:
            yield page, node_offsets
            return

        for node_offset in node_offsets:
            low_bits, high_bits, _key_bytes = _NODE.unpack_from(page, node_offset)
            child_page_number = high_bits << 32 | low_bits
            yield from self._leaves(child_page_number, depth - 1, bound, reverse)
            # Only the first child can contain the bound.
            bound = None

    def _read_node_offsets(self, number: int, depth: int) -> tuple[bytes, tuple[int, ...]]:
        """Read and validate a leaf (depth 1) or branch page; return it with its node offsets.

        The page type is checked, because a leaf mistaken for a branch could cause a cycle.
        """
        page = self._read_page(number, self._page_bytes)
        _number, flags, end, nodes_at = _PAGE.unpack_from(page)
        is_expected = 0 < depth <= _DEPTH_MAX and flags & _KINDS == (_LEAF if depth == _LEAF_DEPTH else _BRANCH)
        if not (is_expected and _ONE_KEY_END <= end <= nodes_at):
            raise _corruption_error(f"page {number} has an invalid header")
        return page, struct.unpack_from(f"={(end - _PAGE.size) // 2}H", page, _PAGE.size)

    def _read_page(self, number: int, size: int) -> bytes:
        page = self._read(size, number * self._page_bytes) if number < _PAGES_MAX else b""
        if len(page) != size or _PAGE.unpack_from(page)[0] != number:
            raise _corruption_error(f"page {number} is truncated or has a wrong page number")
        return page


def _read_child_page_numbers(branch_page: bytes, node_offsets: tuple[int, ...]) -> list[int]:
    return [*chain.from_iterable(map(_CHILD.unpack_from, repeat(branch_page), node_offsets))]


def _index_of_first_node(page: bytes, nodes: tuple[int, ...], start: bytes, depth: int) -> int:
    """Return the index of the first node that may hold `start`. In a branch, that child begins before `start`."""
    index = _bisect_nodes(page, nodes, start, depth)
    return index - 1 if depth > _LEAF_DEPTH else index


def _bisect_nodes(page: bytes, nodes: tuple[int, ...], bound: bytes, depth: int) -> int:
    """Binary-search a page: count the leaf nodes before `bound`, or the branch nodes at or before it.

    Raises StorageDamaged if the keys around the result are out of order, because they may have misled the search.
    """

    def key_of(node: int) -> bytes:
        return page[node + _NODE.size : node + _NODE.size + _NODE.unpack_from(page, node)[2]]

    # The search skips a branch's first node, whose key has no meaning.
    first, bisect = (0, bisect_left) if depth == _LEAF_DEPTH else (1, bisect_right)
    index = bisect(nodes, bound, first, key=key_of)
    nearest_keys = [*map(key_of, nodes[max(first, index - 2) : index + 2])]
    if nearest_keys != sorted(nearest_keys):
        raise keys_out_of_order()
    return index


def keys_out_of_order() -> StorageDamaged:
    return _corruption_error("the keys of a table are out of order")


def _corruption_error(why: object) -> StorageDamaged:
    return StorageDamaged(f"lmdb: reading: the file is damaged: {why}; replace this node")
