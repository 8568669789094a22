"""Opens LMDB environments, and converts LMDB's errors to the core's.

The map is address space, not disk or memory: the data file only grows as it is written. The map is therefore huge
from the start, because enlarging it later means unmapping it under every transaction of the process. If the system
refuses, because address space (a 39-bit kernel, `ulimit -v`) or file sizes are limited, half the size is tried.
Only on Windows is the file as large as the map, which therefore starts small.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import lmdb

from raftkv_core.errors import StorageDamaged, StorageError, StorageFull
from raftkv_core.generations import os_errors
from raftkv_core.interfaces.storage import TABLES
from raftkv_core.system import MAPS_FILL_FILES, can_map
from raftkv_storage_lmdb.plugin import LmdbSettings

__all__ = [
    "DATA_NAME",
    "LOCK_NAME",
    "extend_short_file",
    "open_environment",
    "storage_errors",
    "to_storage_error",
]

DATA_NAME: Final = "data.mdb"
LOCK_NAME: Final = "lock.mdb"

_LIB_VERSIONS: Final = {"0.9": 0, "1.0": 1}
_CORRUPTION_ERRORS: Final = (
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.NotFoundError,
    lmdb.IncompatibleError,
    lmdb.CursorFullError,
    lmdb.PageFullError,
    lmdb.BadTxnError,
)
"""LMDB errors that indicate corruption.

A table is missing or incompatible only in a corrupt file, and a transaction is only bad after such an error.
"""
_UNWRITTEN_BYTES_MAX: Final = 1 << 30
"""Upper bound on the bytes that one commit can allocate and free again without writing them."""
_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
_TOO_LARGE_FOR_THE_SYSTEM: Final = (errno.ENOMEM, errno.EOVERFLOW, errno.EFBIG)


def open_environment(folder: Path, settings: LmdbSettings, *, readonly: bool = False) -> lmdb.Environment:
    """Open the LMDB environment in `folder`, which must exist. Raises StorageError.

    If the system refuses the memory map's size, halve it until the file would barely fit.
    """
    map_size = _map_size(folder, settings)
    smallest_size = _file_bytes(folder) + (1 << 20)
    while True:
        try:
            env = lmdb.open(
                str(folder),
                map_size=map_size,
                readonly=readonly,
                create=False,
                mode=0o600,
                metasync=settings.metasync,
                max_readers=settings.max_readers,
                max_dbs=len(TABLES),
                max_spare_txns=1,
                lib_version=_LIB_VERSIONS[settings.engine],
            )
        except lmdb.Error as error:
            if error.code in _TOO_LARGE_FOR_THE_SYSTEM and map_size > smallest_size:
                map_size = max(map_size // 2, smallest_size)
                continue
            if error.code == errno.ENOMEM and _header_claims_too_much(folder, map_size):
                raise _truncated_file_error(folder) from error
            raise to_storage_error(error, f"opening {folder}") from error

        _keep_from_child_processes(folder / DATA_NAME)
        return env


def _keep_from_child_processes(path: Path) -> None:
    """Make this process's descriptors of a file non-inheritable, which LMDB does not do for its data file.

    uvloop passes all inheritable descriptors on. After a snapshot has replaced the store, a child such as the sidecar
    would keep the old file's disk space in use for as long as it runs.
    """
    # Windows has no such directory, and LMDB's handles are not inheritable there.
    with suppress(OSError):
        file = path.stat()
        for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208
            # The descriptor of `listdir` itself is already closed.
            with suppress(OSError):
                if os.path.samestat(os.fstat(descriptor), file):
                    os.set_inheritable(descriptor, False)


def _header_claims_too_much(folder: Path, map_size: int) -> bool:
    """Return whether a corrupt header explains why LMDB could not map the data file.

    LMDB maps at least as much as the header says. So the header is at fault if the size that we asked for would fit.
    """
    return _file_bytes(folder) > 0 and can_map(map_size + _UNWRITTEN_BYTES_MAX)


def extend_short_file(env: lmdb.Environment, folder: Path) -> None:
    """Extend a truncated data file, so that reading a missing page raises an error instead of SIGBUS.

    A short file alone proves no corruption: LMDB need not write pages that are free.
    """
    size = (env.info()["last_pgno"] + 1) * env.stat()["psize"]
    missing = size - _file_bytes(folder)
    if missing > _UNWRITTEN_BYTES_MAX:
        raise _truncated_file_error(folder)
    if missing > 0:
        os.truncate(folder / DATA_NAME, size)


def _truncated_file_error(folder: Path) -> StorageDamaged:
    return StorageDamaged(f"lmdb: {folder / DATA_NAME} is far shorter than its header says")


@contextmanager
def storage_errors(operation: str) -> Iterator[None]:
    """Convert LMDB and OS errors raised in the block to StorageError."""
    try:
        with os_errors("lmdb", operation):
            yield
    except lmdb.Error as error:
        raise to_storage_error(error, operation) from error


def to_storage_error(error: lmdb.Error, operation: str) -> StorageError:
    """Convert an LMDB error to the matching StorageError, with advice on how to fix it."""
    if isinstance(error, lmdb.MapFullError):
        return StorageFull(
            f"lmdb: {operation}: the data file has reached its size limit; raise [storage.lmdb] size_max"
            " (or map_size, if the system could not enlarge the map)"
        )
    if error.code in _NO_SPACE:
        return StorageFull(f"lmdb: {operation}: the file system is full; free space on it")
    if isinstance(error, lmdb.ReadersFullError):
        return StorageError(f"lmdb: {operation}: too many concurrent readers; raise [storage.lmdb] max_readers")
    if isinstance(error, _CORRUPTION_ERRORS):
        return StorageDamaged(
            f"lmdb: {operation}: the file is damaged, or was written by another LMDB version than"
            f" [storage.lmdb] engine expects: {error}"
        )

    return StorageError(f"lmdb: {operation} failed: {error}")


def _map_size(folder: Path, settings: LmdbSettings) -> int:
    """Return the initial map size: at least twice the file, so that the map has room, and at most `size_max`."""
    size = settings.map_size
    while size < 2 * _file_bytes(folder):
        size *= 2
    if MAPS_FILL_FILES:
        size = max(1 << 20, _file_bytes(folder))
    return min(size, settings.size_max) if settings.size_max else size


def _file_bytes(folder: Path) -> int:
    try:
        return (folder / DATA_NAME).stat().st_size
    except FileNotFoundError:
        return 0
