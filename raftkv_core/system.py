"""Portable wrappers of the system calls that differ between Linux, macOS and Windows.

They serve single-process nodes and storage engines.

Clusters, and nodes with several processes, run only on Linux; their modules call Linux directly. Functions on files
block, and raise OSError.
"""

from __future__ import annotations

import errno
import math
import mmap
import os
import shutil
import signal
import socket
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftkv_core._cgroups import cpu_limit
from raftkv_core.errors import ConfigError

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

__all__ = [
    "IS_LINUX",
    "MAPS_FILL_FILES",
    "address_space_limit",
    "allocate",
    "allocated_bytes",
    "boottime",
    "can_map",
    "free_bytes",
    "lock",
    "open_file",
    "read_at",
    "sync_data",
    "sync_file",
    "usable_cores",
    "write_at",
]

IS_LINUX: Final[bool] = sys.platform == "linux"
MAPS_FILL_FILES: Final[bool] = sys.platform == "win32"
"""Whether a memory-mapped file takes disk space for the full size of its map, instead of being sparse."""
FREE_INODES_MIN: Final = 32
"""Number of free inodes below which a disk counts as full: a node needs a few new files, and so do other programs."""
_ZEROS_BYTES: Final = 1 << 20

boottime: Callable[[], float]
"""A clock in seconds, shared by all processes of a machine. It keeps running while the machine is suspended."""


def require_linux(what: str) -> None:
    """Raise ConfigError, naming the feature `what`, unless this is Linux."""
    if not IS_LINUX:
        raise ConfigError(f"{what} needs Linux; on this system, `raftkv up` runs one node for development")


def sync_file(descriptor: int) -> None:
    """Make a file's content and attributes survive a power loss."""
    if sys.platform == "darwin":
        # On macOS, fsync leaves the data in the drive's cache.
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            is_unsupported = error.errno in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)
            if not is_unsupported:
                # After a failed write, another sync could falsely report success.
                raise
            # A network share offers nothing stronger than fsync.
            os.fsync(descriptor)
    else:
        os.fsync(descriptor)


if sys.platform != "win32":
    import fcntl
    import resource

    def open_file(path: Path, flags: int) -> int:
        """Open a file or directory so that it can be renamed or removed while open. A new file gets mode 0600."""
        return os.open(path, flags, 0o600)

    def read_at(descriptor: int, size: int, offset: int) -> bytes:
        """Read up to `size` bytes of a file at `offset`, like `os.pread`."""
        return os.pread(descriptor, size, offset)

    def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> int:
        """Write `data` to a file at `offset`, and return the number of bytes written, like `os.pwrite`."""
        return os.pwrite(descriptor, data, offset)

    def lock(descriptor: int, *, shared: bool = False) -> None:
        """Lock a file or directory until `descriptor` is closed.

        By default the lock is exclusive, and the call raises BlockingIOError if it is already held. With `shared`,
        which is only for directories, the call waits until no exclusive lock is held.
        """
        fcntl.flock(descriptor, fcntl.LOCK_SH if shared else fcntl.LOCK_EX | fcntl.LOCK_NB)

    def guard_lock_file(path: Path) -> int:
        """Lock the directory of a lock file, so that deleting the file cannot let a second process in.

        Returns the descriptor to keep open. Raises BlockingIOError.
        """
        descriptor = os.open(path.parent, os.O_RDONLY)
        try:
            lock(descriptor)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def allocated_bytes(status: os.stat_result) -> int:
        """Return the disk space that a file takes."""
        return status.st_blocks * 512

    def address_space_limit() -> int | None:
        """Return the process's limit on address space (`ulimit -v`) in bytes, or None if it has none."""
        limit_bytes, _hard_limit = resource.getrlimit(resource.RLIMIT_AS)
        return None if limit_bytes == resource.RLIM_INFINITY else limit_bytes

    def can_map(size: int) -> bool:
        """Return whether the process has `size` bytes of address space left for a memory map."""
        try:
            mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=0).close()
        except OSError:
            return False
        return True

    def unix_socket() -> socket.socket:
        """Create a Unix domain socket. Raises OSError on Windows."""
        return socket.socket(socket.AF_UNIX)

    DETACHED: Final[dict[str, Any]] = {"start_new_session": True}
    """Popen options that detach a process from the terminal, so that Ctrl-C does not reach it."""
    OPEN_TO_SYNC: Final = os.O_RDONLY

