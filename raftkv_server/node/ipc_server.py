"""The node socket, through which workers and the command line reach the node.

It is a UNIX socket that only its owner may open, with one connection per worker. Commands go to admission in the
batches they arrive in, and outcomes return in groups as entries are applied, so no work is done per command. While a
worker does not read its responses, the node does not read its requests.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from raftkv_core import __version__
from raftkv_core.commands import Outcome
from raftkv_core.errors import (
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    RaftkvError,
    RequestError,
    StorageDamaged,
    Unavailable,
    damaged_store,
    node_stopping,
)
from raftkv_core.interfaces.consensus import Level, Snapshot
from raftkv_core.values import ChangesPage, LeaderState, Standing
from raftkv_server._util.pause_detector import boottime
from raftkv_server.ipc.acknowledged_index import IndexPublisher
from raftkv_server.ipc.calls import CHANGES, Calls
from raftkv_server.ipc.frames import FrameError, FrameProtocol
from raftkv_server.ipc.messages import (
    CALLS_PROTOCOL,
    FRAME_BYTES_MAX,
    PROTOCOL,
    Applied,
    Awaited,
    BarrierRequest,
    Call,
    Cancel,
    Changed,
    Chunk,
    Credit,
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
    from_error,
    pack,
)
from raftkv_server.node.reads.barrier import ReadBarrier
from raftkv_server.node.reads.buffered_reads import Answer, BufferedReads
from raftkv_server.node.reads.watch_registry import WatchRegistry
from raftkv_server.node.writes.admission import Admission
from raftkv_server.node.writes.batches import Batch
from raftkv_server.node.writes.proposer import Proposer
from raftkv_server.reads.changed_revisions import RevisionSpan, RevisionSpans
from raftkv_server.reads.revision_notifier import RevisionNotifier
from raftkv_server.reads.watch_range_index import KeyRange

__all__ = ["NodeServer", "Services"]

HELLO_S: Final = 5.0
"""A connection must send its hello within this time."""

POLL_INTERVAL_S: Final = 1.0
"""Interval at which the node checks that the socket file still exists."""

CLOSE_S: Final = 1.0
"""How long a worker has to read its last responses when the node stops."""

CALLS_MAX: Final = 1_024
"""Limit on calls and barriers in flight per worker."""

OUTCOMES_AT_ONCE: Final = 4
"""From this many outcomes on, they are sent at once, so that the worker can process them while the node applies
further entries. Fewer share a write with other messages of the same loop iteration, unless nothing else is
waiting."""

SPANS_PER_MESSAGE: Final = 1_000

FRAME_OVERHEAD_BYTES: Final = 1_024
"""The space that a frame needs besides the result of a call."""

SNAPSHOT_WINDOW_BYTES: Final = 4 << 20
"""How many bytes a snapshot may initially be ahead of its receiver."""


@dataclass(frozen=True)
class Services:
    """The node's components that the IPC server needs to handle workers' requests."""

    node_id: str
    admission: Admission
    proposer: Proposer
    barrier: ReadBarrier
    notifier: RevisionNotifier
    watched: WatchRegistry
    calls: Calls
    begin_snapshot: Callable[[], Awaitable[Snapshot]]
    worker_gone: Callable[[], None]
    user_changes: Callable[[], int]
    logger: Any
    buffered: BufferedReads | None = None
    """Serves reads from the write buffer. If it is None, every read barrier waits for a storage commit."""


class NodeServer:
    """The IPC server on the node's Unix socket, to which workers and the CLI connect."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._server: asyncio.AbstractServer | None = None
        self._socket_check_task: asyncio.Task[None] | None = None
        self._shared_index: IndexPublisher | None = None
        self.connections: set[_Connection] = set()
        self.standing = Standing()
        self.leader_state = LeaderState.PRESENT
        self.impairment = ""
        self.visible = (0, 0, 0)
        """Index and term visible in storage, and its generation. Every frame carries them."""

    async def start(self, path: Path, prepare: Callable[[], Path] | None = None) -> None:
        """Start listening on the node's UNIX socket, in a directory that only its owner can access.

        `prepare` returns a free path when the socket file has been removed, as happens when temporary folders are
        cleaned. Without it, a removed socket is not replaced.
        """
        self._shared_index = IndexPublisher()
        self._publish_floor(self._services.watched.floor)
        self._services.watched.on_floor = self._publish_floor
        self._services.watched.on_changes = self._publish_changed_keys
        await self._listen(path)
        if prepare is not None:
            self._socket_check_task = asyncio.get_running_loop().create_task(self._keep_reachable(path, prepare))

    async def _listen(self, path: Path) -> None:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_unix_server(self._accept, str(path))
        path.chmod(0o600)  # noqa: ASYNC240 - one system call

    async def _keep_reachable(self, path: Path, prepare: Callable[[], Path]) -> None:
        """Recreate the node's UNIX socket whenever its file disappears, as when temporary directories are cleaned.

        `prepare` returns a free path for the new socket. Existing connections are not affected.
        """
        logger = self._services.logger
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            try:
                if path.is_socket():  # noqa: ASYNC240 - one system call
                    continue
                if self._server is not None:
                    self._server.close()
                path = prepare()
                await self._listen(path)
            except (OSError, RaftkvError) as error:
                logger.warning(
                    "the node socket is gone and cannot be recreated", error=str(error), check="node_socket"
                )
            else:
                logger.warning("the node socket was removed, and has been recreated", path=str(path))

    async def stop_accepting(self) -> None:
        """Accept no more connections; existing ones continue."""
        if self._socket_check_task is not None:
            self._socket_check_task.cancel()
            await asyncio.wait([self._socket_check_task])
            self._socket_check_task = None
        if self._server is not None:
            self._server.close()
            self._server = None

    async def close(self) -> None:
        """Shut down the IPC server: flush and close every connection, and release the shared-memory log index."""
        await self.stop_accepting()
        connections = list(self.connections)
        for connection in connections:
            connection.close()

        if connections:
            # Without the timeout, a worker that has stopped reading would keep the node from stopping.
            await asyncio.wait([connection.gone for connection in connections], timeout=CLOSE_S)
        for connection in connections:
            connection.abort()
            await connection.ended()

        if self._shared_index is not None:
            self._shared_index.close()
            self._shared_index = None

    def acknowledged(self, index: int) -> None:
        """Publish the index at which workers may serve linearizable reads without a barrier; 0 requires a barrier."""
        if self._shared_index is not None:
            self._shared_index.publish(index)

    def _publish_floor(self, revision: int) -> None:
        if self._shared_index is not None:
            self._shared_index.publish_floor(revision)

    def _publish_changed_keys(self, after: int, changes: Sequence[tuple[int, bytes]]) -> None:
        if self._shared_index is not None:
            self._shared_index.mark(after, changes)

    def publish_visible(self, index: int, term: int, generation: int) -> bool:
        """Publish the log position visible in storage, and return whether the store was replaced.

        If the store was replaced (`generation` has changed), all workers are notified at once, because they must
        reopen the store.
        """
        before = self.visible
        self.visible = (index, term, generation)
        if generation == before[2]:
            return False
        for connection in self.connections:
            connection.push_revision()
        return True

    def publish_standing(self, standing: Standing) -> None:
        """Publish the term, the Raft log's id (epoch) and the compacted revision to workers.

        A new term or epoch is sent at once, other changes with the next frame.
        """
        before = self.standing
        if standing != before:
            self.standing = standing
            has_new_term_or_epoch = standing[:2] != before[:2]
            if has_new_term_or_epoch:
                for connection in self.connections:
                    connection.push_revision()

    def publish_leader_state(self, state: LeaderState) -> None:
        """Notify all workers at once if the leader state has changed."""
        if state is not self.leader_state:
            self.leader_state = state
            for connection in self.connections:
                connection.push_revision()

    def publish_impairment(self, reason: str) -> None:
        self.impairment = reason
        for connection in self.connections:
            connection.push_revision()

    def _accept(self) -> _Connection:
        assert self._shared_index is not None
        return _Connection(self, self._services, self._shared_index)


