"""Helpers for answering requests: ranges of keys, transactions that only read, pacing of large answers, backups."""

from raftkv_server.fsm.keys.query import only_reads
from raftkv_server.reads.backups import BackupStream, open_backup
from raftkv_server.reads.pacing import Pacer, build_from, is_small
from raftkv_server.reads.ranges import Range, above_prefix

__all__ = ["BackupStream", "Pacer", "Range", "above_prefix", "build_from", "is_small", "only_reads", "open_backup"]
