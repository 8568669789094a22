"""Follows, on the leader, the members that are behind: how far their copies are, and whether they gain on the writes.

Only a member knows how much of a copy it has, and a new one is in nobody's survey yet. So the leader asks for the
status of each member whose log stands still, and shows those figures in its own.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Clock, Consensus, MemberStatus
from raftkv_core.values import Finding
from raftkv_server.node.storage.incoming_copy import CopyStatus

__all__ = ["CatchUpMonitor"]

POLL_INTERVAL_S: Final = 1.0
ASK_TIMEOUT_S: Final = 2.0
TREND_S: Final = 15.0
"""Least time for which a member must have lost ground."""
GAP_S: Final = 45.0
"""After this long without progress a member is stuck or away, not slow. One message may take most of it."""
STEPS_MAX: Final = 30


class _Described(msgspec.Struct):
    copies: list[CopyStatus] = []


class _Step(NamedTuple):
    """A moment at which a member had advanced. Both amounts are in entries, or both in bytes."""

    at: float
    taken: int
    written: int


class _Trend:
    """The newest steps of one member, through the log or through one copy."""

    def __init__(self) -> None:
        self._steps: deque[_Step] = deque(maxlen=STEPS_MAX)

    def note(self, step: _Step) -> None:
        steps = self._steps
        if steps and step.taken == steps[-1].taken:
            return
        if steps and (step.taken < steps[-1].taken or step.at > steps[-1].at + GAP_S):
            steps.clear()
        steps.append(step)

    def share(self, now: float) -> float | None:
        """Return the member's rate against that of the writes, if it has lost much ground, and in both halves of its
        steps; otherwise None."""
        steps = self._steps
        if not steps or steps[-1].at < max(steps[0].at + TREND_S, now - GAP_S):
            return None
        first, middle, last = steps[0], steps[len(steps) // 2], steps[-1]
        if not first.written - first.taken < middle.written - middle.taken < last.written - last.taken:
            return None
        share = (last.taken - first.taken) / (last.written - first.written)
        return share if share < 0.9 else None


class CatchUpMonitor:
    """Watches the other members for as long as `run` is running."""

    def __init__(self, engine: Consensus, clock: Clock, logged_bytes: Callable[[], int]) -> None:
        self._engine = engine
        self._clock = clock
        self._logged_bytes = logged_bytes
        self._matches: dict[str, int | None] = {}
        self._trends: dict[tuple[str, str], _Trend] = {}
        """By node id, and "log" or "copy"."""
        self.copies: list[CopyStatus] = []
        """The copies that other members are receiving or have refused."""

    async def run(self) -> None:
        while True:
            await self._clock.sleep(POLL_INTERVAL_S)
            await self.poll()

    async def poll(self) -> None:
        members = self._engine.member_statuses() if self._engine.status().role == "leader" else ()
        stuck = [
            each for each in members if each.lag != 0 and self._matches.get(each.node_id, -1) == each.match_index
        ]
        self._matches = {each.node_id: each.match_index for each in members}
        self._trends = {key: trend for key, trend in self._trends.items() if key[0] in self._matches}
        for each in members:
            if each.match_index and each.lag is not None:
                self._note(each.node_id, "log", each.match_index, each.match_index + each.lag)
        self.copies = [copy for found in await asyncio.gather(*map(self._ask, stuck)) for copy in found]
        for copy in self.copies:
            self._note(copy["node_id"], "copy", copy["done_bytes"], self._logged_bytes())

    def _note(self, node_id: str, way: str, taken: int, written: int) -> None:
        self._trends.setdefault((node_id, way), _Trend()).note(_Step(self._clock.monotonic(), taken, written))

    async def _ask(self, member: MemberStatus) -> list[CopyStatus]:
        if member.reachable is False:
            return []
        try:
            described = await self._engine.ask_description(member.node_id, ASK_TIMEOUT_S)
            copies = msgspec.json.decode(described or b"{}", type=_Described).copies
        except (Unavailable, msgspec.MsgspecError):  # it is not essential, and the next poll asks again
            return []
        return [copy for copy in copies if copy["node_id"] == member.node_id]

    def findings(self) -> Iterator[Finding]:
        now = self._clock.monotonic()
        shares = {node_id: share for (node_id, _), trend in self._trends.items() if (share := trend.share(now))}
        for node_id, share in shares.items():
            yield Finding(
                "slow_member",
                "warning",
                f"{node_id} takes data at {share:.0%} of the rate at which clients write, so it cannot catch up",
                f"The link to {node_id}, or its disk, is slower than the writes. Give it a faster one, or write less",
            )
