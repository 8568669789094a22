"""The on-disk format of frames.

A frame holds one group of entries, protected against corruption and against leftovers of earlier frames.

A frame starts at a multiple of `FRAME_ALIGN` and is padded with zeros to the next one. So a write never touches a
page that an earlier sync made durable, and frames can be found without knowing where the previous one ended.

```
header (40 bytes)   magic, header checksum, payload checksum, payload bytes, sequence, first index,
                    number of entries, flags, format
payload             base (index, term)       if the flag OPENS is set: the frame opens a segment
                    term, vote               if the flag STATE is set
                    one (term, kind, bytes) per entry
                    the entries' data
```

The index of an entry is the frame's first index plus the entry's offset in the frame. A frame without entries also
has a first index: every frame truncates the log there, so a suffix can be removed without erasing anything in place.

Both checksums start from a seed made of the log's random id and the segment's number. So leftovers in a reused
segment file never look like valid frames. A page of zeros is not a valid frame either.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv_core.values import Entry, Position

__all__ = [
    "FORMAT",
    "FRAME_ALIGN",
    "HEADER_BYTES",
    "MAGIC",
    "VOTE_BYTES_MAX",
    "Ballot",
    "Content",
    "Header",
    "decode_content",
    "decode_entries",
    "decode_header",
    "encode_frame",
    "segment_seed",
]

FORMAT: Final = 1
FRAME_ALIGN: Final = 4096
MAGIC: Final = b"RKLF"
VOTE_BYTES_MAX: Final = 254

_HEADER = struct.Struct("<4sIIIQQIBB2x")
_BASE = struct.Struct("<QQ")
_STATE = struct.Struct("<QB")
_ENTRY_HEADER = struct.Struct("<QBI")
_CRC_END = 8
"""Offset at which the part covered by the header checksum begins."""

HEADER_BYTES: Final = _HEADER.size

_OPENS_SEGMENT: Final = 1
_HAS_STATE: Final = 2
_PRIOR_SYNCED: Final = 4
_ROOM_AFTER: Final = 8


class Ballot(NamedTuple):
    """Raft's hard state. `vote` is the id of the node voted for in `term`, or None."""

    term: int
    vote: str | None


class Header(NamedTuple):
    """The decoded header of a frame, a group of log entries written together. Its checksum was verified.

    `last_index` is `first_index - 1` if the frame has no entries.
    """

    payload_crc: int
    payload_bytes: int
    sequence: int
    first_index: int
    entry_count: int
    flags: int
    format: int

    @property
    def last_index(self) -> int:
        return self.first_index + self.entry_count - 1

    @property
    def size(self) -> int:
        """Bytes that the frame takes in its file, including the padding."""
        size = HEADER_BYTES + self.payload_bytes
        return size + -size % FRAME_ALIGN

    @property
    def prior_synced(self) -> bool:
        """Whether every earlier frame was synced before this one was written."""
        return bool(self.flags & _PRIOR_SYNCED)

    @property
    def room_after(self) -> bool:
        """Whether the segment file had durable space for another frame after this frame.

        Old logs never have this flag.
        """
        return bool(self.flags & _ROOM_AFTER)


class Content(NamedTuple):
    """A log frame's decoded metadata: its entries' terms, and any segment base position and Raft hard state."""

    base: Position | None
    """The position before the segment's first entry, if the frame opens a segment."""
    state: Ballot | None
    terms: list[int]
    """The term of each entry."""


def segment_seed(log_id: bytes, number: int) -> int:
    """Return the initial value for the checksums of all frames in segment `number`."""
    return zlib.crc32(number.to_bytes(8, "little"), zlib.crc32(log_id))


