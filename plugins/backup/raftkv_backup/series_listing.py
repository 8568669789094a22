"""Lists the backups in a bucket or directory, for `raftkv backups list`, and chooses which series to restore.

A cluster starts a new series of backups, called an epoch, when it is bootstrapped, restored, recovered or migrated.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Any, Final

from raftkv_backup.catalog import Catalog, Links
from raftkv_backup.errors import Archived, BackupError, Damaged
from raftkv_backup.manifest import Cut, Manifest
from raftkv_backup.target import Target
from raftkv_client.cli.plugins import format_time, printable
from raftkv_core.errors import ConfigError
from raftkv_server.backups import find_point_in_time

__all__ = ["Epoch", "choose_epoch", "describe_fulls", "epoch_ids", "find_manifest", "read_epochs", "time_of"]

READERS: Final = 8


def time_of(cut: Cut) -> datetime:
    return datetime.fromtimestamp(cut.time_ms / 1_000, timezone.utc)


@dataclass(frozen=True)
class Epoch:
    """One cluster's backup series. A bootstrap, restore, rollback or engine change starts a new epoch."""

    id: str
    cluster: str
    """The cluster's name; "?" if the newest manifests are corrupt or archived."""
    oldest: datetime
    newest: datetime
    revision: int
    catalog: Catalog = field(repr=False, compare=False)

    def cuts_until(self, at: datetime) -> tuple[list[Cut], bool]:
        """Return the backups taken up to the time `at`, and whether a wrong clock has made that time ambiguous."""
        cuts = self.catalog.cuts
        at_ms = round(at.timestamp() * 1_000, 3)
        found = find_point_in_time(enumerate(cut.time_ms for cut in cuts), at_ms, max(at_ms, time.time() * 1_000))
        return (cuts[: found.position + 1], found.is_ambiguous) if found else ([], False)

    def __str__(self) -> str:
        span = f"{format_time(self.oldest)} to {format_time(self.newest)}"
        return f"epoch {self.id[:8]} of {printable(self.cluster)}: {span}, revision {self.revision}"


def find_manifest(target: Target, cut: Cut) -> Manifest | None:
    """Download a backup's manifest; None if it is corrupt, missing or archived."""
    try:
        return Manifest.decode(cut, target.get(cut.name))
    except (Damaged, Archived):
        return None


def epoch_ids(target: Target) -> list[str]:
    # Other directories must be skipped: `lost+found`, for example, is unreadable.
    return [each for each in target.folders() if re.fullmatch("[0-9a-f]{32}", each)]


def read_epochs(target: Target, prefix: str = "") -> list[Epoch]:
    """Return the non-empty backup series (epochs) whose id begins with `prefix`, newest first.

    Raises BackupError if there is none.
    """
    epochs = []
    for epoch_id in epoch_ids(target):
        if not epoch_id.startswith(prefix):
            continue
        catalog = Catalog.read(target, epoch_id)
        has_backups = bool(catalog.cuts)
        if has_backups:
            epochs.append(_summarize_epoch(target, epoch_id, catalog))

    if not epochs and prefix:
        raise BackupError(f"{target.address} has no backups for --epoch {prefix!r}; see `raftkv backups list`")
    if not epochs:
        raise BackupError(f"{target.address} has no backups; check the address, and what `raftkv doctor` says")
    return sorted(epochs, key=lambda epoch: epoch.newest, reverse=True)


def _summarize_epoch(target: Target, epoch_id: str, catalog: Catalog) -> Epoch:
    """Describe a backup series by its restorable backups, or by all of them if none is restorable."""
    backups = list(catalog.links()) or catalog.cuts
    newest_few = backups[:-READERS:-1]
    readable_manifests = filter(None, (find_manifest(target, backup) for backup in newest_few))
    manifest = next(readable_manifests, None)
    cluster, revision = (manifest.cluster, manifest.position.revision) if manifest else ("?", 0)
    not_future_dated = (backup for backup in backups if backup.time_ms <= time.time() * 1_000)
    oldest = next(not_future_dated, backups[0])
    return Epoch(epoch_id, cluster, time_of(oldest), time_of(backups[-1]), revision, catalog)


def choose_epoch(epochs: Sequence[Epoch], ask: Callable[[Sequence[Epoch]], Epoch] | None = None) -> Epoch:
    """Return the only backup series in `epochs`, or let `ask` choose among several.

    Without `ask`, raise a ConfigError that lists them.
    """
    if len(epochs) == 1:
        return epochs[0]
    if ask is None:
        raise ConfigError(
            f"the backups are of several clusters or restores; pass --epoch ID: {'; '.join(map(str, epochs))}"
        )
    return ask(epochs)


def describe_fulls(target: Target, epoch: Epoch) -> tuple[list[dict[str, Any]], list[str]]:
    """Return a summary row for each usable full backup of a series, oldest first, and messages about problems."""
    restorable = epoch.catalog.links()
    newest_by_full = _newest_backup_by_full(restorable)
    to_read = sorted({*newest_by_full, *newest_by_full.values()})
    with ThreadPoolExecutor(READERS) as pool:
        manifests = dict(zip(to_read, pool.map(lambda backup: find_manifest(target, backup), to_read), strict=True))

    rows = []
    for full, newest in newest_by_full.items():
        full_manifest = manifests[full]
        if full_manifest:
            rows.append(_summary_row(full, full_manifest, newest, manifests[newest] or full_manifest))

    unreadable = [backup for backup in to_read if manifests[backup] is None]
    return rows, _describe_problems(target, epoch.catalog, restorable, unreadable)


def _newest_backup_by_full(restorable: Links) -> dict[Cut, Cut]:
    """Map each full backup to the newest increment that builds on it, or to itself if it has none."""
    full_of: dict[Cut, Cut] = {}
    for backup, base in restorable.items():
        full_of[backup] = full_of[base] if base else backup
    return {full: backup for backup, full in full_of.items()}


def _summary_row(full: Cut, full_manifest: Manifest, newest: Cut, newest_manifest: Manifest) -> dict[str, Any]:
    return {
        "time": time_of(full),
        "revision": full_manifest.position.revision,
        "keys": full_manifest.position.keys,
        "stored_bytes": sum(part.length_bytes for part in full_manifest.parts),
        "until": time_of(newest),
        "until_revision": newest_manifest.position.revision,
        "gap": full_manifest.gap,
    }


def _describe_problems(target: Target, catalog: Catalog, restorable: Links, unreadable: Sequence[Cut]) -> list[str]:
    """Return messages about missing objects, `unreadable` manifests, and newest changes that cannot be restored."""
    problems = [*catalog.missing().values()]
    for backup in unreadable:
        state = "archived" if backup.name in target.archived else "damaged"
        problems.append(f"{backup.name} is {state}")

    newest_index = catalog.cuts[-1].log_index
    if all(backup.log_index < newest_index for backup in restorable):
        problems.append("the newest changes cannot be restored: an earlier backup is missing, or still uploading")
    return problems
