"""Submits commands to the consensus engine, and reports each command's outcome to its caller.

Commands wait in the `Backlog`, the `Dispatcher` groups them into log entries, and `InFlight` tracks these entries.

Each batch has one *sink*, which gets the results of its commands in groups. A command succeeds only when it is
applied. If it fails, the error states whether it may still take effect:

- Never given to the engine (queue full, node stopping, deadline passed): `not_applied`. This includes commands read
  after their deadline because this process was suspended: the client may have written something newer since.
- Refused by the engine, or lost: queued again while the deadline allows, as during an election, then `not_applied`.
- Given to the engine but not applied by the deadline, hidden by an installed snapshot, or in flight at a stop:
  `unknown`.

No command has its own task, timer or future. A batch costs one object, an entry costs one task if the engine must
wait for another node, and one timer serves all deadlines.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from raftkv_core.commands import Outcome
from raftkv_core.commands.decode import decode_command
from raftkv_core.commands.entries import ProposalId, encode_entry, entry_header_bytes
from raftkv_core.commands.principal import split_principal
from raftkv_core.errors import (
    UNKNOWN_REMEDY,
    NoSpace,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    RequestError,
    Unavailable,
    node_stopping,
)
from raftkv_core.interfaces.consensus import Consensus, Position
from raftkv_core.values import new
from raftkv_server.fsm.state import AppliedEntry
from raftkv_server.node.writes.backlog import Backlog
from raftkv_server.node.writes.batches import OVERDUE_S_MAX, Batch, FutureSink, Proposal
from raftkv_server.node.writes.deadline_timer import DeadlineTimer
from raftkv_server.node.writes.dispatcher import WINDOW_ENTRIES, Dispatcher
from raftkv_server.node.writes.in_flight import InFlight
from raftkv_server.node.writes.proposer_stats import ProposerStats
from raftkv_server.node.writes.slow_writes import SlowWrites
from raftkv_server.process.error_forwarding import report

__all__ = ["Proposer"]

RETRY_INTERVAL_S: Final = 0.05
"""Backoff before proposing again after the engine refused an entry."""

RETRY_BUDGET_MIN_S: Final = 0.25
"""Least time left for proposing a command again: an engine that finds no leader in time may not know the outcome."""

RESPONSE_MARGIN_S: Final = 0.02
"""How long before the deadline the engine must respond; at the deadline the outcome counts as unknown."""

LINGER_S: Final = 5.0
"""How long a costly or large entry counts as in flight after its deadline. Members still have to apply it, so short
deadlines must not free capacity for more."""


class Proposer:
    """Queues commands and submits them to the engine. Use it only on the event loop's thread."""

    def __init__(
        self,
        node_id: str,
        incarnation: int,
        *,
        now: Callable[[], float],
        on_bug: Callable[[str], None],
        queue_commands: int,
        queue_bytes: int,
        window: int = WINDOW_ENTRIES,
        slow_writes: SlowWrites | None = None,
    ) -> None:
        """Create a proposer with an empty queue.

        `now` is the clock for all deadlines, `Clock.boottime`. `on_bug` is called when the engine raises an
        exception that its interface does not allow."""
        self.engine: Consensus
        """Set once the engine exists."""
        self._loop = asyncio.get_running_loop()
        self._now = now
        self._node_id = node_id
        self._incarnation = incarnation
        self._on_bug = on_bug

        self._backlog = Backlog(queue_commands, queue_bytes)
        self._in_flight = InFlight()
        self._deadlines = DeadlineTimer(now, self._expire)
        self._dispatcher = Dispatcher(
            self._backlog,
            self._in_flight,
            self._deadlines,
            send=self._send,
            refuse=self._refuse_queued,
            window=window,
            header_bytes=entry_header_bytes(node_id),
        )
        self._stats = ProposerStats(now, slow_writes)
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopping = False

    @property
    def waiting_commands(self) -> int:
        """The number of commands that are queued or in flight."""
        return self._backlog.commands

    def metrics(self) -> dict[str, int | float]:
        return self._stats.metrics(self._backlog.commands)

    def is_waiting(self, command: bytes) -> bool:
        """Return whether an identical command is queued or in flight."""
        groups = (*self._backlog.queue, *self._backlog.costly, *self._in_flight.proposals.values())
        return any(command in each.commands for each in groups)

    def add(self, batch: Batch, *, always: bool = False) -> None:
        """Queue a batch of commands for the log. Those beyond the queue's limits fail at once with Overloaded.

        The node's own commands pass `always`, which ignores those limits.
        """
        if self._stopping:
            self._refuse(batch, node_stopping())
            return

        now = self._now()
        if batch.deadline <= now:
            self._refuse(batch, _deadline_error())
            return

        if not always:
            batch.queued_at = now
            fitting_count = self._backlog.count_fitting(batch)
            if fitting_count < len(batch.commands):
                batch, excess = batch.cut(fitting_count)
                self._refuse_excess(excess)
                if fitting_count == 0:
                    return

        self._backlog.append(batch)
        self._deadlines.arm(batch.deadline)
        self._dispatcher.on_queued()

    def propose(self, command: bytes, timeout_s: float, weight: int = 0) -> asyncio.Future[Outcome]:
        """Queue a small command of the node itself, bypassing the queue limits, and return a future of its result.

        `weight` is the memory cost of applying the command; with 0, its largest possible cost is used.
        """
        sink = FutureSink(self._loop)
        weights = [weight or decode_command(split_principal(command)[1]).operation.weight()]
        batch = Batch(sink, 0, [command], self._now() + timeout_s, weights)
        self.add(batch, always=True)
        return sink.future

    def begin_epoch(self, command: bytes, history_id: bytes, timeout_s: float) -> asyncio.Future[Outcome]:
        """Propose the `genesis` command ahead of the queue, which is blocked until that command is applied."""
        sink = FutureSink(self._loop)
        batch = Batch(sink, 0, [command], self._now() + timeout_s)
        self._backlog.add_pending(batch)
        self._deadlines.arm(batch.deadline)
        proposal = Proposal([batch], batch.commands, batch.bytes)
        proposal.is_retryable = False
        self._send(history_id, proposal)
        return sink.future

    def set_history(self, history_id: bytes) -> None:
        """Set the Raft log id (epoch) that new entries carry.

        Until the cluster is bootstrapped, `history_id` is b"" and batches stay queued.
        """
        self._dispatcher.history_id = history_id
        if self._backlog.queue or self._backlog.costly.queues:
            self._dispatcher.schedule()

    def applied(self, results: Iterable[AppliedEntry], position: Position) -> None:
        """Deliver the outcomes of applied log entries to the callers that proposed them through this process.

        The state machine is now at `position`.
        """
        in_flight = self._in_flight
        in_flight.applied = max(in_flight.applied, position)
        if not in_flight.proposals:
            return

        for result in results:
            origin = result.proposal
            if origin is None or origin.incarnation != self._incarnation or origin.node_id != self._node_id:
                # The entry comes from the engine itself, from an earlier run of this node, or from another node.
                continue
            proposal = in_flight.proposals.get(origin.sequence)
            if proposal is None:
                # Its callers have already been sent an error, as after a timeout.
                continue
            latency_s = self._loop.time() - proposal.sent_at
            self._remove(proposal, latency_s)
            self._stats.count_applied(proposal, latency_s)
            proposal.resolve(result.outcomes)
            self._stats.log_if_slow(proposal.batches, "applied", proposal)

        if in_flight.proposals:
            # Another leader's entries may have taken the places of those that remain.
            self._detect_lost()

    def restored(self, position: Position) -> None:
        """Record that a snapshot was installed. This node cannot know the outcome of entries up to its position."""
        self._in_flight.restored_index = position.index
        self._in_flight.applied = position
        self._detect_lost()

    def on_term_changed(self) -> None:
        """After a change of Raft term, stop counting earlier proposals against the limit on entries in flight.

        They may never be applied. Their callers keep waiting.
        """
        self._dispatcher.on_new_term()
        for proposal in self._in_flight.proposals.values():
            self._set_in_doubt(proposal)

    async def drain(self, timeout_s: float) -> None:
        """Refuse new commands. Return when no command is waiting any more, or after `timeout_s`."""
        self._stopping = True
        await self._backlog.wait_until_empty(timeout_s)

    async def stop(self) -> None:
        """Fail all commands: queued commands are not applied, and the outcome of those in flight is unknown."""
        self._stopping = True
        self._deadlines.cancel()
        self._dispatcher.cancel_timers()
        queued = [*self._backlog.take_expired(inf), *self._backlog.costly.take_expired(inf)]
        self._refuse_queued(queued, node_stopping())
        for proposal in list(self._in_flight.proposals.values()):
            self._fail(proposal, OutcomeUnknown(f"the node stopped before the outcome was known; {UNKNOWN_REMEDY}"))
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # ---------------------------------------------------------------- calls to the engine

    def _send(self, history_id: bytes, proposal: Proposal) -> None:
        """Encode a proposal as a log entry, and pass it to the engine: by `place` if possible, else in a task."""
        self._in_flight.add(proposal)
        proposal.sent_at = self._loop.time()
        slow_writes = self._stats.slow_writes
        if slow_writes is not None:
            proposal.totals = slow_writes.sample(proposal.sent_at)

        origin = new(ProposalId, (self._node_id, self._incarnation, proposal.sequence))
        data = encode_entry(history_id, origin, proposal.commands)
        try:
            proposal.position = self.engine.place(data)
        except Exception as error:  # noqa: BLE001 - report an engine's bug
            self._report_engine_bug(proposal, "place", error)
        else:
            if proposal.position is None:
                task = self._loop.create_task(self._submit(proposal, data))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    async def _submit(self, proposal: Proposal, data: bytes) -> None:
        """Submit a log entry to the consensus engine. Its callers get their results only when it is applied."""
        timeout_s = self._submit_timeout_s(proposal)
        try:
            position = await self.engine.submit(data, timeout_s)
        except NotApplied as error:
            self._retry_or_fail(proposal, error)
        except OutcomeUnknown:
            # The callers keep waiting, because the entry may still be applied before their deadline.
            self._set_in_doubt(proposal)
        except Exception as error:  # noqa: BLE001 - any other exception is a bug in the engine
            self._report_engine_bug(proposal, "submit", error)
        else:
            self._record_position(proposal, position)

    def _record_position(self, proposal: Proposal, position: Position | None) -> None:
        """Record an entry's log position, if the engine knows it, so that a loss of the entry can be detected."""
        is_still_in_flight = proposal.sequence in self._in_flight.proposals
        if position is None or not is_still_in_flight:
            return
        proposal.position = position
        if position.index == 0:
            # The engine knows only the term in which it forwarded the entry.
            self._set_in_doubt(proposal)
        self._detect_lost()

    def _submit_timeout_s(self, proposal: Proposal) -> float:
        """Wait for the most patient caller, unless that makes the least patient one too late."""
        deadlines = [batch.deadline for batch in proposal.batches]
        latest_allowed = min(deadlines) + OVERDUE_S_MAX
        deadline = min(max(deadlines), latest_allowed)

        remaining_s = deadline - RESPONSE_MARGIN_S - self._now()
        return max(0.001, remaining_s)

    def _report_engine_bug(self, proposal: Proposal, call: str, error: Exception) -> None:
        self._set_in_doubt(proposal)
        self._on_bug(f"the consensus engine failed in {call}: {error!r}")

    def _set_in_doubt(self, proposal: Proposal) -> None:
        if self._in_flight.set_in_doubt(proposal) and self._backlog.queue:
            self._dispatcher.schedule()

    def _remove(self, proposal: Proposal, latency_s: float | None = None) -> None:
        self._in_flight.remove(proposal)
        self._backlog.remove_pending(len(proposal.commands), proposal.bytes)
        self._dispatcher.on_removed(proposal, latency_s)

    # ---------------------------------------------------------------- failures

    def _detect_lost(self) -> None:
        """Handle proposals whose index or term the state machine has passed without applying them.

        They are retried if certainly lost, and fail with OutcomeUnknown if an installed snapshot may contain them.
        `in_flight.py` explains the rule.
        """
        for proposal in self._in_flight.list_superseded():
            if self._in_flight.may_be_in_snapshot(proposal):
                why = f"the node installed a snapshot that may or may not contain this command; {UNKNOWN_REMEDY}"
                self._fail(proposal, OutcomeUnknown(why))
            else:
                error = NotApplied("another leader's entry replaced this command in the log; retry")
                self._retry_or_fail(proposal, error, backoff_s=0)

    def _retry_or_fail(self, proposal: Proposal, error: NotApplied, backoff_s: float = RETRY_INTERVAL_S) -> None:
        """Handle an entry that will never be applied: queue its commands again where time allows, so that clients do
        not notice an election or a stopping leader."""
        if proposal.sequence not in self._in_flight.proposals:
            return
        batches: list[Batch] = []
        is_transient = error.retryable and error.code not in (Overloaded.code, NoSpace.code)
        if proposal.is_retryable and is_transient and not self._stopping:
            self._dispatcher.back_off(backoff_s)
            batches = proposal.take_retryable(self._now() + backoff_s + RETRY_BUDGET_MIN_S)

        self._fail(proposal, error)
        if batches:
            self._backlog.requeue(batches)
            self._dispatcher.schedule()

    def _fail(self, proposal: Proposal, error: RequestError) -> None:
        if proposal.sequence in self._in_flight.proposals:
            self._remove(proposal)
            self._stats.log_if_slow(proposal.batches, error.outcome, proposal)
            self._stats.count_failed(error, proposal.fail(error))

    def _refuse(self, batch: Batch, error: RequestError) -> None:
        self._stats.count_failed(error, batch.fail(error))

    def _refuse_excess(self, batch: Batch) -> None:
        report("overload", "writes were refused, as limits.queue_commands or queue_bytes was reached")
        message = (
            f"{self._backlog.commands} commands are already waiting; retry later, or raise "
            "limits.queue_commands and limits.queue_bytes"
        )
        self._refuse(batch, Overloaded(message))

    def _refuse_queued(self, batches: list[Batch], error: RequestError) -> None:
        self._stats.log_if_slow(batches, error.outcome)
        for batch in batches:
            self._backlog.remove_pending(len(batch.commands), batch.bytes)
            self._refuse(batch, error)

    def _expire(self) -> None:
        """Fail all commands whose deadline has passed, and set the timer for the next deadline."""
        now = self._now()
        self._expire_queued(now)
        deadlines = [batch.deadline for batch in (*self._backlog.queue, *self._backlog.costly)]
        for proposal in list(self._in_flight.proposals.values()):
            deadlines += self._expire_proposal(proposal, now)
        if deadlines:
            self._deadlines.arm(min(deadlines))

    def _expire_queued(self, now: float) -> None:
        """Fail the overdue batches in the ordinary queue, and in the queue of commands that are slow to apply."""
        expired = self._backlog.take_expired(now)
        if expired:
            self._refuse_queued(expired, _deadline_error())

        expired_costly = self._backlog.costly.take_expired(now)
        if expired_costly:
            self._refuse_queued(expired_costly, _deadline_error())
            # An expired batch may have blocked a cheaper one behind it.
            self._dispatcher.schedule()

    def _expire_proposal(self, proposal: Proposal, now: float) -> list[float]:
        """Fail the expired batches of an entry in flight. Return the times at which to check the entry again."""
        unknown = OutcomeUnknown(f"the deadline passed before the outcome was known; {UNKNOWN_REMEDY}")
        self._stats.log_if_slow([batch for batch in proposal.batches if batch.deadline <= now], "unknown", proposal)
        self._stats.count_failed(unknown, proposal.fail(unknown, now))

        deadlines = [batch.deadline for batch in proposal.batches if not batch.ended]
        is_large = proposal in self._dispatcher.byte_window.in_flight
        # Members may still have to apply the entry, so it counts as in flight for a while longer.
        if is_large or any(batch.cost for batch in proposal.batches):
            linger_ends = [batch.deadline + LINGER_S for batch in proposal.batches]
            deadlines += [end for end in linger_ends if end > now]
        if not deadlines:
            self._remove(proposal)
        return deadlines


def _deadline_error() -> Unavailable:
    return Unavailable("the deadline passed before the command could be proposed; retry later")
