"""Moves leadership to the member with the highest `node.leader_priority`, with any engine.

The member asks for it itself, so a cluster without priorities does no work for this.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from pathlib import Path
from typing import Any, Final

from raftkv_core.errors import RequestError
from raftkv_core.interfaces.consensus import Clock, Consensus
from raftkv_server.node.survey import ask_others
from raftkv_server.reads.status import NodeFacts

__all__ = ["PreferredLeader"]

POLL_INTERVAL_S: Final = 5.0
CALM_S: Final = 30.0
"""How long no member must have started, stopped or fallen behind, and no election have happened."""
CALM_S_MAX: Final = 3_600.0
"""That time doubles with each try, up to this. A member that has led for so long begins anew."""
HOLD_S: Final = 600.0
"""How long an operator's transfer stands, and how long a member that is not healthy may be part of a deploy."""
LAG_ENTRIES_MAX: Final = 1_000
TRANSFER_TIMEOUT_S: Final = 10.0


class PreferredLeader:
    def __init__(
        self, priority: int, engine: Consensus, clock: Clock, logger: Any, transfer_file: Path, *, now_s: float
    ) -> None:
        """The time of `transfer_file` keeps an operator's choice over a restart."""
        self._priority = priority
        self._engine = engine
        self._clock = clock
        self._logger = logger
        self._transfer_file = transfer_file
        self._held_until = self._others_hold_until = -inf
        if transfer_file.exists():
            age_s = max(0, now_s - transfer_file.stat().st_mtime)
            self._held_until = clock.monotonic() + HOLD_S - age_s
        self._calm_s = CALM_S
        self._seen: object = None
        self._seen_at = 0.0
        self._settled_term = -1
        """A term whose leader has at least this member's priority."""

    def hold(self) -> None:
        """Note that an operator has chosen the leader."""
        self._held_until = self._clock.monotonic() + HOLD_S
        try:
            self._transfer_file.touch(0o600)
        except OSError as error:  # a bad disk may be the reason for the transfer
            self._logger.warning("a restart will forget that an operator chose the leader", reason=str(error))

    def held_s(self) -> int:
        """Return how long an operator's choice still stands."""
        return round(max(0, self._held_until - self._clock.monotonic()))

    async def run(self, own: Callable[[], NodeFacts]) -> None:
        while self._priority:
            await self._clock.sleep(POLL_INTERVAL_S)
            standing = self._engine.status()
            if standing.role == "leader" and self._calm_for_s(standing.term) >= CALM_S_MAX:
                self._calm_s = CALM_S
            if standing.role == "follower" and standing.term != self._settled_term:
                await self._look(own())

    async def _look(self, own: NodeFacts) -> None:
        me, members = own["node_id"], [member.node_id for member in self._engine.members()]
        statuses: dict[str, Mapping[str, Any]] = {
            **await ask_others(self._engine, [each for each in members if each != me]),
            me: own,
        }
        now = self._clock.monotonic()
        # It is remembered here too, because the member that the operator asked may be removed.
        self._others_hold_until = max(
            self._others_hold_until, *(now + each.get("leader_held_s", 0) for each in statuses.values())
        )
        healthy = {each: status for each, status in statuses.items() if _is_healthy(status)}
        priorities = {each: status.get("leader_priority", 0) for each, status in sorted(healthy.items())}
        if priorities.get(own["leader"] or "", 0) >= self._priority:
            self._settled_term = own["term"]
            return
        calm_s = min([self._calm_for_s((own["term"], priorities)), *(each["uptime_s"] for each in healthy.values())])
        if (
            calm_s >= max(self._calm_s, 0 if len(healthy) == len(members) else HOLD_S)
            and now >= self._others_hold_until
            and max(priorities, key=priorities.__getitem__, default=None) == me
        ):
            await self._take_over(me)

    def _calm_for_s(self, seen: object) -> float:
        if seen != self._seen:
            self._seen, self._seen_at = seen, self._clock.monotonic()
        return self._clock.monotonic() - self._seen_at

    async def _take_over(self, me: str) -> None:
        self._seen, self._calm_s = None, min(2 * self._calm_s, CALM_S_MAX)
        self._logger.info("this member asks to lead, as it has the highest leader_priority")
        try:
            await self._engine.transfer_leadership(me, TRANSFER_TIMEOUT_S)
        except RequestError as error:
            self._logger.warning("the leader did not hand over", reason=str(error), retry_s=self._calm_s)


def _is_healthy(status: Mapping[str, Any]) -> bool:
    is_caught_up = status.get("ready") and (status.get("lag") or 0) <= LAG_ENTRIES_MAX
    return bool(is_caught_up and not status.get("scrub", {}).get("damage"))
