"""The backup work done on the Raft leader: continuous increments, periodic full backups, and retention."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from functools import partial
from math import inf
from operator import methodcaller
from typing import Final

from raftkv_backup.async_target import Backoff, Connection
from raftkv_backup.catalog import Catalog, is_archived, newest_cuts, path_to
from raftkv_backup.encryption import parse_recipients
from raftkv_backup.errors import Archived, Damaged, TargetError
from raftkv_backup.manifest import Cut, Manifest, chain_id, fingerprint, new_upload, newest_chain, part_name
from raftkv_backup.plugin import REQUEST_KEY
from raftkv_backup.retention import Retention, marker_of, read_marker
from raftkv_backup.settings import BackupSettings
from raftkv_backup.target import Target
from raftkv_backup.task_group import race
from raftkv_backup.uploads import UploadQueue, write_parts
from raftkv_core.errors import ConfigError, RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_server.backups import BackupGap, BackupPosition, Follower

__all__ = ["BackupLoop"]

BACKOFF_MAX_S: Final = 600.0
"""The longest pause before a full backup that follows a failure or a gap."""
INSPECTION_INTERVAL_S: Final = 600.0
ABANDONED_S: Final = 3_600.0
"""Parts without a manifest are deleted after this time; until then, a former leader may still complete them."""
FULL: Final = "a full backup"
INSPECTION: Final = "retention"

_logger = logging.getLogger("raftkv.backup")


class BackupLoop:
    """Takes backups during one leadership term, resuming from the previous leader's last backup in the target."""

    def __init__(
        self,
        store: Store,
        settings: BackupSettings,
        connection: Connection,
        *,
        cluster: str,
        epoch: str,
        unsaved_since_s: float,
    ) -> None:
        """Prepare to back up `store` to the directory or bucket behind `connection`.

        `unsaved_since_s` is the assumed time of the last backup, until the existing backups have been read.
        """
        self._store = store
        self._settings = settings
        self._connection = connection
        self._cluster = cluster
        self._epoch = epoch

        self._recipients = parse_recipients(settings.recipients)
        self._fingerprints = frozenset(map(fingerprint, settings.recipients))
        self._chain = epoch
        """The id of the backup chain being written, which is its directory in the target."""
        self._has_new_key = False
        """Whether the encryption keys have changed since the newest backup, which forces a full one."""
        self._already_replaced: set[Cut] = set()
        """The archived backups for which a new full backup was started."""
        self._next_inspection_at = inf
        """When to next check the target and apply retention. A new chain first attempts its full backup."""
        self._queue = UploadQueue(connection)
        self._follower = Follower(store)
        self._can_take_increments = asyncio.Event()
        """Set once there is a position from which to take increments."""
        self._uploaded: BackupPosition | None = None
        """The position of the last increment uploaded from the current `_follower`."""
        self._needs_full = True
        """Whether the current increments still lack a full backup to build on."""
        self._has_gap = False
        """Whether the increments have a gap and must restart from a full backup."""
        self._seen_revision = self._requested_revision = 0
        self._began_s = self._full_began_s = time.time()
        self._unsaved_since_s = unsaved_since_s

        self.retention = Retention(connection, settings.keep)
        self.divergence = ""
        """Why this leader started a new backup chain; "" if it continued the old one."""
        self.revision = 0
        """The store's current revision, which the caller keeps up to date."""
        self.saved: BackupPosition | None = None
        """The position of the newest restorable backup."""
        self.full: BackupPosition | None = None
        """The newest full backup."""
        self.is_making_full = False
        self.gap = ""
        """Why changes are missing from the backups; "" once a full backup covers them."""
        self.gaps_total = 0

    def unsaved_s(self) -> float:
        """Return an upper bound on the age of the oldest change not yet backed up; 0 if there is none."""
        if self.saved is None:
            return max(0.0, time.time() - self._unsaved_since_s)
        age_s = max(0.0, time.time() - self.saved.complete_s)
        is_quiet = self.revision <= self.saved.revision and not (self._queue or self._needs_full)
        return 0.0 if is_quiet else age_s

    async def run(self) -> None:
        """Take backups until cancelled, or until the target's newest backup diverges from this store."""
        try:
            await self._choose_chain()
            await race(self._queue.run(), self._run_backups(), self._run_inspections())
        finally:
            for activity in (FULL, INSPECTION):
                self._connection.failures.pop(activity, None)

    async def _choose_chain(self) -> None:
        """Continue the newest backup chain if it matches this store's history; otherwise start a new chain."""
        activity = "listing earlier backups"
        self._chain = newest_chain(self._epoch, await self._connection.call_until_done(activity, Target.folders))
        found = await self._connection.call_until_done(activity, self._find_newest)
        if not found:
            cuts = await self._connection.call_until_done(activity, partial(newest_cuts, epoch=self._chain))
            # In this chain, a new backup would not count as the newest.
            if cuts and await self._is_behind(cuts[-1]):
                self._start_next_chain(f"log index {cuts[-1].log_index}")
            return

        full, last = found
        if await self._has_diverged(last.position):
            self._start_next_chain(f"revision {last.position.revision}")
            return

        self.full = full.position
        self.saved = last.position
        self._next_inspection_at = 0.0
        self._has_new_key = any(each.recipients != self._fingerprints for each in found)
        self._follower = Follower(self._store, self.saved)
        self._needs_full = False
        self._can_take_increments.set()

    def _start_next_chain(self, last_position: str) -> None:
        """Continue under a new chain id because the store has diverged from the backups, and report the gap."""
        previous_chain = self._chain
        self._chain = chain_id(self._chain, 1)
        self.divergence = (
            f"the store lacks changes that epoch {previous_chain[:8]} of the backups has up to {last_position}, so "
            f"backups continue as epoch {self._chain[:8]}"
        )
        self._record_gap(self.divergence)

    async def _has_diverged(self, position: BackupPosition) -> bool:
        while True:
            # The node may be down or have no quorum; both are reported elsewhere.
            with suppress(RequestError):
                return await self._follower.has_diverged(position)
            await asyncio.sleep(min(1.0, self._settings.interval_s))

    async def _is_behind(self, cut: Cut) -> bool:
        """Return whether the store lacks log entries of a backup. Unlike `_has_diverged`, this needs no manifest."""
        while True:
            with suppress(RequestError):
                # This read barrier makes the applied index current.
                await self._store.get_many([])
                return bool((await self._store.status())["applied_index"] < cut.log_index)
            await asyncio.sleep(min(1.0, self._settings.interval_s))

    def _find_newest(self, target: Target) -> tuple[Manifest, Manifest] | None:
        """Return the manifests of the newest full backup and the newest backup of any kind, skipping corrupt ones.

        Returns None if there is no backup, or if one of these manifests is in an archive storage class.
        """
        corrupt_backups: set[Cut] = set()
        while True:
            restore_chain = newest_cuts(target, self._chain, without=corrupt_backups)
            if not restore_chain:
                return None

            being_read = restore_chain[0]
            try:
                full_manifest = Manifest.decode(being_read, target.get(being_read.name))
                being_read = restore_chain[-1]
                newest_manifest = Manifest.decode(being_read, target.get(being_read.name))
            except Archived:
                return None
            except Damaged as error:
                _logger.warning("%s", error)
                corrupt_backups.add(being_read)
            else:
                return full_manifest, newest_manifest

    async def _run_backups(self) -> None:
        """Take increments and full backups. After a gap, finish pending uploads and restart with a full backup."""
        backoff = Backoff(self._settings.interval_s / 10, BACKOFF_MAX_S)
        while True:
            began = time.monotonic()
            await race(self._take_increments(), self._take_full_backups())
            self._follower = Follower(self._store)
            self._uploaded = None
            self._needs_full = True
            self._has_gap = False
            self._can_take_increments.clear()
            if time.monotonic() - began > BACKOFF_MAX_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_s())

    async def _take_increments(self) -> None:
        """Queue an increment at every interval. After a gap, wait to be cancelled."""
        await self._can_take_increments.wait()
        interval_s = 0.0 if self.saved and not self._needs_full else self._settings.interval_s
        try:
            while True:
                await self._queue_increment(interval_s)
                interval_s = self._settings.interval_s
        except BackupGap as error:
            self._has_gap = True
            self._record_gap(str(error))
        # Returning would cancel a full backup that is under way, and that backup is still valid.
        await asyncio.Event().wait()

    def _record_gap(self, why: str) -> None:
        _logger.warning("the backups have a gap, so a full backup is started: %s", why)
        self.gap = why
        self.gaps_total += 1

    async def _queue_increment(self, interval_s: float) -> None:
        """Encrypt the changes since the last increment, and queue their parts and manifest for upload."""
        after = self._follower.position
        upload = new_upload()

        async def put(number: int, data: bytes) -> None:
            await self._queue.put(part_name(self._chain, upload, number), data)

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
                recipients=self._fingerprints,
                upload=upload,
                parts=parts,
            ).encode(self._chain)
            await self._queue.put(cut.name, manifest, partial(self._record_uploaded, position))
        elif not self._queue:
            self._record_uploaded(position)

    def _record_uploaded(self, position: BackupPosition) -> None:
        self._uploaded = position
        if not self._needs_full:
            self._record_saved(position)

    def _record_saved(self, position: BackupPosition | None) -> None:
        """Record that the store is backed up as far as `position`, unless a newer position is recorded.

        A full backup may finish before older increments do. Positions are compared by revision and not by time,
        because the previous leader's clock may differ.
        """
        if position and (self.saved is None or position.revision >= self.saved.revision):
            self.saved = position

    async def _take_full_backups(self) -> None:
        """Take full backups when they are due.

        Returns once the incremental backups have missed changes and all queued uploads are done.
        """
        backoff = Backoff(self._settings.interval_s / 10, BACKOFF_MAX_S)
        full_at = 0.0
        while self._queue or not self._has_gap:
            may_start = await self._has_new_request() or time.monotonic() >= full_at
            if may_start and not self._has_gap and self._is_full_due():
                if await self._try_full():
                    backoff.reset()
                else:
                    full_at = time.monotonic() + backoff.next_s()
                self._next_inspection_at = 0.0
            await asyncio.sleep(min(1.0, self._settings.interval_s))

    async def _has_new_request(self) -> bool:
        """Return whether `raftkv backups now` was run since the last poll.

        Such a request also cuts a backoff short.
        """
        before = self._requested_revision
        revision = self.revision
        if revision != self._seen_revision:
            # After an error, the next poll finds the request.
            with suppress(RequestError):
                versions = (await self._store.history(REQUEST_KEY.encode(), limit=1)).versions
                if versions and versions[0].record is None:
                    self._requested_revision = versions[0].revision
                self._seen_revision = revision
        return self._requested_revision > before

    def _is_full_due(self) -> bool:
        """Return whether a full backup is needed, was requested, or is due by age while the data has changed."""
        full = self.full
        now = self._follower.position
        if self._needs_full or self._has_new_key:
            return True
        if full is None or now is None:
            return True

        has_changed = now.revision > full.revision or full.rows_digest not in ("", now.rows_digest)
        # The difference is negative if a clock was set back.
        is_old = abs(time.time() - full.complete_s) >= self._settings.full_interval_s
        return self._requested_revision > full.revision or (has_changed and is_old)

    async def _try_full(self) -> bool:
        """Attempt a full backup, and return whether it succeeded.

        Uploads are not retried: the node holds a snapshot open.
        """
        upload = new_upload()
        gap = self.gap
        gaps_before = self.gaps_total
        names = []

        async def put(number: int, data: bytes) -> None:
            names.append(part_name(self._chain, upload, number))
            await self._connection.call(methodcaller("put", names[-1], data))

        self.is_making_full = True
        self._full_began_s = time.time()
        try:
            async with self._follower.open_backup() as backup:
                self._can_take_increments.set()
                parts = await write_parts(backup.chunks(), self._recipients, put)

            cut, manifest = Manifest(
                kind="full",
                cluster=self._cluster,
                position=backup.position,
                gap=gap,
                recipients=self._fingerprints,
                upload=upload,
                parts=parts,
            ).encode(self._chain)
            # A manifest may arrive although its request fails, so its parts must not be deleted from here on.
            names.clear()
            await self._connection.call(methodcaller("put", cut.name, manifest))
        except (TargetError, ConfigError, RequestError) as error:
            self._connection.fail(FULL, error)
            # If this fails too, retention deletes the parts later.
            with suppress(TargetError, ConfigError):
                await self._connection.call(methodcaller("delete", names))
            return False
        finally:
            self.is_making_full = False

        _logger.info("a full backup at revision %d is uploaded", backup.position.revision)
        self._connection.failures.pop(FULL, None)
        self.full = backup.position
        self._needs_full = False
        self._has_new_key = False
        self._record_saved(self.full)
        self._record_saved(self._uploaded)
        if self.gaps_total == gaps_before:
            self.gap = ""
        return True

    async def _run_inspections(self) -> None:
        """Periodically check that the uploaded backups still exist, and delete the expired ones.

        Returns if the newest backup has diverged from this store, as after a rollback to a live VM snapshot.
        """
        retry_backoff = Backoff(self._settings.interval_s, BACKOFF_MAX_S)
        poll_interval_s = min(1.0, self._settings.interval_s)
        while True:
            # Other tasks can set an earlier `_next_inspection_at`, so this polls instead of sleeping until then.
            await asyncio.sleep(poll_interval_s)
            if time.monotonic() < self._next_inspection_at:
                continue

            self._next_inspection_at = time.monotonic() + min(INSPECTION_INTERVAL_S, self._settings.full_interval_s)
            try:
                if await self._has_newest_backup_diverged():
                    return
                await self._inspect()
            except (TargetError, ConfigError, RequestError) as error:
                # The failure is reported to operators until an inspection succeeds.
                self._connection.fail(INSPECTION, error)
                self._next_inspection_at = min(self._next_inspection_at, time.monotonic() + retry_backoff.next_s())
            else:
                self._connection.failures.pop(INSPECTION, None)
                retry_backoff.reset()

    async def _has_newest_backup_diverged(self) -> bool:
        manifests = await self._connection.call(self._find_newest)
        if manifests is None:
            return False
        _full, newest = manifests
        return await self._has_diverged(newest.position)

    async def _inspect(self) -> None:
        """Check that the backup target still holds the uploaded backups, and delete the expired ones."""
        saved = self.saved
        full = self.full
        status = await self._store.status()
        # Observers never lead, so their retention rules do not matter.
        voters = [each for each in status["members"] if each.get("role") != "observer"]
        others = [each["node_id"] for each in voters if each["node_id"] != status["node_id"]]
        # No queued upload is older than this.
        waiting_since_s = self._uploaded.complete_s if self._uploaded else self._began_s
        if self.is_making_full:
            waiting_since_s = min(waiting_since_s, self._full_began_s)

        def read(target: Target) -> tuple[Catalog, list[str]]:
            own = marker_of(self._settings.keep)
            dissenters = [each for each in others if read_marker(target, f"{self._epoch}/members/{each}") != own]
            return Catalog.read(target, self._chain), dissenters

        catalog, dissenters = await self._connection.call(read)
        is_whole = saved is None or any(cut.log_index >= saved.index for cut in catalog.links())
        if not (is_whole or self._needs_full) and full is self.full:
            self._needs_full = True
            self._record_gap(f"backup objects have vanished from {self._settings.target}")

        await self._replace_if_archived(catalog)
        # If the clock was set back, running uploads are dated before `waiting_since_s`.
        abandoned_s = min(waiting_since_s, time.time()) - ABANDONED_S
        await self.retention.delete_expired(catalog, dissenters, abandoned_s)

    async def _replace_if_archived(self, catalog: Catalog) -> None:
        """Request a full backup if the bucket's lifecycle rule has archived the newest backup or its full backup.

        That happens in an idle cluster, and an archived backup cannot be restored at once.
        """
        if self._needs_full:
            return
        restorable = catalog.links()
        if not restorable:
            return

        newest = max(restorable)
        its_full_backup = path_to(newest, restorable)[0]
        for backup in {its_full_backup, newest} - self._already_replaced:
            if await self._connection.call(partial(is_archived, cut=backup)):
                _logger.warning("the backup %s is archived, so a full backup is started", backup.name)
                self._already_replaced.add(backup)
                self._needs_full = True
