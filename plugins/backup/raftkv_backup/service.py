"""The backup service. It runs on every member: the leader takes backups, and the others check that they could.

Each member writes a marker object with its retention rules to the target. A member that cannot find the leader's
marker must be using a different target, such as a local directory with the same path.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftkv_backup.async_target import Connection
from raftkv_backup.backup_loop import BackupLoop
from raftkv_backup.errors import TargetError
from raftkv_backup.manifest import fingerprint
from raftkv_backup.outage_marker import OutageMarker
from raftkv_backup.plugin import BACKUP
from raftkv_backup.retention import marker_of, read_marker
from raftkv_backup.settings import BackupSettings
from raftkv_backup.target import Target
from raftkv_backup.target_address import is_folder
from raftkv_backup.task_group import race
from raftkv_core.errors import RequestError
from raftkv_core.interfaces.transport import Finding, Store

__all__ = ["run"]

POLL_INTERVAL_S: Final = 0.5
MARKER_PATIENCE: Final = 6
"""Upload intervals to wait for the leader's marker: by default a minute, as long as NFS may cache its absence."""
DIVERGENCE_SHOWN_S: Final = 3_600.0
RESERVE_FACTOR: Final = 3
"""The space to keep free in a directory target, as a multiple of the node's low-space threshold."""


async def run(store: Store, settings: BackupSettings) -> None:
    await _BackupService(store, settings).run()


