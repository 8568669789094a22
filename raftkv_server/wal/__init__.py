"""The durable log: segments of checksummed frames, written outside of the event loop with one fsync per group."""

from raftkv_server.wal.disk import Disk, DiskFile, RealDisk, SyncExecutor, ThreadExecutor, Timer
from raftkv_server.wal.log import DurableLog

__all__ = ["Disk", "DiskFile", "DurableLog", "RealDisk", "SyncExecutor", "ThreadExecutor", "Timer"]
