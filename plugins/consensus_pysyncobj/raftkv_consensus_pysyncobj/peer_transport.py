"""Connections between members: they reconnect when they break, and their queues are bounded.

Each member connects to every other one, and messages flow only from the side that connected. See handshake.py for the
handshake and messages.py for the messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

import msgspec

from raftkv_consensus_pysyncobj.handshake import (
    Handshaker,
    Hello,
    Kind,
    OtherDirectory,
    OtherSecret,
    lost_disk_message,
)
from raftkv_consensus_pysyncobj.messages import DECODER, Message
from raftkv_consensus_pysyncobj.peer_connection import (
    CLEAR_TEXT_HINT,
    CONNECTION_ERRORS,
    FRAME_BYTES_MAX,
    LENGTH_BYTES,
    PeerConnection,
    PeerError,
    Traffic,
    UnexpectedTls,
)
from raftkv_consensus_pysyncobj.tls import TlsError
from raftkv_core.addresses import Address
from raftkv_core.errors import ConfigError
from raftkv_core.interfaces.consensus import ConsensusContext
from raftkv_server.ipc.frames import UNDECODABLE, FrameProtocol
from raftkv_server.tls import MemberTlsSettings, Reloading

__all__ = ["Link", "PeerTransport"]

HANDSHAKE_TIMEOUT_S: Final = 2.0
CONNECT_TIMEOUT_S: Final = 1.0
DIAL_BACK_TIMEOUT_S: Final = 5.0
BACKOFF_S: Final = (0.02, 0.5)
"""Shortest and longest delay between attempts to connect."""
LOG_INTERVAL_S: Final = 10.0
"""How long to suppress a repeated log line about a refusal: a refused node keeps trying."""
ACCEPTED_MAX: Final = 256
PARTIAL_CONTACT_MAX_S: Final = 5.0
"""How long the parts of one message count as contact. Without a limit, a leader whose link trickles would stay."""

_encode: Final = msgspec.msgpack.Encoder().encode
_NO_TLS: Final = MemberTlsSettings()

T = TypeVar("T")


class Link:
    """This node's connection to one peer, which reconnects whenever it breaks. Messages that cannot be sent are
    dropped."""

    def __init__(self, peers: PeerTransport, node_id: str, addresses: Sequence[str]) -> None:
        self.node_id = node_id
        self.addresses = addresses
        """Addresses where the peer may be, the likeliest first."""
        self.address = addresses[0]
        """Address of the last connection; before the first one, the likeliest address."""
        self.refusal = ""
        """Why the peer is not connected, as text for users."""
        self.directory_id = ""
        """Data directory id of the peer, once it has connected."""
        self.process = b""
        """Random id of the peer's process (`Handshaker.process`), once it has connected."""
        self.lost_disk = False
        """Whether the node there has another data directory than the member."""
        self._peers = peers
        self.transport: Any = None
        """Set while the link is connected."""
        self.write: Callable[[bytes], None]
        """Sends bytes, while the link is connected."""
        self._closed = False
        self.task = peers.context.spawn(self._keep_connected(), f"link to {node_id}")

    @property
    def connected(self) -> bool:
        return self.transport is not None

    def close(self) -> None:
        self._closed = True
        self.task.cancel()
        self._on_disconnected()

    def reaches_other_process(self, hello: Hello) -> bool:
        """Return whether this link reaches the same member as the sender of `hello`, but in a different process."""
        is_same_member = (self.node_id, self.directory_id) == (hello.node_id, hello.directory_id)
        return self.connected and is_same_member and self.process != hello.process

    def reconnect(self) -> None:
        """End the connection, so that the addresses are tried again."""
        if self.transport is not None:
            self.transport.abort()
        self._on_disconnected()

    def _is_closed(self) -> bool:
        """Whether the link was closed. Checked in addition to cancelling: before Python 3.12, `asyncio.wait_for` can
        lose a cancellation."""
        return self._closed

    async def _keep_connected(self) -> None:
        """Connect to the peer, and reconnect with backoff until the link is closed or no longer wanted."""
        backoff_min_s, backoff_max_s = BACKOFF_S
        backoff_s = backoff_min_s
        while not self._is_closed():
            try:
                connection = await self._connect()
            except (*CONNECTION_ERRORS, PeerError) as error:
                self._record_failure(error)
                if self._is_closed():
                    # Another link may have replaced this one, and must not be removed below.
                    return
                if not self._peers.is_wanted(self.node_id):
                    self._peers.links.pop(self.node_id, None)
                    return
                await self._peers.context.clock.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, backoff_max_s)
                continue

            if self._is_closed():
                connection.close()
                return
            await self._use_until_disconnected(connection)
            backoff_s = backoff_min_s
            await self._peers.context.clock.sleep(backoff_s)

    async def _use_until_disconnected(self, connection: PeerConnection) -> None:
        """Make `connection` the one on which messages are sent, and wait until it closes."""
        self.refusal = ""
        self.lost_disk = False
        self.directory_id = connection.directory_id
        self.process = connection.process
        self.transport = connection.transport
        self.write = connection.write if connection.is_encrypted else self.transport.write
        self._peers.record_connected(self)
        with suppress(OSError):
            await connection.until_closed()
        self._on_disconnected()

    async def _connect(self) -> PeerConnection:
        """Try the peer's addresses in order.

        If all fail, raise the error that reports a lost disk, or else the first error.
        """
        errors: list[Exception] = []
        for address in self.addresses:
            try:
                connection = await self._peers.connect(self.node_id, address, "messages")
            except (*CONNECTION_ERRORS, PeerError) as error:
                errors.append(error)
            else:
                self.address = address
                return connection
        raise next((error for error in errors if isinstance(error, OtherDirectory)), errors[0])

    def _record_failure(self, error: Exception) -> None:
        self.lost_disk = isinstance(error, OtherDirectory)
        reason = str(error) or type(error).__name__
        if reason != self.refusal:
            self.refusal = reason
            self._peers.context.logger.info(
                "cannot connect to peer", peer=self.node_id, address=self.address, reason=reason
            )

    def _on_disconnected(self) -> None:
        transport = self.transport
        self.transport = None
        if transport is not None:
            transport.close()
            self._peers.on_connected(self.node_id, False)


