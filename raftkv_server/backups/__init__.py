"""Continuous backups, for a service that schedules and stores them: a full backup, and then the changes.

follower = Follower(store)
async with follower.open_backup() as full:          # an ordinary backup file, and its position
    async for chunk in full.chunks(): ...
while True:
    async for chunk in follower.increment(10): ...  # one increment; no chunks if nothing changed

merge_backup(full, increments, path)                # one ordinary backup file again
verify_backup(path, folder)                         # restore it, and count what is there
"""

from raftkv_server._util.backup_destination import refuse_special_file
from raftkv_server._util.point_in_time import find_point_in_time
from raftkv_server._util.scratch_folders import scratch_folder
from raftkv_server.backups.incremental import BackupGap, Follower, FullBackup
from raftkv_server.backups.key_reader import read_records
from raftkv_server.backups.merge import merge_backup
from raftkv_server.backups.offline_builder import build_backup
from raftkv_server.backups.verify import verify_backup
from raftkv_server.fsm.snapshots.incremental_backup_format import BackupPosition

__all__ = [
    "BackupGap",
    "BackupPosition",
    "Follower",
    "FullBackup",
    "build_backup",
    "find_point_in_time",
    "merge_backup",
    "read_records",
    "refuse_special_file",
    "scratch_folder",
    "verify_backup",
]
