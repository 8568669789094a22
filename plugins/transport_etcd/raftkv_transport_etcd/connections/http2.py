"""The receiving half of HTTP/2, for one connection.

A general library costs ten times as much for each call. This server needs little of the protocol: it pushes nothing,
ignores priorities, and keeps no table for the headers that it sends.

A credit system limits floods. Each frame that needs no response costs credit, as does each refused or reset stream.
Responses (including errors) and elapsed time restore it. A connection that runs out of credit is closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv_transport_etcd.connections import frames
from raftkv_transport_etcd.connections.client_socket import ClientSocket
from raftkv_transport_etcd.connections.exchange import AHEAD_BYTES, Route
from raftkv_transport_etcd.connections.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    FRAME_HEAD,
    HEADERS,
    NUMBER,
    NUMBER_MAX,
    PADDED,
    PRIORITIZED,
    SETTING,
    Code,
    ProtocolViolation,
    frame,
    unpadded,
)
from raftkv_transport_etcd.connections.header_blocks import HeaderBlocks
from raftkv_transport_etcd.connections.headers import HEAD_BYTES_MAX, Head
from raftkv_transport_etcd.connections.http2_streams import REWARDED_BYTES, Sender, Stream

__all__ = ["CREDIT_MAX", "STREAMS_MAX", "Http2"]

STREAMS_MAX: Final = 1_000
"""The maximum number of concurrent streams per connection."""
CONNECTION_WINDOW: Final = 16 << 20
_WINDOW_UPDATE_BYTES: Final = CONNECTION_WINDOW // 4
CREDIT_MAX: Final = 4 * STREAMS_MAX
"""The cap on flood-control credit: enough to cancel all streams at once, several times."""
CREDIT_PER_S: Final = 500
SETTINGS_COST: Final = 100
"""The credit that a SETTINGS frame costs. It is high because the frame may change every stream's window."""
PING_REPLY_INTERVAL_S: Final = 0.05
"""Minimum time between two replies to pings.

Go's client measures bandwidth with a ping after every response, unless a ping is outstanding, and each reply would
delay its next request.
"""

_SERVER_SETTINGS: Final = {
    frames.HEADER_TABLE_SIZE: 0,
    frames.MAX_STREAMS: STREAMS_MAX,
    frames.INITIAL_WINDOW: AHEAD_BYTES,
    frames.MAX_HEADER_LIST: HEAD_BYTES_MAX,
}
_SERVER_PREFACE: Final = frame(
    frames.SETTINGS, 0, 0, b"".join(SETTING.pack(*each) for each in _SERVER_SETTINGS.items())
) + frame(frames.WINDOW_UPDATE, 0, 0, NUMBER.pack(CONNECTION_WINDOW - frames.FIRST_WINDOW))
_LENGTHS: Final = {frames.PRIORITY: 5, frames.RST_STREAM: 4, frames.PING: 8, frames.WINDOW_UPDATE: 4}
_unpack: Final = FRAME_HEAD.unpack_from
_FRAME_HEAD_BYTES: Final = FRAME_HEAD.size
_PRIORITY_FIELDS_BYTES: Final = 5
_FRAME_BYTES_LIMIT: Final = 1 << 24
"""A frame's length has 24 bits, so it stays below this."""


