"""Produces incremental backups, and the full backups that they build on.

The store position at which an incremental backup ends is called a *cut*.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final, Literal, cast

import msgspec
import xxhash

from raftkv_core.commands.row_encoding import CHANGE_KEY, change_key
from raftkv_core.errors import NotApplied, RaftkvError
from raftkv_core.interfaces.transport import Store
from raftkv_server.backups.meta_rows import meta_from
from raftkv_server.fsm.snapshots.incremental_backup_format import BackupPosition, End, begin_increment, encode_frame
from raftkv_server.fsm.snapshots.incremental_backup_pages import Page, PageRequest, contents_of
from raftkv_server.fsm.snapshots.snapshot import END, END_MARK, HEAD, ROW, TABLES, SnapshotReader, encode_header
from raftkv_server.fsm.snapshots.unversioned_rows import position_of
from raftkv_server.fsm.storage.meta import STATE_KEY, TIMES_START
from raftkv_server.ipc.calls import RowStore
from raftkv_server.reads.backups import open_backup

__all__ = ["BackupGap", "Follower", "FullBackup"]

POLL_INTERVAL_S: Final = 0.2
"""How often changes are read. Under full load, the default history holds only a few seconds."""
PAGE_TIMEOUT_S: Final = 30.0
"""Timeout per page. An increment's last page reads all leases, which may be millions."""

_logger = logging.getLogger("raftkv.backups")
_PAGE: Final = msgspec.msgpack.Decoder(Page)


class BackupGap(RaftkvError):
    """The changes since the last backup are no longer available, so a new full backup is needed."""

    def __init__(self, message: str, reason: Literal["compacted", "epoch"]) -> None:
        super().__init__(message)
        self.reason = reason


class FullBackup:
    """A full backup in progress, as a stream of chunks with its position and length."""

    def __init__(
        self, position: BackupPosition, length_bytes: int, first: list[bytes], rest: AsyncIterator[bytes]
    ) -> None:
        self.position = position
        self.length_bytes = length_bytes
        self._first = first
        self._rest = rest

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the backup file, once. Raises RequestError if the node becomes unreachable."""
        while self._first:
            yield self._first.pop(0)
        async for chunk in self._rest:
            yield chunk


class Follower:
    """Produces a chain of incremental backups. Needs a service plugin's store, on any member."""

    def __init__(self, store: Store, after: BackupPosition | None = None) -> None:
        """Create a follower that continues from `after`, the position of a full or incremental backup.

        The position may come from any member. If `after` is None, begin with `open_backup`.
        """
        self._store = cast(RowStore, store)
        self.position = after
        """The position at which the last backup or increment ended."""
        self.has_reset = False
        """Whether the last increment has all users, granted leases and settings.

        Only such an increment can be the first after a full backup, which matters if another follower took that.
        """
        self._known: set[bytes] = set()
        """The ids of the unversioned rows (such as users and settings) that earlier increments contain.

        If the set is empty, the next increment includes all such rows.
        """
        self._full: BackupPosition | None = None
        """The position of the newest full backup; None once an increment has ended after it."""
        self._members: list[bytes] | None = None
        self._cutting = asyncio.Lock()

    @asynccontextmanager
    async def open_backup(self) -> AsyncIterator[FullBackup]:
        """Begin a full backup with every write that was acknowledged before, and no history.

        Another task should keep calling `increment` meanwhile. Raises Unavailable or Overloaded.
        """
        async with AsyncExitStack() as stack:
            async with self._cutting:
                began_s = time.time()
                stream = await stack.enter_async_context(open_backup(self._store))
                rest = stream.chunks()
                first, rows = await _read_meta(rest)
                meta = meta_from(rows)
                position = position_of(meta, None, began_s)

                # The snapshot's start lacks `rows_digest`. Take the store's, if the store has not changed since.
                page = await self._read(PageRequest(position.epoch, None))
                if page.end is not None and (page.epoch, page.contents) == (position.epoch, contents_of(meta)):
                    position = msgspec.structs.replace(position, rows_digest=page.end.position.rows_digest)

                self._full = position
                self._known = set()
                self.position = self.position or position

            yield _without_history(FullBackup(position, stream.length_bytes, first, rest), rows)

    async def has_diverged(self, position: BackupPosition) -> bool:
        """Return whether the store's history no longer matches a backup's position, as after a disk rollback.

        False if the history is too short to tell. Raises RequestError.
        """
        page = await self._read(PageRequest(position.epoch, None, cut=True, digest_at=position.revision))
        if (await self._store.status())["applied_index"] < position.index:
            return True
        return position.revision >= page.compacted and page.keys_digest != position.keys_digest

    async def increment(self, interval_s: float) -> AsyncIterator[bytes]:
        """Collect changes for `interval_s`, and yield them as one incremental backup in chunks of a few megabytes.

        Afterwards `position` is the increment's end. Call this again at once: no changes are collected in between.

        If nothing changed, no chunks are yielded, and only `position.complete_s` advances. The generator waits while
        the node is down or has no quorum. Raises BackupGap. If the generator does not run to completion, discard the
        chunks that it yielded and create a new `Follower`.
        """
        after = self.position
        assert after is not None, "call open_backup first: there is no full backup to continue from"
        loop = asyncio.get_running_loop()
        due_at = loop.time() + interval_s
        cursor = change_key(after.revision + 1, 0)
        end = None
        has_begun = has_waited = self.has_reset = False
        while end is None:
            request = PageRequest(after.epoch, cursor)
            try:
                page = await (self._cut(request, has_begun) if loop.time() >= due_at else self._read(request))
            except NotApplied as error:
                if not error.retryable:
                    raise
                if not has_waited:
                    _logger.warning("cannot read changes, delaying the incremental backup: %s", error)
                has_waited = True
                await asyncio.sleep(POLL_INTERVAL_S)
                continue

            _raise_for_gap(request, page)
            cursor = page.cursor
            end = page.end
            if page.frame:
                if not has_begun:
                    yield begin_increment(after)
                has_begun = True
                yield page.frame

            if end is None and not page.has_more:
                await asyncio.sleep(max(0.0, min(POLL_INTERVAL_S, due_at - loop.time())))

        if not end.rows:  # nothing has changed
            self.position = msgspec.structs.replace(after, complete_s=end.position.complete_s)
            return

        yield (b"" if has_begun else begin_increment(after)) + encode_frame(end)
        self.position = end.position
        self._members = [key for table, key, _row in end.rows if table == "members"]

    async def _cut(self, request: PageRequest, has_begun: bool) -> Page:
        """Read the next page of changed rows, and finish the incremental backup if no changes are left.

        If the returned page has `end` set but no rows, nothing has changed.
        """
        async with self._cutting:
            after = self.position
            full = self._full
            assert after is not None
            # A change that was undone since the last cut may be in the full backup.
            is_like_full = full is None or (full.revision, full.rows_digest) == (after.revision, after.rows_digest)

            request.cut = True
            request.known = self._known
            request.times_from = after.revision
            request.members = self._members
            request.idle_digest = after.rows_digest if is_like_full and not has_begun else ""

            began_s = time.time()
            page = await self._read(request)
            self.has_reset = self.has_reset or not self._known
            self._known.difference_update(page.removed)
            self._known.update(page.added)
            if page.end is not None:
                cut = msgspec.structs.replace(page.end.position, complete_s=began_s)
                page.end = End(cut, page.end.rows)
                if full is not None and page.end.rows:
                    if cut.index > full.index:
                        self._full = None
                    else:  # a restore from that backup begins with the next increment
                        self._known = set()

            return page

    async def _read(self, request: PageRequest) -> Page:
        return _PAGE.decode(
            await self._store.increment_page(msgspec.msgpack.encode(request), timeout_s=PAGE_TIMEOUT_S)
        )


