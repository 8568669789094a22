"""Compares the members' data continuously: each member reports through the log its digests at a given index.

The state machine computes digests after every 1,024th index. A member proposes its newest ones as a `check` command.
When a check is applied, every member compares the digests it has for that index. All members applied the same
entries, so a difference means damaged data or a bug:

- A node that differs from a majority of the members marks itself faulty. The mark is kept in the data directory. A
  faulty node is not ready, refuses writes and all reads except stale ones, and never leads. Its data is left
  unchanged, unless its integrity check (scrub) finds corruption. It still votes and keeps its log, which is sound.
- All other members raise an alarm until it agrees with a majority again. Without a majority, every member does.
- Only voters count. An observer reports nothing; it compares its own digests with those of their majority.

A quiet cluster may not reach the next such index for days. So members also ask each other for the digests after their
last entry, directly instead of through the log (`compare_newest`).
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftkv_core import commands
from raftkv_core.commands import Outcome
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import Clock
from raftkv_core.values import Finding, Position
from raftkv_server.fsm.context import Check
from raftkv_server.fsm.state import StateMachine

__all__ = ["DigestCheck", "Digests"]

TIMEOUT_S: Final = 10.0
ASK_INTERVAL_S: Final = 2.0
INDEXES_KEPT: Final = 64
"""Number of indexes for which the members' digests are kept, newest last."""

Digests = tuple[int, int]


