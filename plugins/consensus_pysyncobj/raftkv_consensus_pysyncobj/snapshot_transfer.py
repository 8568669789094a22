"""Send snapshots to members that are too far behind, on separate connections, so that heartbeats are not delayed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

import msgspec

from raftkv_consensus_pysyncobj.peer_connection import CONNECTION_ERRORS, FRAME_BYTES_MAX, PeerConnection, PeerError
from raftkv_consensus_pysyncobj.shared_state import RaftNode
from raftkv_core.errors import DataDirectoryError, RaftkvError
from raftkv_core.interfaces.consensus import LogBudget, Position, Snapshot

__all__ = ["SnapshotTransfer"]

RETRY_INTERVAL_S: Final = 0.2
"""The initial backoff between snapshots to one member. It doubles with each failure, up to `RETRY_INTERVAL_MAX_S`."""
RETRY_INTERVAL_MAX_S: Final = 10.0
FRAME_BYTES: Final = 256 << 10
"""Largest part of a snapshot in one frame, which must arrive within `SILENCE_S`."""
HEADER_BYTES_MAX: Final = 256
KEEPALIVE_INTERVAL_S: Final = 1.0
"""Interval of the receiver's keepalives; installing the snapshot at the end may take long."""
SILENCE_S: Final = 10.0
"""The other end counts as dead after this long without data: TCP alone would wait forever."""
PREPARE_TIMEOUT_S: Final = 60.0
"""Limit for the leader to begin sending: it may have to write the snapshot to a file first."""
THROTTLED_MAX_S: Final = 240.0
"""Longest duration that the rate limit may impose on a snapshot: the log grows meanwhile, and the caller of
`add_member` waits for it."""
CHECK_INTERVAL_S: Final = 0.1
"""Longest wait of a sender before it checks the rate limit again."""


class _Header(msgspec.Struct, array_like=True, frozen=True):
    term: int
    length_bytes: int


_header: Final = msgspec.msgpack.Decoder(_Header)


