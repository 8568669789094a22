"""A reader for bbolt files, the format of etcd's database and snapshots.

The file is a tree of pages. Each begins with its number, kind, count of elements, and count of overflow pages. A
snapshot ends with the SHA-256 of the rest; a member's own file has no checksums, so every offset is checked.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from struct import Struct
from typing import BinaryIO, Final, NamedTuple

from raftkv_core.errors import StreamInvalid

__all__ = ["Bolt", "Row", "find_database", "is_bolt"]

_PAGE: Final = Struct("<QHHI")
_META: Final = Struct("<IIIIQQQQQQ")
"""The layout of `_Meta`."""
_BRANCH: Final = Struct("<IIQ")
_LEAF: Final = Struct("<IIII")
_MAGIC: Final = (0xED0CDAED).to_bytes(4, "little")
_VERSION: Final = 2
_IS_BRANCH, _IS_LEAF = 1, 2
_BUCKET_BYTES: Final = 16
"""The size of a bucket header (root page and sequence). In an inline bucket, the only page follows it."""
_USUAL_PAGE_BYTES: Final = 4096
_SECTOR_BYTES: Final = 512
"""Every page size is a multiple of this."""
_META_PAGE_COUNT: Final = 2
_PAGE_BYTES_MAX: Final = 256 << 20
_DEPTH_MAX: Final = 64
_CHECKSUM_BYTES: Final = 32


class _Meta(NamedTuple):
    """The content of a meta page."""

    magic: int
    version: int
    page_bytes: int
    flags: int
    root_page: int
    sequence: int
    freelist_page: int
    page_count: int
    txid: int
    checksum: int


class Row(NamedTuple):
    key: bytes
    value: bytes
    offset: int
    """The file offset of the value."""


def find_database(path: Path) -> Path:
    """Return the database file if `path` is etcd's data directory, `member` or `snap`; otherwise `path`."""
    files = (path / name for name in ("member/snap/db", "snap/db", "db"))
    return next((file for file in files if file.is_file() and is_bolt(file)), path)


