"""A client connection: detects HTTP/2 or HTTP/1.1, and enforces timeouts."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final, Protocol, cast

from raftkv_server.auth import subject_of
from raftkv_server.frontend.connections import (
    DISTRUST_S,
    ESTABLISHED,
    RESET,
    STATE_CACHE_S,
    STEP_BYTES,
    Activity,
    Input,
    Output,
    PauseDetector,
    SafeLogger,
    Shares,
    UnreadBudget,
    state_of,
)
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_transport_etcd.connections.frames import PREFACE
from raftkv_transport_etcd.grpc_metrics import GRPC_COUNTS
from raftkv_transport_etcd.plugin import EtcdSettings

__all__ = ["ClientSocket", "HttpVersion", "Worker"]

GATHERED_BYTES: Final = 32 << 10

_logger = SafeLogger("raftkv.transport")


class Worker:
    """State shared by all connections of a worker process: resource limits and current usage."""

    def __init__(self, settings: EtcdSettings, metrics: SharedMetrics) -> None:
        self.settings = settings
        self.metrics = metrics
        self.requests_total = metrics.view(["requests_total"])
        self.grpc_counts = metrics.view(GRPC_COUNTS)
        self.loop = asyncio.get_running_loop()
        self.connections: set[ClientSocket] = set()
        self.shares: Shares[ClientSocket] = Shares(self.connections)
        self.delayed: Counter[str] = Counter()
        """The number of calls currently delayed by a rate limit, per user."""
        self.running: dict[object, asyncio.Task[None]] = {}
        """The handler task of each running request. A write stays here after its client disconnects."""
        self.open_count = 0
        """The number of requests that are still being received or awaiting a response."""
        self.bodies_bytes = 0
        self.unread = UnreadBudget(settings.answers_bytes_max)
        self.is_stopping = False


class HttpVersion(Protocol):
    """The protocol handler of one connection: HTTP/1.1 or HTTP/2."""

    @property
    def is_idle(self) -> bool:
        """Whether no request is in progress."""

    def feed(self, data: bytes) -> None: ...

    def on_half_close(self) -> bool:
        """Handle EOF from the client. Return whether to keep the connection open for a final response."""

    def resume(self) -> None:
        """Resume sending after the socket's write buffer has drained."""

    def expire(self, now: float) -> None:
        """Fail the requests that have timed out."""

    def shut_down(self) -> None:
        """Stop accepting requests, and close the connection after the last response."""

    def lost(self) -> None:
        """Close all open requests, because the connection is gone."""


