"""Listings with `delimiter`, as in S3: keys that share a path segment are collapsed into one folder entry.

    folders = Folders(b"app/", b"/")
    folders.of(b"app/config/port")     # b"app/config/"
    folders.of(b"app/name")            # None: directly below the prefix

To skip a folder, the next read begins after its last possible key, so the cost does not depend on its size.
Small folders are cheaper to read than to skip, so a listing may read ahead while that finds many entries at once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from raftkv_core.interfaces.transport import Range, ReadInfo, Record
from raftkv_server.frontend.paging import continued
from raftkv_server.frontend.requests import above_prefix
from raftkv_transport_http_falcon.api.messages.requests import Query
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["Folders"]

_ROWS_MAX: Final = 32
"""Rows to request at a time. With values of the maximum size, this is that many MiB."""
_READ_AHEAD_ROWS: Final = 128
"""Keys to request at a time, without their values, when reading ahead."""
_READ_AHEAD_ENTRIES_MIN: Final = 8
"""Reading ahead continues while each read finds this many entries. It costs about as much as that many skips."""
_READ_AHEAD_INTERVAL: Final = 64
"""Reading ahead is tried at every such number of reads, so that it adds little to a listing of large folders."""


@dataclass
class _Listing:
    """A page of keys and folders that is being collected, and its remaining capacity."""

    entries_left: int
    bytes_left: int
    rows: list[tuple[bytes, Record]] = field(default_factory=list)
    folders: list[bytes] = field(default_factory=list)
    last_entry: bytes | None = None

    @property
    def is_full(self) -> bool:
        return self.entries_left <= 0 or self.bytes_left <= 0

    def add_row(self, key: bytes, record: Record) -> None:
        self.rows.append((key, record))
        self._count_entry(key, len(key) + len(record.value))

    def add_folder(self, folder: bytes) -> None:
        """Add a folder, unless the previous key was in it too."""
        if folder != self.last_entry:
            self.folders.append(folder)
            self._count_entry(folder, len(folder))

    def _count_entry(self, entry: bytes, size_bytes: int) -> None:
        self.last_entry = entry
        self.entries_left -= 1
        self.bytes_left -= size_bytes


class Folders:
    """Groups the keys under a prefix into folders by a delimiter, like common prefixes in S3."""

    def __init__(self, prefix: bytes, delimiter: bytes) -> None:
        self._prefix = prefix
        self._delimiter = delimiter

    @classmethod
    def from_query(cls, query: Query) -> Folders | None:
        """Build from the `prefix` and `delimiter` parameters; return None without a delimiter. Raises Problem 400."""
        delimiter = query.get("delimiter")
        if delimiter is None:
            return None
        if not delimiter:
            raise Problem(
                400,
                "bad_parameter",
                "the parameter `delimiter` is empty; give a key separator, such as /, or omit it",
            )
        if query.flag("count"):
            raise Problem(400, "bad_parameter", "the parameters `count` and `delimiter` cannot be combined")
        return cls(query.get("prefix") or b"", delimiter)

    def of(self, key: bytes) -> bytes | None:
        """Return the folder that contains `key`, including the trailing delimiter, or None."""
        if not key.startswith(self._prefix):
            return None
        found = key.find(self._delimiter, len(self._prefix))
        return None if found < 0 else key[: found + len(self._delimiter)]

    def continued(
        self, start: bytes, end: bytes | None, after: bytes, *, reverse: bool
    ) -> tuple[bytes, bytes | None] | None:
        """Return the range left to list after `after`, skipping the rest of its folder; None if nothing is left."""
        folder = self.of(after)
        if folder is None or reverse:
            return continued(start, end, folder or after, reverse=reverse)
        following = above_prefix(folder)
        if following is None or (end is not None and end <= following):
            return None
        return max(start, following), end

    async def read(
        self,
        read: Callable[..., Awaitable[Range]],
        start: bytes,
        end: bytes | None,
        *,
        limit: int,
        bytes_max: int,
        keys_only: bool,
        reverse: bool,
        may_read_ahead: bool = False,
        **options: Any,
    ) -> tuple[Range, list[bytes]]:
        """List one page of a range; return the keys outside any folder, and the folders (as S3's common prefixes).

        Both are sorted and of one revision, up to `limit` entries and about `bytes_max` bytes in total.
        `read` is `Store.range`. Without `may_read_ahead`, only the first key of each folder is requested.
        """
        listing = _Listing(entries_left=limit, bytes_left=bytes_max)
        first_info: ReadInfo | None = None
        batch_size = 1
        added_count = 0
        read_count = 0
        while True:
            # A peek reads keys without their values, to learn whether they are in folders or follow a full page.
            is_peek = batch_size == 1 or listing.is_full
            read_count += 1
            is_worth_reading_ahead = added_count >= _READ_AHEAD_ENTRIES_MIN or read_count % _READ_AHEAD_INTERVAL == 0
            peek_size = _READ_AHEAD_ROWS if may_read_ahead and is_worth_reading_ahead and not listing.is_full else 1
            batch = await read(
                start,
                end,
                limit=peek_size if is_peek else min(batch_size, listing.entries_left),
                keys_only=keys_only or is_peek,
                reverse=reverse,
                **options,
            )
            if first_info is None:
                # The first read has the requested freshness. Later reads only need to see the same revision.
                first_info = batch.info
                options.setdefault("revision", first_info.revision)
                options.update(level="stale", min_revision=first_info.revision)
            if listing.is_full or not batch.rows:
                has_more = bool(batch.rows)
                return Range(listing.rows, has_more, None, first_info), listing.folders

            entries_left_before = listing.entries_left
            ended_in_folder = self._add_rows(listing, batch.rows, lacks_values=is_peek and not keys_only)
            added_count = entries_left_before - listing.entries_left
            # Keys outside folders are often neighbours, so batches grow until one ends in a folder.
            batch_size = 1 if ended_in_folder else min(2 * batch_size, _ROWS_MAX)
            if listing.last_entry is not None:
                remaining_range = self.continued(start, end, listing.last_entry, reverse=reverse)
                if remaining_range is None:
                    return Range(listing.rows, False, None, first_info), listing.folders
                start, end = remaining_range

    def _add_rows(self, listing: _Listing, rows: Sequence[tuple[bytes, Record]], *, lacks_values: bool) -> bool:
        """Add rows or their folders to `listing` until it is full. Returns whether the last one was in a folder."""
        folder = None
        for key, record in rows:
            folder = self.of(key)
            if folder is not None:
                listing.add_folder(folder)
            elif lacks_values:
                # The caller will read this key again, with its value.
                break
            else:
                listing.add_row(key, record)
            if listing.is_full:
                break
        return folder is not None