def is_bolt(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(_PAGE.size + len(_MAGIC))[_PAGE.size :] == _MAGIC


class Bolt:
    """A read-only bbolt database. Methods raise StreamInvalid or OSError. The caller closes the file."""

    def __init__(self, file: BinaryIO, name: str) -> None:
        """Validate a bbolt file, which error messages call `name`, and read its list of buckets."""
        self._file = file
        self._name = name
        size = file.seek(0, os.SEEK_END) if file.seekable() else 0
        if size < _PAGE.size + _META.size or self.read(_PAGE.size, len(_MAGIC)) != _MAGIC:
            raise StreamInvalid(
                f"{name} is not an etcd snapshot; pass the plain file that `etcdctl snapshot save` writes"
            )

        # A snapshot has a checksum after its last page. A member's own file ends with that page.
        trailing_bytes = size % _SECTOR_BYTES
        self.has_checksum = trailing_bytes == _CHECKSUM_BYTES
        meta = self._read_newest_meta()
        self._page_bytes = meta.page_bytes
        self._page_count = meta.page_count
        if size < self._page_count * self._page_bytes or trailing_bytes not in (0, _CHECKSUM_BYTES):
            raise StreamInvalid(f"{name} is truncated; copy or save it again")
        if self.has_checksum:
            self._verify_checksum(size - _CHECKSUM_BYTES)
        self._buckets = {row.key: row for row in self._walk(*self._read_page(meta.root_page))}

    def rows(self, bucket: bytes) -> Iterator[Row]:
        """Yield the rows of a top-level bucket in order; none if it does not exist."""
        found = self._buckets.get(bucket)
        if found is None:
            return iter(())
        root = int.from_bytes(found.value[:8], "little")
        is_inline_bucket = root == 0
        if not is_inline_bucket:
            return self._walk(*self._read_page(root))
        return self._walk(found.value[_BUCKET_BYTES:], found.offset + _BUCKET_BYTES)

    def read(self, offset: int, length: int) -> bytes:
        self._file.seek(offset)
        data = self._file.read(length)
        if len(data) != length:
            raise StreamInvalid(f"{self._name} is truncated; copy or save it again")
        return data

    def damaged(self, why: str) -> StreamInvalid:
        return StreamInvalid(f"{self._name} is damaged: {why}. Copy or save it again, or take another member's")

    def _read_newest_meta(self) -> _Meta:
        """Return the newer of the file's two meta pages."""
        first = self._read_meta(0)
        second = self._read_meta(first.page_bytes if first else _USUAL_PAGE_BYTES)
        if not (first and second):
            # The valid page is no substitute, because it could be outdated or point to reused pages.
            raise self.damaged("one of the bbolt file's two meta pages is invalid")
        return max(first, second, key=lambda meta: meta.txid)

    def _read_meta(self, offset: int) -> _Meta | None:
        """Read the meta page at `offset`. Returns None if its version, checksum or page size is invalid."""
        data = self.read(offset + _PAGE.size, _META.size)
        checksum = 0xCBF29CE484222325
        # bbolt's checksum is the 64-bit FNV-1a hash of the fields before it.
        for byte in data[:-8]:
            checksum = (checksum ^ byte) * 0x100000001B3 % (1 << 64)

        meta = _Meta(*_META.unpack(data))
        is_valid = meta.version == _VERSION and meta.checksum == checksum and meta.page_bytes >= _SECTOR_BYTES
        return meta if is_valid else None

    def _verify_checksum(self, size: int) -> None:
        digest = hashlib.sha256()
        for offset in range(0, size, 1 << 20):
            digest.update(self.read(offset, min(1 << 20, size - offset)))
        if digest.digest() != self.read(size, _CHECKSUM_BYTES):
            raise self.damaged("the file's checksum does not match")

    def _read_page(self, number: int) -> tuple[bytes, int]:
        """Return a page and its offset."""
        if not _META_PAGE_COUNT <= number < self._page_count:
            raise self.damaged(f"the file refers to page {number}, which does not exist")
        offset = number * self._page_bytes
        own_number, _kind, _count, overflow_pages = _PAGE.unpack(self.read(offset, _PAGE.size))
        length = (1 + overflow_pages) * self._page_bytes
        if own_number != number or number + overflow_pages >= self._page_count or length > _PAGE_BYTES_MAX:
            raise self.damaged(f"page {number} has an invalid header")
        return self.read(offset, length), offset

    def _walk(self, page: bytes, offset: int) -> Iterator[Row]:
        """Yield a tree's rows. Keys must ascend and only a root may be empty, which rules out cycles."""
        last = None
        for row in self._descend(page, offset, 0):
            if last is not None and row.key <= last:
                raise self.damaged(f"the keys near byte {row.offset} are out of order")
            last = row.key
            yield row

    def _descend(self, page: bytes, offset: int, depth: int) -> Iterator[Row]:
        """Yield the rows of the B-tree below `page`, which is at `offset` in the file. Validates each page."""
        # A truncated header is padded, so that the checks below reject it instead of `struct`.
        _number, page_type, count, _overflow_pages = _PAGE.unpack_from(page.ljust(_PAGE.size, b"\0"))
        elements_end = _PAGE.size + count * _LEAF.size
        is_tree_page = page_type in (_IS_BRANCH, _IS_LEAF) and elements_end <= len(page)
        is_empty_child = depth > 0 and count == 0
        if not is_tree_page or is_empty_child or depth > _DEPTH_MAX:
            raise self.damaged(f"the page at byte {offset} is not a B-tree page")

        if page_type == _IS_LEAF:
            yield from self._read_leaf(page, offset, elements_end)
            return
        for element_offset in range(_PAGE.size, elements_end, _BRANCH.size):
            _distance, _key_bytes, child_number = _BRANCH.unpack_from(page, element_offset)
            child_page, child_offset = self._read_page(child_number)
            yield from self._descend(child_page, child_offset, depth + 1)

    def _read_leaf(self, page: bytes, offset: int, elements_end: int) -> Iterator[Row]:
        """Yield the rows of a leaf page, whose keys and values follow its array of elements without overlapping."""
        previous_end = elements_end
        for element_offset in range(_PAGE.size, elements_end, _LEAF.size):
            _flags, distance, key_bytes, value_bytes = _LEAF.unpack_from(page, element_offset)
            key_start = element_offset + distance
            value_start = key_start + key_bytes
            value_end = value_start + value_bytes
            if key_start < previous_end or value_end > len(page):
                raise self.damaged(f"a row of the page at byte {offset} is out of bounds")
            previous_end = value_end
            yield Row(page[key_start:value_start], page[value_start:value_end], offset + value_start)