class _Mismatch(NamedTuple):
    """Describes a digest mismatch between members.

    `differing` names the members outside the majority or, if there is no majority, all members that reported.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which is unused here
    majority: bool
    differing: list[str]


class DigestCheck:
    """Detects diverged replicas by comparing data digests. Call `poll` after entries that changed more than keys."""

    def __init__(
        self,
        machine: StateMachine,
        propose: Callable[[bytes, float], asyncio.Future[Outcome]],
        *,
        node_id: str,
        members: Callable[[], Sequence[str]],
        has_observers: Callable[[], bool] = lambda: False,
        faulty: str,
        mark_faulty: Callable[[str], None],
        on_faulty: Callable[[str], None],
        logger: Any,
    ) -> None:
        """Create the check. `members` must return the ids of the voters.

        `mark_faulty(reason)` persists that this node's data has diverged, and may raise OSError. `faulty` is the
        reason that an earlier run persisted, or "". `on_faulty` receives the reason once the consensus engine runs.
        """
        self._machine = machine
        self._propose = propose
        self._node_id = node_id
        self._voters = members
        self._has_observers = has_observers
        self._mark_faulty = mark_faulty
        self._on_faulty = on_faulty
        self._logger = logger
        self._proposed_index = 0
        self._is_proposing = False
        self._reports: OrderedDict[int, dict[str, Digests]] = OrderedDict()
        self.was_repaired = False
        """Whether the log may hold checks of a store that this node no longer has."""
        self._divergence_reason = faulty
        self.faulty = faulty
        """Why this node is faulty; "" if it is not."""
        self.agreed_index = 0
        """Newest index at which all members reported the same digests."""
        self._last_mismatch = _Mismatch(0, False, [])

    def begin(self) -> None:
        """If an earlier run marked this node's data as diverged, log that and notify the consensus engine.

        Call this once the engine has started.
        """
        if self.faulty:
            self._logger.error("this node is marked faulty: its data is corrupt or has diverged", reason=self.faulty)
            self._on_faulty(self.faulty)

    def set_damaged(self, reason: str) -> None:
        """Mark the node as faulty (unfit to serve) because of the corruption `reason`; "" clears that mark."""
        self.faulty = reason or self._divergence_reason

    def refuse(self) -> None:
        """Raise Unavailable if this node's data is corrupt or has diverged, because its responses may be wrong."""
        if self.faulty:
            raise self.refusal()

    def refusal(self) -> Unavailable:
        """Return the error with which a node rejects requests while its data is corrupt or has diverged."""
        return Unavailable(f"{self.faulty}; use another node", code="faulty")

    def findings(self) -> Iterator[Finding]:
        """Yield an alarm while a node whose data hash differs from the others' is still a member."""
        differing = self._differing
        if any(node_id in self._voters() for node_id in differing):
            yield Finding(
                "digests",
                "critical",
                f"the data of {' and '.join(differing)} differs at index {self._last_mismatch.index}",
                "Compare all members before you replace one",
                "raftkv doctor",
                member=differing[0] if len(differing) == 1 else "",
                listed_in="alarms",
            )

    @property
    def _differing(self) -> list[str]:
        """The members whose digests differ and have not matched again since."""
        return self._last_mismatch.differing if self._last_mismatch.index > self.agreed_index else []

    def metrics(self) -> dict[str, int]:
        return {
            "agreed_index": self.agreed_index,
            "differing": len(self._differing),
            "faulty": int(bool(self.faulty)),
        }

    def poll(self) -> None:
        """Compare the data hashes that members have newly reported through the log, and report this node's newest."""
        for check in self._machine.take_digest_reports():
            self._record_digests(check)
        index = self._machine.digest_index
        if index > self._proposed_index and not self._is_proposing:
            self._proposed_index = index
            voters = self._voters()
            is_compared = self._node_id in voters and (len(voters) > 1 or self._has_observers())
            if is_compared and self._machine.accepts_commands:
                self._propose_check(index, self._machine.digests()[index])

    async def compare_newest(
        self,
        others: Callable[[], Sequence[str]],
        ask: Callable[[str, bytes, Position], Awaitable[Digests | None]],
        clock: Clock,
    ) -> None:
        """Periodically compare this node's data digests with those of the members that are at the same log entry.

        `ask` returns a member's digests at a log position, or None if it is at another one. It raises Unavailable.
        """
        machine = self._machine
        position = Position(0, 0)
        reported: dict[str, Digests] = {}

        async def collect_digests(member: str) -> None:
            with suppress(Unavailable):
                digests = await ask(member, machine.history_id, position)
                if digests is not None:
                    reported[member] = digests

        while True:
            await clock.sleep(ASK_INTERVAL_S)
            peers = others()
            own = machine.digests_at(machine.history_id, machine.applied) if peers else None
            if own is None:
                # There is no peer, or this node has no comparable digests at the moment.
                continue

            # A member that has matched is not queried again until the next entry is applied.
            is_same_position = position == machine.applied
            agreeing = [member for member, digests in reported.items() if is_same_position and digests == own]
            position = machine.applied
            reported = dict.fromkeys([self._node_id, *agreeing], own)
            await asyncio.gather(*(collect_digests(peer) for peer in peers if peer not in reported))
            self._compare_if_conclusive(position.index, own, reported)

    def _compare_if_conclusive(self, index: int, own: Digests, reported: Mapping[str, Digests]) -> None:
        """Compare the voters' digests once all have reported, or a majority agrees.

        With only two digests that differ, the alarm could not name the member that diverged.
        """
        voters = self._voters()
        voter_digests = {voter: reported[voter] for voter in voters if voter in reported}
        largest_group = max(Counter(voter_digests.values()).values(), default=0)
        if len(voter_digests) == len(voters) or largest_group > len(voters) // 2:
            self._compare(index, voter_digests, len(voters))
            self._compare_observer(index, own, voter_digests, voters)

    def _propose_check(self, index: int, digests: Digests) -> None:
        """Report this node's digests at `index` through the log."""
        self._is_proposing = True

        def ended(outcome: asyncio.Future[Outcome]) -> None:
            self._is_proposing = False
            if not outcome.cancelled():
                # An error is ignored, because a later check replaces this one.
                outcome.exception()
                # Newer digests may be ready by now.
                self.poll()

        self._propose(commands.check(self._node_id, index, digests), TIMEOUT_S).add_done_callback(ended)

    def _record_digests(self, check: Check) -> None:
        """Store a member's report, and compare it with the other reports for the same index."""
        is_own = check.node_id == self._node_id
        if is_own and self.was_repaired and self._machine.digests().get(check.index) != check.digests:
            # The report describes the store from before the repair.
            return

        reports = self._reports.setdefault(check.index, {})
        reports[check.node_id] = check.digests
        while len(self._reports) > INDEXES_KEPT:
            self._reports.popitem(last=False)

        members = self._voters()
        heard = {member: reports[member] for member in members if member in reports}
        self._compare(check.index, heard, len(members))
        own = self._machine.digests().get(check.index)
        if own is not None:
            self._compare_observer(check.index, own, heard, members)

    def _compare_observer(
        self, index: int, own: Digests, heard: Mapping[str, Digests], voters: Sequence[str]
    ) -> None:
        """On a non-voting node, mark the store as faulty if its digests differ from those of a majority of the
        voters.
        """
        if self._node_id not in voters and not self._divergence_reason:
            for commonest, count in Counter(heard.values()).most_common(1):
                if count > len(voters) // 2 and commonest != own:
                    self._logger.error("this observer's data differs from the voters'", index=index)
                    self._become_faulty(index)

    def _compare(self, index: int, reported: Mapping[str, Digests], voter_count: int) -> None:
        """Compare the data digests that voters have reported for the log index `index`, and record the result."""
        majority = voter_count // 2 + 1
        tally = Counter(reported.values())
        do_all_agree = len(tally) <= 1
        if do_all_agree:
            # Only a majority can clear an alarm, and not with digests from before the mismatch.
            if len(reported) >= majority and index >= self._last_mismatch.index:
                self._record_agreement(index, reported, voter_count)
            return

        [(commonest, count)] = tally.most_common(1)
        has_majority = count >= majority
        # Without a majority, any of the members may be the one that has diverged.
        suspects = [member for member, digests in reported.items() if not has_majority or digests != commonest]
        self._record_mismatch(_Mismatch(index, has_majority, sorted(suspects)), reported)

    def _record_mismatch(self, mismatch: _Mismatch, reported: Mapping[str, Digests]) -> None:
        """Raise the alarm for differing digests, and mark this node as faulty if it differs from a majority."""
        is_outdated = mismatch.index <= self.agreed_index or mismatch.index < self._last_mismatch.index
        if is_outdated or mismatch == self._last_mismatch:
            return
        is_already_logged = (
            mismatch.differing == self._differing and mismatch.majority == self._last_mismatch.majority
        )
        self._last_mismatch = mismatch
        if is_already_logged:
            return

        self._logger.error(
            "members hold different data after the same entries",
            index=mismatch.index,
            differing=mismatch.differing,
            digests={
                member: [f"{digest:016x}" for digest in digests] for member, digests in sorted(reported.items())
            },
        )
        is_outvoted = mismatch.majority and self._node_id in mismatch.differing
        if is_outvoted and not self._divergence_reason:
            self._become_faulty(mismatch.index)

    def _record_agreement(self, index: int, reported: Mapping[str, Digests], members: int) -> None:
        """Clear the alarm for members whose digests match a majority, even while another member is down."""
        if len(reported) == members:
            self.agreed_index = max(self.agreed_index, index)
        still_differing = [each for each in self._differing if each not in reported]
        if still_differing != self._differing:
            self._last_mismatch = _Mismatch(
                self._last_mismatch.index if still_differing else index, self._last_mismatch.majority, still_differing
            )

    def _become_faulty(self, index: int) -> None:
        """Mark this node as faulty, also on disk, because its data differs from the majority's at `index`."""
        self.faulty = self._divergence_reason = (
            f"the data of this node ({self._node_id}) differs from that of a majority of the members at index {index}"
        )
        try:
            self._mark_faulty(self.faulty)
        except OSError as error:
            self._logger.error("could not write the marker file that flags this node as faulty", error=str(error))
        self._on_faulty(self.faulty)