class _BackupService:
    def __init__(self, store: Store, settings: BackupSettings) -> None:
        self._store = store
        self._settings = settings
        self._connection = Connection(settings)
        self._poll_s = min(POLL_INTERVAL_S, settings.interval_s)
        self._status: dict[str, Any] = {}
        """The node's most recent status."""
        self._backup_loop: BackupLoop | None = None
        self._leads_since = 0.0
        self._outage = OutageMarker()
        self._leader_with_other_target = ""
        """The leader's id if its marker object is missing from this member's target; otherwise ""."""

    async def run(self) -> None:
        await race(self._report(), self._lead(), self._compare_markers())

    async def _report(self) -> None:
        """Periodically read the node's status, and send the node this backup service's metrics and problems."""
        while True:
            # An error must not end the service, whose uploads can continue while the node is paused.
            with suppress(RequestError):
                self._status = status = await self._store.status()
                self._connection.reserve_bytes = RESERVE_FACTOR * status["space"]["low_bytes"]
                self._track_backup_lag(status)
                await self._store.tell_figures(BACKUP.name, self._metrics())
                unique_findings = list(dict.fromkeys(self._findings()))
                await self._store.tell_findings(BACKUP.name, unique_findings)

            await asyncio.sleep(self._poll_s)

    def _track_backup_lag(self, status: dict[str, Any]) -> None:
        """Record an outage if this leader's backups lag by two intervals, or this follower cannot use the target."""
        if self._backup_loop:
            self._backup_loop.revision = status["revision"]
            lag_s = self._backup_loop.unsaved_s()
            is_behind = lag_s > 2 * self._settings.interval_s
            self._outage.update(lag_s if is_behind else None)
        elif self._connection.failures:
            self._outage.update(age_s=0.0)

    def _led_epoch(self) -> str:
        """Return the id of the cluster's Raft log (epoch) if this node is the leader; otherwise ""."""
        return str(self._status["history_id"]) if self._status.get("role") == "leader" else ""

    async def _lead(self) -> None:
        """Make backups whenever this member is the leader."""

        async def wait_while_leading(epoch: str) -> None:
            while self._led_epoch() == epoch:  # noqa: ASYNC110 - polls another process
                await asyncio.sleep(self._poll_s / 5)

        while True:
            # The epoch is "" until this member is the leader.
            await wait_while_leading("")
            epoch = self._led_epoch()
            cluster = self._status["cluster_name"]
            self._leads_since = time.monotonic()
            since_s = self._outage.since_s or time.time()

            self._backup_loop = BackupLoop(
                self._store, self._settings, self._connection, cluster=cluster, epoch=epoch, unsaved_since_s=since_s
            )
            self._backup_loop.revision = self._status["revision"]
            await race(self._backup_loop.run(), wait_while_leading(epoch))
            self._backup_loop = None

    async def _compare_markers(self) -> None:
        """Periodically check that this member uses the same backup directory or bucket as the Raft leader.

        Each member writes a marker object there, so this member must be able to see the leader's.
        """
        interval_s = self._settings.interval_s
        patience_s = MARKER_PATIENCE * interval_s
        missing_since = None
        while True:
            log_id = self._status.get("history_id")
            leader_id = self._status["leader"] if log_id else None
            if not leader_id:
                # The cluster has not started yet, or is electing a leader.
                await asyncio.sleep(self._poll_s)
                continue

            own_marker = f"{log_id}/members/{self._status['node_id']}"
            leader_marker = f"{log_id}/members/{leader_id}"
            exchange = partial(_exchange_markers, own_marker, marker_of(self._settings.keep), leader_marker)
            sees_leader_marker = await self._connection.call_until_done("checking the target", exchange)
            if sees_leader_marker:
                self._leader_with_other_target = ""
                missing_since = None
                is_follower = own_marker != leader_marker
                if is_follower:
                    # Reaching the target ends a follower's outage; a leader's ends only once its backups catch up.
                    self._outage.update(age_s=None)
            elif missing_since is None:
                # A new leader may not have written its marker yet, so it gets some time.
                missing_since = time.monotonic()
            elif time.monotonic() - missing_since >= patience_s:
                self._leader_with_other_target = leader_id

            await asyncio.sleep(patience_s if sees_leader_marker else interval_s)

    def _metrics(self) -> dict[str, float]:
        """Return this member's backup metrics. Only the leader reports progress."""
        figures: dict[str, float] = {"failures_total": self._connection.failures_total}
        for number, public_key in enumerate(self._settings.recipients, 1):
            figures[f"recipient_{number}"] = fingerprint(public_key)

        leader = self._backup_loop
        if leader:
            figures["unsaved_s"] = round(leader.unsaved_s(), 3)
            figures["late_after_s"] = self._settings.late_after_s
            figures["gaps_total"] = leader.gaps_total
            figures["full_running"] = int(leader.is_making_full)
            if leader.saved and leader.full:
                figures["saved_revision"] = leader.saved.revision
                figures["full_revision"] = leader.full.revision
                figures["full_age_s"] = round(max(0.0, time.time() - leader.full.complete_s), 3)

        return figures

    def _findings(self) -> Iterator[Finding]:
        """Yield the backup problems that this member knows of, for `raftkv doctor`."""
        target = self._settings.target
        for error in self._connection.failures.values():
            remedy = "The service keeps trying, and reads its credentials again each time. Writes are not affected"
            yield Finding("backup_failed", "warning", f"backups fail: {error}", remedy)

        if self._leader_with_other_target:
            summary = f"{target} is not where the leader {self._leader_with_other_target} writes backups"
            if is_folder(target):
                remedy = "Mount one shared folder there on every member, or use a bucket"
            else:
                remedy = "Give every member the same [service.backup] and endpoint"
            yield Finding("backup_target", "warning", summary, remedy, member=self._leader_with_other_target)

        if self._backup_loop is not None:
            yield from self._leader_findings(self._backup_loop)

    def _leader_findings(self, backups: BackupLoop) -> Iterator[Finding]:
        """Yield the problems that only the member that takes the backups can know of."""
        if backups.retention.finding:
            yield backups.retention.finding

        if backups.divergence and time.monotonic() - self._leads_since < DIVERGENCE_SHOWN_S:
            remedy = (
                "Machines were reverted to a snapshot, or a clone writes to the target. Both epochs can be restored; "
                "`raftkv revert --from-backups --epoch ID` brings lost keys back. This warning ends after an hour"
            )
            yield Finding("backup_diverged", "warning", backups.divergence, remedy)

        # A divergence is also recorded as a gap, and must not be reported twice.
        if backups.gap and backups.gap != backups.divergence:
            remedy = (
                "A full backup closes the gap. If this repeats, the target is too slow, or the history too short "
                "for the rate of writes: `raftkv settings` shows and changes its length"
            )
            yield Finding("backup_gap", "warning", f"the backups have a gap: {backups.gap}", remedy)

        lag_s = backups.unsaved_s()
        if lag_s > self._settings.late_after_s:
            target = self._settings.target
            summary = f"changes of the last {lag_s:,.0f} s are not backed up"
            remedy = f"Check that {target} is reachable and fast enough. A large first backup just takes its time"
            yield Finding("backup_late", "warning", summary, remedy)


def _exchange_markers(own: str, content: bytes, leaders: str, target: Target) -> bool:
    """Write this member's marker object to the backup target, and return whether the leader's marker is there.

    If it is, both members use the same directory or bucket.
    """
    if read_marker(target, own) != content:
        _write_marker(target, own, content)
    return own == leaders or read_marker(target, leaders) is not None


def _write_marker(target: Target, name: str, content: bytes) -> None:
    """Write a marker object, even if the existing one is archived.

    Azure cannot overwrite an archived object, but can delete it. Other buckets may permit only the overwrite.
    """
    try:
        target.put(name, content)
    except TargetError:
        if not target.is_archived(name):
            raise
        target.delete([name])
        target.put(name, content)
