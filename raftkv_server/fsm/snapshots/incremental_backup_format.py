"""The file format of incremental backups (increments). `raftkv_server/backups/DESIGN.md` explains it.

An increment is the magic `RAFTKVIN`, its format (u16), and frames: a `Begin`, any number of `Rows`, and an `End`. A
frame is its length (u32), the xxh3-64 of its content (u64), and the content as msgpack.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final

import msgspec
import xxhash

from raftkv_core.errors import StreamInvalid

__all__ = ["BackupPosition", "Begin", "End", "Rows", "TableRow", "begin_increment", "encode_frame", "read_frames"]

INCREMENT_FORMAT: Final = 1
FRAME_BYTES_MAX: Final = 128 << 20

_MAGIC: Final = b"RAFTKVIN"
_HEAD: Final = Struct(">8sH")
_FRAME: Final = Struct(">IQ")

TableRow = tuple[str, bytes, bytes]
"""Table, key and row."""


class BackupPosition(msgspec.Struct, frozen=True):
    """Identifies the store state that a full or incremental backup captures.

    It means the same on every member, and holds no key names or values. Ids and digests are hexadecimal.
    """

    cluster_id: str
    epoch: str
    index: int
    """The last log entry that the backup includes. It orders the positions of one epoch."""
    revision: int
    keys: int
    keys_digest: str
    rows_digest: str
    """Hash of the users, granted leases, settings and quotas; "" if unknown for a full backup."""
    complete_s: float
    """The backup has every write acknowledged before this Unix time; 0 if unknown."""


class Begin(msgspec.Struct, tag=1, array_like=True):
    after: BackupPosition


class Rows(msgspec.Struct, tag=2, array_like=True):
    """A frame of changed rows in an incremental backup. A row that changes again reappears in a later frame."""

    records: dict[bytes, bytes] = {}
    """Rows of `kv`."""
    deleted: list[bytes] = []
    own_leases: dict[bytes, bytes] = {}
    """For each of `records` that has a lease of its own, that lease's row."""
    is_reset: bool = False
    """Whether the unversioned rows of all earlier frames and increments are void."""
    added: dict[bytes, TableRow] = {}
    """Unversioned rows (`unversioned_rows.py`), by their ids."""
    removed: list[bytes] = []


class End(msgspec.Struct, tag=3, array_like=True):
    position: BackupPosition
    rows: list[TableRow]
    """Rows whose changes alone do not trigger an incremental backup: state, members, and the newest timestamps."""


_DECODER: Final[msgspec.msgpack.Decoder[Begin | Rows | End]] = msgspec.msgpack.Decoder(Begin | Rows | End)


def begin_increment(after: BackupPosition) -> bytes:
    """Return the header of an incremental backup that continues from `after`."""
    return _HEAD.pack(_MAGIC, INCREMENT_FORMAT) + encode_frame(Begin(after))


def encode_frame(frame: Begin | Rows | End) -> bytes:
    content = msgspec.msgpack.encode(frame)
    return _FRAME.pack(len(content), xxhash.xxh3_64_intdigest(content)) + content


def read_frames(chunks: Iterable[bytes]) -> Iterator[Begin | Rows | End]:
    """Yield the frames of an incremental backup, from chunks of any length. Raises StreamInvalid."""
    source = _ChunkReader(chunks)
    magic, format_version = _HEAD.unpack(source.take(_HEAD.size))
    if magic != _MAGIC:
        raise StreamInvalid("not a RaftKV incremental backup: its first bytes are wrong")
    if format_version != INCREMENT_FORMAT:
        raise StreamInvalid(
            f"the file has format version {format_version}, and this release reads {INCREMENT_FORMAT}: upgrade raftkv"
        )

    frame = None
    while not isinstance(frame, End):
        is_first = frame is None
        frame = _read_frame(source)
        is_begin = isinstance(frame, Begin)
        if is_begin != is_first:
            raise StreamInvalid("the file is damaged: its frames are out of order")
        yield frame

    has_trailing_bytes = source.fill(1)
    if has_trailing_bytes:
        raise StreamInvalid("the file is damaged: more bytes follow its end")


def _read_frame(source: _ChunkReader) -> Begin | Rows | End:
    length, checksum = _FRAME.unpack(source.take(_FRAME.size))
    content = source.take(length) if length <= FRAME_BYTES_MAX else None
    if content is None or xxhash.xxh3_64_intdigest(content) != checksum:
        raise StreamInvalid("the file is damaged: a checksum does not match")
    try:
        return _DECODER.decode(content)
    except msgspec.MsgspecError as error:
        raise StreamInvalid("the backup has a frame that this release cannot read: upgrade raftkv") from error


class _ChunkReader:
    """Reads exact numbers of bytes from chunks."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = iter(chunks)
        self._buffer = bytearray()

    def fill(self, size: int) -> bool:
        """Buffer at least `size` bytes; return False if the input ends first."""
        while len(self._buffer) < size:
            chunk = next(self._chunks, None)
            if chunk is None:
                return False
            self._buffer += chunk
        return True

    def take(self, size: int) -> bytearray:
        if not self.fill(size):
            raise StreamInvalid("the file is truncated")
        taken = self._buffer[:size]
        del self._buffer[:size]
        return taken
