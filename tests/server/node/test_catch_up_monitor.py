"""What a leader says about members that are behind."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_core.errors import Refused
from raftkv_core.interfaces.consensus import Member, MemberStatus
from raftkv_server.node.catch_up_monitor import CatchUpMonitor

Run = Callable[[Coroutine[Any, Any, Any]], Any]


class Leader:
    """An engine with one other member. Clients write 1,000 entries a second, of 1,000 bytes each."""

    def __init__(self, match: Callable[[int], int], copied: Callable[[int], int] | None = None) -> None:
        self.now, self.role, self.asked = 0, "leader", 0
        self._match, self._copied = match, copied
        self.other_role: Any = "follower"
        self.said: dict[str, Any] = {}
        self.store_format, self.is_adding = 6, False
        engine: Any = self
        clock: Any = SimpleNamespace(monotonic=lambda: self.now, sleep=lambda _seconds: asyncio.sleep(0))
        self.monitor = CatchUpMonitor(
            engine, clock, logged_bytes=lambda: 1_000_000 * self.now, store_format=lambda: self.store_format
        )

    async def add_member(self, _member: Member, _timeout_s: float) -> None:
        self.is_adding = True
        try:
            while self.asked < 5:  # noqa: ASYNC110 - the monitor asks
                await asyncio.sleep(0)
        finally:
            self.is_adding = False

    def status(self) -> Any:
        return SimpleNamespace(role=self.role)

    def member_statuses(self) -> list[MemberStatus]:
        match = self._match(self.now)
        return [MemberStatus("node2", "b:1", self.other_role, True, match, 1_000 * self.now - match)]

    async def ask_description(self, node_id: str, _timeout_s: float) -> bytes:
        self.asked += 1
        if self._copied is None:
            return json.dumps(self.said).encode()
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


HALF = "node2 replicates at 50% of the rate at which clients write, so it cannot catch up"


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
def test_member_with_growing_replication_lag_is_reported(run: Run, match: Any, copied: Any, found: set[str]) -> None:
    """A member whose lag shrinks is not reported, however far behind it is."""
    assert run(Leader(match, copied).findings(90)) == found


def test_leader_reports_followers_snapshot_progress(run: Run) -> None:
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


@pytest.mark.parametrize("role", ["learner", "follower"])
def test_leader_reports_why_a_new_member_gets_no_snapshot(run: Run, role: str) -> None:
    """The doctor does not ask new members; the others report it themselves."""
    leader = Leader(lambda _now: 0)
    leader.other_role = role
    findings = [{"check": check, "summary": "it fails", "remedy": "Look"} for check in ("copy_failed", "stalls")]
    leader.said = {"version": "0.1.3", "findings": findings}
    found = {"node2: it fails", "node2 runs release 0.1.3, which cannot read this store's format 6"}
    assert run(leader.findings(2)) == (found if role == "learner" else set())


@pytest.mark.parametrize(
    ("said", "store_format", "is_added"),
    [
        ({"version": "0.1.3"}, 6, False),
        ({"version": "0.1.4", "format_max": 6}, 10, False),
        ({"version": "0.1.4", "format_max": 6}, 6, True),
        ({}, 6, True),
    ],
)
def test_new_member_that_cannot_read_the_store_format_is_refused(
    run: Run, said: dict[str, Any], store_format: int, is_added: bool
) -> None:
    """The engine stops adding the member. A member that does not report its release is not refused."""
    leader = Leader(lambda _now: 0)
    leader.said, leader.store_format = said, store_format
    adding = leader.monitor.add_member(Member("node2", "b:1"), 600.0)
    if is_added:
        run(adding)
    else:
        with pytest.raises(Refused, match=r"node2 runs release 0\.1\.\d, .* format \d+, so it was not added"):
            run(adding)
    assert (leader.asked >= 5, leader.is_adding) == (is_added, False)
