"""Proves that a backup file can be restored, by restoring it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Final

from raftkv_core.errors import StreamInvalid
from raftkv_core.registry import Registry
from raftkv_server.fsm.snapshots.incremental_backup_format import BackupPosition
from raftkv_server.fsm.snapshots.new_epoch import begin_new_epoch
from raftkv_server.fsm.snapshots.snapshot import install
from raftkv_server.fsm.snapshots.unversioned_rows import add_ids, position_of, read_unversioned, row_id
from raftkv_server.fsm.storage.scrub import find_damage
from raftkv_server.node.storage.backup import read_backup, snapshot_in

__all__ = ["verify_backup"]

STORAGE: Final = "lmdb"
"""The storage engine for test restores. It holds keys and values of every size, and more data than fits in memory."""


def verify_backup(file: Path, folder: Path) -> BackupPosition:
    """Restore a backup file into the empty `folder`, recompute the digests from the restored rows, and return their
    position. The caller removes the folder. Blocks. Raises StreamInvalid, StorageError or OSError."""
    label = read_backup(file).label
    registry = Registry.discover()
    plugin = registry.storage(STORAGE)
    with closing(registry.load(plugin)(folder, registry.settings(plugin, {}))) as storage:
        restore = storage.begin_restore()
        meta = install(snapshot_in(file), restore, with_changes=False)
        with restore.write() as txn:
            ids_sum = add_ids(map(row_id, read_unversioned(txn)))
            begin_new_epoch(txn)
            damage = find_damage(txn)
            if damage:
                raise StreamInvalid(f"the store that was restored from {file} is inconsistent: {damage}")

    return position_of(meta, ids_sum, (label and label.complete_s) or 0.0)
