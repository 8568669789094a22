"""Lists the backups of one series (epoch), and works out which can be restored.

A *cut* is a full or incremental backup.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from raftkv_backup.manifest import Cut
from raftkv_backup.target import Target

__all__ = ["Catalog", "Links", "full_cuts", "is_archived", "link", "newest_cuts", "path_to"]

Links = Mapping[Cut, Cut | None]


def link(cuts: Iterable[Cut], same_data_indexes: Mapping[int, int] | None = None) -> Links:
    """Map each restorable backup, oldest first, to the backup that it builds on; None for a full backup.

    An incremental backup is left out if the backup that it needs is missing. `same_data_indexes` maps the log index
    of a lost full backup to that of an earlier backup with the same data.
    """
    links: dict[Cut, Cut | None] = {}
    fulls: list[Cut] = []
    increments_by_end_index: dict[int, Cut] = {}
    for backup in sorted(cuts):
        if backup.is_full:
            links[backup] = None
            fulls.append(backup)
            continue

        base = _find_base(backup, fulls, increments_by_end_index, same_data_indexes or {})
        if base is not None:
            links[backup] = base
            increments_by_end_index[backup.log_index] = backup

    return links


def _find_base(
    increment: Cut,
    fulls: Sequence[Cut],
    increments_by_end_index: Mapping[int, Cut],
    same_data_indexes: Mapping[int, int],
) -> Cut | None:
    """Return the backup on which an incremental backup can be applied, or None if there is none.

    An increment has the changes after the log index `since`, up to its own `log_index`. Any increment fits on the one
    that ends where it begins. A full backup is preferred, because that shortens the restore.
    """
    # Only an increment that repeats all unversioned rows, such as users, fits on any leader's full backup.
    fits_on_full_backup = increment.has_reset
    if not fits_on_full_backup:
        return increments_by_end_index.get(increment.since)

    start_index = same_data_indexes.get(increment.since, increment.since)
    full = _newest_full_between(fulls, start_index, increment.log_index)
    return full or increments_by_end_index.get(start_index)


def _newest_full_between(fulls: Sequence[Cut], start_index: int, end_index: int) -> Cut | None:
    """Return the last of the sorted `fulls` with a log index from `start_index` up to, but not at, `end_index`."""
    earlier_count = bisect_left(fulls, end_index, key=lambda full: full.log_index)
    if earlier_count == 0:
        return None
    newest = fulls[earlier_count - 1]
    return newest if newest.log_index >= start_index else None


def path_to(cut: Cut, links: Links) -> list[Cut]:
    """Return the backups needed to restore the backup `cut`: a full backup, then its increments in order."""
    path = [cut]
    while before := links[path[-1]]:
        path.append(before)
    return path[::-1]


def newest_cuts(target: Target, epoch: str, without: Collection[Cut] = ()) -> list[Cut]:
    """Return the restore chain of the newest backup; empty if there is no full backup.

    Only manifests after the newest full backup are listed, so that a new leader resumes before history is compacted.
    """
    fulls = [cut for cut in full_cuts(target, epoch) if cut not in without]
    if not fulls:
        return []
    later = _cuts(target.sizes(f"{epoch}/changes", f"{epoch}/changes/{fulls[-1].log_index:020}"))
    links = link(cut for cut in (fulls[-1], *later) if cut not in without)
    return path_to(max(links), links)


def full_cuts(target: Target, epoch: str) -> list[Cut]:
    """Return the full backups, oldest first."""
    return _cuts(target.sizes(f"{epoch}/full"))


def is_archived(target: Target, cut: Cut) -> bool:
    """Return whether a backup is archived. Lifecycle rules may skip small objects, so its first part counts too."""
    return any(map(target.is_archived, (cut.name, *cut.part_names[:1])))


def _cuts(names: Iterable[str]) -> list[Cut]:
    return sorted(filter(None, map(Cut.parse, names)))


@dataclass(frozen=True)
class Catalog:
    """A listing of the backups and data objects of one backup series (epoch) in the target."""

    cuts: list[Cut]
    """All full and incremental backups, oldest first."""
    parts: Mapping[str, int]
    """The size of each data object, by name."""

    @classmethod
    def read(cls, target: Target, epoch: str) -> Catalog:
        """List the objects in `target` that belong to the backup series with the id `epoch`.

        A backup being uploaded or deleted never looks incomplete: its manifest is written last and deleted first.
        """

        def list_cuts() -> list[Cut]:
            return _cuts([*target.sizes(f"{epoch}/changes"), *target.sizes(f"{epoch}/full")])

        catalog = cls(list_cuts(), target.sizes(f"{epoch}/parts"))
        return cls(sorted({*catalog.cuts} & {*list_cuts()}), catalog.parts) if catalog.missing() else catalog

    def missing(self) -> dict[Cut, str]:
        """Map each backup with a missing data object to a message that names the object."""
        lacking = ((cut, name) for cut in self.cuts for name in cut.part_names if name not in self.parts)
        return {cut: f"{name} is missing" for cut, name in lacking}

    def links(self, without: Collection[Cut] = (), same_data_indexes: Mapping[int, int] | None = None) -> Links:
        """Map each restorable backup to its predecessor (see `link`), ignoring those with missing objects."""
        unusable = {*without, *self.missing()}
        return link((cut for cut in self.cuts if cut not in unusable), same_data_indexes)
