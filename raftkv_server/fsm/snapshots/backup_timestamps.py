"""A backup's timestamps (its *label*): when it was made, and up to when it has all acknowledged writes.

    labelling = LabelWriter(Label(made_s, complete_s))
    file.write(labelling.feed(chunk))       # for each chunk of the node's snapshot
    file.write(labelling.finish())

A label is a row of `meta`. Its key sorts before the others of that table, so it is the first row of the file. A
release without labels restores it like any other `meta` row and ignores it. A later backup of that store contains the
outdated label again. So a label includes the id of the store's Raft log (epoch), and is ignored in backups of other
epochs.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec
import xxhash

from raftkv_core.commands.row_encoding import ROW_OVERHEAD
from raftkv_core.errors import StreamInvalid
from raftkv_core.limits import FORMAT
from raftkv_server.fsm.snapshots.snapshot import END, HEAD, ROW, read_header
from raftkv_server.fsm.storage.meta import LABEL_KEY

__all__ = ["LABEL_BYTES_MAX", "Label", "LabelWriter", "encode_label", "read_label"]

LABEL_BYTES_MAX: Final = 256
"""Header and label end before this offset."""
_LABEL: Final[msgspec.msgpack.Decoder[tuple[bytes, int, int | None]]] = msgspec.msgpack.Decoder(
    tuple[bytes, int, int | None]
)
_META: Final = 0
"""Number of the `meta` table in a snapshot."""


class Label(NamedTuple):
    """A backup's timestamps, in Unix time by the node's clock."""

    made_s: int
    complete_s: int | None
    """The backup contains every write acknowledged before this time. None if the node could not tell."""


class LabelWriter:
    """Inserts the backup's timestamps (its label) into a snapshot stream."""

    def __init__(self, label: Label) -> None:
        self._label = label
        self._rest = b""
        self._begun = False
        self._read = xxhash.xxh3_64()
        self._written = xxhash.xxh3_64()

    def feed(self, chunk: bytes) -> bytes:
        """Take the next chunk of the snapshot, of any length, and return the bytes to append to the backup file."""
        data = self._rest + chunk
        # Always hold back the last bytes, which may be the checksum. At the start, wait for the header and label too.
        needed_bytes = END.size if self._begun else LABEL_BYTES_MAX + END.size
        if len(data) < needed_bytes:
            self._rest = data
            return b""
        self._rest = data[-END.size :]
        return self._pass(data[: -END.size])

    def finish(self) -> bytes:
        """Return the last bytes to write. Raises StreamInvalid if the snapshot was corrupted in transit."""
        if len(self._rest) < END.size:
            raise StreamInvalid("the snapshot is truncated")
        last = self._pass(self._rest[: -END.size])
        mark, checksum = END.unpack(self._rest[-END.size :])
        if checksum != self._read.intdigest():
            raise StreamInvalid("the snapshot's checksum does not match: it was damaged in transit")
        return last + END.pack(mark, self._written.intdigest())

    def _pass(self, data: bytes) -> bytes:
        self._read.update(data)
        if not self._begun:
            data = self._begin(data)
            self._begun = True
        self._written.update(data)
        return data

    def _begin(self, data: bytes) -> bytes:
        """Return the snapshot's first chunk with a row of backup timestamps inserted after the header.

        A store that was restored from a backup still contains that backup's row, which is replaced.
        """
        row = encode_label(read_header(data).history_id, self._label)
        label = ROW.pack(_META, len(LABEL_KEY), len(row)) + LABEL_KEY + row
        old = _label_row(data)
        old_bytes = 0 if old is None else ROW_OVERHEAD + len(LABEL_KEY) + len(old)
        *fields, length_bytes = HEAD.unpack_from(data)
        return HEAD.pack(*fields, length_bytes + len(label) - old_bytes) + label + data[HEAD.size + old_bytes :]


def encode_label(history_id: bytes, label: Label) -> bytes:
    return bytes((FORMAT, 0)) + msgspec.msgpack.encode((history_id, *label))


def read_label(data: bytes) -> Label | None:
    """Return the timestamps of the backup file that starts with `data`; None if it has none, as in early releases.

    Raises StreamInvalid.
    """
    row = _label_row(data)
    if row is None or row[:2] != bytes((FORMAT, 0)):
        return None
    try:
        history_id, made_s, complete_s = _LABEL.decode(row[2:])
    except msgspec.MsgspecError as error:
        raise StreamInvalid("the snapshot is damaged: its backup label cannot be decoded") from error
    return Label(made_s, complete_s) if history_id == read_header(data).history_id else None


def _label_row(data: bytes) -> bytes | None:
    """Return the label row of the snapshot that starts with `data`; None if its first row is another."""
    if len(data) < HEAD.size + ROW.size:
        return None
    table, key_length, row_length = ROW.unpack_from(data, HEAD.size)
    key_at = HEAD.size + ROW.size
    row_at = key_at + key_length
    if table != _META or data[key_at:row_at] != LABEL_KEY:
        return None
    return data[row_at : row_at + row_length]