else:
    import ctypes
    import msvcrt
    import subprocess

    _GENERIC_READ: Final = 1 << 31
    _GENERIC_WRITE: Final = 1 << 30
    _SHARE_READ_WRITE_DELETE: Final = 7
    _OPEN_EXISTING: Final = 3
    _ALLOW_DIRECTORIES: Final = 1 << 25
    """Windows calls this flag FILE_FLAG_BACKUP_SEMANTICS."""
    _INVALID_HANDLE_VALUE: Final = -1
    _LOCK_VIOLATION: Final = 33
    _LOCKED_OFFSET: Final = 1 << 30
    """Offset of the locked byte. It lies beyond the content, because other processes cannot read locked bytes."""
    _kernel: Final = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel.CreateFileW.restype = ctypes.c_ssize_t
    _seeking: Final = threading.Lock()

    def open_file(path: Path, flags: int) -> int:
        """Open a file or directory on Windows, with the `flags` of `os.open`, and return its descriptor.

        This calls `CreateFileW`, because `os.open` would forbid renaming or removing the open file.
        """
        if flags & os.O_CREAT:
            with suppress(FileExistsError):
                path.touch(exist_ok=False)

        is_for_writing = flags & (os.O_WRONLY | os.O_RDWR)
        access = ctypes.c_uint32(_GENERIC_READ | _GENERIC_WRITE if is_for_writing else _GENERIC_READ)
        handle = _kernel.CreateFileW(
            str(path), access, _SHARE_READ_WRITE_DELETE, None, _OPEN_EXISTING, _ALLOW_DIRECTORIES, None
        )
        if handle == _INVALID_HANDLE_VALUE:
            code = ctypes.get_last_error()
            raise OSError(0, ctypes.FormatError(code), str(path), code)

        descriptor = msvcrt.open_osfhandle(handle, os.O_NOINHERIT)
        if flags & os.O_TRUNC:
            os.ftruncate(descriptor, 0)
        return descriptor

    @contextmanager
    def _at(descriptor: int, offset: int) -> Iterator[None]:
        """Move the file position to `offset` for the block, because Windows has no `pread` or `pwrite`."""
        with _seeking:
            before = os.lseek(descriptor, 0, os.SEEK_CUR)
            os.lseek(descriptor, offset, os.SEEK_SET)
            try:
                yield
            finally:
                os.lseek(descriptor, before, os.SEEK_SET)

    def read_at(descriptor: int, size: int, offset: int) -> bytes:
        with _at(descriptor, offset):
            return os.read(descriptor, size)

    def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> int:
        with _at(descriptor, offset):
            return os.write(descriptor, data)

    def lock(descriptor: int, *, shared: bool = False) -> None:
        if shared or stat.S_ISDIR(os.fstat(descriptor).st_mode):
            # Windows itself refuses to rename a directory that has open files.
            return
        if not _kernel.LockFile(ctypes.c_ssize_t(msvcrt.get_osfhandle(descriptor)), _LOCKED_OFFSET, 0, 1, 0):
            code = ctypes.get_last_error()
            raise BlockingIOError if code == _LOCK_VIOLATION else ctypes.WinError(code)

    def guard_lock_file(path: Path) -> int:
        # Unlike `open_file`, this forbids the file's removal.
        return os.open(path, os.O_RDONLY)

    def allocated_bytes(status: os.stat_result) -> int:
        return status.st_size

    def address_space_limit() -> int | None:
        return None

    def can_map(size: int) -> bool:
        return size < sys.maxsize // 2

    def unix_socket() -> socket.socket:
        raise OSError(errno.EAFNOSUPPORT, "Python for Windows has no Unix sockets")

    DETACHED: Final[dict[str, Any]] = {
        "creationflags": subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP
    }
    OPEN_TO_SYNC: Final = os.O_RDWR


if sys.platform == "linux":
    boottime = partial(time.clock_gettime, time.CLOCK_BOOTTIME)

    def sync_data(descriptor: int) -> None:
        """Make a file's content survive a power loss."""
        os.fdatasync(descriptor)

    def allocate(descriptor: int, offset: int, size: int) -> None:
        """Preallocate disk space for a byte range of a file. New bytes are zeros."""
        os.posix_fallocate(descriptor, offset, size)

    def free_bytes(directory: Path) -> int:
        """Return the free bytes for this user in `directory`, or 0 if the file system has almost no inodes left."""
        found = os.statvfs(directory)
        # File systems without a limit on inodes report 0 free of 0.
        if found.f_files and found.f_favail < FREE_INODES_MIN:
            return 0
        return found.f_bavail * found.f_frsize

else:
    if sys.platform == "win32":
        boottime = time.monotonic
    else:
        boottime = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    sync_data = sync_file

    def allocate(descriptor: int, offset: int, size: int) -> None:
        at = max(offset, os.fstat(descriptor).st_size)
        end = offset + size
        while at < end:
            at += write_at(descriptor, bytes(min(_ZEROS_BYTES, end - at)), at)

    def free_bytes(directory: Path) -> int:
        return shutil.disk_usage(directory).free


def unlock_copies(descriptor: int) -> None:
    """Release a file lock explicitly before closing the file, so that forked children do not keep the lock."""
    if sys.platform != "win32":
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def open_direct(path: Path) -> int:
    """Open a file for writes that bypass the page cache. Returns -1 if the system or file system cannot."""
    if sys.platform == "linux":
        with suppress(OSError):
            return os.open(path, os.O_WRONLY | os.O_DIRECT)
    return -1


def first_hole(descriptor: int) -> int:
    """Return the offset of the first block that was never written; 0 if that is unknown."""
    if sys.platform == "linux":
        # The call fails if the file is empty, or if the file system does not support it.
        with suppress(OSError):
            return os.lseek(descriptor, 0, os.SEEK_HOLE)
    return 0


def block_sigpipe() -> None:
    """Block SIGPIPE in this thread, so that a write to a closed connection cannot kill the process."""
    # Blocking would not help on macOS, which sends the signal to any thread.
    if sys.platform == "linux":
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGPIPE})


def new_event_loop() -> AbstractEventLoop:
    loop: AbstractEventLoop = import_module("uvloop" if IS_LINUX else "asyncio").new_event_loop()
    return loop


def usable_cores() -> int:
    """Return how many cores this process can keep busy, within the CPU limit of its container."""
    return math.ceil(min(visible_cores(), cpu_limit()))


def visible_cores() -> int:
    cores = os.cpu_count() or 1
    if sys.platform == "linux":
        cores = len(os.sched_getaffinity(0))
    return cores
