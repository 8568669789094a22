"""The write-ahead log: segments of checksummed frames, written outside of the event loop with one fsync per group.

Read it in this order:

    log, memory_index               the log as engines use it, on the event loop
    format, pointer_file, segments  frames and files
    writer                          group commit, in the log's thread
    opening, recovery               creating a log, and reading it after a crash
    disk, reserve                   files and threads, which a simulation replaces; space held back for a full disk
"""

from raftkv_server.wal.disk import Disk, DiskFile, RealDisk, SyncExecutor, ThreadExecutor, Timer
from raftkv_server.wal.log import DurableLog

__all__ = ["Disk", "DiskFile", "DurableLog", "RealDisk", "SyncExecutor", "ThreadExecutor", "Timer"]
