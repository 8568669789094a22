"""Groups commands into log entries, and returns the outcomes of applied entries to their proposers.

A lone command never waits. If no entry is in flight, all queued commands become one entry at once. Otherwise
another entry is sent when it is worth its cost: when it has at least half as many commands as are in flight, or many
commands or bytes. So groups grow with the load, which costs every member less, and a slow network still carries
several entries at a time. There a command that just misses its group would wait a whole round trip, so a timer sends
it after a small part of one.

Commands that may take long to apply wait apart (`costly.py`), and travel in entries of their own. When many
bytes wait, renewals and small commands pass large ones (`byte_window.py`). Commands share an entry only if their
deadlines are close, or all far away (`batches.py`).

Each batch has one *sink*, which gets the results of its commands in groups. A command succeeds only when it is
applied. If it fails, the error says truthfully what that means:

- Never given to the engine (queue full, node stopping, deadline passed): `not_applied`. This includes commands read
  after their deadline because this process was suspended: the client may have written something newer since.
- Refused by the engine, or lost: queued again while the deadline allows, as during an election, then `not_applied`.
- Given to the engine but not applied by the deadline, hidden by an installed snapshot, or in flight at a stop:
  `unknown`.

Only `_detect_lost` decides that an entry is lost. Engines just report the term in which an entry may enter the log,
and its position. A leader that dies or is cut off may have replicated the entry, so another leader may still commit
it. A forwarded entry may sit in a connection indefinitely, and the leader of that term may still accept it. An
applied entry of a later term settles both cases: terms in a log never decrease, so everything of the earlier term has
been applied here by then, either as entries, which answers their proposers, or within a snapshot, which does not list
its commands. The start of a later term alone settles nothing.

No command has its own task, timer or future. A batch costs one object, an entry costs one task if the engine must
wait for another node, and one timer serves all deadlines.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from raftkv_core.commands import Outcome
from raftkv_core.commands.decode import decode_command
from raftkv_core.commands.entries import (
    ProposalId,
    encode_entry,
    entry_header_bytes,
)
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
from raftkv_server.fsm.state import AppliedEntry
from raftkv_server.node.writes.batches import OVERDUE_S_MAX, Batch, FutureSink, Proposal, take_entry
from raftkv_server.node.writes.byte_window import BYTES_MIN, ByteWindow
from raftkv_server.node.writes.costly import CostlyQueue
from raftkv_server.node.writes.slow_writes import SlowWrites
from raftkv_server.process.incidents import report

__all__ = ["Proposer"]

WINDOW_ENTRIES: Final = 8
"""Limit on entries in flight."""

GROUP_RATIO: Final = 2
"""A further entry is sent once the queue has one command for this many in flight. A lower value makes larger groups,
a higher one shorter waits."""

GROUP_COMMANDS: Final = 32
GROUP_BYTES: Final = 64 << 10
"""Or once the queue holds this much: then the cost of an entry is small compared with that of its commands."""

DISTANT_S: Final = 0.008
RECENT_ENTRIES: Final = 32
"""If so many entries in a row take that long, and few commands wait, the cause is distance or a disk, not load."""

RETRY_INTERVAL_S: Final = 0.05
"""Pause before proposing again after the engine refused an entry."""

RETRY_BUDGET_MIN_S: Final = 0.25
"""Least time left for proposing a command again: an engine that finds no leader in time may not know the outcome."""

ANSWER_S: Final = 0.02
"""How long before the deadline the engine must answer; at the deadline the outcome counts as unknown."""

SWEEP_INTERVAL_MIN_S: Final = 0.01
"""Precision of deadlines."""

LINGER_S: Final = 5.0
"""How long a costly or large entry counts as in flight after its deadline. Members still have to apply it, so short
deadlines must not make room for more."""

SLOW_S: Final = 0.1
REST_PART: Final = 0.5
REST_S_MAX: Final = 1.0
"""After a costly entry that took more than `SLOW_S`, the next waits for a part of that time, so that slower members
do not fall ever further behind."""


class Proposer:
    """Queues commands and hands them to the engine. Use it only on the event loop's thread."""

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
        self._loop = asyncio.get_running_loop()
        self._now = now
        self._node_id = node_id
        self._incarnation = incarnation
        self.engine: Consensus
        """Set once the engine exists."""
        self._history_id = b""
        self._on_bug = on_bug
        self._commands_max = queue_commands
        self._bytes_max = queue_bytes
        self._window = window
        self._slow_writes = slow_writes
        self._header_bytes = entry_header_bytes(node_id)
        self._queue: deque[Batch] = deque()
        self._costly = CostlyQueue()
        self._byte_window = ByteWindow(self._header_bytes)
        self._resting: asyncio.TimerHandle | None = None
        """Ends the rest between costly entries."""
        self._holding: asyncio.TimerHandle | None = None
        """Sends a group that is still too small."""
        self._recent_s = deque([0.0], maxlen=RECENT_ENTRIES)
        self._proposals: dict[int, Proposal] = {}
        self._in_doubt = 0
        """Number of proposals that do not count towards the window."""
        self._in_doubt_commands = 0
        self._in_flight_commands = 0
        """Commands of all proposals. The other waiting commands are in the queue."""
        self._in_flight_bytes = 0
        self._sequence = 0
        self._applied = Position(0, 0)
        self._restored_index = 0
        self.waiting_commands = 0
        """Commands queued or in flight."""
        self._waiting_bytes = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._alone = False
        """The last entry held one command, and nothing was waiting when it was applied. So the next command is sent
        at once instead of waiting for others in the same loop iteration."""
        self._pump_scheduled = False
        self._pump_after = 0.0
        """Loop time before which nothing is proposed; 0.0 if there is no pause."""
        self._sweep: asyncio.TimerHandle | None = None
        self._sweep_at = inf
        self._stopping = False
        self._drained: asyncio.Future[None] | None = None
        self._counts = dict.fromkeys(("commands", "entries", "refused", "unknown"), 0)
        """Counters since the start. `commands` and `entries` count only applied ones."""
        self._entry_s_total = 0.0
        """Total time from the engine to apply over all entries: commit latency plus the time to apply."""
        self._entry_s_max = 0.0

    def metrics(self) -> dict[str, int | float]:
        return {
            **self._counts,
            "waiting": self.waiting_commands,
            "entry_s_total": round(self._entry_s_total, 6),
            "entry_s_max": round(self._entry_s_max, 6),
        }

    def is_waiting(self, command: bytes) -> bool:
        """Return whether this very command is queued or in flight."""
        return any(command in each.commands for each in (*self._queue, *self._costly, *self._proposals.values()))

    # ---------------------------------------------------------------- in

    def add(self, batch: Batch, *, always: bool = False) -> None:
        """Queue as many commands as there is room for, or all of them with `always`. The rest fail at once with
        Overloaded."""
        if self._stopping:
            self._refuse(batch, node_stopping())
            return
        now = self._now()
        if batch.deadline <= now:
            self._refuse(batch, _too_late())
            return
        if not always:
            batch.queued_at = now
        factor = 2 if batch.renews else 1  # other commands cannot fill the room of renewals
        room_commands = factor * self._commands_max - self.waiting_commands
        room_bytes = factor * self._bytes_max - self._waiting_bytes
        if not always and (len(batch.commands) > room_commands or batch.bytes > room_bytes):
            batch, others = batch.cut(batch.fitting(room_commands, room_bytes, len(batch.commands)))
            report("overload", "writes were refused, as limits.queue_commands or queue_bytes was reached")
            self._refuse(
                others,
                Overloaded(
                    f"{self.waiting_commands} commands are already waiting; retry later, or raise "
                    "limits.queue_commands and limits.queue_bytes"
                ),
            )
            if not batch.commands:
                return
        self.waiting_commands += len(batch.commands)
        self._waiting_bytes += batch.bytes
        if batch.cost:
            self._costly.add(batch)
        else:
            self._queue.append(batch)
        if batch.deadline < self._sweep_at:
            self._arm(batch.deadline)
        if self._alone and not (self._proposals or self._pump_scheduled or self._pump_after):
            self._pump()
        else:
            self._wake()

    def propose(self, command: bytes, timeout_s: float, weight: int = 0) -> asyncio.Future[Outcome]:
        """Queue a small command of the node itself, whatever the load. With `weight` 0 its largest possible weight is
        used."""
        sink = FutureSink(self._loop)
        weights = [weight or decode_command(split_principal(command)[1]).operation.weight()]
        batch = Batch(sink, 0, [command], self._now() + timeout_s, weights)
        self.add(batch, always=True)
        return sink.future

    def begin_epoch(self, command: bytes, history_id: bytes, timeout_s: float) -> asyncio.Future[Outcome]:
        """Propose `genesis` ahead of the queue, which cannot move before it is applied."""
        sink = FutureSink(self._loop)
        batch = Batch(sink, 0, [command], self._now() + timeout_s)
        self.waiting_commands += 1
        self._waiting_bytes += batch.bytes
        self._arm(batch.deadline)
        proposal = Proposal([batch], batch.commands, batch.bytes)
        proposal.again = False
        self._launch(history_id, proposal)
        return sink.future

    def set_history(self, history_id: bytes) -> None:
        """Set the epoch for new entries. Before genesis it is b"", and batches stay queued."""
        self._history_id = history_id
        if self._queue or self._costly.lines:
            self._wake()

    def _refuse(self, batch: Batch, error: RequestError) -> None:
        self._counts["refused"] += batch.fail(error)

    # ---------------------------------------------------------------- out

    def _wake(self) -> None:
        """Build entries at the end of this loop iteration, because a batch was queued or may leave the queue."""
        if not self._pump_scheduled:
            self._pump_scheduled = True
            self._loop.call_soon(self._pump)

    def _pump(self, *, is_overdue: bool = False) -> None:
        if self._pump_after:
            if self._loop.time() < self._pump_after:
                self._loop.call_at(self._pump_after, self._pump)
                return
            self._pump_after = 0.0
        self._pump_scheduled = False
        now = self._now()
        if now >= self._sweep_at:  # the timer is late, for example because the process was suspended
            self._expire()
        queued = self.waiting_commands - self._in_flight_commands
        if self._waiting_bytes > BYTES_MIN and self._history_id:
            self._pump_by_bytes(now)
        elif self._history_id and (
            GROUP_RATIO * queued >= self._in_flight_commands - self._in_doubt_commands
            or is_overdue
            or queued >= GROUP_COMMANDS
            or self._waiting_bytes - self._in_flight_bytes >= GROUP_BYTES
        ):  # otherwise the queue grows until an entry in flight ends
            if self._holding is not None:
                self._holding.cancel()
                self._holding = None
            while self._queue and len(self._proposals) - self._in_doubt < self._window:
                self._launch(self._history_id, take_entry(self._queue, now, self._header_bytes))
        elif self._queue and self._holding is None and self.waiting_commands < GROUP_COMMANDS:
            self._limit_hold()
        if self._costly.lines and self._history_id and self._resting is None:
            in_flight = [batch for proposal in self._proposals.values() for batch in proposal.batches]
            taken = self._costly.take(sum(batch.cost for batch in in_flight))
            while taken:  # their cost limits them; a full window would keep them waiting for ever
                self._launch(self._history_id, take_entry(taken, now, self._header_bytes))

    def _pump_by_bytes(self, now: float) -> None:
        window = self._byte_window
        if hopeless := window.take_hopeless(self._queue, now):
            report("overload", "writes were refused, as they could not be replicated before their deadline")
            self._refuse_queued(hopeless, Overloaded("this write cannot be replicated in time; retry later"))
        while len(self._proposals) - self._in_doubt < self._window + len(window.passing) and (
            proposal := window.take_next(self._queue, now)
        ):
            self._launch(self._history_id, proposal)
        while proposal := window.take_passing(self._queue, now):
            self._launch(self._history_id, proposal)

    def _limit_hold(self) -> None:
        """Spread the window over a round trip, unless it has room for each command."""
        if self._history_id and (quickest_s := min(self._recent_s)) >= DISTANT_S:
            hold_s = quickest_s / self._window if self.waiting_commands > self._window else 0.0
            self._holding = self._loop.call_later(hold_s, self._end_hold)

    def _end_hold(self) -> None:
        self._holding = None
        if not self._pump_after:
            self._pump(is_overdue=True)

    def _rest(self, seconds: float) -> None:
        if self._resting is None:
            self._resting = self._loop.call_later(min(REST_S_MAX, seconds * REST_PART), self._end_rest)

    def _end_rest(self) -> None:
        self._resting = None
        self._wake()

    def _launch(self, history_id: bytes, proposal: Proposal) -> None:
        self._sequence += 1
        proposal.sequence = self._sequence
        proposal.began = self._loop.time()
        if self._slow_writes is not None:
            proposal.totals = self._slow_writes.sample(proposal.began)
        proposal.restored_index = self._restored_index
        name = ProposalId(self._node_id, self._incarnation, proposal.sequence)
        data = encode_entry(history_id, name, proposal.commands)
        self._proposals[proposal.sequence] = proposal
        self._in_flight_commands += len(proposal.commands)
        self._in_flight_bytes += proposal.bytes
        try:
            proposal.position = self.engine.place(data)
        except Exception as error:  # noqa: BLE001 - report an engine's bug
            self._blame(proposal, "place", error)
        else:
            if proposal.position is None:
                task = self._loop.create_task(self._hand_over(proposal, data))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

    async def _hand_over(self, proposal: Proposal, data: bytes) -> None:
        deadlines = [batch.deadline for batch in proposal.batches]
        deadline = min(max(deadlines), min(deadlines) + OVERDUE_S_MAX)
        try:
            position = await self.engine.submit(data, max(0.001, deadline - ANSWER_S - self._now()))
        except NotApplied as error:
            self._lose(proposal, error)
        except OutcomeUnknown:
            self._set_in_doubt(proposal)  # apply may still give the outcome; otherwise the deadline ends the wait
        except Exception as error:  # noqa: BLE001 - report an engine's bug
            self._blame(proposal, "submit", error)
        else:
            if position is not None and proposal.sequence in self._proposals:
                proposal.position = position
                if not position.index:
                    self._set_in_doubt(proposal)
                self._detect_lost()

    def _blame(self, proposal: Proposal, call: str, error: Exception) -> None:
        self._set_in_doubt(proposal)
        self._on_bug(f"the consensus engine failed in {call}: {error!r}")

    # ---------------------------------------------------------------- ends

    def applied(self, results: Iterable[AppliedEntry], position: Position) -> None:
        """Answer the proposers of applied entries. The state machine is now at `position`."""
        self._applied = max(self._applied, position)
        if not self._proposals:
            return
        for result in results:
            name = result.proposal
            if name is None or name.incarnation != self._incarnation or name.node_id != self._node_id:
                continue
            proposal = self._proposals.get(name.sequence)
            if proposal is not None:
                seconds = self._loop.time() - proposal.began
                self._take_out(proposal, seconds)
                self._alone = len(proposal.commands) == 1 and not self.waiting_commands
                self._counts["entries"] += 1
                self._counts["commands"] += len(proposal.commands)
                self._recent_s.append(seconds)
                self._entry_s_total += seconds
                self._entry_s_max = max(self._entry_s_max, seconds)
                if seconds > SLOW_S and proposal.batches[0].cost:
                    self._rest(seconds)
                proposal.resolve(result.outcomes)
                self._log_if_slow(proposal.batches, "applied", proposal)
        if self._proposals:
            self._detect_lost()

    def restored(self, position: Position) -> None:
        """Note that a snapshot was installed. The outcome of entries at or below its position cannot be known
        here."""
        self._restored_index = position.index
        self._applied = position
        self._detect_lost()

    def _detect_lost(self) -> None:
        """End proposals that were not applied although the log has passed their position or term; see the module
        docstring."""
        applied = self._applied
        passed = [
            (proposal, at)
            for proposal in self._proposals.values()
            if (at := proposal.position) is not None and (at.term < applied.term or 0 < at.index <= applied.index)
        ]
        for proposal, at in reversed(passed):  # reversed, because each goes to the head of the queue
            if at.index <= self._restored_index and proposal.restored_index < self._restored_index:
                why = f"the node installed a snapshot that may or may not contain this command; {UNKNOWN_REMEDY}"
                self._fail(proposal, OutcomeUnknown(why))
            else:
                self._lose(
                    proposal, NotApplied("another leader's entry replaced this command in the log; retry"), pause_s=0
                )

    def term_changed(self) -> None:
        """Remove all proposals from the window: entries of an earlier term may never be applied. They keep
        waiting."""
        self._byte_window = ByteWindow(self._header_bytes)
        for proposal in self._proposals.values():
            self._set_in_doubt(proposal)

    async def drain(self, timeout_s: float) -> None:
        """Refuse new commands. Return when no command is waiting any more, or after `timeout_s`."""
        self._stopping = True
        if self.waiting_commands:
            self._drained = self._loop.create_future()
            await asyncio.wait([self._drained], timeout=timeout_s)

    async def stop(self) -> None:
        """End all waits: queued commands are not applied, and the outcome of those in flight is unknown."""
        self._stopping = True
        for timer in (self._sweep, self._resting, self._holding):
            if timer is not None:
                timer.cancel()
        queued, self._queue = self._queue, deque()
        self._refuse_queued([*queued, *self._costly.take_expired(inf)], node_stopping())
        for proposal in list(self._proposals.values()):
            self._fail(proposal, OutcomeUnknown(f"the node stopped before the outcome was known; {UNKNOWN_REMEDY}"))
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _lose(self, proposal: Proposal, error: NotApplied, pause_s: float = RETRY_INTERVAL_S) -> None:
        """Handle an entry that will never be applied: queue its commands again where time allows, so that clients do
        not notice an election or a stopping leader."""
        if proposal.sequence not in self._proposals:
            return
        batches: list[Batch] = []
        if (
            proposal.again
            and not self._stopping
            and error.retryable
            and error.code not in (Overloaded.code, NoSpace.code)
        ):
            self._pump_after = self._loop.time() + pause_s
            batches = proposal.take_back(self._now() + pause_s + RETRY_BUDGET_MIN_S)
        self._fail(proposal, error)
        for batch in batches:
            self.waiting_commands += len(batch.commands)
            self._waiting_bytes += batch.bytes
            if batch.cost:
                self._costly.add(batch)
        self._queue.extendleft(reversed([batch for batch in batches if not batch.cost]))
        if batches:
            self._wake()

    def _fail(self, proposal: Proposal, error: RequestError) -> None:
        if proposal.sequence in self._proposals:
            self._take_out(proposal)
            self._log_if_slow(proposal.batches, error.outcome, proposal)
            self._count(error, proposal.fail(error))

    def _take_out(self, proposal: Proposal, applied_after_s: float | None = None) -> None:
        self._byte_window.end(proposal, applied_after_s, self._now())
        del self._proposals[proposal.sequence]
        commands, size = len(proposal.commands), proposal.bytes
        if proposal.in_doubt:
            self._in_doubt -= 1
            self._in_doubt_commands -= commands
        self._in_flight_commands -= commands
        self._in_flight_bytes -= size
        self.waiting_commands -= commands
        self._waiting_bytes -= size
        if self._queue or self._costly.lines:
            self._wake()
        elif self._drained is not None:
            self._check_drained()

    def _set_in_doubt(self, proposal: Proposal) -> None:
        if not proposal.in_doubt:
            proposal.in_doubt = True
            self._in_doubt += 1
            self._in_doubt_commands += len(proposal.commands)
            if self._queue:
                self._wake()

    def _refuse_queued(self, batches: list[Batch], error: RequestError) -> None:
        self._log_if_slow(batches, error.outcome)
        for batch in batches:
            self.waiting_commands -= len(batch.commands)
            self._waiting_bytes -= batch.bytes
            self._refuse(batch, error)
        self._check_drained()

    def _log_if_slow(self, batches: list[Batch], outcome: str, proposal: Proposal | None = None) -> None:
        """Log one line if any of the batches that end now was slow. `proposal` is None if they end in the queue."""
        if (slow_writes := self._slow_writes) is None:
            return
        now = self._now()
        slow_before = now - slow_writes.threshold_s
        for batch in batches:
            if batch.queued_at <= slow_before and not batch.ended:
                commands, duration_s = sum(len(each.commands) for each in batches), now - batch.queued_at
                if proposal is None:
                    slow_writes.report(outcome, commands, duration_s)
                else:
                    slow_writes.report(
                        outcome, commands, duration_s, self._loop.time() - proposal.began, proposal.totals
                    )
                return

    def _check_drained(self) -> None:
        if self._drained is not None and not self.waiting_commands and not self._drained.done():
            self._drained.set_result(None)

    def _count(self, error: RequestError, commands: int) -> None:
        self._counts["unknown" if error.outcome == "unknown" else "refused"] += commands

    # ---------------------------------------------------------------- deadlines

    def _arm(self, deadline: float) -> None:
        """Make the timer fire at `deadline` or earlier."""
        if deadline < self._sweep_at:
            if self._sweep is not None:
                self._sweep.cancel()
            now = self._now()
            self._sweep_at = max(deadline, now + SWEEP_INTERVAL_MIN_S)
            self._sweep = self._loop.call_later(self._sweep_at - now, self._expire)

    def _expire(self) -> None:
        """Fail all commands whose deadline has passed, and set the timer for the next deadline."""
        if self._sweep is not None:
            self._sweep.cancel()
        self._sweep, self._sweep_at = None, inf
        now = self._now()
        late = [batch for batch in self._queue if batch.deadline <= now]
        if late:
            self._queue = deque([batch for batch in self._queue if batch.deadline > now])
            self._refuse_queued(late, _too_late())
        if late := self._costly.take_expired(now):
            self._refuse_queued(late, _too_late())
            self._wake()  # another line may have the turn now
        deadlines = [batch.deadline for batch in (*self._queue, *self._costly)]
        for proposal in list(self._proposals.values()):
            unknown = OutcomeUnknown(f"the deadline passed before the outcome was known; {UNKNOWN_REMEDY}")
            self._log_if_slow([batch for batch in proposal.batches if batch.deadline <= now], "unknown", proposal)
            self._count(unknown, proposal.fail(unknown, now))
            ends = [batch.deadline for batch in proposal.batches if not batch.ended]
            if proposal in self._byte_window.in_flight or any(batch.cost for batch in proposal.batches):
                ends += [end for batch in proposal.batches if (end := batch.deadline + LINGER_S) > now]
            deadlines += ends
            if not ends:
                self._take_out(proposal)
        if deadlines:
            self._arm(min(deadlines))


def _too_late() -> Unavailable:
    return Unavailable("the deadline passed before the command could be proposed; retry later")