class ClientSocket(asyncio.Protocol):
    """One client connection. Reading pauses while the write buffer is full, as backpressure."""

    write: Callable[[bytes], None]

    def __init__(
        self,
        worker: Worker,
        http1: Callable[[ClientSocket], HttpVersion],
        http2: Callable[[ClientSocket], HttpVersion],
        is_stale: bool,
    ) -> None:
        """Create the connection.

        `is_stale` means that it may have been queued during a process pause (see `Acceptor`).
        """
        self.worker = worker
        self._http1 = http1
        self._http2 = http2
        self.is_closing = False
        self.open_count = self.bodies_bytes = 0
        """This connection's share of the worker's counters with the same names."""
        self.checked_until = 0.0
        """The loop time until which writes may skip `check_fresh`."""
        self.full_at = 0.0
        """When `expire` last found the write buffer full. Reading was paused, so the client could not send."""
        self.idle_since: float | None = None
        """When `expire` first found the connection idle. Each request resets it."""
        self.address = self.subject = ""
        """The client's IP address, and the common name in its certificate."""
        self._is_stale = is_stale
        self._protocol_handler: HttpVersion | None = None
        self._feed: Callable[[bytes], None] = self._detect_protocol
        self._first_bytes = b""
        self._write_buffer = bytearray()

    # ---------------------------------------------------------------- for the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.write = self.transport.write
        self.input = Input(self.transport, self.data_received)
        self.output = Output(self.transport, self.worker.unread, self._evict)
        self.address = (transport.get_extra_info("peername") or [""])[0]
        self.subject = subject_of(transport.get_extra_info("peercert"))
        self.worker.connections.add(self)
        self.worker.metrics["connections"] += 1

    def data_received(self, data: bytes) -> None:
        if len(data) > STEP_BYTES:
            self.input.feed(data)
        else:
            self._feed(data)

    def eof_received(self) -> bool:
        is_tls = self.transport.get_extra_info("sslcontext") is not None
        return not is_tls and self._protocol_handler is not None and self._protocol_handler.on_half_close()

    def pause_writing(self) -> None:
        self.input.pause()
        self.output.pause()

    def resume_writing(self) -> None:
        self.output.resume()
        if not self.output.is_full:
            self.input.resume()
            if self._protocol_handler is not None and not self.is_closing:
                self._protocol_handler.resume()

    def connection_lost(self, _error: Exception | None) -> None:
        if self not in self.worker.connections:
            return
        self._stop_io()
        self.worker.connections.remove(self)
        self.worker.shares.release(self)
        self.worker.metrics["connections"] -= 1
        self.input.discard()
        self.output.discard()

    # ---------------------------------------------------------------- for the protocol handlers

    @property
    def is_gathering(self) -> bool:
        return bool(self._write_buffer)

    def write_soon(self, data: bytes) -> None:
        """Buffer `data` for one combined write in the next loop iteration. Direct writes may overtake it."""
        if not self._write_buffer:
            self.worker.loop.call_soon(self.flush)
        self._write_buffer += data
        if len(self._write_buffer) > GATHERED_BYTES:
            self.flush()

    def flush(self) -> None:
        if self._write_buffer:
            gathered = self._write_buffer
            self._write_buffer = bytearray()
            self.write(bytes(gathered))

    def check_fresh(self) -> None:
        """Guard against executing a write request that its client has already abandoned.

        Raises Unavailable if the connection may date from a process pause. Closes it if the client has disconnected.
        """
        if self._is_stale:
            raise PauseDetector.refusal()
        state = state_of(self.transport)
        if state == ESTABLISHED:
            self.checked_until = self.worker.loop.time() + STATE_CACHE_S
        elif state == RESET or not self.eof_received():
            self.close()

    def close(self) -> None:
        """Close the socket once its buffer is sent."""
        if not self.is_closing:
            self.flush()
            self._stop_io()
            self.output.close()

    def drop(self, reason: str) -> None:
        """Abort the connection of a misbehaving client, and count it as dropped."""
        self.count_dropped(reason)
        self.abort()

    def count_dropped(self, reason: str) -> None:
        self.worker.metrics["connections_dropped_total"] += 1
        _logger.debug("closed the connection of %s: %s", self.address, reason)

    # ---------------------------------------------------------------- for the transport

    def expire(self, now: float) -> None:
        """Enforce the connection's timeouts. The worker calls this periodically.

        Each timeout starts at the first call that finds the connection in that state, so requests need no clock.
        """
        settings = self.worker.settings
        handler = self._protocol_handler
        is_waiting_for_client_to_read = self.output.is_full or self.is_closing
        if is_waiting_for_client_to_read:
            self.full_at = now
            if self.output.stalled_s(now) >= settings.write_timeout_s:
                self.drop(f"it read nothing for {settings.write_timeout_s:g} s")
        elif handler is not None and not handler.is_idle:
            handler.expire(now)
        else:
            self.idle_since = self.idle_since or now
            has_sent_no_request = handler is None
            idle_s_max = settings.request_timeout_s if has_sent_no_request else settings.keepalive_s
            if now - self.idle_since >= idle_s_max:
                self.shut_down()

    def shut_down(self) -> None:
        if self._protocol_handler is None:
            self.close()
        elif not self.is_closing:
            self._protocol_handler.shut_down()

    @property
    def activity(self) -> Activity:
        return Activity.WRITING if self.open_count else Activity.IDLE

    def abort(self) -> None:
        self.connection_lost(None)
        self.transport.abort()

    # ---------------------------------------------------------------- steps

    def _detect_protocol(self, data: bytes) -> None:
        """Buffer a connection's first bytes until they show whether it speaks HTTP/2 or HTTP/1.1."""
        data = self._first_bytes = self._first_bytes + data
        if len(data) < len(PREFACE) and PREFACE.startswith(data):
            return

        self._first_bytes = b""
        if self._is_stale:
            self.worker.loop.call_later(DISTRUST_S, self._clear_stale)

        if data.startswith(PREFACE):
            self._protocol_handler = self._http2(self)
        else:
            self._protocol_handler = self._http1(self)
            self.write = self.output.write

        self._feed = self._protocol_handler.feed
        self._feed(data.removeprefix(PREFACE))

    def _clear_stale(self) -> None:
        self._is_stale = False

    def _evict(self, reason: str) -> None:
        self.worker.metrics["connections_dropped_total"] += 1
        _logger.warning("closed the connection of %s: %s", self.address, reason)
        self.abort()

    def _stop_io(self) -> None:
        self.is_closing = True
        self.write = self._feed = _discard
        if self._protocol_handler is not None:
            self._protocol_handler.lost()


def _discard(_data: bytes) -> None:
    """Ignore data. Replaces the read and write callbacks once the connection is closing."""