class _Inbox(FrameProtocol[list[Message], Message]):
    """Dispatches a member's messages as soon as they arrive; a reading task would have to wait to be scheduled."""

    def __init__(self, peers: PeerTransport, hello: Hello) -> None:
        super().__init__(DECODER, frame_bytes_max=FRAME_BYTES_MAX)
        self.hello = hello
        self.ended: asyncio.Future[Exception] = self._loop.create_future()
        """Why the connection closed.

        It is a result and not an exception, because nobody awaits it if the connection breaks before its first
        message.
        """
        self._peers = peers
        self._frame_began_at = 0.0

    def data_received(self, data: bytes) -> None:
        self._peers.traffic.received_bytes += len(data)
        super().data_received(data)

    def frame_received(self, frame: list[Message]) -> None:
        if not self.ended.done():
            for message in frame:
                self._peers.on_message(self.hello.node_id, message)

    def frame_part_received(self, *, is_first: bool) -> None:
        now = self._peers.context.clock.monotonic()
        if is_first:
            self._frame_began_at = now
        if now < self._frame_began_at + PARTIAL_CONTACT_MAX_S and not self.ended.done():
            self._peers.on_message_part(self.hello.node_id)

    def refuse(self, reason: str) -> None:
        self.end(PeerError(reason))

    def eof_received(self) -> None:
        self.end(asyncio.IncompleteReadError(b"", None))

    def disconnected(self, _reason: str) -> None:
        self.end(asyncio.IncompleteReadError(b"", None))

    def end(self, error: Exception) -> None:
        if not self.ended.done():
            self.ended.set_result(error)


