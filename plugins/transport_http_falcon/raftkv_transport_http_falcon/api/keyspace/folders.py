"""Listings with `delimiter`, as in S3: keys that share a path segment are collapsed into one folder entry.

    folders = Folders(b"app/", b"/")
    folders.of(b"app/config/port")     # b"app/config/"
    folders.of(b"app/name")            # None: directly below the prefix

To skip a folder, the next read begins after its last possible key, so the cost does not depend on its size.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftkv_core.interfaces.transport import Range, ReadInfo, Record
from raftkv_server.frontend.paging import continued
from raftkv_server.frontend.requests import above_prefix
from raftkv_transport_http_falcon.api.messages.requests import Query
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["Folders"]

_ROWS_MAX: Final = 32
"""Rows to request at a time. With values of the maximum size, this is that many MiB."""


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
        **options: Any,
    ) -> tuple[Range, list[bytes]]:
        """List one page of a range; return the keys outside any folder, and the folders (common prefixes).

        Both are sorted and of one revision, up to `limit` in total. The page ends with the row that reaches
        `bytes_max` bytes. `read` is `Store.range`.
        """
        rows: list[tuple[bytes, Record]] = []
        folders: list[bytes] = []
        last: bytes | None = None
        info: ReadInfo | None = None  # from the first read, which is the one with the requested freshness
        wanted = 1  # rows for the next read: doubles while keys are outside folders, and restarts after a folder

        while True:
            is_full = len(rows) + len(folders) >= limit or bytes_max <= 0
            only_peeks = is_full or wanted == 1  # read no value yet: the key may be in a folder
            page = await read(
                start,
                end,
                limit=1 if only_peeks else min(wanted, limit - len(rows) - len(folders)),
                keys_only=keys_only or only_peeks,
                reverse=reverse,
                **options,
            )
            if info is None:  # make all later reads see the revision of the first
                info = page.info
                options.setdefault("revision", info.revision)
                options.update(level="stale", min_revision=info.revision)

            if is_full or not page.rows:  # a full page has peeked once more, to learn whether more keys follow
                return Range(rows, bool(page.rows), None, info), folders

            wanted = min(2 * wanted, _ROWS_MAX)  # keys directly below the prefix are often neighbours
            for key, record in page.rows:
                folder = self.of(key)
                if folder is not None:
                    folders.append(folder)
                    last = folder
                    wanted = 1
                    bytes_max -= len(folder)
                    break  # the next read skips the rest of the folder

                if only_peeks and not keys_only:
                    break  # read it again, with its value
                rows.append((key, record))
                last = key
                bytes_max -= len(key) + len(record.value)
                if bytes_max <= 0:
                    break

            if last is not None:
                rest = self.continued(start, end, last, reverse=reverse)
                if rest is None:
                    return Range(rows, False, None, info), folders
                start, end = rest
