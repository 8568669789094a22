"""Length-prefixed msgpack frames over a stream socket. Each side sends one frame per event loop iteration.

This uses `asyncio.Protocol`, not streams: a stream reader costs a task switch and a copy per message, while a
protocol passes whole frames to a method. Both ends of the node socket are subclasses:

    class Connection(FrameProtocol):
        def frame_received(self, frame): ...

    connection.send(message)            # any number of times per loop iteration, written once
    connection.flush(message)           # writes at once, including queued messages
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from functools import cached_property
from struct import Struct
from typing import Any, Final, Generic, TypeVar, cast

import msgspec

from raftkv_core.errors import RaftkvError
from raftkv_server.ipc.messages import FRAME_BYTES_MAX, FRAME_BYTES_TARGET, Outcomes

__all__ = ["UNDECODABLE", "FrameError", "FrameProtocol"]

UNDECODABLE: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""The exceptions that a msgspec decoder raises for malformed input."""

_LENGTH: Final = Struct(">I")
_LENGTH_BYTES: Final = _LENGTH.size

FrameT = TypeVar("FrameT")
MessageT = TypeVar("MessageT")


class FrameError(RaftkvError):
    """The peer sent an invalid frame; the connection ends."""


class FrameProtocol(asyncio.Protocol, Generic[FrameT, MessageT]):
    """One end of a connection that exchanges length-prefixed msgpack frames.

    Subclasses implement the methods that raise NotImplementedError.
    """

    def __init__(self, decoder: msgspec.msgpack.Decoder[FrameT], *, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self._loop = asyncio.get_running_loop()
        self._decoder = decoder
        self._encoder = msgspec.msgpack.Encoder()
        self._frame_bytes_max = frame_bytes_max
        self._buffer = bytearray()
        self._outbox: list[MessageT] = []
        self._transport: asyncio.Transport | None = None
        self.writable = True
        """Whether more can be sent. False while the socket is full, because the peer reads too slowly."""

    # implemented by subclasses

    def frame_received(self, frame: FrameT) -> None:
        raise NotImplementedError

    frame_of: Callable[[list[MessageT]], Any] | None = None
    """Builds the frame for a list of messages, if it is more than that list."""

    def frame_dropped(self) -> None:
        """Called when the frame that `frame_of` last built is discarded, to be split into smaller frames."""

    def frame_part_received(self, *, is_first: bool) -> None:
        """Called when received data ends inside a frame. `is_first`: that frame began in this data."""

    def connected(self) -> None:
        """Called when the connection is established."""

    def disconnected(self, reason: str) -> None:
        """Called when the connection is gone, once for each `connected`."""

    def writable_changed(self) -> None:
        """Called when the socket's send buffer has filled up or drained, which changes `writable`."""

    # used by subclasses

    def send(self, message: MessageT) -> None:
        """Queue a message for the end of this event loop iteration. After the connection has ended, it is dropped."""
        if self._transport is None:
            return
        if not self._outbox:
            self._loop.call_soon(self.flush)
        self._outbox.append(message)

    def flush(self, *last: MessageT) -> None:
        """Send the queued messages now, followed by `last`, as one length-prefixed frame if they fit.

        A subclass may set `frame_of` to wrap the list of messages, for example in a header.
        """
        messages = [*self._outbox, *last]
        self._outbox = []
        if not messages or self._transport is None:
            return

        frame = bytearray(_LENGTH_BYTES)
        self._encoder.encode_into(self.frame_of(messages) if self.frame_of else messages, frame, _LENGTH_BYTES)
        if len(frame) > FRAME_BYTES_TARGET:
            # Discard this frame and send two smaller ones. A message that cannot be split is sent as it is.
            halves = _split_in_half(messages)
            if halves is not None:
                self.frame_dropped()
                for half in halves:
                    self.flush(*half)
                return

        _LENGTH.pack_into(frame, 0, len(frame) - _LENGTH_BYTES)
        self._transport.write(frame)

    def close(self) -> None:
        """Send the queued messages, then close."""
        self.flush()
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close at once, without sending the queued messages."""
        if self._transport is not None:
            self._transport.abort()

    @property
    def descriptor(self) -> int:
        """The descriptor of the connection's socket, while it is open."""
        assert self._transport is not None
        return int(self._transport.get_extra_info("socket").fileno())

    def has_ended(self) -> bool:
        """Return whether the peer has closed the connection.

        The kernel knows that before the event loop reports it.
        """
        if self._transport is None or self._transport.is_closing():
            return True
        return bool(self._hang_up.poll(0))

    @cached_property
    def _hang_up(self) -> select.poll:
        hang_up = select.poll()
        hang_up.register(self.descriptor, select.POLLHUP)
        return hang_up

    def pause_reading(self, paused: bool) -> None:
        """Stop (or resume) reading, so that the peer notices that this side is behind."""
        if self._transport is None or self._transport.is_closing():
            return
        if paused:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    # asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The cast is needed because uvloop's transport is not a subclass of asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self.connected()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._buffer = bytearray()
        self.disconnected(str(error) if error else "closed by the other side")
        self._outbox.clear()

    def pause_writing(self) -> None:
        self.writable = False
        self.writable_changed()

    def resume_writing(self) -> None:
        self.writable = True
        self.writable_changed()

    def data_received(self, data: bytes) -> None:
        """Decode and deliver each complete length-prefixed frame, and buffer an incomplete one for the next call."""
        # Without a leftover from the last call, `data` is parsed in place, which saves a copy.
        buffer: bytes | bytearray = data
        if self._buffer:
            self._buffer += data
            buffer = self._buffer

        consumed = 0
        available = len(buffer)
        view = memoryview(buffer)
        try:
            while available - consumed >= _LENGTH_BYTES:
                (length,) = _LENGTH.unpack_from(view, consumed)
                if length > self._frame_bytes_max:
                    raise FrameError(f"IPC frame of {length} bytes exceeds the limit of {self._frame_bytes_max}")
                body_start = consumed + _LENGTH_BYTES
                if body_start + length > available:
                    break
                consumed = body_start + length
                self.frame_received(self._decoder.decode(view[body_start:consumed]))
                if self._transport is None or self._transport.is_closing():
                    # The frame's handler has closed the connection.
                    return
        except (FrameError, *UNDECODABLE) as error:
            self.refuse(f"malformed IPC frame: {error}")
            return

        if buffer is data and consumed == available:
            # Nothing was buffered, and nothing is left over.
            return
        rest_starts_new_frame = buffer is data or consumed > 0
        if rest_starts_new_frame:
            # Decoded values may still point into the old buffer, so the rest is copied instead of trimming that.
            self._buffer = bytearray(view[consumed:])
        if consumed < available:
            self.frame_part_received(is_first=rest_starts_new_frame)

    def refuse(self, reason: str) -> None:  # noqa: ARG002 - kept for subclasses that log it
        """Abort the connection, because the peer broke the protocol."""
        self.abort()


def _split_in_half(messages: list[Any]) -> tuple[list[Any], list[Any]] | None:
    """Split messages that are too large for one frame into two equivalent lists; None if they cannot be split."""
    if len(messages) > 1:
        middle = len(messages) // 2
        return messages[:middle], messages[middle:]

    message = messages[0]
    if isinstance(message, Outcomes) and len(message.outcomes) > 1:
        middle = len(message.outcomes) // 2
        return (
            [Outcomes(message.first_id, message.outcomes[:middle])],
            [Outcomes(message.first_id + middle, message.outcomes[middle:])],
        )

    return None