class Http2(Sender):
    """The HTTP/2 handler of one connection, which parses the frames after the client preface."""

    def __init__(self, route: Callable[[Head], Route], connection: ClientSocket) -> None:
        super().__init__(connection, CREDIT_MAX)
        self._route = route
        self._blocks = HeaderBlocks()
        self._partial_frame = b""
        self._partial_headers: tuple[int, int, bytes] | None = None
        """Stream id, flags and start of a header block that CONTINUATION frames complete."""
        self._highest_stream_id = 0
        self._received_bytes = 0
        self._credited_at = connection.worker.loop.time()
        self._ping_timer: asyncio.TimerHandle | None = None
        self._ping_acks = bytearray()
        """PING acknowledgements held back until `PING_REPLY_INTERVAL_S` has passed."""
        connection.write(_SERVER_PREFACE)

    @property
    def is_idle(self) -> bool:
        return not self._streams

    def feed(self, data: bytes) -> None:
        """Handle each complete HTTP/2 frame in the received bytes, and keep the rest for the next call.

        A protocol violation closes the connection.
        """
        if self._partial_frame:
            data = self._partial_frame + data
        offset = 0
        end = len(data)
        # Each useless frame costs the client credit, and each response earns it some. A client without credit is
        # disconnected. The cap keeps it from saving credit up for a later flood, and grows with its open streams.
        self.credit = min(self.credit, CREDIT_MAX + 4 * len(self._streams))
        try:
            while end - offset >= _FRAME_HEAD_BYTES and not self.connection.is_closing:
                length_and_type, flags, stream_id = _unpack(data, offset)
                # A frame begins with 24 bits of length and 8 bits of type.
                frame_type = length_and_type & 255
                length = length_and_type >> 8
                if length > FRAME_BYTES_MAX:
                    raise ProtocolViolation(
                        Code.FRAME_SIZE_ERROR, f"an HTTP/2 frame has more than {FRAME_BYTES_MAX} bytes"
                    )
                frame_end = offset + _FRAME_HEAD_BYTES + length
                if frame_end > end:
                    break

                payload = data[offset + _FRAME_HEAD_BYTES : frame_end]
                offset = frame_end
                # The highest bit of a stream id is reserved, and must be ignored.
                stream_id &= NUMBER_MAX
                if self._partial_headers is not None:
                    self._on_continuation_frame(frame_type, flags, stream_id, payload)
                elif frame_type == DATA:
                    self._on_data_frame(flags, stream_id, payload)
                elif frame_type == HEADERS:
                    self._on_headers_frame(flags, stream_id, payload)
                else:
                    self._on_control_frame(frame_type, flags, stream_id, payload)
        except ProtocolViolation as violation:
            self._go_away(violation.code, str(violation))
            self.connection.count_dropped(str(violation))
            self.connection.close()

        self._partial_frame = data[offset:]

    def on_half_close(self) -> bool:
        return False

    def expire(self, now: float) -> None:
        for stream in [*self._streams.values()]:
            stream.expire(now)
        self.has_moved = False

    def shut_down(self) -> None:
        if not self._is_shutting_down:
            self._is_shutting_down = True
            self._go_away(Code.NO_ERROR, "")
        for stream in [*self._streams.values()]:
            stream.shut_down()
        if not self._streams:
            self.connection.close()

    def lost(self) -> None:
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        for stream in [*self._streams.values()]:
            stream.close()

    # ---------------------------------------------------------------- requests

    def _on_headers_frame(self, flags: int, stream_id: int, block: bytes) -> None:
        """Handle a HEADERS frame, which opens a stream or carries the trailers of an earlier one."""
        if flags & (PADDED | PRIORITIZED):
            block = unpadded(flags, block, _PRIORITY_FIELDS_BYTES if flags & PRIORITIZED else 0)
        if not flags & END_HEADERS:
            # CONTINUATION frames bring the rest of the block.
            self._partial_headers = stream_id, flags & END_STREAM, block
            return

        # Every block is decoded, even for a refused stream, because it may change the state of the decoder.
        head = self._blocks.cache.get(block) or self._blocks.decode(block)
        if not stream_id & 1:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, "client stream ids must be odd")
        if stream_id <= self._highest_stream_id:
            self._on_trailers(flags, stream_id)
            return

        self._highest_stream_id = stream_id
        if head is None or len(self._streams) >= STREAMS_MAX or self._is_shutting_down:
            self._refuse_stream(stream_id, is_malformed=head is None)
            return

        self.connection.idle_since = None
        stream = self._streams[stream_id] = Stream(self, stream_id, head, self._route(head))
        stream.open()
        if flags & END_STREAM:
            stream.complete()

    def _refuse_stream(self, stream_id: int, *, is_malformed: bool) -> None:
        self._charge_flood_credit(1)
        code = Code.PROTOCOL_ERROR if is_malformed else Code.REFUSED_STREAM
        self.connection.write(frame(frames.RST_STREAM, 0, stream_id, NUMBER.pack(code)))

    def _on_continuation_frame(self, kind: int, flags: int, stream_id: int, more: bytes) -> None:
        """Append a CONTINUATION frame to the unfinished header block. No other frame is allowed at this point."""
        assert self._partial_headers is not None
        expected_id, first_flags, block = self._partial_headers
        self._partial_headers = None
        if kind != CONTINUATION or stream_id != expected_id:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, "another frame interrupts an HTTP/2 header block")
        if len(block) + len(more) > HEAD_BYTES_MAX:
            raise ProtocolViolation(Code.ENHANCE_YOUR_CALM, f"headers have more than {HEAD_BYTES_MAX} bytes")
        self._charge_flood_credit(1)
        self._on_headers_frame(first_flags | flags & END_HEADERS, stream_id, block + more)

    def _on_trailers(self, flags: int, stream_id: int) -> None:
        """Handle HEADERS on an earlier stream. They are valid only as trailers that end its request."""
        self._charge_flood_credit(1)
        stream = self._streams.get(stream_id)
        if stream is None:
            return
        if stream.is_complete:
            stream.reset(Code.STREAM_CLOSED)
        elif flags & END_STREAM:
            stream.complete()
        else:
            stream.reset(Code.PROTOCOL_ERROR)

    def _on_data_frame(self, flags: int, stream_id: int, payload: bytes) -> None:
        """Pass a DATA frame's payload to its stream. Useless frames cost the client flood-control credit."""
        length = len(payload)
        self._received_bytes += length
        if self._received_bytes > _WINDOW_UPDATE_BYTES:
            # The connection's window is always reopened, because the limits on bodies already protect memory.
            self.connection.write(frame(frames.WINDOW_UPDATE, 0, 0, NUMBER.pack(self._received_bytes)))
            self._received_bytes = 0

        stream = self._streams.get(stream_id)
        if stream is None or stream.is_complete:
            self._reject_data(stream_id, length)
            return

        if flags & PADDED:
            payload = unpadded(flags, payload)
            # The handler never consumes the padding, so its share of the stream's window is returned now.
            stream.reopen(length - len(payload))

        if payload and not stream.is_answered:
            stream.feed(payload)
        else:
            # An empty or unwanted frame is useless, unless it ends the stream.
            self._charge_flood_credit(0 if flags & END_STREAM else 1)

        if flags & END_STREAM:
            stream.complete()

    def _reject_data(self, stream_id: int, length: int) -> None:
        """Handle DATA for a stream that is closed, or whose request has already ended."""
        # Large frames are free, because they may be the rest of a request that was refused early.
        self._charge_flood_credit(1 if length < REWARDED_BYTES else 0)
        stream = self._find_stream(stream_id)
        if stream is not None:
            stream.reset(Code.STREAM_CLOSED)

    # ---------------------------------------------------------------- other frames

    def _on_control_frame(self, frame_type: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle an HTTP/2 frame that is neither HEADERS nor DATA. Types that this server never needs are ignored."""
        self._charge_flood_credit(1)
        _check_control_frame(frame_type, stream_id, len(payload))

        is_acknowledgement = flags & ACK
        if frame_type == frames.WINDOW_UPDATE:
            increment = NUMBER.unpack(payload)[0] & NUMBER_MAX
            self._update_window(stream_id, increment)
        elif frame_type == frames.PING and not is_acknowledgement:
            self._ping_acks += frame(frames.PING, ACK, 0, payload)
            # While the timer runs, replies are held back and then sent together.
            if self._ping_timer is None:
                self._send_ping_acks()
        elif frame_type == frames.RST_STREAM:
            stream = self._find_stream(stream_id)
            if stream is not None:
                stream.close()
        elif frame_type == frames.SETTINGS and not is_acknowledgement:
            self._on_settings_frame(payload)

    def _send_ping_acks(self) -> None:
        self._ping_timer = None
        if self._ping_acks:
            replies = self._ping_acks
            self._ping_acks = bytearray()
            self._ping_timer = self.connection.worker.loop.call_later(PING_REPLY_INTERVAL_S, self._send_ping_acks)
            self.connection.write(bytes(replies))

    def _update_window(self, stream_id: int, more: int) -> None:
        """Handle WINDOW_UPDATE: enlarge the send window of a stream, or for id 0 of the connection, and send more."""
        if not more:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, "a WINDOW_UPDATE increment must not be 0")
        if not stream_id:
            self.window = _check_window(self.window + more)
            self.has_moved = True
            self.resume()
            return

        stream = self._find_stream(stream_id)
        if stream is not None:
            stream.window = _check_window(stream.window + more)
            stream.flush()

    def _on_settings_frame(self, payload: bytes) -> None:
        """Validate, apply and acknowledge the client's SETTINGS frame. Only the initial window size has an effect."""
        self._charge_flood_credit(SETTINGS_COST)
        if len(payload) % SETTING.size:
            raise ProtocolViolation(Code.FRAME_SIZE_ERROR, "SETTINGS has the wrong length")

        settings = dict(SETTING.iter_unpack(payload))
        is_push_flag_valid = settings.get(frames.ENABLE_PUSH, 0) in (0, 1)
        is_frame_size_valid = (
            FRAME_BYTES_MAX <= settings.get(frames.MAX_FRAME_SIZE, FRAME_BYTES_MAX) < _FRAME_BYTES_LIMIT
        )
        if not (is_push_flag_valid and is_frame_size_valid):
            raise ProtocolViolation(Code.PROTOCOL_ERROR, "an HTTP/2 SETTINGS value is out of range")

        initial_window = _check_window(settings.get(frames.INITIAL_WINDOW, self.first_window))
        window_change = initial_window - self.first_window
        self.first_window = initial_window
        # Data that was framed under the old settings must go out before the acknowledgement.
        self.connection.flush()
        self.connection.write(frame(frames.SETTINGS, ACK, 0))
        if window_change:
            # HTTP/2 applies the change to the streams that are already open, too.
            for stream in [*self._streams.values()]:
                stream.window = _check_window(stream.window + window_change)
                stream.flush()

    def _find_stream(self, stream_id: int) -> Stream | None:
        """Return an open stream, or None for one that is closed."""
        if not stream_id & 1 or stream_id > self._highest_stream_id:
            raise ProtocolViolation(Code.PROTOCOL_ERROR, f"stream {stream_id} was never opened")
        return self._streams.get(stream_id)

    def _charge_flood_credit(self, cost: int) -> None:
        """Charge flood-control credit. Raises ProtocolViolation if none is left even after a refill."""
        self.credit -= cost
        if self.credit >= 0:
            return
        before = self._credited_at
        self._credited_at = self.connection.worker.loop.time()
        self.credit += min(CREDIT_MAX, int((self._credited_at - before) * CREDIT_PER_S))
        if self.credit < 0:
            raise ProtocolViolation(Code.ENHANCE_YOUR_CALM, "too many HTTP/2 frames without a request")

    def _go_away(self, code: Code, reason: str) -> None:
        payload = NUMBER.pack(self._highest_stream_id) + NUMBER.pack(code) + reason.encode()
        self.connection.write(frame(frames.GOAWAY, 0, 0, payload))


def _check_control_frame(frame_type: int, stream_id: int, length: int) -> None:
    """Raise ProtocolViolation if a frame has the wrong length for its type, or must not appear here."""
    if length != _LENGTHS.get(frame_type, length):
        raise ProtocolViolation(Code.FRAME_SIZE_ERROR, f"an HTTP/2 frame of type {frame_type} has the wrong length")

    is_misplaced = stream_id and frame_type in (frames.PING, frames.SETTINGS, frames.GOAWAY)
    if is_misplaced or frame_type in (frames.PUSH_PROMISE, CONTINUATION):
        raise ProtocolViolation(Code.PROTOCOL_ERROR, f"an HTTP/2 frame of type {frame_type} is not allowed here")


def _check_window(window: int) -> int:
    if window > NUMBER_MAX:
        raise ProtocolViolation(Code.FLOW_CONTROL_ERROR, "an HTTP/2 flow-control window is too large")
    return window
