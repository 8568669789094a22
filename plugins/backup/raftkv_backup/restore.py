"""Point-in-time restore: downloads, verifies, decrypts and merges a full backup and its increments."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timezone
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from raftkv_backup.catalog import Catalog, path_to
from raftkv_backup.encryption import decrypt
from raftkv_backup.errors import BackupError, Damaged
from raftkv_backup.manifest import Cut, Manifest, Part
from raftkv_backup.series_listing import READERS, Epoch, find_manifest, time_of
from raftkv_backup.target import Target
from raftkv_client.cli.plugins import format_time, printable
from raftkv_core.errors import StreamInvalid
from raftkv_server.backups import BackupPosition, merge_backup

__all__ = ["Fetched", "check_position", "fetch"]

PARTS_AHEAD: Final = 3
USUAL_LAG_S: Final = 15.0
"""How much older than the requested time a restore point may be without a warning."""
LAG_BEFORE_GAP_S: Final = 1.0
"""The same limit for the last restore point before a gap, after which changes are known to be missing."""

Progress = Callable[[int, int], None]


@dataclass(frozen=True)
class Fetched:
    """The result of `fetch`: the restore point that the merged backup file contains."""

    epoch: Epoch
    time: datetime
    position: BackupPosition
    """The revision, key count and digests that the cluster recorded for this backup."""
    faults: list[str]
    """Messages about corrupt or missing objects that the restore did not need."""
    gap: str
    """A warning if the backups do not cover the requested time, or that time is ambiguous; otherwise ""."""

    @property
    def revision(self) -> int:
        return self.position.revision

    @property
    def keys(self) -> int:
        return self.position.keys

    def __str__(self) -> str:
        cluster = f"{printable(self.epoch.cluster)} (epoch {self.epoch.id[:8]})"
        return f"{cluster} as of {format_time(self.time)}: revision {self.revision}, {self.keys:,} keys"


class _Merged(NamedTuple):
    """The backup that was written to the output file."""

    cut: Cut
    position: BackupPosition
    has_requested_data: bool
    """False if corruption left only a backup with older data than was requested."""


class _Unusable(Exception):
    """A backup has a corrupt or missing object."""

    def __init__(self, cut: Cut, error: Damaged) -> None:
        self.cut = cut
        self.why = str(error)


def fetch(
    target: Target,
    epoch: Epoch,
    identities: Sequence[Any],
    file: Path | BinaryIO,
    progress: Progress,
    *,
    at: datetime | None,
) -> Fetched:
    """Write the newest restore point up to the time `at` to `file`, working around corrupt backups if possible.

    `epoch` is the backup series, and `identities` are the private keys. If only an earlier point can be restored,
    this raises Damaged with its time; `file` then contains that point.
    """
    catalog = epoch.catalog
    # The candidates are the full and incremental backups ("cuts") up to the requested time, oldest first.
    candidates, is_time_ambiguous = epoch.cuts_until(at) if at else (catalog.cuts, False)
    if not candidates or _predate_all_restore_points(candidates, catalog):
        raise BackupError(f"the oldest backup is from {format_time(epoch.oldest)}; give a later time with --at")

    faults = catalog.missing()
    merge = partial(_merge, identities=identities, file=file, progress=progress)
    # This adds each backup that turns out to be corrupt to `faults`, and falls back to other backups.
    merged = _merge_newest_usable(target, catalog, candidates, faults, merge)
    if merged is None:
        raise _unrestorable_error(candidates, faults, reached=None)
    if not merged.has_requested_data:
        # Only a backup with older data than requested was intact.
        raise _unrestorable_error(candidates, faults, reached=merged.cut)

    warning = _gap_warning(target, catalog.cuts, candidates[-1], at) if at else ""
    if is_time_ambiguous:
        # This replaces a warning about a gap, which would be based on the same unreliable times.
        warning = (
            "a leader's clock was wrong around that time, so it is ambiguous; using the backup with revision "
            f"{merged.position.revision}. Check its data"
        )
    return Fetched(epoch, time_of(merged.cut), merged.position, list(faults.values()), warning)


def _predate_all_restore_points(cuts: Sequence[Cut], catalog: Catalog) -> bool:
    """Return whether `cuts` all precede the oldest restorable backup, although no object is missing."""
    oldest_restorable = min(catalog.links(), default=cuts[0])
    return cuts[-1] < oldest_restorable and not catalog.missing()


def _merge_newest_usable(
    target: Target,
    catalog: Catalog,
    candidates: Sequence[Cut],
    faults: dict[Cut, str],
    merge: Callable[[Target, Sequence[Cut]], BackupPosition],
) -> _Merged | None:
    """Merge the newest backup in `candidates` that can be restored; return None if none can.

    Each backup that turns out to be corrupt is added to `faults`, and the next attempt avoids it.
    """
    while True:
        same_data_indexes = _find_identical_backups(target, candidates, faults)
        restorable = catalog.links(faults, same_data_indexes)
        usable = (cut for cut in candidates if cut in restorable)
        newest = max(usable, key=lambda cut: (cut.log_index, cut.is_full, cut), default=None)
        if newest is None:
            return None
        try:
            position = merge(target, path_to(newest, restorable))
        except _Unusable as error:
            faults[error.cut] = error.why
            continue

        requested_index = candidates[-1].log_index
        sufficient_index = same_data_indexes.get(requested_index, requested_index)
        return _Merged(newest, position, has_requested_data=newest.log_index >= sufficient_index)


def _unrestorable_error(candidates: Sequence[Cut], faults: Mapping[Cut, str], reached: Cut | None) -> Damaged:
    """Explain why the last of `candidates` cannot be restored. `reached` is the newest backup that can, if any."""
    reached_index = reached.log_index if reached else -1
    requested_index = candidates[-1].log_index
    causes = [why for cut, why in sorted(faults.items()) if reached_index < cut.log_index <= requested_index]
    first_lost = next(cut for cut in candidates if cut.log_index > reached_index)
    cause = ", ".join(causes[:3]) or f"the backup that {first_lost.name} builds on is missing, or still uploading"
    if reached is None:
        return Damaged(f"{cause}; no backup at or before the requested time can be restored")

    latest_time = time_of(reached).astimezone().isoformat(" ", "milliseconds")
    return Damaged(f'{cause}; the latest time that can still be restored is --at "{latest_time}"')


def _find_identical_backups(target: Target, cuts: Sequence[Cut], faults: Collection[Cut]) -> dict[int, int]:
    """Map the log index of each unusable full backup to that of an earlier backup with identical data.

    In an idle store, only no-op entries separate a full backup from the last increment. See `link`.
    """
    same_data_indexes = {}
    for full in (cut for cut in faults if cut.is_full):
        earlier = (cut for cut in reversed(cuts) if cut.log_index <= full.log_index and cut not in faults)
        before = next(earlier, None)
        if before:
            manifests = [find_manifest(target, cut) for cut in (before, full)]
            found = [manifest.position for manifest in manifests if manifest]
            if len(found) == 2 and len({(each.revision, each.rows_digest) for each in found}) == 1:
                same_data_indexes[full.log_index] = before.log_index
    return same_data_indexes


def _gap_warning(target: Target, cuts: Sequence[Cut], reached: Cut, at: datetime) -> str:
    """Return a warning if the restored backup, `reached`, may lack changes from before the time `at`; otherwise "".

    `cuts` are all full and incremental backups, oldest first.
    """
    later_backups = [cut for cut in cuts if cut.log_index > reached.log_index]
    continuations = (cut for cut in later_backups if not cut.is_full and cut.since <= reached.log_index)
    next_increment = next(continuations, None)
    covered_until_s = _covered_until_s(target, reached, next_increment)
    is_before_gap = later_backups and next_increment is None
    tolerance_s = LAG_BEFORE_GAP_S if is_before_gap else USUAL_LAG_S
    if at.timestamp() - covered_until_s < tolerance_s:
        return ""

    covered_until = format_time(datetime.fromtimestamp(covered_until_s, timezone.utc))
    if not later_backups:
        return f"the backups end at {covered_until}; if the store changed after that, those changes are missing"
    next_time = format_time(time_of(later_backups[0]))
    return (
        f"the backups have no restore point between {covered_until} and {next_time}, because of an "
        "outage, a gap or their retention; using the earlier one"
    )


def _covered_until_s(target: Target, backup: Cut, next_increment: Cut | None) -> float:
    """Return the time until which a backup is known to have all changes.

    An idle store has no backups, but the next increment records until when it was idle.
    """
    manifest = find_manifest(target, next_increment) if next_increment else None
    idle_until_s = manifest.after.complete_s if manifest and manifest.after else 0
    return max(backup.time_ms / 1_000, idle_until_s)


def _merge(
    target: Target, path: Sequence[Cut], identities: Sequence[Any], file: Path | BinaryIO, progress: Progress
) -> BackupPosition:
    """Download `path`, a full backup followed by its increments, and merge them into `file`.

    Raises _Unusable if one backup is corrupt, and Damaged if they do not fit together.
    """
    full, *increments = path
    pool = ThreadPoolExecutor(READERS)
    try:
        # `merge_backup` reads all increments before the full backup, so they are downloaded in that order.
        download = _Download(target, [*increments, full], identities, pool, progress)
        merged = merge_backup(download.chunks(full), map(download.chunks, increments), file)
    except StreamInvalid as error:
        if not increments:
            raise _Unusable(full, Damaged(f"{full.name} is damaged ({error})")) from None
        # Merging the full backup alone raises _Unusable if that is the corrupt one.
        _merge(target, [full], identities, file, progress)
        remedy = f'try the full backup alone, with --at "{format_time(time_of(full))}"'
        raise Damaged(f"the backups up to {path[-1].name} are inconsistent ({error}); {remedy}") from None
    finally:
        pool.shutdown(cancel_futures=True)

    recorded = download.manifests[path[-1]].position
    check_position(merged, recorded)
    return recorded


class _Download:
    """Downloads, verifies and decrypts the parts of several backups, in order. Raises _Unusable for a corrupt one."""

    def __init__(
        self,
        target: Target,
        cuts: Sequence[Cut],
        identities: Sequence[Any],
        pool: ThreadPoolExecutor,
        progress: Progress,
    ) -> None:
        self._target = target
        self._identities = identities
        self._pool = pool
        self._progress = progress
        self.manifests = dict(zip(cuts, pool.map(self._read_manifest, cuts), strict=True))
        self._parts = [
            (cut, name, part)
            for cut in cuts
            for name, part in zip(cut.part_names, self.manifests[cut].parts, strict=True)
        ]
        self._first_part_of = dict(zip(cuts, accumulate((cut.parts for cut in cuts), initial=0), strict=False))
        self._cumulative_bytes = list(accumulate(part.length_bytes for _cut, _name, part in self._parts))
        self._in_progress: dict[int, Future[bytes]] = {}

    def chunks(self, cut: Cut) -> Iterator[bytes]:
        """Yield a backup's decrypted parts, while the next PARTS_AHEAD parts download."""
        first = self._first_part_of[cut]
        for number in range(first, first + cut.parts):
            for ahead in range(number, min(number + PARTS_AHEAD + 1, len(self._parts))):
                if ahead not in self._in_progress:
                    self._in_progress[ahead] = self._pool.submit(self._read_part, *self._parts[ahead])
            yield self._in_progress.pop(number).result()
            self._progress(self._cumulative_bytes[number], self._cumulative_bytes[-1])

    def _read_manifest(self, cut: Cut) -> Manifest:
        try:
            return Manifest.decode(cut, self._target.get(cut.name))
        except Damaged as error:
            raise _Unusable(cut, error) from None

    def _read_part(self, cut: Cut, name: str, part: Part) -> bytes:
        try:
            data = self._target.get(name)
            if data is None:
                raise Damaged(f"{name} is missing")
            if Part.of(data) != part:
                raise Damaged(f"{name} is damaged")
            return decrypt(name, data, self._identities)
        except Damaged as error:
            raise _Unusable(cut, error) from None


def check_position(found: BackupPosition, recorded: BackupPosition) -> None:
    """Raise Damaged unless the restored revision, key count and digest match those recorded at backup time."""
    has, had = (f"{each.keys:,} keys with the digest {each.keys_digest}" for each in (found, recorded))
    if has != had or found.revision != recorded.revision:
        raise Damaged(
            f"the restored backup has {has} at revision {found.revision}, but the cluster had {had} at revision "
            f"{recorded.revision}; try an earlier time with --at"
        )
