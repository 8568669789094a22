"""Point-in-time restore: downloads, verifies, decrypts and merges a full backup and its increments."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime, timezone
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO, Final

from raftkv_backup.catalog import path_to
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


class _Unusable(Exception):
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
    """Write the newest restore point up to `at` to `file`, building on older full backups if objects are corrupt.

    If only an earlier point can be restored, raises Damaged with its time; `file` then contains that point.
    """
    catalog = epoch.catalog
    cuts, is_ambiguous = epoch.cuts_until(at) if at else (catalog.cuts, False)
    if not cuts or (cuts[-1] < min(catalog.links(), default=cuts[0]) and not catalog.missing()):
        raise BackupError(f"the oldest backup is from {format_time(epoch.oldest)}; give a later time with --at")

    faults = catalog.missing()
    reached = None
    position = None
    while position is None:  # each failed merge rules out one more backup
        twins = _find_identical_backups(target, cuts, faults)
        links = catalog.links(faults, twins)
        usable = (cut for cut in cuts if cut in links)
        reached = max(usable, key=lambda cut: (cut.log_index, cut.is_full, cut), default=None)
        if reached is None:
            break
        try:
            position = _merge(target, path_to(reached, links), identities, file, progress)
        except _Unusable as error:
            faults[error.cut] = error.why

    if reached and position and reached.log_index >= twins.get(cuts[-1].log_index, cuts[-1].log_index):
        gap = _gap_warning(target, catalog.cuts, cuts[-1], at) if at else ""
        if is_ambiguous:
            gap = (
                "a leader's clock was wrong around that time, so it is ambiguous; using the backup with revision "
                f"{position.revision}. Check its data"
            )
        return Fetched(epoch, time_of(reached), position, list(faults.values()), gap)

    start = reached.log_index if reached else -1
    causes = [why for cut, why in sorted(faults.items()) if start < cut.log_index <= cuts[-1].log_index]
    following = next(cut for cut in cuts if cut.log_index > start)
    cause = ", ".join(causes[:3]) or f"the backup that {following.name} builds on is missing, or still uploading"
    if reached is None:
        raise Damaged(f"{cause}; no backup at or before the requested time can be restored")

    moment = time_of(reached).astimezone().isoformat(" ", "milliseconds")
    raise Damaged(f'{cause}; the latest time that can still be restored is --at "{moment}"')


def _find_identical_backups(target: Target, cuts: Sequence[Cut], faults: Collection[Cut]) -> dict[int, int]:
    """Map the log index of each unusable full backup to that of an earlier backup with identical data.

    In an idle store, only no-op entries separate a full backup from the last increment. See `link`.
    """
    twins = {}
    for full in (cut for cut in faults if cut.is_full):
        earlier = (cut for cut in reversed(cuts) if cut.log_index <= full.log_index and cut not in faults)
        before = next(earlier, None)
        if before:
            manifests = [find_manifest(target, cut) for cut in (before, full)]
            found = [manifest.position for manifest in manifests if manifest]
            if len(found) == 2 and len({(each.revision, each.rows_digest) for each in found}) == 1:
                twins[full.log_index] = before.log_index
    return twins


def _gap_warning(target: Target, cuts: Sequence[Cut], reached: Cut, at: datetime) -> str:
    """Return a warning if the backups do not cover the time `at`; otherwise "".

    An idle store has no backups either, but the next increment records until when it was idle.
    """
    later = [cut for cut in cuts if cut.log_index > reached.log_index]
    following = next((cut for cut in later if not cut.is_full and cut.since <= reached.log_index), None)
    manifest = find_manifest(target, following) if following else None
    known_s = max(reached.time_ms / 1_000, manifest.after.complete_s if manifest and manifest.after else 0)
    if at.timestamp() - known_s < (1 if later and not following else USUAL_LAG_S):
        return ""

    known = format_time(datetime.fromtimestamp(known_s, timezone.utc))
    if not later:
        return f"the backups end at {known}; if the store changed after that, those changes are missing"

    return (
        f"the backups have no restore point between {known} and {format_time(time_of(later[0]))}, because of an "
        "outage, a gap or their retention; using the earlier one"
    )


def _merge(
    target: Target, path: Sequence[Cut], identities: Sequence[Any], file: Path | BinaryIO, progress: Progress
) -> BackupPosition:
    """Download a full backup and its increments, and merge them into `file`. Raises _Unusable for a corrupt one."""
    cuts = [*path[1:], path[0]]  # the order in which the merge reads them

    def read_manifest(cut: Cut) -> Manifest:
        try:
            return Manifest.decode(cut, target.get(cut.name))
        except Damaged as error:
            raise _Unusable(cut, error) from None

    def read_part(cut: Cut, name: str, part: Part) -> bytes:
        try:
            data = target.get(name)
            if data is None:
                raise Damaged(f"{name} is missing")
            if Part.of(data) != part:
                raise Damaged(f"{name} is damaged")
            return decrypt(name, data, identities)
        except Damaged as error:
            raise _Unusable(cut, error) from None

    def chunks(cut: Cut) -> Iterator[bytes]:
        """Yield a backup's decrypted parts, while the next PARTS_AHEAD parts download."""
        for number in range(starts[cut], starts[cut] + cut.parts):
            for ahead in range(number, min(number + PARTS_AHEAD + 1, len(parts))):
                if ahead not in reading:
                    reading[ahead] = pool.submit(read_part, *parts[ahead])
            yield reading.pop(number).result()
            progress(cumulative_bytes[number], cumulative_bytes[-1])

    pool = ThreadPoolExecutor(READERS)
    try:
        manifests = dict(zip(cuts, pool.map(read_manifest, cuts), strict=True))
        parts = [(cut, *each) for cut in cuts for each in zip(cut.part_names, manifests[cut].parts, strict=True)]
        starts = dict(zip(cuts, accumulate((cut.parts for cut in cuts), initial=0), strict=False))
        cumulative_bytes = list(accumulate(part.length_bytes for _cut, _name, part in parts))
        reading: dict[int, Future[bytes]] = {}
        merged = merge_backup(chunks(path[0]), map(chunks, path[1:]), file)
    except StreamInvalid as error:
        if len(path) == 1:
            raise _Unusable(path[0], Damaged(f"{path[0].name} is damaged ({error})")) from None
        _merge(target, path[:1], identities, file, progress)  # raises if the full backup is to blame
        remedy = f'try the full backup alone, with --at "{format_time(time_of(path[0]))}"'
        raise Damaged(f"the backups up to {path[-1].name} are inconsistent ({error}); {remedy}") from None
    finally:
        pool.shutdown(cancel_futures=True)

    check_position(merged, manifests[path[-1]].position)
    return manifests[path[-1]].position


def check_position(found: BackupPosition, recorded: BackupPosition) -> None:
    """Raise Damaged unless the restored revision, key count and digest match those recorded at backup time."""
    has, had = (f"{each.keys:,} keys with the digest {each.keys_digest}" for each in (found, recorded))
    if has != had or found.revision != recorded.revision:
        raise Damaged(
            f"the restored backup has {has} at revision {found.revision}, but the cluster had {had} at revision "
            f"{recorded.revision}; try an earlier time with --at"
        )
