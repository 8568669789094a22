"""Distributes the user database to workers, and tracks when all members enforce a change to it.

Workers long-poll for the users; each request confirms that the worker enforces the previous response. Once all its
workers have confirmed, a member reports that through the log. Each response has an expiry, so a worker that is cut
off from the leader or from its node stops admitting users by itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from raftkv_core import commands
from raftkv_core.interfaces.transport import NamesNews
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.writes.internal_commands import InternalCommands, Propose

__all__ = ["UserDistributor"]

LONG_POLL_S: Final = 1.0
"""How long a worker's request waits for a change. The response also extends the validity of the worker's copy."""
POLL_INTERVAL_S: Final = 0.05
"""The long-poll wait while the node's user list may be out of date.

It is short, so that workers accept users again soon after the list is known to be current.
"""
CONFIRM_S: Final = 0.005
"""Interval at which a change checks for confirmations."""
FORGET_S: Final = 30.0
"""A worker that has not polled for this long is considered dead."""
RECONNECT_S: Final = 1.5
"""How long running workers may take to reconnect after the node process has restarted."""
TIMEOUT_S: Final = 5.0


class UserDistributor:
    """Serves the user database to workers, and reports which version they enforce.

    Call `poll` after entries that changed more than keys, and about once a second.
    """

    def __init__(
        self,
        machine: StateMachine,
        propose: Propose,
        *,
        node_id: str,
        members: Callable[[], Sequence[str]],
        now: Callable[[], float],
        confirmed_at: Callable[[], float | None],
        cut_off_s: float,
    ) -> None:
        """Create the publisher. `now` reads the boot-time clock.

        `confirmed_at` returns a time on that clock such that all writes acknowledged before it are applied on this
        node, or None if no such time is known yet. Workers may trust the user list for `cut_off_s` after that time; 0
        means forever.
        """
        self._machine = machine
        self._reports = InternalCommands(propose, TIMEOUT_S)
        self._node_id = node_id
        self._members = members
        self._now = now
        self._confirmed_at = confirmed_at
        self._cut_off_s = cut_off_s
        self._complete_at = now() + RECONNECT_S if machine.history_id else -inf
        self._worker_versions: dict[int, tuple[int, float]] = {}
        """The version of the user list that each worker enforces, and when the worker reported it."""
        self._announced_version = machine.users.number
        self._long_polls: set[asyncio.Future[None]] = set()

    async def names(self, known: int = -1, *, follower: int = 0) -> NamesNews:
        """Return the user database, after a short wait for a change if the caller already has its version `known`.

        A worker passes its id as `follower`, and so confirms that it enforces `known`. Other callers pass 0.
        """
        if follower:
            self._worker_versions[follower] = known, self._now()
            self.poll()

        if known == self._machine.users.number:
            try:
                await self._wait_for_change(has_users=known != 0)
            except asyncio.CancelledError:
                # The worker has exited, so no change has to wait for its confirmation.
                self._worker_versions.pop(follower, None)
                raise

        users = self._machine.users
        is_unchanged = known == users.number
        return NamesNews(users.number, b"" if is_unchanged else users.row, self._trusted_until())

    async def _wait_for_change(self, *, has_users: bool) -> None:
        """Wait for the next change of the user database, but only briefly while workers cannot trust their copy."""
        is_trusted = self._trusted_until() > self._now()
        changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._long_polls.add(changed)
        try:
            await asyncio.wait([changed], timeout=LONG_POLL_S if is_trusted or not has_users else POLL_INTERVAL_S)
        finally:
            self._long_polls.discard(changed)

    def applied_changes(self) -> int:
        """Return how many changes of users this node has applied."""
        return self._machine.users.number

    def complete_long_polls(self) -> None:
        """Complete all pending long polls of workers."""
        while self._long_polls:
            self._long_polls.pop().set_result(None)

    def _trusted_until(self) -> float:
        if not self._cut_off_s:
            # An empty store is never trusted, because it would reject every token as unknown.
            return inf if self._machine.history_id else -inf
        confirmed_at = self._confirmed_at()
        return -inf if confirmed_at is None else confirmed_at + self._cut_off_s

    async def unconfirmed(self, number: int, *, timeout_s: float) -> list[str]:
        """Wait up to `timeout_s` until all members enforce version `number` of the user list.

        Returns the ids of the members that still do not.
        """
        deadline = self._now() + timeout_s
        while True:
            seen = {**self._machine.users_seen, self._node_id: self._enforced_version()}
            missing = sorted(member for member in {self._node_id, *self._members()} if seen.get(member, 0) < number)
            if not missing or self._now() >= deadline:
                return missing
            await asyncio.sleep(CONFIRM_S)

    def _enforced_version(self) -> int:
        """Return the newest version of the user list that all workers of this node enforce."""
        now = self._now()
        if now < self._complete_at:
            return 0
        self._worker_versions = {
            worker: reported for worker, reported in self._worker_versions.items() if now - reported[1] < FORGET_S
        }
        return min([self._machine.users.number, *(known for known, _at in self._worker_versions.values())])

    def poll(self) -> None:
        """Wake the workers' long polls after a change of the user database, and report the version they enforce."""
        version = self._machine.users.number
        has_ever_had_users = version != 0
        if not has_ever_had_users:
            return
        if version != self._announced_version:
            self._announced_version = version
            self.complete_long_polls()
        self._report_enforced_version(newest=version)

    def _report_enforced_version(self, newest: int) -> None:
        """Tell the other members, through the log, once all workers here enforce a newer user database."""
        reported = self._machine.users_seen.get(self._node_id, 0)
        can_propose = not self._reports.in_flight and self._machine.accepts_commands
        if reported >= newest or not can_propose:
            return
        enforced = self._enforced_version()
        if enforced > reported and len(self._members()) > 1:
            # A still newer version may be enforced by the time that this report is applied.
            self._reports.send(commands.names_seen(self._node_id, enforced), lambda _outcome: self.poll())
