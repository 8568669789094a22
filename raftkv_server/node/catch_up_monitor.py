"""Tracks lagging members on the leader: their snapshot progress, and whether they are catching up.

Only the receiver knows how much of a snapshot it has, and cluster status queries do not include a new member yet. So
the leader requests the status of each member whose log is not advancing. It reports that progress in its own status,
along with the reasons why a new member's snapshots fail.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from raftkv_core.errors import Refused, Unavailable
from raftkv_core.interfaces.consensus import Clock, Consensus, Member, MemberStatus
from raftkv_core.values import Finding
from raftkv_server.node.storage.incoming_snapshot_monitor import CopyStatus

__all__ = ["CatchUpMonitor"]

POLL_INTERVAL_S: Final = 1.0
ASK_TIMEOUT_S: Final = 2.0
TREND_S: Final = 15.0
"""How long a member's lag must have been growing before it is reported."""
GAP_S: Final = 45.0
"""A member that makes no progress for this long is considered stuck or down, not slow.

On a slow link, a single message may take most of this time.
"""
STEPS_MAX: Final = 30


class _PeerStatus(msgspec.Struct):
    """The relevant fields of another node's status; defaults if it did not respond."""

    version: str = ""
    format_max: int = 0
    copies: list[CopyStatus] = []
    findings: list[dict[str, str]] = []


class _ProgressSample(NamedTuple):
    """A measurement of a lagging member: how much it had received, and how much the cluster had written.

    The two amounts have the same unit: log entries or bytes.
    """

    at: float
    taken: int
    written: int


