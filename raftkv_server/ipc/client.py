"""The client side of the node socket, for workers and the command line.

It connects, and reconnects with exponential backoff, by itself. Requests that were not written to the socket before a
connection was lost can be sent again (`Unavailable`). A command that was written may have been applied
(`OutcomeUnknown`). The client never sends anything twice.

Commands of one event loop iteration are sent as one message, or as several if there are many. Their outcomes arrive
in groups.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from raftkv_core import __version__
from raftkv_core.commands import Outcome
from raftkv_core.errors import UNKNOWN_REMEDY, OutcomeUnknown, Overloaded, RequestError, Unavailable
from raftkv_core.interfaces.consensus import Level, Position
from raftkv_core.values import LeaderState, Standing
from raftkv_server._util.deadlines import Deadlines
from raftkv_server._util.pause_detector import CHECK_INTERVAL_S, PauseDetector
from raftkv_server.ipc.acknowledged_index import IndexReader
from raftkv_server.ipc.calls import MethodCall
from raftkv_server.ipc.frames import FrameError, FrameProtocol
from raftkv_server.ipc.messages import (
    CALLS_PROTOCOL,
    FRAME_BYTES_TARGET,
    Applied,
    Awaited,
    BarrierRequest,
    Call,
    Cancel,
    Changed,
    Chunk,
    Failed,
    Hello,
    News,
    NodeFrame,
    NodeMessage,
    Outcomes,
    Propose,
    Reached,
    Refusal,
    Result,
    Subscribe,
    Watch,
    Watching,
    Welcome,
    WorkerMessage,
    pack,
    to_error,
)
from raftkv_server.ipc.snapshot_stream import IncomingSnapshot
from raftkv_server.reads.leader_loss import Monitor
from raftkv_server.reads.overlay import Place
from raftkv_server.reads.revision_notifier import RevisionNotifier
from raftkv_server.reads.watch_feed import Feed
from raftkv_server.reads.watch_range_index import KeyRange

__all__ = ["NodeClient"]

RECONNECT_MIN_S: Final = 0.02
RECONNECT_MAX_S: Final = 1.0
GRACE_S: Final = 0.25
"""Extra time to wait for the node's response after a deadline.

The node enforces deadlines itself, and its errors are more precise.
"""

BATCH_COMMANDS_MAX: Final = 32
"""Number of commands sent at once without waiting for the end of the loop iteration.

