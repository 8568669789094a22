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

from raftkv_backup.catalog import Catalog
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
    return [each for each in target.folders() if re.fullmatch("[0-9a-f]{32}", each)]  # lost+found is unreadable


def read_epochs(target: Target, prefix: str = "") -> list[Epoch]:
    """Return the non-empty backup series (epochs) whose id begins with `prefix`, newest first.

    Raises BackupError if there is none.
    """
    found = []
    for epoch in epoch_ids(target):
        if not epoch.startswith(prefix):
            continue
        catalog = Catalog.read(target, epoch)
        if catalog.cuts:
            cuts = list(catalog.links()) or catalog.cuts
            last = next(filter(None, (find_manifest(target, cut) for cut in cuts[:-READERS:-1])), None)
            cluster, revision = (last.cluster, last.position.revision) if last else ("?", 0)
            oldest = next((cut for cut in cuts if cut.time_ms <= time.time() * 1_000), cuts[0])
            found.append(Epoch(epoch, cluster, time_of(oldest), time_of(cuts[-1]), revision, catalog))

    if not found and prefix:
        raise BackupError(f"{target.address} has no backups for --epoch {prefix!r}; see `raftkv backups list`")
    if not found:
        raise BackupError(f"{target.address} has no backups; check the address, and what `raftkv doctor` says")
    return sorted(found, key=lambda epoch: epoch.newest, reverse=True)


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
    """Return a summary row per usable full backup and its increments, oldest first, and a list of problems."""
    catalog = epoch.catalog
    links = epoch.catalog.links()
    full_of: dict[Cut, Cut] = {}
    for cut, before in links.items():
        full_of[cut] = full_of[before] if before else cut

    last_of = {full: cut for cut, full in full_of.items()}
    with ThreadPoolExecutor(READERS) as pool:
        wanted = sorted({*last_of, *last_of.values()})
        manifests = dict(zip(wanted, pool.map(lambda cut: find_manifest(target, cut), wanted), strict=True))

    faults = [*catalog.missing().values()]
    for cut in wanted:
        if not manifests[cut]:
            faults.append(f"{cut.name} is {'archived' if cut.name in target.archived else 'damaged'}")

    if catalog.cuts[-1].log_index > max((cut.log_index for cut in links), default=-1):
        faults.append("the newest changes cannot be restored: an earlier backup is missing, or still uploading")

    rows = []
    for full, end in last_of.items():
        first = manifests[full]
        if not first:
            continue
        last = manifests[end] or first
        row = {
            "time": time_of(full),
            "revision": first.position.revision,
            "keys": first.position.keys,
            "stored_bytes": sum(part.length_bytes for part in first.parts),
            "until": time_of(end),
            "until_revision": last.position.revision,
            "gap": first.gap,
        }
        rows.append(row)

    return rows, faults
