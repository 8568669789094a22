"""The log's pointer file, which records the local log id, the first segment and the cluster-wide log id (epoch).

It is always replaced as a whole (write a new file, sync, rename), so a crash leaves either the old one or the new
one. So a reset or a trim is atomic: segments below `first` are then no longer part of the log, whether or not they
have been removed, and segments with another log id contain no valid frames.
"""

from __future__ import annotations

import struct
import threading
import zlib
from pathlib import Path
from typing import Final, NamedTuple

from raftkv_core.errors import DataDirectoryError, LogDamaged
from raftkv_server.wal.disk import Disk

__all__ = ["ID_BYTES", "POINTER_NAME", "REPLACE", "Pointer", "PointerFile"]

POINTER_NAME: Final = "pointer"
_NEW_NAME = "pointer.new"
_MAGIC = b"RKLP"
_FORMAT = 1
_LAYOUT = struct.Struct("<4sIHH16s16sQ")
_CRC_END = 8

ID_BYTES: Final = 16

REPLACE: Final = (
    "replace this node by a new member with `raftkv members replace`, and keep its data directory. If it is the only "
    "one, first export its keys with `raftkv salvage`, because they may be newer than any backup; then move the "
    "directory aside, `raftkv restore` a backup, and import the keys"
)
"""The remedy for a node whose log or votes are lost."""


class Pointer(NamedTuple):
    """The contents of the log's pointer file.

    `history_id` is the cluster-wide id of the Raft log (the epoch), or b"" until that is known. `first` is the number
    of the log's first segment.
    """

    log_id: bytes
    history_id: bytes
    first: int


class PointerFile:
    """Reads and replaces the file that records the log's cluster-wide id (epoch) and first segment.

    `update` may be called from any thread.
    """

    def __init__(self, disk: Disk, directory: Path, pointer: Pointer) -> None:
        self._disk = disk
        self._directory = directory
        self.value = pointer
        self._lock = threading.Lock()

    @classmethod
    def load(cls, disk: Disk, directory: Path) -> PointerFile | None:
        """Load the pointer file of a log directory. Returns None if it does not exist."""
        if POINTER_NAME not in disk.names(directory):
            return None
        path = directory / POINTER_NAME
        file = disk.open(path)
        try:
            data = file.read(0, file.size())
        finally:
            file.close()
        return cls(disk, directory, _decode(data, path))

    def update(
        self, *, log_id: bytes | None = None, history_id: bytes | None = None, first: int | None = None
    ) -> None:
        """Change the given values. The change is durable when this returns, and has not happened if it fails before
        the rename."""
        with self._lock:
            old = self.value
            new = Pointer(
                old.log_id if log_id is None else log_id,
                old.history_id if history_id is None else history_id,
                old.first if first is None else first,
            )
            temporary = self._directory / _NEW_NAME
            file = self._disk.open(temporary, create=True)
            try:
                file.write(0, _encode(new), sync=True)
            finally:
                file.close()

            self._disk.rename(temporary, self._directory / POINTER_NAME)
            self._disk.sync_directory(self._directory)
            self.value = new


def _encode(pointer: Pointer) -> bytes:
    if len(pointer.log_id) != ID_BYTES or len(pointer.history_id) not in (0, ID_BYTES):
        raise ValueError(f"a log id must have {ID_BYTES} bytes, an epoch id {ID_BYTES} or none")
    body = _LAYOUT.pack(
        _MAGIC, 0, _FORMAT, len(pointer.history_id), pointer.log_id, pointer.history_id, pointer.first
    )[_CRC_END:]
    return _MAGIC + zlib.crc32(body).to_bytes(4, "little") + body


def _decode(data: bytes, path: Path) -> Pointer:
    """Decode the pointer file at `path`. Raises LogDamaged, or DataDirectoryError for another release's format."""
    if len(data) >= _LAYOUT.size and data[:4] == _MAGIC:
        _, crc, version, length, log_id, history_id, first = _LAYOUT.unpack_from(data)
        if zlib.crc32(data[_CRC_END : _LAYOUT.size]) == crc:
            if version != _FORMAT:
                raise DataDirectoryError(
                    f"{path} is of log format {version}, this release reads {_FORMAT}; "
                    "start the release that wrote it"
                )
            return Pointer(log_id, history_id[:length], first)
    raise LogDamaged(f"{path} at offset 0: the log's pointer file is damaged; {REPLACE}")