class _Connection(FrameProtocol[list[WorkerMessage], NodeMessage]):
    """One worker's IPC connection. It also receives the results of that worker's commands."""

    def __init__(self, server: NodeServer, services: Services, acknowledged: IndexPublisher) -> None:
        super().__init__(_decoder)
        self._server = server
        self._services = services
        self._shared_index = acknowledged
        self._handlers: Final[dict[type[Any], Callable[[Any], None]]] = {
            Propose: self._propose,
            BarrierRequest: self._handle_barrier,
            Subscribe: self._subscribe,
            Watch: self._watch,
            Awaited: self._awaited,
            Call: self._call,
            Credit: self._credit,
            Cancel: self._cancel,
            Hello: self._handle_hello,
        }

        self.gone: asyncio.Future[None] = self._loop.create_future()
        self.is_handshake_done = False
        self._handshake_timer: asyncio.TimerHandle | None = None
        self._unsubscribe: Callable[[], None] | None = None
        self._stop_announcing = services.notifier.subscribe(self._announce_awaited, eager=False)
        self._awaited_revision = 0
        """The highest revision that the worker's reads have waited for; 0 once it is announced."""
        self._standing: Standing | None = None
        """The term, epoch and compacted revision last sent to the worker."""
        self._news_due = False
        self._reported = 0
        """The worker was sent all watched changes up to this revision."""
        self._held_revision: int | None = None
        """The revision of the newest report of changes that waits until the worker reads again."""
        self._held_spans = RevisionSpans()
        self._dropped_revision = 0
        """The revision of the newest early page that was not sent because of backpressure."""
        self._requests_in_flight = 0
        self._call_tasks: dict[int, asyncio.Task[None]] = {}
        self._streams: dict[int, _FlowControlWindow] = {}

    # ---------------------------------------------------------------- frames

    def frame_of(self, messages: list[NodeMessage]) -> NodeFrame:
        """Wrap outgoing messages in a frame with the node's state. The standing is included only if it changed."""
        server = self._server
        new_standing = None if server.standing is self._standing else server.standing
        self._standing = server.standing
        return NodeFrame(
            *server.visible,
            messages,
            new_standing,
            server.leader_state,
            self._services.user_changes(),
            server.impairment,
        )

    def frame_dropped(self) -> None:
        self._standing = None

    def frame_received(self, frame: list[WorkerMessage]) -> None:
        """Pass each message of a frame to its handler. The connection's first message must be `Hello`."""
        handlers = self._handlers
        transport = self._transport
        for message in frame:
            if transport is None or transport.is_closing():
                return
            if not self.is_handshake_done and type(message) is not Hello:
                raise FrameError("the first IPC message must be a handshake")
            handlers[type(message)](message)

    def connected(self) -> None:
        self._server.connections.add(self)
        self._handshake_timer = self._loop.call_later(HELLO_S, self.abort)

    def disconnected(self, reason: str) -> None:
        """Clean up after a worker's connection has closed: its timer, its subscriptions and its open-ended calls."""
        self._server.connections.discard(self)
        if not self.gone.done():
            self.gone.set_result(None)
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        if self._unsubscribe is not None:
            self._unsubscribe()

        self._stop_announcing()
        self._services.watched.leave(self)
        self._cancel_open_ended_calls()
        if self.is_handshake_done:
            self._services.logger.debug("a worker disconnected", reason=reason)
            self._services.worker_gone()

    def _cancel_open_ended_calls(self) -> None:
        """Cancel the worker's backups and its wait for changes of users ("names"). Other calls may finish."""
        for task in self._call_tasks.values():
            if task.get_name() in ("backup", "names"):
                task.cancel()

    async def ended(self) -> None:
        """Cancel the worker's RPCs that are still running, and wait until they have finished."""
        for task in self._call_tasks.values():
            task.cancel()
        await asyncio.gather(*self._call_tasks.values(), return_exceptions=True)

    def writable_changed(self) -> None:
        self.pause_reading(not self.writable)
        if self.writable and self._news_due:
            self.push_revision()
        if self.writable:
            self._send_held_changes()
            # The worker's watches can read the dropped events only once storage has committed them.
            self._services.notifier.on_awaited(self._dropped_revision)

    def refuse(self, reason: str) -> None:
        self._services.logger.warning("closed a connection to the node socket", reason=reason)
        self.abort()

    # ---------------------------------------------------------------- requests

    def _handle_hello(self, hello: Hello) -> None:
        """Complete a worker's handshake, or refuse the worker and close the connection."""
        refusal = self._explain_mismatch(hello)
        if refusal:
            self.send(Refusal(refusal))
            self.close()
            return

        self.is_handshake_done = True
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
        shared_index = self._shared_index
        self.send(Welcome(self._services.node_id, os.getpid(), __version__, shared_index.place, shared_index.token))

    def _explain_mismatch(self, hello: Hello) -> str:
        """Say whether a worker speaks another protocol, or expects another node; "" if it does neither."""
        if hello.protocol not in (CALLS_PROTOCOL, PROTOCOL):
            return (
                f"the node speaks protocol {PROTOCOL} (raftkv {__version__}), the client {hello.protocol} "
                f"(raftkv {hello.version}): restart both with the same release"
            )
        if hello.node_id != self._services.node_id:
            return f"this is node {self._services.node_id}, not {hello.node_id}: correct node.id"
        return ""

    def _propose(self, message: Propose) -> None:
        if message.commands:
            deadline = (message.sent_s or boottime()) + message.timeout_ms / 1_000
            self._services.admission.propose(self, message.first_id, message.commands, deadline)

    def resolved(self, batch: Batch, outcomes: list[Outcome]) -> None:
        message = Outcomes(batch.token, outcomes)
        if len(outcomes) >= OUTCOMES_AT_ONCE or not self._services.proposer.waiting_commands:
            self.flush(message)
        else:
            self.send(message)

    def failed(self, batch: Batch, error: RequestError) -> None:
        self.send(from_error(batch.token, len(batch.commands), error))

    def _handle_barrier(self, message: BarrierRequest) -> None:
        """Run a read barrier for a worker, and reply once its reads will have the requested consistency.

        The reply is the log index to read from storage. If the worker names the keys and ranges it will read
        (`places`), the reply may instead carry their changes from the write buffer, which saves a storage commit.
        """
        if not self._admit(message.id):
            # The worker has too many requests in flight, and was sent an error.
            return
        level: Level = "lease" if message.lease else "linearizable"
        timeout_s = message.timeout_ms / 1_000

        def reply(answer: Answer) -> None:
            self._requests_in_flight -= 1
            if isinstance(answer, RequestError):
                self.send(from_error(message.id, 1, answer))
            else:
                # Readers are waiting, so the reply is not batched with other messages.
                self.flush(Reached(message.id, answer))

        def on_barrier_done(future: asyncio.Future[int]) -> None:
            error = node_stopping() if future.cancelled() else future.exception()
            assert error is None or isinstance(error, RequestError)
            reply(error or future.result())

        if message.places and self._services.buffered is not None:
            self._services.buffered.ask("stale" if message.stale else level, timeout_s, message.places, reply)
        else:
            self._services.barrier.join(level, timeout_s).add_done_callback(on_barrier_done)

    def _subscribe(self, message: Subscribe) -> None:
        if self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None
        if message.on:
            self._unsubscribe = self._services.notifier.subscribe(lambda _revision: self.push_revision())
            self.push_revision()

    def _awaited(self, message: Awaited) -> None:
        """Arrange to notify the worker when storage shows the revision that its reads wait for."""
        notifier = self._services.notifier
        if message.revision <= notifier.revision:
            self.push_revision()
        else:
            self._awaited_revision = max(self._awaited_revision, message.revision)
            notifier.on_awaited(message.revision)

    def _announce_awaited(self, revision: int) -> None:
        """Report a commit to a worker whose reads wait, unless its subscription does that."""
        if self._awaited_revision and self._unsubscribe is None:
            self.push_revision()
        if revision >= self._awaited_revision:
            self._awaited_revision = 0

    def push_revision(self) -> None:
        """Notify the worker of the newest revision committed to storage.

        If the socket is full, the worker later gets a single notification of the newest revision.
        """
        self._news_due = self.is_handshake_done and not self.writable
        if self.is_handshake_done and self.writable:
            self.send(News(self._services.notifier.revision))

    def _watch(self, message: Watch) -> None:
        self._services.watched.subscribe(self, message.begin, message.end, message.wants_progress)

    def watching(self, revision: int, applied: int) -> None:
        """Confirm a subscription.

        Buffered changes are sent first, as the worker assumes that it has all changes up to `revision`.
        """
        self._send_held_changes()
        self._reported = revision
        self.send(Watching(revision, applied))

    def _send_held_changes(self) -> None:
        revision = self._held_revision
        self._held_revision = None
        if revision is not None:
            self._send_changes(revision, self._held_spans.take(revision))

    def _send_changes(self, revision: int, spans: list[RevisionSpan]) -> None:
        """Send a change notification, split to fit into frames. Only the last message carries the new revision."""
        for first in range(0, len(spans) or 1, SPANS_PER_MESSAGE):
            if first + SPANS_PER_MESSAGE >= len(spans):
                self._reported = revision
            self.send(Changed(self._reported, spans[first : first + SPANS_PER_MESSAGE]))

    def changed(self, revision: int, spans: Sequence[RevisionSpan]) -> None:
        """Notify the worker of watched changes. Under backpressure, they are merged into one later notification."""
        if self.writable:
            self._send_changes(revision, [*spans])
            return
        self._held_revision = revision
        for span in spans:
            self._held_spans.add(span)

    def applied(self, wanted: KeyRange, after: int, page: ChangesPage) -> None:
        """Send the worker the watch events of the range `wanted` after revision `after`, ahead of the storage commit.

        Under backpressure the events are dropped, and a commit is requested as soon as the worker reads again.
        """
        if self.writable:
            self.send(Applied(wanted, after, page))
        else:
            self._dropped_revision = page.revision

    def _call(self, message: Call) -> None:
        if self._admit(message.id):
            task = self._call_tasks[message.id] = self._loop.create_task(self._run_call(message), name=message.method)
            task.add_done_callback(partial(self._call_ended, message.id))

    def _admit(self, request_id: int) -> bool:
        """Count a request as in flight and return True; if there are too many, send an error and return False."""
        if self._requests_in_flight >= CALLS_MAX:
            error = Overloaded(f"this worker already has {CALLS_MAX} requests in flight; retry later")
            self.send(from_error(request_id, 1, error))
            return False
        self._requests_in_flight += 1
        return True

    def _call_ended(self, request_id: int, _task: asyncio.Task[None]) -> None:
        self._requests_in_flight -= 1
        self._call_tasks.pop(request_id, None)
        self._streams.pop(request_id, None)

    async def _run_call(self, call: Call) -> None:
        """Run a worker's RPC, and send its result or its error."""
        try:
            if call.method == "backup":
                await self._stream_backup(call.id)
            else:
                self.send(Result(call.id, await self._encoded_result(call)))
        except Exception as error:  # noqa: BLE001 - the worker gets every error
            self.send(from_error(call.id, 1, self._as_request_error(call, error)))

    async def _encoded_result(self, call: Call) -> msgspec.Raw:
        """Run an RPC and encode its result. Raises InvalidRequest if that does not fit into a frame."""
        result = pack(await self._services.calls.run(call.method, call.arguments, call.timeout_ms / 1_000))
        if len(bytes(result)) > FRAME_BYTES_MAX - FRAME_OVERHEAD_BYTES:
            raise InvalidRequest("the result page is too large: request fewer rows at once", code="page_too_large")
        return result

    def _as_request_error(self, call: Call, error: Exception) -> RequestError:
        """Convert the exception of a failed RPC into an error for the worker, and log it if it is unexpected."""
        if isinstance(error, RequestError):
            return error
        if isinstance(error, StorageDamaged):
            # Storage has already reported the damage to the scrubber.
            return damaged_store()

        may_have_changed_state = call.method in CHANGES
        error_type = OutcomeUnknown if may_have_changed_state else Unavailable
        if isinstance(error, RaftkvError):
            return error_type(str(error))
        self._services.logger.exception("a call on the node socket failed", method=call.method)
        return error_type(f"{call.method} failed: {error!r}", retryable=False)

    # ---------------------------------------------------------------- snapshots

    def _credit(self, message: Credit) -> None:
        if message.id in self._streams:
            self._streams[message.id].allow(message.bytes)

    def _cancel(self, message: Cancel) -> None:
        if message.id in self._call_tasks:
            self._call_tasks[message.id].cancel()

    async def _stream_backup(self, stream_id: int) -> None:
        """Send a snapshot: its position and length, its chunks as credit allows, and an empty chunk as the end."""
        window = self._streams[stream_id] = _FlowControlWindow()
        snapshot = await self._services.begin_snapshot()
        try:
            self.send(Result(stream_id, pack((*snapshot.label, snapshot.length_bytes))))
            async for chunk in snapshot.chunks():
                await window.take(len(chunk))
                self.flush(Chunk(stream_id, chunk, True))
            self.send(Chunk(stream_id, b"", False))
        finally:
            await snapshot.close()


class _FlowControlWindow:
    """Flow control for a snapshot: the bytes it may send before its receiver grants more."""

    def __init__(self) -> None:
        self._bytes = SNAPSHOT_WINDOW_BYTES
        self._more = asyncio.Event()

    def allow(self, size: int) -> None:
        self._bytes += size
        self._more.set()

    async def take(self, size: int) -> None:
        """Wait for flow-control credit, then consume `size` bytes of it. A chunk may exceed the remaining credit."""
        while self._bytes <= 0:
            self._more.clear()
            await self._more.wait()
        self._bytes -= size


_decoder: Final[msgspec.msgpack.Decoder[list[WorkerMessage]]] = msgspec.msgpack.Decoder(list[WorkerMessage])
