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
        self._backed_up_row_ids: set[bytes] = set()
        """The ids of the unversioned rows (such as users and settings) that earlier increments contain.

        If the set is empty, the next increment includes all such rows.
        """
        self._new_full_backup: BackupPosition | None = None
        """The position of the newest full backup; None once an increment has ended after it."""
        self._member_ids: list[bytes] | None = None
        self._has_warned = False
        """Whether a delay of the current increment was logged."""
        self._position_lock = asyncio.Lock()

    @asynccontextmanager
    async def open_backup(self) -> AsyncIterator[FullBackup]:
        """Begin a full backup with every write that was acknowledged before, and no history.

        Another task should keep calling `increment` meanwhile. Raises Unavailable or Overloaded.
        """
        async with AsyncExitStack() as stack:
            async with self._position_lock:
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

                self._new_full_backup = position
                self._backed_up_row_ids = set()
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
        # Reading pages sets these flags, which describe only the current increment.
        self.has_reset = False
        self._has_warned = False

        # An increment is a header, a frame of rows per page, and an end frame that is read after `due_at`.
        has_yielded_header = False
        end_frame = None
        while end_frame is None:
            page = await self._next_page(after.epoch, cursor, due_at, has_changes=has_yielded_header)
            cursor = page.cursor
            end_frame = page.end
            if page.frame:
                # The header waits for the first rows, so that an idle store yields nothing.
                if not has_yielded_header:
                    yield begin_increment(after)
                has_yielded_header = True
                yield page.frame

            if end_frame is None and not page.has_more:
                # All changes so far are read, so wait for more, but not beyond the end of the interval.
                seconds_left = max(0.0, due_at - loop.time())
                await asyncio.sleep(min(POLL_INTERVAL_S, seconds_left))

        is_store_unchanged = not end_frame.rows
        if is_store_unchanged:
            self.position = msgspec.structs.replace(after, complete_s=end_frame.position.complete_s)
            return

        header = b"" if has_yielded_header else begin_increment(after)
        yield header + encode_frame(end_frame)
        self.position = end_frame.position
        # The next increment compares these ids, so that a change of membership alone is backed up too.
        self._member_ids = [key for table, key, _row in end_frame.rows if table == "members"]

    async def _next_page(self, epoch: str, cursor: bytes, due_at: float, *, has_changes: bool) -> Page:
        """Read the changes from `cursor` on, retrying while the node is unavailable. Raises BackupGap.

        From the event loop time `due_at` on, the page also ends the increment, if it can. `epoch` is the id of the
        Raft log, and `has_changes` says whether the increment has any rows yet.
        """
        while True:
            request = PageRequest(epoch, cursor)
            is_due = asyncio.get_running_loop().time() >= due_at
            try:
                page = await (self._read_final_page(request, has_changes) if is_due else self._read(request))
            except NotApplied as error:
                if not error.retryable:
                    raise
                if not self._has_warned:
                    _logger.warning("cannot read changes, delaying the incremental backup: %s", error)
                self._has_warned = True
                await asyncio.sleep(POLL_INTERVAL_S)
                continue

            _raise_for_gap(request, page)
            return page

    async def _read_final_page(self, request: PageRequest, has_changes: bool) -> Page:
        """Read the next page of changed rows, and let it end the incremental backup if no changes are left.

        Users, leases and settings have no history, so the request lists the ids of those that were backed up, and the
        page has the differences. If the page's `end` is set but has no rows, the store has not changed.
        """
        async with self._position_lock:
            after = self.position
            assert after is not None
            request.cut = True
            request.known = self._backed_up_row_ids
            request.times_from = after.revision
            request.members = self._member_ids
            # With this digest, the node may answer that nothing has changed. "" forces an increment.
            may_skip_increment = not has_changes and self._matches_full_backup(after)
            request.idle_digest = after.rows_digest if may_skip_increment else ""

            began_s = time.time()
            page = await self._read(request)
            if not self._backed_up_row_ids:
                # With no known ids, the increment gets all rows without history, and so replaces earlier ones.
                self.has_reset = True
            self._backed_up_row_ids.difference_update(page.removed)
            self._backed_up_row_ids.update(page.added)
            if page.end is not None:
                # The read was linearizable, so the backup has every write acknowledged before it began.
                page.end = End(msgspec.structs.replace(page.end.position, complete_s=began_s), page.end.rows)
                self._link_to_full_backup(page.end)
            return page

    def _matches_full_backup(self, position: BackupPosition) -> bool:
        """Return False if a new full backup differs from `position`: it may hold a change that was undone since."""
        full = self._new_full_backup
        return full is None or (full.revision, full.rows_digest) == (position.revision, position.rows_digest)

    def _link_to_full_backup(self, end: End) -> None:
        """Make sure that the first increment to end after a new full backup has all rows without history."""
        if self._new_full_backup is None or not end.rows:
            return
        if end.position.index > self._new_full_backup.index:
            self._new_full_backup = None
        else:
            # A restore from that backup skips this increment and begins with the next, which must have all rows.
            self._backed_up_row_ids = set()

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
    return FullBackup(whole.position, length_bytes, [header], _rows_without_history(whole, header, uncounted_rows))


async def _rows_without_history(
    whole: FullBackup, header: bytes, new_meta_rows: dict[bytes, bytes]
) -> AsyncIterator[bytes]:
    """Re-encode a backup's rows without the history table `changes`, and with `new_meta_rows` substituted.

    The last chunk is the end marker, whose checksum also covers the new `header`.
    """
    reader = SnapshotReader()
    checksum = xxhash.xxh3_64(header)
    async for chunk in whole.chunks():
        for table, rows in reader.rows(chunk):
            if table == "changes":
                continue
            table_number = TABLES.index(table)
            new_rows = [(key, new_meta_rows.get(key, row)) for key, row in rows] if table == "meta" else rows
            data = b"".join([ROW.pack(table_number, len(key), len(row)) + key + row for key, row in new_rows])
            checksum.update(data)
            yield data

    # This raises if the original backup was truncated.
    reader.finish()
    yield END.pack(END_MARK, checksum.intdigest())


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