The node can then process them while this process still reads other requests; with one frame per iteration, the two
would wait for each other. Fewer make smaller groups, and thus more syncs.
"""

LARGE_COMMAND_BYTES: Final = 16 << 10
LARGE_BYTES_PER_FLUSH: Final = 256 << 10
"""Approximate bytes of large commands written at a time, because renewals and reads queue behind them."""

_FUTURE: Final = 0
"""Position of the future in an entry of `NodeClient._requests`."""

ResultT = TypeVar("ResultT")


_UnsentCommand = tuple[bytes, int, float, asyncio.Future[Outcome]]
"""A command that was not written yet, its timeout in ms, when it was queued, and the future of its outcome."""


class NodeClient:
    """Client of the node process's Unix socket, which reconnects automatically."""

    def __init__(
        self,
        socket_path: Callable[[], Path],
        node_id: str,
        *,
        pending_max: int,
        timeout_s: float = 5.0,
        protocol: int = CALLS_PROTOCOL,
    ) -> None:
        """Create a client for the node `node_id`, without connecting yet.

        `socket_path` returns the path of the node's socket, or raises Unavailable while that is unknown. `timeout_s`
        applies to commands without their own timeout. `protocol` is the version that the node must speak; watches
        need `PROTOCOL`.
        """
        self._loop = asyncio.get_running_loop()
        self._socket_path = socket_path
        self._hello = Hello(protocol, node_id, os.getpid(), __version__)
        self._pending_max = pending_max
        self._timeout_s = timeout_s
        self.on_store_replaced: Callable[[], None] = lambda: None
        """Called for the first store and whenever the node replaces its store, before messages about that store are
        handled."""

        self._store_generation = 0
        self._deadlines = Deadlines(self._loop)
        self._pause_detector = PauseDetector()
        self._protocol: _NodeProtocol | None = None
        self._disconnect_reason = "no connection yet"
        self._is_node_silent = False
        self._is_node_stuck = False
        self._changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

        self._next_id = 1
        self._unsent_commands: list[_UnsentCommand] = []
        self._sent_commands: dict[int, asyncio.Future[Outcome]] = {}
        self._requests: dict[int, tuple[asyncio.Future[Any], bool]] = {}
        """The pending requests by id: each one's future, and whether it may modify state."""
        self._streams: dict[int, IncomingSnapshot] = {}
        self.index_reader = IndexReader()
        """The node's acknowledged index: a read that sees it is linearizable. With 0, ask for a `barrier`."""
        self.notifier = RevisionNotifier(
            on_watched=self._watched, on_awaited=self._awaited, check=self._check_connected
        )
        self.feed = Feed(self._watch, self.notifier.hurry, check=self._check_connected)
        self.node_pid = 0
        self.standing = Standing()
        self.user_changes = 0
        self.leader_monitor = Monitor(self._check_not_hung)

    # ---------------------------------------------------------------- lifecycle

    async def start(self, wait_s: float = 1.0) -> None:
        """Start connecting. Returns when connected or after `wait_s`."""
        self._tasks = [self._loop.create_task(work) for work in (self._keep_connected(), self._detect_pauses())]
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._wait_connected(), wait_s)

    async def close(self) -> None:
        """Close the connection. Pending requests fail with an error that tells whether they may have been applied."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._protocol is not None:
            self._protocol.close()
        self.lost(self._protocol, "this worker is stopping")
        self._deadlines.close()

    @property
    def connected(self) -> bool:
        return self._protocol is not None

    def _check_connected(self) -> None:
        if self._protocol is None:
            raise self.unavailable()
        self._check_not_hung()

    def _check_not_hung(self) -> None:
        if self._is_node_silent or self._is_node_stuck:
            raise self.unavailable()

    def set_node_silent(self, is_silent: bool) -> None:
        """Set whether the node process has stopped sending heartbeats.

        If so, fail watches, waits and new requests, so that clients fail over. The connection stays: a node that was
        only slow still completes its pending writes.
        """
        self._is_node_silent = is_silent
        if is_silent:
            for request, changes in self._requests.values():
                if not changes:
                    _fail(request, self.unavailable())
            self.leader_monitor.review_guards()
            self._fail_waiters()

    def set_node_stuck(self, is_stuck: bool) -> None:
        """Set whether the node's storage hangs.

        If so, fail watches and waits, because they may see no further change. Other requests still go to the node,
        whose status names the cause.
        """
        self._is_node_stuck = is_stuck
        if is_stuck:
            self.leader_monitor.review_guards()
            self._fail_waiters()

    def _fail_waiters(self) -> None:
        self.notifier.fail(self.unavailable())
        self.feed.fail(self.unavailable(), also_patient=False)

    def unavailable(self) -> Unavailable:
        """Build the error for a request that cannot be sent: the node hangs, or is not connected."""
        if self._is_node_silent:
            return Unavailable("the node process does not respond; use another node, or retry", code="node_away")
        if self._is_node_stuck:
            return Unavailable("the node's storage hangs; use another node, or retry", code="node_away")
        return Unavailable(f"not connected to the node ({self._disconnect_reason}); retry", code="node_away")

    async def _wait_connected(self) -> None:
        while self._protocol is None:
            self._changed.clear()
            await self._changed.wait()

    async def _keep_connected(self) -> None:
        """Connect to the node, and reconnect with exponential backoff whenever the connection fails or ends."""
        delay = RECONNECT_MIN_S
        while True:
            try:
                path = self._socket_path()
                _transport, protocol = await self._loop.create_unix_connection(lambda: _NodeProtocol(self), str(path))
                await protocol.handshake(self._hello)
                delay = RECONNECT_MIN_S
                await protocol.ended
            except (OSError, RequestError) as error:
                self._disconnect_reason = str(error)
            await asyncio.sleep(delay)
            delay = min(2 * delay, RECONNECT_MAX_S)

    async def _detect_pauses(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._pause_detector.check()

    def on_welcome(self, protocol: _NodeProtocol, welcome: Welcome) -> None:
        """Start using a connection whose handshake has succeeded, and renew all subscriptions on it."""
        self._protocol = protocol
        self.node_pid = welcome.pid
        # If the node is in another container, its memory cannot be mapped. Reads then request the index from it.
        with suppress(OSError):
            self.index_reader.begin(welcome.place, welcome.token, protocol.descriptor)
        self._changed.set()
        if self.notifier.watched:
            self.send(Subscribe(True))
        self.feed.connected()

    def lost(self, protocol: _NodeProtocol | None, reason: str, unsent: Collection[int] = ()) -> None:
        """Handle the loss of the connection `protocol`: forget the node's state, and fail everything that waits.

        A write that was sent fails with OutcomeUnknown, and all else with Unavailable, which is safe to retry.
        `unsent` has the ids of requests that never reached the socket.
        """
        if protocol is not self._protocol:
            # That connection was never in use, or its loss has been handled already.
            return
        self._protocol = None
        self._disconnect_reason = reason
        self._forget_node_state()

        unsent_commands, self._unsent_commands = self._unsent_commands, []
        for *_command, future in unsent_commands:
            _fail(future, self.unavailable())

        sent_commands, self._sent_commands = self._sent_commands, {}
        for future in sent_commands.values():
            _fail(future, _outcome_unknown_error())

        requests, self._requests = self._requests, {}
        for request_id, (future, is_write) in requests.items():
            may_be_applied = is_write and request_id not in unsent
            _fail(future, _outcome_unknown_error() if may_be_applied else self.unavailable())

        streams, self._streams = self._streams, {}
        for stream in streams.values():
            stream.put(self.unavailable())
        self._fail_waiters()

    def _forget_node_state(self) -> None:
        """Reset what this client has learned from the node, after the connection was lost."""
        self._is_node_stuck = False
        # After a repair, another store may have the same generation number.
        self._store_generation = 0
        self.index_reader.end()
        # Requests must now fail because the node is unreachable, not because it had no leader.
        self.leader_monitor.update(LeaderState.PRESENT)

    # ---------------------------------------------------------------- sending

    def send(self, message: WorkerMessage) -> None:
        """Send a message. Without a connection it is dropped."""
        if self._protocol is not None:
            self._protocol.send(message)

    async def propose(self, command: bytes, *, timeout_s: float | None = None) -> Outcome:
        """Send an encoded command to the node, to be proposed and applied. Implements `Store.propose`.

        Commands of the same event loop iteration are sent together.
        """
        if self._protocol is None or self._is_node_silent:
            raise self.unavailable()
        if len(self._sent_commands) + len(self._unsent_commands) >= self._pending_max:
            raise Overloaded(f"this worker already has {self._pending_max} commands waiting; retry later")
        if timeout_s is None:
            timeout_s = self._timeout_s

        future: asyncio.Future[Outcome] = self._loop.create_future()
        if not self._unsent_commands:
            # The first command of a batch schedules its sending.
            self._loop.call_soon(self.flush)

        queued_at = self._loop.time()
        self._unsent_commands.append((command, max(1, int(timeout_s * 1_000)), queued_at, future))
        # The node enforces the timeout itself. This later deadline only catches a node that does not respond.
        self._deadlines.watch((queued_at + timeout_s + GRACE_S, future, self._command_timeout_error))
        if len(self._unsent_commands) >= BATCH_COMMANDS_MAX:
            # A full batch goes out at once, so that the node works on it while this process reads more requests.
            self.flush()
        return await future

    def barrier(self, level: Level, timeout_s: float, places: Sequence[Place] = ()) -> asyncio.Future[Any]:
        """Request the log index that a read at `level` must see (ReadIndex).

        With `places`, the keys or ranges to read, the result may instead be an `Overlay` of their uncommitted rows.
        """
        request_id, future = self._request(timeout_s, changes=False)
        if self._protocol is not None:
            # Sent at once: the readers are already batched, and each further loop iteration would delay them.
            self._protocol.flush(
                BarrierRequest(request_id, max(1, int(timeout_s * 1_000)), level == "lease", places, level == "stale")
            )
        return future

    async def call(self, call: MethodCall[ResultT], timeout_s: float) -> ResultT:
        """Call a method of the node.

        If the caller is cancelled, the node stops the work too, unless the call modifies state.
        """
        future: asyncio.Future[msgspec.Raw]
        request_id, future = self._request(timeout_s, changes=call.is_change)
        self.send(Call(request_id, max(1, int(timeout_s * 1_000)), call.method, pack(call)))
        try:
            return call.decode_result(await future)
        except asyncio.CancelledError:
            if not call.is_change and self._requests.pop(request_id, None) is not None:
                self.send(Cancel(request_id))
            raise

    async def backup(self, timeout_s: float = 30.0) -> IncomingSnapshot:
        """Begin a snapshot of the node's data. Its log position and length are known when this returns."""
        future: asyncio.Future[msgspec.Raw]
        request_id, future = self._request(timeout_s, changes=False)
        stream = self._streams[request_id] = IncomingSnapshot(request_id, self.send, self._forget_stream)
        self.send(Call(request_id, max(1, int(timeout_s * 1_000)), "backup", pack(())))
        try:
            index, term, stream.length_bytes = _BACKUP_HEADER.decode(await future)
        except BaseException:
            await stream.close()
            raise

        stream.label = Position(index, term)
        return stream

    def _forget_stream(self, stream_id: int) -> None:
        self._streams.pop(stream_id, None)

    def flush(self) -> None:
        """Send the queued commands to the node, in batches of consecutive commands that have the same timeout.

        If the socket is full, this is called again once it is writable. Only a limited amount of large commands is
        sent per call, so that they do not delay small ones; the rest waits for the next event loop iteration.
        """
        protocol = self._protocol
        if protocol is None or not self._unsent_commands or not protocol.writable:
            return
        if protocol.has_ended():
            # Unsent commands will fail as safe to retry, whereas the outcome of sent ones would be unknown.
            return

        unsent_commands = self._unsent_commands
        self._unsent_commands = []
        now = self._pause_detector.check()
        if now < self._pause_detector.distrusted_until:
            # This process was suspended, so the clients may have given up and written newer values elsewhere.
            for *_request, future in unsent_commands:
                _fail(future, self._pause_detector.refusal())
            return

        messages: list[WorkerMessage] = []
        batch: list[bytes] = []
        batch_bytes = large_bytes = 0
        batch_timeout_ms = 0
        first_id = self._next_id
        for command, allowed_ms, queued_at, future in unsent_commands:
            if future.done():
                # The command has timed out or was cancelled before it was sent.
                continue
            command_timeout_ms = allowed_ms
            if len(command) > LARGE_COMMAND_BYTES:
                if large_bytes >= LARGE_BYTES_PER_FLUSH:
                    self._unsent_commands.append((command, allowed_ms, queued_at, future))
                    continue
                large_bytes += len(command)
                # A large command may have been postponed, so deduct the time that it has waited.
                command_timeout_ms = max(1, allowed_ms - int((self._loop.time() - queued_at) * 1_000))

            if batch and (command_timeout_ms != batch_timeout_ms or batch_bytes + len(command) > FRAME_BYTES_TARGET):
                messages.append(Propose(first_id, batch_timeout_ms, batch, now))
                batch = []
                batch_bytes = 0
                first_id = self._next_id

            batch_timeout_ms = command_timeout_ms
            batch.append(command)
            batch_bytes += len(command)
            self._sent_commands[self._next_id] = future
            self._next_id += 1

        if batch:
            messages.append(Propose(first_id, batch_timeout_ms, batch, now))
        protocol.flush(*messages)
        if self._unsent_commands:
            self._loop.call_soon(self.flush)

    def _request(self, timeout_s: float, *, changes: bool) -> tuple[int, asyncio.Future[Any]]:
        """Register a new request, and return its id and future. `changes` says whether it may modify state."""
        if self._protocol is None or self._is_node_silent:
            raise self.unavailable()
        if len(self._requests) >= self._pending_max:
            raise Overloaded(f"this worker already has {self._pending_max} requests waiting; retry later")

        future: asyncio.Future[Any] = self._loop.create_future()
        request_id = self._next_id
        self._next_id += 1
        self._requests[request_id] = future, changes
        deadline = self._loop.time() + timeout_s + GRACE_S
        self._deadlines.watch((deadline, future, _write_timeout_error if changes else _read_timeout_error))
        return request_id, future

    def _command_timeout_error(self, future: asyncio.Future[Outcome]) -> RequestError:
        if any(waiting is future for *_request, waiting in self._unsent_commands):
            return Unavailable("the node was too busy to take the command in time; retry")
        return _write_timeout_error(future)

    def _watched(self, watched: bool) -> None:
        self.send(Subscribe(watched))

    def _awaited(self, revision: int) -> None:
        self.send(Awaited(revision))

    def _watch(self, begin: Sequence[KeyRange], end: Sequence[KeyRange], wants_progress: bool) -> None:
        self.send(Watch([*begin], [*end], wants_progress))

    # ---------------------------------------------------------------- receiving

    def received(self, frame: NodeFrame) -> None:
        """Process a frame from the node: copy the node's state from its header, and deliver each of its messages.

        A response whose future is missing or done is dropped, because its caller has timed out or was cancelled.
        """
        self._is_node_silent = False
        # The standing (Raft term, log id and compacted revision) is sent only when it has changed.
        self.standing = frame.standing or self.standing
        self.user_changes = frame.user_changes
        self.leader_monitor.impairment = frame.impairment
        if frame.leader_state is not self.leader_monitor.state:
            self.leader_monitor.update(frame.leader_state)

        if frame.generation != self._store_generation:
            # The node has replaced its store, for example with a snapshot.
            self._store_generation = frame.generation
            self.on_store_replaced()

        for message in frame.messages:
            if isinstance(message, Outcomes):
                # These are the results of commands with consecutive ids.
                for request_id, outcome in enumerate(message.outcomes, message.first_id):
                    future = self._sent_commands.pop(request_id, None)
                    if future is not None and not future.done():
                        future.set_result(outcome)
            elif isinstance(message, (Reached, Result)):
                # `Reached` answers a read barrier with a log index, and `Result` a method call with its value.
                request = self._requests.pop(message.id, None)
                if request is not None and not request[_FUTURE].done():
                    request[_FUTURE].set_result(message.index if isinstance(message, Reached) else message.value)
            else:
                self._handle_other_message(message)

    def _handle_other_message(self, message: NodeMessage) -> None:
        """Dispatch a message from the node that is not the successful response to a request.

        The feed serves this worker's watches: it gets changes before they are stored (`Applied`), notices of stored
        ones (`Changed`), and confirmations (`Watching`). `News` announces a revision. `Chunk` is part of a snapshot.
        """
        if isinstance(message, Applied):
            self.feed.applied(message.wanted, message.after, message.page)
        elif isinstance(message, Changed):
            self.feed.changed(message.revision, message.stretches)
        elif isinstance(message, Failed):
            self._fail_rejected(message)
        elif isinstance(message, News):
            self.notifier.announce(message.revision)
        elif isinstance(message, Watching):
            if not self.feed.awaits_confirmation:
                raise FrameError("IPC error: the node confirmed a watch that was never requested")
            self.feed.watching(message.revision, message.applied)
        elif isinstance(message, Chunk) and message.id in self._streams:
            self._streams[message.id].put(message)

    def _fail_rejected(self, message: Failed) -> None:
        """Fail the commands, requests or snapshot transfers that the node has rejected, given as a range of ids.

        All three kinds share one sequence of ids. An id that is no longer pending is ignored.
        """
        if message.count > self._pending_max:
            raise FrameError(f"IPC error: the node rejected {message.count} requests, more than can be pending")
        for request_id in range(message.first_id, message.first_id + message.count):
            command = self._sent_commands.pop(request_id, None)
            request = self._requests.pop(request_id, None)
            if command is not None:
                _fail(command, to_error(message))
            elif request is not None:
                _fail(request[_FUTURE], to_error(message))
            elif request_id in self._streams:
                self._streams[request_id].put(to_error(message))


