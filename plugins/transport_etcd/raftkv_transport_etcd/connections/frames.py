"""HTTP/2 constants and frame encoding (RFC 9113)."""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITIZED = 1, 1, 4, 8, 32
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_STREAMS, INITIAL_WINDOW, MAX_FRAME_SIZE, MAX_HEADER_LIST = range(1, 7)

FRAME_BYTES_MAX: Final = 16_384
"""The frame size that every peer accepts. This server neither sends nor accepts larger frames."""
FIRST_WINDOW: Final = 65_535
NUMBER_MAX: Final = (1 << 31) - 1
"""The largest window and the largest stream id."""

FRAME_HEAD: Final = Struct(">LBL")
"""The frame header: `length << 8 | type`, flags and stream id."""
NUMBER: Final = Struct(">L")
SETTING: Final = Struct(">HL")


class Code(IntEnum):
    """HTTP/2 error codes for RST_STREAM and GOAWAY."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class ProtocolViolation(Exception):
    """The client violated HTTP/2 or exceeded a limit, so its connection is closed."""

    def __init__(self, code: Code, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def frame(kind: int, flags: int, stream_id: int, payload: bytes | bytearray = b"") -> bytes:
    return FRAME_HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload


def data_frames(stream_id: int, data: bytes | bytearray) -> bytes:
    """Return `data` in as many DATA frames as it needs."""
    if len(data) <= FRAME_BYTES_MAX:
        return FRAME_HEAD.pack(len(data) << 8 | DATA, 0, stream_id) + data
    whole = memoryview(data)
    parts: list[bytes | memoryview] = []
    for at in range(0, len(data), FRAME_BYTES_MAX):
        payload = whole[at : at + FRAME_BYTES_MAX]
        parts += FRAME_HEAD.pack(len(payload) << 8 | DATA, 0, stream_id), payload
    return b"".join(parts)


def unpadded(flags: int, payload: bytes, skip: int = 0) -> bytes:
    """Return the content of DATA or HEADERS, without padding and without its first `skip` bytes."""
    end = len(payload)
    if flags & PADDED:
        skip += 1
        end -= payload[0] if payload else 0
    if end < skip:
        raise ProtocolViolation(Code.PROTOCOL_ERROR, "an HTTP/2 frame is shorter than its padding")
    return payload[skip:end]
