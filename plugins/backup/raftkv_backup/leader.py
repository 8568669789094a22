"""The leader's work: an unbroken chain of increments, full backups beside it, and retention."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from functools import partial
from operator import methodcaller
from typing import Final

from raftkv_backup.catalog import Catalog, newest_cuts
from raftkv_backup.connection import Backoff, Connection
from raftkv_backup.encryption import parse_recipients
from raftkv_backup.errors import Damaged, TargetError
from raftkv_backup.manifest import Cut, Manifest, new_upload, part_name
from raftkv_backup.plugin import REQUEST_KEY
from raftkv_backup.retention import expired
from raftkv_backup.settings import BackupSettings, parse_rules
from raftkv_backup.target import Target
from raftkv_backup.tasks import race
from raftkv_backup.uploads import UploadQueue, write_parts
from raftkv_core.errors import ConfigError, RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_server.backups import BackupGap, BackupPosition, Follower

__all__ = ["Leader"]

BACKOFF_MAX_S: Final = 600.0
"""The longest pause before a full backup that follows a failure or a gap."""
INSPECTION_INTERVAL_S: Final = 600.0
ABANDONED_S: Final = 3_600.0
"""Parts without a manifest are deleted after this time; until then, a former leader may still complete them."""
FULL: Final = "a full backup"
INSPECTION: Final = "retention"

_logger = logging.getLogger("raftkv.backup")


class Leader:
    """One term of leadership. It learns from the target where the last leader stopped."""

    def __init__(
        self, store: Store, settings: BackupSettings, connection: Connection, *, cluster: str, epoch: str
    ) -> None:
        self._store, self._settings, self._connection = store, settings, connection
        self._cluster, self._epoch = cluster, epoch
        self._recipients = parse_recipients(settings.recipients)
        self._queue = UploadQueue(connection)
        self._follower = Follower(store)
        self._has_begun = asyncio.Event()
        """Set once the follower has a position."""
        self._uploaded: BackupPosition | None = None
        """The end of this follower's increments in the target."""
        self._needs_full = True
        """No full backup leads to these increments."""
        self._is_broken = False
        """The follower has met a gap."""
        self._seen_revision = self._requested_revision = 0
        self._began_s = time.time()
        self.revision = 0
        """The store's; the caller keeps it current."""
        self.saved: BackupPosition | None = None
        """The newest cut that can be restored."""
        self.full: BackupPosition | None = None
        """The newest full backup."""
        self.is_making_full = False
        self.gap = ""
        """Why changes are missing, until a full backup has them."""
        self.gaps_total = 0

    def unsaved_s(self) -> float:
        """Return how old the oldest change that cannot be restored is, at most; 0 if there is none."""
        if self.saved is None:
            return time.time() - self._began_s
        age_s = max(0.0, time.time() - self.saved.complete_s)
        is_quiet = self.revision <= self.saved.revision and not (self._queue or self._needs_full)
        return 0.0 if is_quiet else age_s

    async def run(self) -> None:
        """Work until cancelled."""
        try:
            if found := await self._connection.insist("a look for earlier backups", self._find_newest):
                self.full, self.saved = found
                self._follower, self._needs_full = Follower(self._store, self.saved), False
                self._has_begun.set()
            await race(self._queue.run(), self._run_chains())
        finally:
            for activity in (FULL, INSPECTION):
                self._connection.failures.pop(activity, None)

    def _find_newest(self, target: Target) -> tuple[BackupPosition, BackupPosition] | None:
        """Return the newest full backup and the newest cut. Passes over damaged manifests."""
        damaged: set[Cut] = set()
        while path := newest_cuts(target, self._epoch, damaged):
            found = []
            try:
                for cut in (path[0], path[-1]):
                    found.append(Manifest.decode(cut, target.get(cut.name)).position)
                return found[0], found[1]
            except Damaged as error:
                _logger.warning("%s", error)
                damaged.add(cut)
        return None

    async def _run_chains(self) -> None:
        """After a gap, finish what is under way, and begin a new chain."""
        backoff = Backoff(self._settings.interval_s / 10, BACKOFF_MAX_S)
        while True:
            began = time.monotonic()
            await race(self._follow(), self._schedule())
            self._follower, self._uploaded = Follower(self._store), None
            self._needs_full, self._is_broken = True, False
            self._has_begun.clear()
            if time.monotonic() - began > BACKOFF_MAX_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_s())

    async def _follow(self) -> None:
        await self._has_begun.wait()
        interval_s = 0.0 if self.saved and not self._needs_full else self._settings.interval_s
        try:
            while True:
                await self._queue_increment(interval_s)
                interval_s = self._settings.interval_s
        except BackupGap as error:
            self._is_broken = True
            self._note_gap(str(error))
        await asyncio.Event().wait()  # a full backup that is under way is still good

    def _note_gap(self, why: str) -> None:
        _logger.warning("the backups have a gap, so a full backup follows: %s", why)
        self.gap = why
        self.gaps_total += 1

    async def _queue_increment(self, interval_s: float) -> None:
        after, upload = self._follower.position, new_upload()

        async def put(number: int, data: bytes) -> None:
            await self._queue.put(part_name(self._epoch, upload, number), data)

        parts = await write_parts(self._follower.increment(interval_s), self._recipients, put)
        position = self._follower.position
        assert position is not None
        if parts:
            cut, manifest = Manifest(
                kind="changes",
                cluster=self._cluster,
                position=position,
                after=after,
                has_reset=self._follower.has_reset,
                upload=upload,
                parts=parts,
            ).encode()
            await self._queue.put(cut.name, manifest, partial(self._note_uploaded, position))
        elif not self._queue:
            self._note_uploaded(position)

    def _note_uploaded(self, position: BackupPosition) -> None:
        self._uploaded = position
        if not self._needs_full:
            self._note_saved(position)

    def _note_saved(self, position: BackupPosition | None) -> None:
        """A full backup may overtake increments. Times cannot order them: the last leader had another clock."""
        if position and (self.saved is None or position.revision >= self.saved.revision):
            self.saved = position

    async def _schedule(self) -> None:
        """Make full backups and inspect the target, until the chain is broken and the last of it is uploaded."""
        backoff = Backoff(self._settings.interval_s / 10, BACKOFF_MAX_S)
        retries = Backoff(self._settings.interval_s, BACKOFF_MAX_S)
        full_at = inspect_at = 0.0
        while self._queue or not self._is_broken:
            may_start = await self._has_new_request() or time.monotonic() >= full_at
            if may_start and not self._is_broken and self._is_full_due():
                if await self._try_full():
                    backoff.reset()
                else:
                    full_at = time.monotonic() + backoff.next_s()
                inspect_at = 0.0
            if time.monotonic() >= inspect_at:
                await self._inspect()
                if INSPECTION in self._connection.failures:  # the doctor reports it until one succeeds
                    inspect_at = time.monotonic() + retries.next_s()
                else:
                    retries.reset()
                    inspect_at = time.monotonic() + min(INSPECTION_INTERVAL_S, self._settings.full_interval_s)
            await asyncio.sleep(min(1.0, self._settings.interval_s))

    async def _has_new_request(self) -> bool:
        """Look for `raftkv backups now`, which also ends the pause after a failure."""
        before = self._requested_revision
        if (revision := self.revision) != self._seen_revision:
            with suppress(RequestError):  # the next look finds the request
                versions = (await self._store.history(REQUEST_KEY.encode(), limit=1)).versions
                if versions and versions[0].record is None:
                    self._requested_revision = versions[0].revision
                self._seen_revision = revision
        return self._requested_revision > before

    def _is_full_due(self) -> bool:
        full, now = self.full, self._follower.position
        if self._needs_full or full is None or now is None:
            return True
        has_changed = now.revision > full.revision or full.rows_digest not in ("", now.rows_digest)
        is_old = abs(time.time() - full.complete_s) >= self._settings.full_interval_s  # a clock may be set back
        return self._requested_revision > full.revision or (has_changed and is_old)

    async def _try_full(self) -> bool:
        """It gives up when the target fails, because the node must hold the data's state meanwhile."""
        upload, gap, gaps_before, names = new_upload(), self.gap, self.gaps_total, []

        async def put(number: int, data: bytes) -> None:
            names.append(part_name(self._epoch, upload, number))
            await self._connection.call(methodcaller("put", names[-1], data))

        self.is_making_full = True
        try:
            async with self._follower.open_backup() as backup:
                self._has_begun.set()
                parts = await write_parts(backup.chunks(), self._recipients, put)
            cut, manifest = Manifest(
                kind="full", cluster=self._cluster, position=backup.position, gap=gap, upload=upload, parts=parts
            ).encode()
            names.clear()  # a manifest may arrive although its request fails
            await self._connection.call(methodcaller("put", cut.name, manifest))
        except (TargetError, ConfigError, RequestError) as error:
            self._connection.fail(FULL, error)
            with suppress(TargetError, ConfigError):  # otherwise retention deletes them
                await self._connection.call(methodcaller("delete", names))
            return False
        finally:
            self.is_making_full = False
        _logger.info("a full backup at revision %d is uploaded", backup.position.revision)
        self._connection.failures.pop(FULL, None)
        self.full, self._needs_full = backup.position, False
        self._note_saved(self.full)
        self._note_saved(self._uploaded)
        if self.gaps_total == gaps_before:
            self.gap = ""
        return True

    async def _inspect(self) -> None:
        """Check that the target still has what was saved, and delete what has expired."""
        saved, rules = self.saved, parse_rules(self._settings.keep)
        waiting_since_s = self._uploaded.complete_s if self._uploaded else self._began_s  # no queued upload is older

        def inspect(target: Target) -> bool:
            catalog = Catalog.read(target, self._epoch)
            target.delete(expired(catalog, rules, time.time(), waiting_since_s - ABANDONED_S))
            return saved is None or any(cut.log_index >= saved.index for cut in catalog.links())

        try:
            is_whole = await self._connection.call(inspect)
        except (TargetError, ConfigError) as error:
            self._connection.fail(INSPECTION, error)
            return
        self._connection.failures.pop(INSPECTION, None)
        if not (is_whole or self._needs_full):
            self._needs_full = True
            self._note_gap(f"objects have vanished from {self._settings.target}")
