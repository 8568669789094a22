"""A request body that is read while it arrives, for the only route with bodies of any length.

    while part := await req.scope[STREAMED_BODY].read():
        ...

The unread data is bounded: beyond the limit, the connection stops reading, and TCP slows the client down. The timeout
only runs while the reader waits for the client, not while the client waits for the store.
"""

from __future__ import annotations

import asyncio
from io import BytesIO
from typing import Final, Protocol

from raftkv_transport_http_falcon.problems import Problem

__all__ = ["STREAMED_BODY", "StreamedBody", "WholeBody"]

STREAMED_BODY: Final = "raftkv.streamed_body"
"""Scope key for the `StreamedBody` of such a request."""

_WAITING_BYTES_MAX: Final = 256 << 10
_PACE_BYTES: Final = 64 << 10
"""Bytes that have to arrive within `timeout_s` of waiting."""


class Source(Protocol):
    """The connection's flow control methods that a `StreamedBody` uses."""

    def pause_reading(self) -> None:
        """Stop reading from the client."""

    def resume_reading(self, *, expected: bool) -> None:
        """Continue reading. `expected`: the client waits for `100 Continue`."""

    def set_deadline(self, deadline: float) -> None:
        """Set the loop time at which the connection gives up on the client and calls `abort`; 0: never."""


class WholeBody:
    """Offers a fully received body like a `StreamedBody`, for requests that middleware rewrote to `/v1/import`."""

    def __init__(self, body: bytes) -> None:
        self._unread = BytesIO(body)

    async def read(self) -> bytes:
        return self._unread.read(_WAITING_BYTES_MAX)


class StreamedBody:
    """A request body that is consumed while it arrives.

    The connection calls `feed`, `end` and `abort`, the handler calls `read`.
    """

    def __init__(self, source: Source, loop: asyncio.AbstractEventLoop, *, timeout_s: float, expected: bool) -> None:
        self.is_whole = False
        self.is_over = False
        """Whether no more data is accepted: the body is complete, or was aborted."""
        self._source = source
        self._loop = loop
        self._timeout_s = timeout_s
        self._client_expects_continue = expected
        self._parts: list[bytes] = []
        self._buffered_bytes = 0
        self._bytes_since_timeout_reset = 0
        self._time_left_s = timeout_s
        self._problem: Problem | None = None
        self._data_waiter: asyncio.Future[None] | None = None

    def feed(self, part: bytes) -> None:
        """Buffer received data. Enough progress restarts the timeout, and a full buffer pauses reading."""
        if self.is_over:
            return
        self._parts.append(part)
        self._buffered_bytes += len(part)
        self._bytes_since_timeout_reset += len(part)
        if self._bytes_since_timeout_reset >= _PACE_BYTES:
            self._bytes_since_timeout_reset = 0
            self._time_left_s = self._timeout_s
        if self._buffered_bytes >= _WAITING_BYTES_MAX:
            self._source.pause_reading()
        self._wake()

    def end(self) -> None:
        """Mark the body as complete, unless it was aborted."""
        if not self.is_over:
            self.is_whole = self.is_over = True
            self._wake()

    def abort(self, problem: Problem) -> None:
        """End the body with an error. `read` first returns the data that has arrived, and then raises `problem`."""
        if not self.is_over:
            self.is_over = True
            self._problem = problem
            self._wake()

    async def read(self) -> bytes:
        """Return the data that has arrived, waiting if there is none; b"" at the end.

        If the body was aborted, raises its Problem once all data before that has been returned.
        """
        if not self._parts and not self.is_over:
            await self._wait_for_data()

        if self._parts:
            parts = self._parts
            self._parts = []
            self._buffered_bytes = 0
            return b"".join(parts)

        if self._problem is not None:
            raise self._problem
        return b""

    async def _wait_for_data(self) -> None:
        """Resume reading until data arrives or the body ends. Only this wait counts towards the body's timeout."""
        self._data_waiter = self._loop.create_future()
        started_at = self._loop.time()
        self._source.set_deadline(started_at + self._time_left_s)
        self._source.resume_reading(expected=self._client_expects_continue)
        self._client_expects_continue = False
        await self._data_waiter
        # Once the body is over, the connection's deadline belongs to the next request, and must not be cleared.
        if not self.is_over:
            self._source.set_deadline(0.0)
        self._time_left_s = max(0.001, self._time_left_s - (self._loop.time() - started_at))

    def _wake(self) -> None:
        if self._data_waiter is not None and not self._data_waiter.done():
            self._data_waiter.set_result(None)