def encode_frame(
    seed: int,
    sequence: int,
    first_index: int,
    entries: Sequence[Entry],
    *,
    base: Position | None = None,
    state: Ballot | None = None,
    prior_synced: bool = True,
    room_bytes: int = 0,
) -> bytearray:
    """Encode log entries as one frame: a header, optional fields, the entries' metadata, their data, and padding.

    `base`, the log position before the first entry, is given only for a segment file's first frame. `state` is Raft's
    term and vote. `prior_synced` says that all earlier frames are durable. `room_bytes` is the space left in the
    file. Both checksums start from `seed`.
    """
    flags = _PRIOR_SYNCED if prior_synced else 0
    parts = [bytes(HEADER_BYTES)]
    if base is not None:
        flags |= _OPENS_SEGMENT
        parts.append(_BASE.pack(*base))

    if state is not None:
        flags |= _HAS_STATE
        vote = b"" if state.vote is None else state.vote.encode()
        # The length plus one, so that 0 can mean that there is no vote.
        parts.append(_STATE.pack(state.term, 0 if state.vote is None else len(vote) + 1))
        parts.append(vote)

    payloads = []
    for _index, term, kind, data in entries:
        parts.append(_ENTRY_HEADER.pack(term, kind, len(data)))
        payloads.append(data)

    frame = bytearray().join(parts + payloads)
    size = len(frame)
    # Frames are padded to a multiple of `FRAME_ALIGN`, which is thus also the size of the smallest frame.
    padding = -size % FRAME_ALIGN
    if prior_synced and size + padding + FRAME_ALIGN <= room_bytes:
        # The flag records that another frame fits after this one. If recovery finds less, the file was truncated.
        flags |= _ROOM_AFTER

    payload_crc = zlib.crc32(memoryview(frame)[HEADER_BYTES:], seed)
    _HEADER.pack_into(
        frame, 0, MAGIC, 0, payload_crc, size - HEADER_BYTES, sequence, first_index, len(entries), flags, FORMAT
    )
    # The header's own checksum, packed as 0 above, is at offset 4. It covers the header's fields after it.
    struct.pack_into("<I", frame, 4, zlib.crc32(frame[_CRC_END:HEADER_BYTES], seed))
    frame.extend(bytes(padding))
    return frame


def decode_header(seed: int, data: bytes) -> Header | None:
    """Decode the frame header at the start of `data`; return None if `data` does not start with a valid header.

    The checksum depends on `seed`, so a header left over from another log or segment counts as invalid.
    """
    if len(data) < HEADER_BYTES or data[:4] != MAGIC:
        return None
    _, header_crc, *fields = _HEADER.unpack_from(data)
    if zlib.crc32(data[_CRC_END:HEADER_BYTES], seed) != header_crc:
        return None
    return Header(*fields)


def decode_content(seed: int, header: Header, payload: bytes) -> Content | None:
    """Decode a frame's payload. Returns None if the payload does not match the header's checksum.

    Raises ValueError if the checksum matches but the payload is malformed, which no crash can cause.
    """
    if len(payload) != header.payload_bytes or zlib.crc32(payload, seed) != header.payload_crc:
        return None
    try:
        base = Position(*_BASE.unpack_from(payload)) if header.flags & _OPENS_SEGMENT else None
        state = _decode_hard_state(header, payload)
        entry_headers = _decode_entry_headers(header, payload)
    except struct.error as error:
        raise ValueError("the log frame's payload is too short") from error

    data_start = _entry_headers_offset(header, payload) + header.entry_count * _ENTRY_HEADER.size
    data_end = data_start + sum([size for _term, _kind, size in entry_headers])
    if data_end != len(payload):
        raise ValueError(f"the log frame's payload has {len(payload)} bytes, but its fields add up to {data_end}")
    return Content(base, state, [term for term, _kind, _size in entry_headers])


def decode_entries(header: Header, payload: bytes) -> list[Entry]:
    """Decode the entries of a payload that `decode_content` accepted."""
    table = _decode_entry_headers(header, payload)
    offset = _entry_headers_offset(header, payload) + header.entry_count * _ENTRY_HEADER.size
    entries = []
    for index, (term, kind, size) in enumerate(table, header.first_index):
        entries.append(Entry(index, term, kind, payload[offset : offset + size]))
        offset += size
    return entries


def _state_offset(header: Header) -> int:
    return _BASE.size if header.flags & _OPENS_SEGMENT else 0


def _decode_hard_state(header: Header, payload: bytes) -> Ballot | None:
    """Decode the term and vote in a frame's payload; None if the frame has none."""
    if not header.flags & _HAS_STATE:
        return None
    offset = _state_offset(header)
    term, length = _STATE.unpack_from(payload, offset)
    if length == 0:
        return Ballot(term, None)
    start = offset + _STATE.size
    return Ballot(term, payload[start : start + length - 1].decode())


def _entry_headers_offset(header: Header, payload: bytes) -> int:
    offset = _state_offset(header)
    if header.flags & _HAS_STATE:
        length = payload[offset + _STATE.size - 1]
        offset += _STATE.size + max(length - 1, 0)
    return offset


def _decode_entry_headers(header: Header, payload: bytes) -> list[tuple[int, int, int]]:
    offset = _entry_headers_offset(header, payload)
    end = offset + header.entry_count * _ENTRY_HEADER.size
    return list(_ENTRY_HEADER.iter_unpack(payload[offset:end]))
