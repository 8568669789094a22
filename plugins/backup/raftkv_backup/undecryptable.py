"""Finds retained backups that a key file cannot decrypt, as when the old key was lost in a rotation."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from raftkv_backup.catalog import full_cuts
from raftkv_backup.encryption import decrypt, read_identities
from raftkv_backup.errors import Archived, Damaged
from raftkv_backup.manifest import Cut, fingerprint
from raftkv_backup.series_listing import READERS, epoch_ids, find_manifest, time_of
from raftkv_backup.target import Target
from raftkv_client.cli.plugins import format_time
from raftkv_core.errors import ConfigError

__all__ = ["KeyHistory", "describe_unreadable", "read_key_history"]


class KeyHistory(NamedTuple):
    """What the full backups in a target record about some public keys."""

    replaced: list[str]
    """The keys that were rotated out of a cluster's backups, and not used again."""
    current: list[str]
    """The keys that are recipients of the newest backup."""
    is_complete: bool
    """False if some manifests are archived, so that `replaced` may lack a key."""


def describe_unreadable(target: Target, cluster: str, key_file: Path) -> dict[str, str]:
    """Return a message for each backup series (epoch) of `cluster` with backups that `key_file` cannot decrypt.

    Only full backups are examined, because every key change starts with one. Raises RaftkvError.
    """
    lacks_key = partial(_lacks_key, target, cluster, read_identities(key_file))
    found = {}
    with ThreadPoolExecutor(READERS) as pool:
        for epoch in epoch_ids(target):
            cuts = full_cuts(target, epoch)
            lost = [cut for cut, is_lost in zip(cuts, pool.map(lacks_key, cuts), strict=True) if is_lost]
            if lost:
                span = " to ".join(dict.fromkeys(format_time(time_of(cut)) for cut in (lost[0], lost[-1])))
                found[epoch] = (
                    f"{key_file} cannot read {len(lost)} of the {len(cuts)} full backups of epoch {epoch[:8]} "
                    f"({span}), nor the changes that build on them"
                )

    return found


def read_key_history(target: Target, public_keys: Sequence[str]) -> KeyHistory:
    """Find out which of these keys are still in use.

    A restore into a new directory renames the cluster, so the last backup under a former name proves nothing.
    """
    cuts = sorted((cut for epoch in epoch_ids(target) for cut in full_cuts(target, epoch)), key=time_of)
    with ThreadPoolExecutor(READERS) as pool:
        manifests = [*filter(None, pool.map(partial(find_manifest, target), cuts))]

    newest: dict[str, frozenset[int]] = {}
    given_up: set[int] = set()
    for each in manifests:
        if each.recipients:
            given_up = given_up.union(newest.get(each.cluster, ())) - each.recipients
            newest[each.cluster] = each.recipients

    recipients = manifests[-1].recipients if manifests else frozenset()
    return KeyHistory(
        replaced=[key for key in public_keys if fingerprint(key) in given_up],
        current=[key for key in public_keys if fingerprint(key) in recipients],
        is_complete=not target.archived,
    )


def _lacks_key(target: Target, cluster: str, identities: Sequence[Any], cut: Cut) -> bool:
    """Return whether a backup of this cluster is encrypted for none of `identities`."""
    manifest = find_manifest(target, cut)
    if manifest is None or manifest.cluster != cluster:
        return False
    if manifest.recipients:
        return manifest.recipients.isdisjoint(fingerprint(str(each.to_public())) for each in identities)

    # An older manifest lists no recipients, so try to decrypt a part.
    try:
        with suppress(Damaged, Archived):  # neither is a key problem
            name = cut.part_names[-1]
            decrypt(name, target.get(name) or b"", identities)
    except ConfigError:
        return True

    return False