class SnapshotTransfer:
    """Sends snapshots as the leader and receives them as a follower, at most one at a time per peer."""

    def __init__(self, engine: RaftNode) -> None:
        self._engine = engine
        self._sending: set[str] = set()
        self._sent_indexes: dict[str, int] = {}
        """Index of the snapshot last sent to each member that has not caught up yet."""
        self._backoffs_s: dict[str, float] = {}
        """The last backoff, for members that did not install their last snapshot."""
        self.budget = LogBudget()
        self._source: tuple[str, PeerConnection] | None = None
        """The sender of the snapshot that is being received, and its connection."""

    # ---------------------------------------------------------------- the leader

    def start_sending(self, peer: str) -> None:
        """Send a snapshot to a peer whose next entry is no longer in the log."""
        if peer not in self._sending:
            self._sending.add(peer)
            self._engine.context.spawn(self._send_and_back_off(peer), f"stream to {peer}")

    async def _send_and_back_off(self, peer: str) -> None:
        try:
            await self._send(peer)
            await self._back_off(peer)
        finally:
            self._sending.discard(peer)

    async def _send(self, peer: str) -> None:
        """Open a separate connection to a peer, and send a snapshot on it. A failure is logged, not raised."""
        engine = self._engine
        link = engine.peers.links.get(peer)
        if link is None:
            return

        term = engine.raft.term
        try:
            connection = await engine.peers.connect(peer, link.address, "stream")
            sender = asyncio.ensure_future(self._send_snapshot(connection, term, peer))
            try:
                # The peer sends keepalives, and closes the connection once it has installed the snapshot.
                while await engine.peers.with_timeout(connection.read_some(), SILENCE_S):
                    self._record_keepalive(peer)
            finally:
                sender.cancel()
                connection.close()
                await asyncio.gather(sender, return_exceptions=True)

            if not sender.cancelled():
                # This raises the sender's error, if it had one.
                sender.result()
        except (*CONNECTION_ERRORS, PeerError, RaftkvError) as error:
            engine.context.logger.warning("failed to send snapshot", peer=peer, reason=str(error) or repr(error))

    def _record_keepalive(self, peer: str) -> None:
        """Count a keepalive as a sign of life from a new member, whose other messages the snapshot may hold up."""
        engine = self._engine
        if peer in engine.adding:
            engine.raft.followers[peer].heard_at = engine.context.clock.monotonic()

    async def _back_off(self, peer: str) -> None:
        """Wait before sending `peer` another snapshot.

        The wait grows if the last snapshot was not installed, because the peer may lack disk space. A peer that
        restarts or reconnects gets its next snapshot soon.
        """
        engine = self._engine
        await engine.context.clock.sleep(RETRY_INTERVAL_S)
        backoff_s = min(2 * self._backoffs_s.pop(peer, RETRY_INTERVAL_S / 2), RETRY_INTERVAL_MAX_S)
        snapshot_index = self._sent_indexes.get(peer, 0)

        def is_over() -> bool:
            follower = engine.raft.followers.get(peer) if engine.leads else None
            return follower is None or not follower.connected or follower.acknowledged >= max(1, snapshot_index)

        if not await engine.until(is_over, engine.deadline(backoff_s - RETRY_INTERVAL_S)):
            self._backoffs_s[peer] = backoff_s

    async def _send_snapshot(self, connection: PeerConnection, term: int, peer: str) -> None:
        """Take a snapshot of the state machine, and write it to `connection`."""
        engine = self._engine
        try:
            snapshot = await engine.machine.snapshot()
            self._sent_indexes[peer] = snapshot.label.index
            try:
                if engine.started:
                    # Entries that were retained for an earlier, failed snapshot are no longer needed.
                    engine.resume_trim()
                engine.context.logger.info("sending snapshot to peer", peer=peer, bytes=snapshot.length_bytes)
                connection.send_bytes(msgspec.msgpack.encode(_Header(term, snapshot.length_bytes)))
                await self._send_frames(connection, snapshot, peer)
            finally:
                await snapshot.close()
        except BaseException:
            # Otherwise both ends would wait for the rest of the snapshot.
            connection.close()
            raise

    async def _send_frames(self, connection: PeerConnection, snapshot: Snapshot, peer: str) -> None:
        """Send a snapshot's data within the catch-up rate limit, followed by an empty frame that marks the end."""
        engine = self._engine
        # Only this share of the bytes counts against the rate limit, to stay within `THROTTLED_MAX_S`.
        throttled_share = min(1.0, THROTTLED_MAX_S * engine.settings.catch_up_rate_bytes / snapshot.length_bytes)
        async for chunk in snapshot.chunks():
            for start in range(0, len(chunk), FRAME_BYTES):
                frame = chunk[start : start + FRAME_BYTES]
                await self._wait_for_rate_limit(peer)
                engine.replicator.throttle.sent(peer, round(throttled_share * len(frame)))
                connection.send_bytes(frame)
                await connection.drain()

        connection.send_bytes(b"")
        await connection.drain()

    async def _wait_for_rate_limit(self, peer: str) -> None:
        while (wait_s := self._engine.replicator.throttle_wait_s(peer)) > 0:
            await self._engine.context.clock.sleep(min(wait_s, CHECK_INTERVAL_S))

    def trimmable(self, index: int) -> int:
        """Return how far the log may be trimmed, at most to `index`. A member that is receiving a snapshot needs the
        entries after it: without them it would need another one, and under load would never catch up."""
        engine = self._engine
        trimmable = index
        for peer, snapshot_index in list(self._sent_indexes.items()):
            if peer in self._sending or self._is_catching_up(peer):
                trimmable = min(trimmable, max(snapshot_index, engine.raft.match(peer)))
            else:
                del self._sent_indexes[peer]

        for_lagging = self._retain_for_lagging(index)
        for_snapshots = max(trimmable, engine.log.index_behind(self.budget.copy_bytes))
        return min(for_lagging, for_snapshots)

    def _retain_for_lagging(self, index: int) -> int:
        """Return how far to trim the log, at most to `index`, so that a down or lagging member needs no snapshot.

        The budget limits the entries and bytes retained for such members. Followers retain them too, because a
        follower may be the leader by the time the member returns.
        """
        engine = self._engine
        log = engine.log
        budget = self.budget
        has_budget = budget.away_entries and budget.away_bytes
        if not engine.started or not has_budget:
            return index

        lowest_needed = min((self._trim_limit_for(peer, index) for peer in engine.others()), default=index)
        lowest_affordable = max(log.last_index - budget.away_entries, log.index_behind(budget.away_bytes))
        return min(index, max(lowest_needed, lowest_affordable))

    def _trim_limit_for(self, peer: str, index: int) -> int:
        """Return how far the log can be trimmed and still serve `peer`; `index` if it needs no old entries."""
        engine = self._engine
        if not engine.leads:
            # A follower does not know a peer's progress, so a disconnected peer may need any entry.
            link = engine.peers.links.get(peer)
            is_connected = link is not None and link.connected
            return index if is_connected else 0

        match_index = engine.raft.match(peer)
        is_progress_unknown = match_index == 0
        if is_progress_unknown:
            return 0
        needs_snapshot_anyway = match_index < engine.log.base.index
        return index if needs_snapshot_anyway else match_index

    def _is_catching_up(self, peer: str) -> bool:
        raft = self._engine.raft
        follower = raft.followers.get(peer) if raft.leads else None
        cutoff = self._engine.context.clock.monotonic() - SILENCE_S
        return follower is not None and follower.heard_at > cutoff and follower.next <= raft.commit

    # ---------------------------------------------------------------- the follower

    async def receive(self, peer: str, connection: PeerConnection) -> None:
        keepalives = asyncio.ensure_future(self._send_keepalives(connection))
        try:
            await self._receive(peer, connection)
        finally:
            keepalives.cancel()

    def on_leader_change(self, leader: str | None) -> None:
        """Stop receiving a snapshot when another node leads: the old sender may be dead, and no entries are accepted
        meanwhile."""
        if self._source is not None and leader not in (None, self._source[0]):
            self._source[1].abort()

    async def _send_keepalives(self, connection: PeerConnection) -> None:
        while not connection.closing:
            connection.send_keepalive()
            await self._engine.context.clock.sleep(KEEPALIVE_INTERVAL_S)

    async def _receive(self, peer: str, connection: PeerConnection) -> None:
        """Install a snapshot from the leader, and acknowledge it. One from an earlier term is ignored."""
        engine = self._engine
        header = _header.decode(
            await engine.peers.with_timeout(connection.receive_bytes(HEADER_BYTES_MAX), PREPARE_TIMEOUT_S)
        )
        replicator = engine.replicator
        machine = engine.machine
        if replicator.installing_snapshot or header.term < engine.raft.term or engine.raft.leads:
            return

        replicator.installing_snapshot = True
        self._source = peer, connection
        before = machine.applied
        try:
            position = await machine.restore(self._chunks(connection))
        except (*CONNECTION_ERRORS, PeerError, RaftkvError) as error:
            engine.context.logger.warning("failed to install snapshot", peer=peer, reason=str(error) or repr(error))
            return
        finally:
            replicator.installing_snapshot = False
            self._source = None
            # The snapshot counts as installed even if a full disk kept it from becoming durable.
            if machine.applied != before:
                engine.installs += 1

        self._installed(position)
        engine.context.logger.info("a snapshot was installed", peer=peer, index=position.index, term=position.term)
        await self._acknowledge(peer, position.index)

    async def _acknowledge(self, peer: str, index: int) -> None:
        """Acknowledge an installed snapshot, and wait until the acknowledgement is sent, which requires a log sync.

        If `peer` saw the transfer end before the acknowledgement, it would send another snapshot.
        """
        engine = self._engine
        engine.replicator.installed(peer, index)
        engine.wake()
        # The node reports a failed log elsewhere.
        with suppress(DataDirectoryError):
            await engine.log.wait_flushed()

    def _installed(self, position: Position) -> None:
        """Continue after an installed snapshot. If the log lacks the entry at its position, restart the log there."""
        engine = self._engine
        log = engine.log
        if position.index >= log.base.index and log.term_at(position.index) != position.term:
            log.reset(position)
            engine.membership.reset(position, engine.machine.engine_state)
            engine.apply_membership()
        engine.raft.commit = max(engine.raft.commit, position.index)

    async def _chunks(self, connection: PeerConnection) -> AsyncIterator[bytes]:
        peers = self._engine.peers
        while chunk := await peers.with_timeout(connection.receive_bytes(FRAME_BYTES_MAX), SILENCE_S):
            yield chunk
