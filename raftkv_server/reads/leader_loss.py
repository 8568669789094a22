"""Notifies watches and other waits when their node has lost its leader.

A node that is cut off from its peers still responds to clients, but applies nothing, so its watches would look like
"no change". The node follows its engine's reports with `LeaderTimer`, and pushes the state to each worker's monitor.

    with store.leader_monitor().guard():      # raises Unavailable (`no_leader`) once the node is cut off
        page = await anext(pages)
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Role
from raftkv_core.values import LeaderState
from raftkv_server._util.watch_guards import Guard

__all__ = ["LeaderTimer", "Monitor"]

CUT_OFF_S: Final = 3.0
"""A node without a leader for this long counts as cut off. An election takes a fraction of it."""


class Monitor:
    """Tracks whether the node has a leader, and interrupts guarded waits on a partition.

    Implements `LeaderMonitor`.
    """

    def __init__(self, check_node: Callable[[], None] = lambda: None) -> None:
        """Create a monitor that initially assumes that the node has a leader.

        `check_node` must raise while the node process hangs, because `state` is out of date then.
        """
        self.state = LeaderState.PRESENT
        self.impairment = ""
        self._guards: set[Guard] = set()
        self._check_node = check_node

    def update(self, state: LeaderState) -> None:
        """Record whether the node has a leader; if it is partitioned, interrupt all waits inside `guard`."""
        self.state = state
        if state is LeaderState.CUT_OFF:
            self.review_guards()

    def review_guards(self) -> None:
        for guard in [*self._guards]:
            guard.review()

    def require_leader(self) -> None:
        if self.state is not LeaderState.PRESENT:
            self._check_node()
            problem = "receives no entries from its leader" if self.impairment == "no_entries" else "has no leader"
            raise Unavailable(f"this node {problem}; use another node, or retry later", code="no_leader")

    def raise_if_cut_off(self) -> None:
        self._check_node()
        if self.state is LeaderState.CUT_OFF:
            self.require_leader()

    def guard(self) -> Guard:
        return Guard(self.raise_if_cut_off, self._guards)


class LeaderTimer:
    """Derives the `LeaderState` (present, election or cut off) from the consensus engine's role changes."""

    def __init__(self, publish: Callable[[LeaderState], None]) -> None:
        self._on_state = publish
        self._state = LeaderState.PRESENT
        self._is_starved = False
        self._has_ever_had_leader = False
        self._cut_off_timer: asyncio.TimerHandle | None = None
        """Set for as long as there is no leader."""

    def is_leaderless(self) -> bool:
        """Return whether the node has had no leader for `CUT_OFF_S`."""
        return self._state is LeaderState.CUT_OFF

    def set_starved(self, is_starved: bool) -> None:
        """Record whether replication to this node has stalled.

        It then counts as cut off, even with a known leader.
        """
        self._is_starved = is_starved
        self._publish(self._state)

    def _publish(self, state: LeaderState) -> None:
        self._state = state
        self._on_state(LeaderState.CUT_OFF if self._is_starved else state)

    def on_role(self, role: Role, leader: str | None) -> None:
        """Publish whether this node has a leader, after the consensus engine reports a new role or leader.

        The state goes from PRESENT to ELECTION when the leader is lost, and to CUT_OFF after `CUT_OFF_S` without one.
        """
        if leader is not None:
            if self._cut_off_timer is not None:
                self._cut_off_timer.cancel()
            self._cut_off_timer = None
            self._has_ever_had_leader = True
            self._publish(LeaderState.PRESENT)
            return

        if self._cut_off_timer is not None:
            # Restarting the timer would let each failed election round postpone CUT_OFF.
            return
        is_first_start = role == "starting" and not self._has_ever_had_leader
        if is_first_start:
            # A slow first start does not mean that the node is cut off.
            return

        self._cut_off_timer = asyncio.get_running_loop().call_later(CUT_OFF_S, self._publish, LeaderState.CUT_OFF)
        is_engine_running = role not in ("starting", "stopped")
        if self._has_ever_had_leader and is_engine_running:
            self._publish(LeaderState.ELECTION)