async def _read_meta(chunks: AsyncIterator[bytes]) -> tuple[list[bytes], dict[bytes, bytes]]:
    """Read a snapshot up to its state row. Returns the chunks consumed, and the rows of `meta` so far."""
    reader = SnapshotReader()
    taken = []
    found: dict[bytes, bytes] = {}
    while STATE_KEY not in found:
        taken.append(await anext(chunks))
        found.update(row for table, rows in reader.rows(taken[-1]) if table == "meta" for row in rows)
    return taken, found


def _without_history(whole: FullBackup, meta_rows: dict[bytes, bytes]) -> FullBackup:
    """Return the full backup `whole` without old revisions, as if the store had just been compacted.

    A restore would drop the old revisions anyway.
    """
    meta = meta_from(meta_rows)
    state = meta.state
    state.compacted = state.revision

    # The state's counters cover all rows except these.
    uncounted_rows = {key: row for key, row in meta_rows.items() if key < TIMES_START} | {STATE_KEY: state.encode()}
    length_bytes = HEAD.size + sum(ROW.size + len(key) + len(row) for key, row in uncounted_rows.items())
    length_bytes += state.aux_bytes + state.live_bytes + ROW.size * state.keys + END.size
    header = encode_header(meta, length_bytes)

    async def rest() -> AsyncIterator[bytes]:
        reader = SnapshotReader()
        checksum = xxhash.xxh3_64(header)
        async for chunk in whole.chunks():
            for table, rows in reader.rows(chunk):
                if table != "changes":
                    number = TABLES.index(table)
                    kept = [(key, uncounted_rows.get(key, row)) for key, row in rows] if table == "meta" else rows
                    data = b"".join([ROW.pack(number, len(key), len(row)) + key + row for key, row in kept])
                    checksum.update(data)
                    yield data

        reader.finish()
        yield END.pack(END_MARK, checksum.intdigest())

    return FullBackup(whole.position, length_bytes, [header], rest())


def _raise_for_gap(request: PageRequest, page: Page) -> None:
    """Raise BackupGap if the page cannot continue the last backup."""
    if page.epoch != request.epoch:
        raise BackupGap(
            f"the store was restored, recovered or migrated since the last backup: its epoch is {page.epoch}, not "
            f"{request.epoch}",
            "epoch",
        )
    if not page.cursor and page.is_moving:
        raise BackupGap("`raftkv etcd move` has imported keys, which incremental backups cannot capture", "compacted")

    if not page.cursor:
        assert request.cursor is not None
        raise BackupGap(
            f"revisions {CHANGE_KEY.unpack(request.cursor)[0]} to {page.compacted} were compacted before they were "
            "backed up; if that happens often, raise the settings history_revisions and history_bytes",
            "compacted",
        )