class _Trend:
    """Recent progress samples of one member's log replication or snapshot transfer."""

    def __init__(self) -> None:
        self._samples: deque[_ProgressSample] = deque(maxlen=STEPS_MAX)

    def add(self, sample: _ProgressSample) -> None:
        """Add a sample that shows progress. Start over if the transfer has restarted, or had stalled."""
        samples = self._samples
        if samples and sample.taken == samples[-1].taken:
            return
        if samples and (sample.taken < samples[-1].taken or sample.at > samples[-1].at + GAP_S):
            samples.clear()
        samples.append(sample)

    def share(self, now: float) -> float | None:
        """Return the member's replication rate as a fraction of the write rate, if it is clearly falling behind.

        Returns None unless its lag grew in both halves of the samples.
        """
        samples = self._samples
        if not samples or samples[-1].at < max(samples[0].at + TREND_S, now - GAP_S):
            # The samples cover too little time, or are outdated.
            return None

        first = samples[0]
        middle = samples[len(samples) // 2]
        last = samples[-1]
        first_lag, middle_lag, last_lag = (sample.written - sample.taken for sample in (first, middle, last))
        if not first_lag < middle_lag < last_lag:
            return None

        share = (last.taken - first.taken) / (last.written - first.written)
        return share if share < 0.9 else None


class CatchUpMonitor:
    """Monitors, on the leader, how lagging members catch up. Active while `run` is running."""

    def __init__(
        self, engine: Consensus, clock: Clock, *, logged_bytes: Callable[[], int], store_format: Callable[[], int]
    ) -> None:
        self._engine = engine
        self._clock = clock
        self._logged_bytes = logged_bytes
        self._store_format = store_format
        self._failures: list[Finding] = []
        """Why snapshot transfers to joining members fail."""
        self._match_indexes: dict[str, int | None] = {}
        self._trends: dict[tuple[str, str], _Trend] = {}
        """By node id, and "log" or "copy"."""
        self.copies: list[CopyStatus] = []
        """The snapshots that other members are receiving or have refused."""

    async def run(self) -> None:
        while True:
            await self._clock.sleep(POLL_INTERVAL_S)
            await self.poll()

    async def poll(self) -> None:
        """On the leader, record each member's replication progress, and check on those whose log is not advancing."""
        is_leader = self._engine.status().role == "leader"
        members = self._engine.member_statuses() if is_leader else ()
        stalled = [member for member in members if self._is_stalled(member)]

        self._match_indexes = {member.node_id: member.match_index for member in members}
        self._forget_former_members()
        for member in members:
            if member.match_index and member.lag is not None:
                leader_index = member.match_index + member.lag
                self._record_progress(member.node_id, "log", member.match_index, leader_index)

        await self._poll_snapshot_transfers(stalled)

    def _is_stalled(self, member: MemberStatus) -> bool:
        """Return whether a member that may be reachable lags, and has not advanced since the previous poll."""
        if member.lag == 0 or member.reachable is False or member.node_id not in self._match_indexes:
            return False
        return member.match_index == self._match_indexes[member.node_id]

    def _forget_former_members(self) -> None:
        self._trends = {
            (node_id, way): trend for (node_id, way), trend in self._trends.items() if node_id in self._match_indexes
        }

    async def _poll_snapshot_transfers(self, members: list[MemberStatus]) -> None:
        """Query `members` for the progress of the snapshots they are receiving, and for why a new member's failed."""
        statuses = await asyncio.gather(*(self._query_status(member.node_id) for member in members))
        transfers: list[CopyStatus] = []
        failures: list[Finding] = []
        for member, status in zip(members, statuses, strict=True):
            transfers += [transfer for transfer in status.copies if transfer["node_id"] == member.node_id]
            if member.role == "learner":
                failures += self._find_failures(member.node_id, status)

        self.copies = transfers
        self._failures = failures
        for transfer in transfers:
            self._record_progress(transfer["node_id"], "copy", transfer["done_bytes"], self._logged_bytes())

    def _record_progress(self, node_id: str, way: str, taken: int, written: int) -> None:
        self._trends.setdefault((node_id, way), _Trend()).add(
            _ProgressSample(self._clock.monotonic(), taken, written)
        )

    async def _query_status(self, node_id: str) -> _PeerStatus:
        try:
            described = await self._engine.ask_description(node_id, ASK_TIMEOUT_S)
            return msgspec.json.decode(described or b"{}", type=_PeerStatus)
        except (Unavailable, msgspec.MsgspecError):
            # The status is not essential, and the next poll requests it again.
            return _PeerStatus()

    def _find_failures(self, node_id: str, peer_status: _PeerStatus) -> Iterator[Finding]:
        too_old = self._explain_too_old(node_id, peer_status)
        if too_old:
            yield Finding("copy_failed", "warning", too_old, "Upgrade it, and add it again")
        for each in peer_status.findings:
            if each["check"] == "copy_failed":
                yield Finding("copy_failed", "warning", f"{node_id}: {each['summary']}", each["remedy"])

    def _explain_too_old(self, node_id: str, peer_status: _PeerStatus) -> str:
        format_version = self._store_format()
        if not peer_status.version or peer_status.format_max >= format_version:
            return ""
        return f"{node_id} runs release {peer_status.version}, which cannot read this store's format {format_version}"

    async def add_member(self, member: Member, timeout_s: float) -> None:
        """Add `member` to the cluster through the consensus engine.

        Raises Refused as soon as the member's release turns out to be too old for the store. Otherwise the member
        would be sent snapshots until the timeout, and reject each.
        """
        adding = asyncio.ensure_future(self._engine.add_member(member, timeout_s))
        too_old = asyncio.ensure_future(self._wait_until_too_old(member.node_id))
        try:
            done, _pending = await asyncio.wait((adding, too_old), return_when=asyncio.FIRST_COMPLETED)
        finally:
            adding.cancel()
            too_old.cancel()
            await asyncio.gather(adding, too_old, return_exceptions=True)

        if adding not in done:
            raise Refused(f"{too_old.result()}, so it was not added: upgrade it first", code="upgrade_first")
        adding.result()

    async def _wait_until_too_old(self, node_id: str) -> str:
        while True:
            await self._clock.sleep(POLL_INTERVAL_S)
            too_old = self._explain_too_old(node_id, await self._query_status(node_id))
            if too_old:
                return too_old

    def findings(self) -> Iterator[Finding]:
        """Report failed snapshot transfers to new members, and members that replicate too slowly to catch up."""
        yield from self._failures
        now = self._clock.monotonic()
        shares = {}
        for (node_id, _), trend in self._trends.items():
            share = trend.share(now)
            if share:
                shares[node_id] = share

        for node_id, share in shares.items():
            yield Finding(
                "slow_member",
                "warning",
                f"{node_id} replicates at {share:.0%} of the rate at which clients write, so it cannot catch up",
                f"The link to {node_id}, or its disk, is slower than the writes. Give it a faster one, or write less",
            )
