"""Peer requests over `Consensus.ask_member`: integrity checks, snapshot chunks, row readability, digests, health."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Final

import msgspec

from raftkv_core.errors import RaftkvError, Unavailable
from raftkv_core.interfaces.consensus import Consensus, Position, Snapshot
from raftkv_server.node.corruption.bad_rows import CommandRows
from raftkv_server.node.health.peer_report import HealthReport
from raftkv_server.node.storage.digest_check import Digests

__all__ = [
    "TIMEOUT_S",
    "PeerRpcService",
    "Readability",
    "pull_snapshot",
    "query_digests",
    "query_health",
    "query_rows",
    "request_scrub",
]

CHUNK_TIMEOUT_S: Final = 60.0
"""Timeout per snapshot chunk, which covers the source's initial sync.

The source also drops a snapshot that is idle for this long.
"""
TIMEOUT_S: Final = 2.0


class _Scrub(msgspec.Struct, tag="scrub", array_like=True):
    pass


class _Pull(msgspec.Struct, tag="pull", array_like=True):
    """Requests the next snapshot chunk. The first request with an id starts a snapshot, and aborts any other."""

    copy_id: bytes
    is_first: bool


class _Rows(msgspec.Struct, tag="rows", array_like=True):
    commands: list[CommandRows]


class _Digests(msgspec.Struct, tag="digests", array_like=True):
    history_id: bytes
    position: Position


class _Health(msgspec.Struct, tag="health", array_like=True):
    of: str = ""
    """A third member, whose report the receiver relays."""


class Readability(msgspec.Struct, array_like=True):
    """A member's reply to a corruption query: whether it can read each command's rows, and its corrupt keys."""

    readable: list[bool]
    bad_keys: list[bytes]


class _Response(msgspec.Struct, array_like=True):
    chunk: bytes = b""
    """The encoded response or a snapshot chunk; empty at the end of a snapshot."""
    refusal: str = ""


_Request = _Scrub | _Pull | _Rows | _Digests | _Health
_REQUESTS: Final[msgspec.msgpack.Decoder[_Request]] = msgspec.msgpack.Decoder(_Request)


async def request_scrub(engine: Consensus, node_id: str) -> None:
    """Request that the member `node_id` start checking its store for corruption. Raises Unavailable."""
    await _ask(engine, node_id, _Scrub(), TIMEOUT_S)


async def pull_snapshot(engine: Consensus, node_id: str) -> AsyncGenerator[bytes, None]:
    """Yield a snapshot of a member's store. Raises Unavailable, also if the member finds corruption in it."""
    request = _Pull(os.urandom(16), is_first=True)
    while chunk := await _ask(engine, node_id, request, CHUNK_TIMEOUT_S):
        request.is_first = False
        yield chunk


async def query_rows(engine: Consensus, node_id: str, commands: list[CommandRows]) -> Readability:
    """Query whether a member can read the rows of each command. Raises Unavailable."""
    return msgspec.msgpack.decode(await _ask(engine, node_id, _Rows(commands), TIMEOUT_S), type=Readability)


async def query_digests(engine: Consensus, node_id: str, history_id: bytes, position: Position) -> Digests | None:
    """Fetch a member's state hashes at `position` of the Raft log `history_id`, to compare them with this node's.

    Returns None unless the member is exactly at that position. Raises Unavailable.
    """
    answer = await _ask(engine, node_id, _Digests(history_id, position), TIMEOUT_S)
    digests: Digests | None = msgspec.msgpack.decode(answer, type=Digests | None)
    return digests


async def query_health(engine: Consensus, node_id: str, timeout_s: float, via: str = "") -> HealthReport:
    """Return a member's health report.

    With `via`, the request is relayed through that member. The report is empty if the request is refused.
    Raises Unavailable.
    """
    answer = await _exchange(engine, via or node_id, _Health(node_id if via else ""), timeout_s)
    return HealthReport() if answer.refusal else msgspec.msgpack.decode(answer.chunk, type=HealthReport)