class PeerTransport:
    """All connections between this node and the other members."""

    def __init__(
        self,
        context: ConsensusContext,
        secret: bytes,
        *,
        silence_s: float,
        queue_bytes_max: int,
        tls: MemberTlsSettings = _NO_TLS,
    ) -> None:
        """Prepare the peer connections, which authenticate with the cluster `secret`.

        A connection is reopened when the peer's host has not responded for `silence_s`, or when more than
        `queue_bytes_max` bytes wait to be sent.
        """
        self.context = context
        self.queue_bytes_max = queue_bytes_max
        self._silence_s = silence_s
        self.on_connected: Callable[[str, bool], None] = lambda _node_id, _connected: None
        self.on_message: Callable[[str, Message], None] = lambda _node_id, _message: None
        self.on_message_part: Callable[[str], None] = lambda _node_id: None
        """Called when a part of a long message has arrived."""
        self.on_snapshot: Callable[[str, PeerConnection], Awaitable[None]]
        self.on_inbound: Callable[[str, str], None] = lambda _node_id, _address: None
        """Called when a node connects, with the address that it gives for itself."""
        self.bootstrap_status: Callable[[], bytes] = lambda: b""
        """Returns the response for a node that asks whether this one belongs to a cluster."""
        self.is_wanted: Callable[[str], bool] = lambda _node_id: True
        """Whether to keep trying to connect to a peer."""
        self.is_member: Callable[[str], bool] = lambda _node_id: False
        self.links: dict[str, Link] = {}
        self.traffic = Traffic()
        self._linked = asyncio.Event()
        self.handshaker = Handshaker(context, secret, previous_secret=context.previous_secret)
        self._tls = Reloading(tls.tls_files, tls.tls_contexts) if tls.tls_certificate_file else None
        self._requires_tls = tls.requires_tls
        self._server: Any = None
        self._accepted: dict[PeerConnection, asyncio.Task[Any] | None] = {}
        self._inboxes: list[_Inbox] = []
        self._logged_at: dict[str, float] = {}

    async def listen(self) -> None:
        """Start listening. Later calls do nothing."""
        if self._server is not None:
            return
        try:
            self._server = await self.context.network.listen(self.context.bind, self._accept)
        except OSError as error:
            raise ConfigError(
                f"cannot listen for members at {self.context.bind}: {error}; choose another node.raft_bind"
            ) from error

    def close(self) -> None:
        """Stop listening, close all outbound and inbound connections, and cancel the inbound ones' handlers."""
        if self._server is not None:
            self._server.close()
        for link in self.links.values():
            link.close()
        for connection, task in self._accepted.items():
            connection.close()
            if task is not None:
                task.cancel()

    def link(self, node_id: str, *addresses: str) -> Link:
        """Return the link to a peer.

        It is replaced if its address is not in `addresses`, or the preferred one changed.
        """
        link = self.links.get(node_id)
        if link is not None:
            if link.address in addresses and addresses[0] in (link.address, link.addresses[0]):
                link.addresses = addresses
                return link
            link.close()

        link = self.links[node_id] = Link(self, node_id, addresses)
        return link

    def drop(self, node_id: str) -> None:
        link = self.links.pop(node_id, None)
        if link is not None:
            link.close()

    def reconnect_peer(self, node_id: str) -> None:
        """Close the connections to a peer in both directions, and redial at once."""
        for inbox in self._inboxes:
            if inbox.hello.node_id == node_id:
                inbox.end(ConnectionResetError())
        link = self.links.get(node_id)
        if link is not None:
            self.drop(node_id)
            self.link(node_id, *link.addresses)

    def send(self, node_id: str, message: Message) -> bool:
        """Send a message; False if it certainly was not sent."""
        link = self.links.get(node_id)
        if link is None:
            return False
        transport = link.transport
        if transport is None or transport.is_closing():
            return False

        data = _encode([message])
        frame = len(data).to_bytes(LENGTH_BYTES, "big") + data
        link.write(frame)
        self.traffic.sent_bytes += len(frame)
        if transport.get_write_buffer_size() > self.queue_bytes_max:
            # The peer has stopped reading, or reads far too slowly.
            transport.abort()
        return True

    def queued_bytes(self, node_id: str) -> int:
        """Bytes given to `send` that have not left yet."""
        link = self.links.get(node_id)
        return 0 if link is None or link.transport is None else int(link.transport.get_write_buffer_size())

    def check_directories(self) -> None:
        """After a membership change, disconnect peers whose data directory id differs from the recorded id."""
        for inbox in self._inboxes:
            if self.handshaker.has_other_directory(inbox.hello.node_id, inbox.hello.directory_id):
                inbox.end(PeerError(lost_disk_message(inbox.hello.node_id)))

    def record_connected(self, link: Link) -> None:
        self._drop_other_processes(link)
        self.on_connected(link.node_id, True)
        self._linked.set()

    def _drop_other_processes(self, link: Link) -> None:
        """Close the connections from a member's other processes: a predecessor, or a clone, which cannot
        reconnect.
        """
        for inbox in self._inboxes:
            if link.reaches_other_process(inbox.hello):
                inbox.end(ConnectionResetError())

    async def connect(self, node_id: str, address: str, kind: Kind) -> PeerConnection:
        """Open a connection and run the handshake. Raises PeerError or an error in CONNECTION_ERRORS."""
        try:
            return await self._connect_with_either_secret(node_id, address, kind, encrypt=True)
        except TlsError as error:
            if self._requires_tls:
                raise
            connection = await self._connect_with_either_secret(node_id, address, kind, encrypt=False)
            self.context.logger.warning("a connection to a peer is in clear text", peer=node_id, reason=str(error))
            return connection

    async def _connect_with_either_secret(
        self, node_id: str, address: str, kind: Kind, *, encrypt: bool
    ) -> PeerConnection:
        """Connect with the current cluster secret; if the peer refuses it, with the previous one."""
        try:
            return await self._connect(node_id, address, kind, encrypt=encrypt, previous=False)
        except OtherSecret:
            if not self.handshaker.previous_secret:
                raise
            return await self._connect(node_id, address, kind, encrypt=encrypt, previous=True)

    async def _connect(
        self, node_id: str, address: str, kind: Kind, *, encrypt: bool, previous: bool
    ) -> PeerConnection:
        """Open a connection to a peer, and authenticate. `previous` selects the previous cluster secret."""

        async def run_handshakes() -> str:
            if encrypt and self._tls is not None:
                await connection.start_tls(self._tls.current().client, Address.parse(address).host)
            return await self.handshaker.initiate(connection, node_id, kind, previous=previous, address=address)

        try:
            reader, writer = await self.context.network.connect(address, CONNECT_TIMEOUT_S)
        except (ValueError, ConfigError) as error:
            raise PeerError(f"{address!r} is not a valid address ({error}); correct it") from error

        connection = PeerConnection(reader, writer, self.traffic)
        if kind == "messages":
            # Only this kind needs the kernel to detect a dead peer; a snapshot transfer has its own keepalives.
            connection.set_user_timeout(self._silence_s)

        try:
            connection.directory_id = await self.with_timeout(
                run_handshakes(), HANDSHAKE_TIMEOUT_S, f"; {CLEAR_TEXT_HINT}"
            )
        except UNDECODABLE as error:
            connection.close()
            raise PeerError(f"the server at {address} is not a RaftKV member: {error}") from error
        except BaseException:
            connection.close()
            raise

        return connection

    async def _accept_handshake(self, connection: PeerConnection) -> Hello:
        """Run the handshakes as the listening side.

        A caller without TLS waits for the challenge, so a node that accepts both TLS and clear text sends the
        challenge first, and sees from the response which kind of caller it has.
        """
        if not self._requires_tls:
            try:
                return await self.handshaker.accept(connection)
            except UnexpectedTls:
                if self._tls is None:
                    raise
        assert self._tls is not None
        await connection.start_tls(self._tls.current().server, None)
        return await self.handshaker.accept(connection)

    async def _accept(self, reader: Any, writer: Any) -> None:
        """Authenticate and serve an incoming peer connection until it ends. Errors are logged, not raised."""
        connection = PeerConnection(reader, writer, self.traffic)
        self._accepted[connection] = asyncio.current_task()
        try:
            if len(self._accepted) > ACCEPTED_MAX:
                raise PeerError("too many connections on the peer port")
            hello = await self.with_timeout(
                self._accept_handshake(connection), HANDSHAKE_TIMEOUT_S, f"; {CLEAR_TEXT_HINT}"
            )
            await self._serve(connection, hello)
        except TlsError as error:
            self._log_closed(str(error))
        except CONNECTION_ERRORS:
            # Lost connections are routine, and the peer reconnects.
            pass
        except asyncio.CancelledError:
            # `close` cancels this task, which asyncio before Python 3.12 would report as an error.
            pass
        except (PeerError, *UNDECODABLE) as error:
            self._log_closed(str(error))
        finally:
            del self._accepted[connection]
            connection.close()

    async def _serve(self, connection: PeerConnection, hello: Hello) -> None:
        """Serve an authenticated connection: a bootstrap status query, a snapshot, or a peer's Raft messages."""
        is_status_query = hello.kind == "ask"
        if is_status_query:
            connection.send_bytes(self.bootstrap_status())
            await connection.drain()
            await self.with_timeout(connection.until_closed(), HANDSHAKE_TIMEOUT_S)
            return

        self.on_inbound(hello.node_id, hello.address)
        if not self._is_dialled_back(hello):
            # Only reaching the same process at the member's address proves that the caller is not a clone.
            hint = f"; {hello.node_id} connected, but is unreachable at its listed address, and may be a clone"
            await self.with_timeout(self._wait_for_dial_back(hello), DIAL_BACK_TIMEOUT_S, hint)

        if hello.kind == "stream":
            await self.on_snapshot(hello.node_id, connection)
        else:
            connection.set_user_timeout(self._silence_s)
            await self._receive(connection, hello)

    def _is_dialled_back(self, hello: Hello) -> bool:
        """Return whether to accept an inbound peer's messages.

        A member must first be verified by dialling back; an unknown node is accepted, as it may send the entry that
        adds it.
        """
        link = self.links.get(hello.node_id)
        is_linked = link is not None and link.connected and link.process == hello.process
        return is_linked or not self.is_member(hello.node_id)

    async def _wait_for_dial_back(self, hello: Hello) -> None:
        """Wait until this node's own link reaches the process that sent `hello`."""
        while not self._is_dialled_back(hello):
            link = self.links.get(hello.node_id)
            if link is not None and link.reaches_other_process(hello):
                # The peer will reconnect, and its next handshake is checked for a clone.
                raise ConnectionResetError
            self._linked.clear()
            await self._linked.wait()

    async def _receive(self, connection: PeerConnection, hello: Hello) -> None:
        """Dispatch a peer's messages until its connection ends, then raise the reason."""
        inbox = _Inbox(self, hello)
        self._inboxes.append(inbox)
        try:
            # The members and the link may have changed since the handshake.
            self.check_directories()
            link = self.links.get(hello.node_id)
            if link is not None:
                self._drop_other_processes(link)
            await connection.attach_protocol(inbox)
            raise await inbox.ended
        finally:
            self._inboxes.remove(inbox)

    def _log_closed(self, reason: str) -> None:
        now = self.context.clock.monotonic()
        self._logged_at = {each: at for each, at in self._logged_at.items() if now - at < LOG_INTERVAL_S}
        if reason not in self._logged_at:
            self._logged_at[reason] = now
            self.context.logger.warning("closed a peer connection after an error", reason=reason)

    async def with_timeout(self, work: Coroutine[Any, Any, T], seconds: float, hint: str = "") -> T:
        """Wait for `work` by the node's own clock. Raises PeerError after `seconds`."""
        task = asyncio.ensure_future(work)
        timer = asyncio.ensure_future(self.context.clock.sleep(seconds))
        try:
            await asyncio.wait((task, timer), return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                raise PeerError(f"the peer did not respond within {seconds:g} s{hint}")
            return task.result()
        finally:
            task.cancel()
            timer.cancel()
