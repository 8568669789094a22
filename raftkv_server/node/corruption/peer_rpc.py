"""Peer requests over `Consensus.ask_member`: integrity checks, snapshot chunks, row readability, digests, health.

Never send these to release 0.1.4, which does not know the message. Release 0.1.5 rejects all but the requests for
integrity checks (scrubs) and snapshot chunks, and releases up to 0.1.7 reject the health request.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Final

import msgspec

from raftkv_core.errors import RaftkvError, Unavailable
from raftkv_core.interfaces.consensus import Consensus, Position, Snapshot
from raftkv_server.node.corruption.bad_rows import NamedRows
from raftkv_server.node.health.peer_report import HealthReport
from raftkv_server.node.storage.digest_check import Digests

__all__ = [
    "TIMEOUT_S",
    "MemberService",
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
    commands: list[NamedRows]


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


class _Answer(msgspec.Struct, array_like=True):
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


async def query_rows(engine: Consensus, node_id: str, commands: list[NamedRows]) -> Readability:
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

    With `via`, the request is relayed through that member. The report is empty if the release of `node_id` sends no
    reports, or if `via` cannot relay the request. Raises Unavailable.
    """
    answer = await _exchange(engine, via or node_id, _Health(node_id if via else ""), timeout_s)
    return HealthReport() if answer.refusal else msgspec.msgpack.decode(answer.chunk, type=HealthReport)


async def _exchange(engine: Consensus, node_id: str, request: _Request, timeout_s: float) -> _Answer:
    encoded = await engine.ask_member(node_id, msgspec.msgpack.encode(request), timeout_s)
    answer = _Answer(refusal="the member runs an older release")
    with suppress(msgspec.DecodeError):
        answer = msgspec.msgpack.decode(encoded, type=_Answer)
    return answer


async def _ask(engine: Consensus, node_id: str, request: _Request, timeout_s: float) -> bytes:
    answer = await _exchange(engine, node_id, request, timeout_s)
    if answer.refusal:
        raise Unavailable(f"{node_id} refused: {answer.refusal}")
    return answer.chunk


class MemberService:
    """Handles peer requests for integrity checks, snapshots, rows, digests and health.

    Sends one snapshot at a time.
    """

    def __init__(
        self,
        snapshot: Callable[[], Awaitable[Snapshot]],
        scrub: Callable[[], None],
        *,
        can_read: Callable[[NamedRows], bool],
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
        self._copy: tuple[bytes, Snapshot, AsyncIterator[bytes]] | None = None
        self._lock = asyncio.Lock()
        self._now = asyncio.get_running_loop().time
        self._pulled_at = 0.0

    async def answer(self, request: bytes) -> bytes:
        """Handle an encoded peer request. Implements `ConsensusContext.answer_member`."""
        answer = _Answer()
        try:
            asked = _REQUESTS.decode(request)
            if isinstance(asked, _Scrub):
                self._scrub()
            elif isinstance(asked, _Health):
                report = await self.health_of(asked.of) if asked.of else self.health()
                answer.chunk = msgspec.msgpack.encode(report or HealthReport())
            elif isinstance(asked, _Rows):
                answer.chunk = msgspec.msgpack.encode(await self._try_rows(asked))
            elif isinstance(asked, _Digests):
                answer.chunk = msgspec.msgpack.encode(self._digests_at(asked.history_id, asked.position))
            else:
                async with self._lock:
                    answer.chunk = await self._next_chunk(asked)
        except (RaftkvError, msgspec.DecodeError) as error:
            answer.refusal = str(error)

        return msgspec.msgpack.encode(answer)

    async def drop_if_abandoned(self) -> None:
        if not self._lock.locked() and self._now() > self._pulled_at + CHUNK_TIMEOUT_S:
            await self.drop_snapshot()

    async def drop_snapshot(self) -> None:
        copy = self._copy
        self._copy = None
        if copy is not None:
            await copy[1].close()

    async def _try_rows(self, asked: _Rows) -> Readability:
        readable = []
        for rows in asked.commands:
            readable.append(self._can_read(rows))
            await asyncio.sleep(0)
        return Readability(readable, self._bad_keys())

    async def _next_chunk(self, asked: _Pull) -> bytes:
        """Return the next chunk of the snapshot for a peer, or b"" at its end. A first request starts one."""
        if asked.is_first:
            await self.drop_snapshot()
            snapshot = await self._snapshot()
            self._copy = asked.copy_id, snapshot, snapshot.chunks()

        if self._copy is None or self._copy[0] != asked.copy_id:
            raise Unavailable("the member has abandoned this snapshot transfer")
        self._pulled_at = self._now()
        _copy_id, _snapshot, chunks = self._copy
        chunk = await anext(chunks, b"")
        if not chunk:
            await self.drop_snapshot()
        return chunk
