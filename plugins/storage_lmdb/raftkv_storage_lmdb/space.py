"""Measures how full the store is, and keeps disk space in reserve.

LMDB never returns pages to the file system, but reuses them. So the remaining capacity is the free pages in the file,
plus what the file can grow by, up to its size limit or the free space of the file system. Only new pages at the end
of the file are sure to be adjacent, see `value_chunks`.

The reserve is for acknowledged commands that are not stored yet when the space is used up. It has two parts: a
preallocated file, so that other users of the file system cannot take the space; and the rule that puts are refused
(`StorageFull`) while less than the reserve is free, so that deletes still find pages to write to. `release` frees
both.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import lmdb

from raftkv_core.generations import free_bytes
from raftkv_core.system import allocate, allocated_bytes, open_file

if TYPE_CHECKING:
    from lmdb import _Database

__all__ = ["HEADROOM_BYTES", "Budget", "Pages", "Reserve", "measure"]

HEADROOM_BYTES: Final = 256 << 20
"""If the file system has less free space, long rows use free pages of the file instead of letting it grow: the file
never shrinks, and the log needs space, too."""
_PAGE_HEADER_BYTES: Final = 64
"""An upper bound on the size of a page header, for all versions of LMDB."""
_PAGE_NUMBER_BYTES: Final = 8
_META_PAGES: Final = 2


@dataclass(slots=True)
class Budget:
    """The space budget of a write transaction, reduced by each write."""

    put_bytes: int | None
    """Bytes that puts may use; None: no limit."""
    growth_bytes: int
    """Bytes that long rows may use in adjacent pages."""
    chunk_bytes: int
    """Size of the longest row that fits into a single page."""


class Pages(NamedTuple):
    """Page counts of a snapshot: the file has `end` pages, of which `used` hold rows.

    The rest are free, or held by old snapshots.
    """

    size_bytes: int
    end: int
    used: int
    rows: int
    depth: int

    @property
    def free(self) -> int:
        return max(0, self.end - self.used)

    @property
    def end_bytes(self) -> int:
        return self.end * self.size_bytes

    @property
    def free_bytes(self) -> int:
        return self.free * self.size_bytes

    def budget(self, put_bytes: int | None, growth_bytes: int) -> Budget:
        """Calculate the space budget of a write transaction.

        `growth_bytes` is how far the data file can grow. Part of that is held back for LMDB's list of the pages that
        a commit frees. This list needs adjacent pages too, and in the worst case names every page.
        """
        return Budget(put_bytes, growth_bytes - self.end * _PAGE_NUMBER_BYTES, self.size_bytes - _PAGE_HEADER_BYTES)


def measure(env: lmdb.Environment, txn: lmdb.Transaction[Any], tables: Iterable[_Database]) -> Pages:
    """Count the pages of a snapshot. This takes a dozen look-ups in memory, about ten microseconds, and no scan.

    LMDB does not report the size of its list of free pages, which takes 8 bytes per page.
    """
    stats = [txn.stat(), *(txn.stat(table) for table in tables)]
    size_bytes = stats[0]["psize"]
    end = env.info()["last_pgno"] + 1
    used = _META_PAGES + sum(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats)
    free_list_bytes = max(0, end - used) * _PAGE_NUMBER_BYTES
    used += -(-free_list_bytes // size_bytes)  # rounded up to whole pages
    rows = sum(stat["entries"] for stat in stats[1:])
    return Pages(size_bytes, end, used, rows, max(stat["depth"] for stat in stats))


class Reserve:
    """A preallocated file that reserves disk space for emergencies. A size of 0 disables it."""

    def __init__(self, path: Path, size_bytes: int) -> None:
        self._path = path
        self.size_bytes = size_bytes
        self.held = self._is_fully_allocated()

    def hold(self) -> None:
        """Allocate the reserve file, unless that would take more than half of the free disk space."""
        if self.held or not self.size_bytes:
            return
        if free_bytes(self._path.parent) < 2 * self.size_bytes:
            return

        descriptor = open_file(self._path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            allocate(descriptor, 0, self.size_bytes)
            self.held = True
        except OSError:  # the space was taken meanwhile; `space` then reports no reserve
            self._path.unlink()
        finally:
            os.close(descriptor)

    def release(self) -> None:
        """Delete the file that reserves disk space, to make that space available."""
        self._path.unlink(missing_ok=True)
        self.held = False

    def _is_fully_allocated(self) -> bool:
        """Return whether the reserve file is fully allocated.

        A file of another size is from other settings or an interrupted allocation, and is removed.
        """
        try:
            found = self._path.stat()
        except FileNotFoundError:
            return False
        if 0 < found.st_size == self.size_bytes <= allocated_bytes(found):
            return True
        self._path.unlink()
        return False
