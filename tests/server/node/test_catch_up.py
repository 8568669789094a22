"""What a leader says about members that are behind."""

from __future__ import annotations

import json
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_core.interfaces.consensus import MemberStatus
from raftkv_server.node.catch_up import CatchUpMonitor

Run = Callable[[Coroutine[Any, Any, Any]], Any]


class Leader:
    """An engine with one other member. Clients write 1,000 entries a second, of 1,000 bytes each."""

    def __init__(self, match: Callable[[int], int], copied: Callable[[int], int] | None = None) -> None:
        self.now, self.role, self.asked = 0, "leader", 0
        self._match, self._copied = match, copied
        clock: Any = SimpleNamespace(monotonic=lambda: self.now)
        self.monitor = CatchUpMonitor(self, clock, lambda: 1_000_000 * self.now)  # type: ignore[arg-type]

    def status(self) -> Any:
        return SimpleNamespace(role=self.role)

    def member_statuses(self) -> list[MemberStatus]:
        match = self._match(self.now)
        return [MemberStatus("node2", "b:1", "follower", True, match, 1_000 * self.now - match)]

    async def ask_description(self, node_id: str, _timeout_s: float) -> bytes:
        self.asked += 1
        if self._copied is None:
            return b"{}"
        copy = {"node_id": node_id, "done_bytes": self._copied(self.now), "total_bytes": 10**9, "rate_bytes": 1}
        return json.dumps({"copies": [{**copy, "left_s": 1, "lacking_bytes": 0}]}).encode()

    async def findings(self, seconds: int) -> set[str]:
        """Return all that is found within that time."""
        found = set()
        for _ in range(seconds):
            self.now += 1
            await self.monitor.poll()
            found |= {each.summary for each in self.monitor.findings()}
        return found


HALF = "node2 takes data at 50% of the rate at which clients write, so it cannot catch up"


@pytest.mark.parametrize(
    ("match", "copied", "found"),
    [
        pytest.param(lambda now: 500 * now, None, {HALF}, id="slow"),
        pytest.param(lambda now: 10_000 * (now // 20), None, {HALF}, id="slow, in long messages"),
        pytest.param(lambda _now: 0, lambda now: 500_000 * now, {HALF}, id="slow copy"),
        pytest.param(lambda _now: 0, lambda now: 2_000_000 * now, set(), id="quick copy"),
        pytest.param(lambda _now: 0, None, set(), id="copy to an older release"),
        pytest.param(lambda now: 1_000 * now - now % 7 * 100, None, set(), id="keeps up"),
        pytest.param(lambda now: min(1_000 * now, max(9_000, 3_000 * (now - 35))), None, set(), id="was away"),
    ],
)
def test_a_member_that_is_slower_than_the_writes_is_named(run: Run, match: Any, copied: Any, found: set[str]) -> None:
    """One that gains on them is not, however far behind it is."""
    assert run(Leader(match, copied).findings(90)) == found


def test_the_leader_shows_the_copies_of_others(run: Run) -> None:
    """It asks only members whose log stands still, and only while it leads."""
    leader = Leader(lambda _now: 0, lambda now: now)
    run(leader.findings(3))
    assert [(copy["node_id"], copy["done_bytes"]) for copy in leader.monitor.copies] == [("node2", 3)]
    leader.role = "follower"
    run(leader.findings(1))
    assert leader.monitor.copies == []
    leader = Leader(lambda now: 1_000 * now - 5)
    run(leader.findings(5))
    assert leader.asked == 0