class _NodeProtocol(FrameProtocol[NodeFrame, WorkerMessage]):
    """One connection to the node process. `NodeClient` creates a new one on each reconnect."""

    def __init__(self, client: NodeClient) -> None:
        super().__init__(_decoder)
        self._client = client
        self._welcome: asyncio.Future[None] = self._loop.create_future()
        self.ended: asyncio.Future[None] = self._loop.create_future()

    async def handshake(self, hello: Hello) -> None:
        """Perform the `Hello`/`Welcome` handshake. Raises Unavailable if the node rejects it."""
        self.send(hello)
        try:
            await self._welcome
        except BaseException:
            self.abort()
            raise

    def frame_received(self, frame: NodeFrame) -> None:
        """Pass a frame on to the client. The first frame must begin with the node's `Welcome` to the handshake."""
        is_handshake_pending = not self._welcome.done()
        if is_handshake_pending:
            reply = frame.messages[0] if frame.messages else None
            if not isinstance(reply, Welcome):
                reason = reply.reason if isinstance(reply, Refusal) else "the node did not respond to the handshake"
                self._welcome.set_exception(Unavailable(reason))
                return
            self._client.on_welcome(self, reply)
            self._welcome.set_result(None)
            # Later frames bypass this method, which saves a call for each of them.
            self.frame_received = self._client.received  # type: ignore[method-assign]

        self._client.received(frame)

    def disconnected(self, reason: str) -> None:
        if not self._welcome.done():
            self._welcome.set_exception(Unavailable(f"the node closed the connection: {reason}"))
        if not self.ended.done():
            self.ended.set_result(None)
        self._client.lost(self, reason, {message.id for message in self._outbox if isinstance(message, Call)})

    def writable_changed(self) -> None:
        if self.writable:
            self._client.flush()


_decoder: Final[msgspec.msgpack.Decoder[NodeFrame]] = msgspec.msgpack.Decoder(NodeFrame)
_BACKUP_HEADER: Final[msgspec.msgpack.Decoder[tuple[int, int, int]]] = msgspec.msgpack.Decoder(tuple[int, int, int])


def _fail(future: asyncio.Future[Any], error: RequestError) -> None:
    if not future.done():
        future.set_exception(error)
        # Retrieving the exception keeps asyncio from logging it if the waiter is gone.
        future.exception()


def _outcome_unknown_error() -> OutcomeUnknown:
    return OutcomeUnknown(f"the connection to the node was lost after the command was sent; {UNKNOWN_REMEDY}")


def _write_timeout_error(_future: asyncio.Future[Any]) -> OutcomeUnknown:
    return OutcomeUnknown(f"the node did not answer in time; {UNKNOWN_REMEDY}")


def _read_timeout_error(_future: asyncio.Future[Any]) -> Unavailable:
    return Unavailable("the node did not answer in time; retry")