async def _exchange(engine: Consensus, node_id: str, request: _Request, timeout_s: float) -> _Response:
    encoded = await engine.ask_member(node_id, msgspec.msgpack.encode(request), timeout_s)
    return msgspec.msgpack.decode(encoded, type=_Response)


async def _ask(engine: Consensus, node_id: str, request: _Request, timeout_s: float) -> bytes:
    answer = await _exchange(engine, node_id, request, timeout_s)
    if answer.refusal:
        raise Unavailable(f"{node_id} refused: {answer.refusal}")
    return answer.chunk


class PeerRpcService:
    """Handles peer requests for integrity checks, snapshots, rows, digests and health.

    Sends one snapshot at a time.
    """

    def __init__(
        self,
        snapshot: Callable[[], Awaitable[Snapshot]],
        scrub: Callable[[], None],
        *,
        can_read: Callable[[CommandRows], bool],
        bad_keys: Callable[[], list[bytes]],
        digests_at: Callable[[bytes, Position], Digests | None],
    ) -> None:
        self.health: Callable[[], HealthReport] = HealthReport
        self.health_of: Callable[[str], Awaitable[HealthReport | None]]
        """Return this member's and another member's health report. Both are set once the node's status exists."""
        self._digests_at = digests_at
        self._can_read = can_read
        self._bad_keys = bad_keys
        self._snapshot = snapshot
        self._scrub = scrub
        self._transfer: tuple[bytes, Snapshot, AsyncIterator[bytes]] | None = None
        self._transfer_lock = asyncio.Lock()
        self._now = asyncio.get_running_loop().time
        self._pulled_at = 0.0

    async def answer(self, request: bytes) -> bytes:
        """Handle another member's encoded request, and return the encoded result or the reason for a refusal."""
        try:
            response = _Response(chunk=await self._handle(_REQUESTS.decode(request)))
        except (RaftkvError, msgspec.DecodeError) as error:
            response = _Response(refusal=str(error))
        return msgspec.msgpack.encode(response)

    async def _handle(self, request: _Request) -> bytes:
        """Carry out another member's request, and return the payload of the response."""
        encode = msgspec.msgpack.encode
        if isinstance(request, _Scrub):
            self._scrub()
            return b""
        if isinstance(request, _Health):
            return encode(await self._health_report(request.of))
        if isinstance(request, _Rows):
            return encode(await self._check_readability(request))
        if isinstance(request, _Digests):
            return encode(self._digests_at(request.history_id, request.position))
        async with self._transfer_lock:
            return await self._next_chunk(request)

    async def _health_report(self, member: str) -> HealthReport:
        """Return the health report of `member`, or of this node if that is "". It is empty without a response."""
        report = await self.health_of(member) if member else self.health()
        return report or HealthReport()

    async def drop_if_abandoned(self) -> None:
        if not self._transfer_lock.locked() and self._now() > self._pulled_at + CHUNK_TIMEOUT_S:
            await self.drop_snapshot()

    async def drop_snapshot(self) -> None:
        copy = self._transfer
        self._transfer = None
        if copy is not None:
            await copy[1].close()

    async def _check_readability(self, request: _Rows) -> Readability:
        readable = []
        for rows in request.commands:
            readable.append(self._can_read(rows))
            await asyncio.sleep(0)
        return Readability(readable, self._bad_keys())

    async def _next_chunk(self, request: _Pull) -> bytes:
        """Return the next chunk of the snapshot for a peer, or b"" at its end. A first request starts one."""
        if request.is_first:
            await self.drop_snapshot()
            snapshot = await self._snapshot()
            self._transfer = request.copy_id, snapshot, snapshot.chunks()

        if self._transfer is None or self._transfer[0] != request.copy_id:
            raise Unavailable("the member has abandoned this snapshot transfer")
        self._pulled_at = self._now()
        _copy_id, _snapshot, chunks = self._transfer
        chunk = await anext(chunks, b"")
        if not chunk:
            await self.drop_snapshot()
        return chunk
