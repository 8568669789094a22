"""Batches of commands waiting in a queue, and the log entries built from them.

A batch holds the commands that one caller proposed together, and their *sink*: the object that receives the commands'
outcomes or errors. A log entry is filled with whole batches; the last batch is split if only part of it fits. These
classes only track which sink waits for which command. `Dispatcher` decides when to build an entry.
"""

from __future__ import annotations

import asyncio
import builtins
from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Final, Protocol

from msgspec import Struct

from raftkv_core import limits
from raftkv_core.commands import Outcome
from raftkv_core.commands.entries import COMMAND_OVERHEAD_BYTES, ENTRY_WEIGHT_MAX
from raftkv_core.errors import RequestError
from raftkv_core.interfaces.consensus import Position
from raftkv_server.node.writes.slow_writes import WaitTotals

__all__ = ["Batch", "FutureSink", "Proposal", "Sink", "take_entry"]

OVERDUE_S_MAX: Final = 0.5
"""How long after a command's deadline the engine may still send its entry. A command that is sent much later may undo
a newer write of its client."""

ENOUGH_TIME_S: Final = 5.0
"""The engine gets at least this long for a command, or all the time that the command has left. With less, a short
stall of the engine would fail the writes of patient clients. With more, long timeouts would need separate entries
too, and a client with many different ones would fill the proposer's window."""


class Sink(Protocol):
    """Receives the result of a batch. Each command is reported once; a split batch is reported in parts."""

    def resolved(self, batch: Batch, outcomes: list[Outcome]) -> None:
        """Deliver the outcomes of the batch's commands."""

    def failed(self, batch: Batch, error: RequestError) -> None:
        """Report that all commands of the batch failed with `error`."""


class FutureSink:
    """Sink for a caller that proposes one command and awaits its outcome."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.future: asyncio.Future[Outcome] = loop.create_future()

    def resolved(self, batch: Batch, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        if not self.future.done():
            self.future.set_result(outcomes[0])

    def failed(self, batch: Batch, error: RequestError) -> None:  # noqa: ARG002
        if not self.future.done():
            self.future.set_exception(error)


class Batch(Struct, eq=False):
    """Commands that one caller proposes together, and the object (`sink`) that receives their results.

    `weights` holds each command's memory cost: the most records that applying it may hold. The total weight of a log
    entry is limited. None means that every command has weight 1.
    """

    sink: Sink
    token: int
    """The number by which `sink` identifies the first command."""
    commands: Sequence[builtins.bytes]
    deadline: float
    """In `Clock.boottime` seconds."""
    weights: Sequence[int] | None = None
    bytes: int = 0
    """The size of the commands in a log entry, computed from `commands`."""
    cost: int = 0
    """The rows that the batch's only command may examine, if `txn_throttle.py` throttles it; otherwise 0."""
    growth: Callable[[], int] | None = None
    """Returns by how much `cost` may have grown since it was set."""
    queued_at: float = inf
    """When the proposer queued a client's batch, in `Clock.boottime` seconds."""
    renews: bool = False
    """Whether all its commands renew leases."""
    ended: bool = False
    """Whether the batch has failed and its sink was informed."""
    retry_order: tuple[int, int] | None = None
    """Sorts the batches that are proposed again: by the `sequence` of their first proposal, then by offset in it."""

    def __post_init__(self) -> None:
        self.bytes = sum(map(len, self.commands)) + COMMAND_OVERHEAD_BYTES * len(self.commands)

    def fitting(self, room_commands: int, room_bytes: int, room_weight: int) -> int:
        """Return how many leading commands fit within limits on count, bytes and weight (memory cost)."""
        for place, command in enumerate(self.commands[: max(0, room_commands)]):
            room_bytes -= len(command) + COMMAND_OVERHEAD_BYTES
            room_weight -= 1 if self.weights is None else self.weights[place]
            if room_bytes < 0 or room_weight < 0:
                return place
        return max(0, min(len(self.commands), room_commands))

    def cut(self, count: int) -> tuple[Batch, Batch]:
        """Split into the first `count` commands and the rest."""
        first = Batch(self.sink, self.token, self.commands[:count], self.deadline)
        others = Batch(self.sink, self.token + count, self.commands[count:], self.deadline)
        if self.weights is not None:
            first.weights = self.weights[:count]
            others.weights = self.weights[count:]
        first.renews = others.renews = self.renews
        first.queued_at = others.queued_at = self.queued_at
        if self.retry_order:
            sequence, offset = self.retry_order
            first.retry_order = (sequence, offset)
            others.retry_order = (sequence, offset + count)
        return first, others

    def fail(self, error: RequestError) -> int:
        """Report `error` to the receiver of this batch's results (`sink`), unless the batch has already failed.

        Returns the number of commands that this call failed.
        """
        if self.ended:
            return 0
        self.ended = True
        self.sink.failed(self, error)
        return len(self.commands)


class Proposal(Struct, eq=False):
    """One proposed log entry: its commands, and the callers' batches that wait for their results."""

    batches: list[Batch]
    commands: Sequence[builtins.bytes]
    bytes: int
    sequence: int = 0
    sent_at: float = 0.0
    """Loop time at which the entry was submitted to the consensus engine."""
    totals: WaitTotals | None = None
    """The node's cumulative fsync and storage wait times when the entry was submitted."""
    position: Position | None = None
    """Position that `Consensus.submit` returned."""
    restored_index: int = 0
    """Index of the last installed snapshot when the engine got the proposal."""
    in_doubt: bool = False
    """Whether the entry may never be applied, and so does not count towards the limit on entries in flight."""
    is_retryable: bool = True
    """Whether the entry's commands may be proposed again if they were not applied."""

    def resolve(self, outcomes: list[Outcome]) -> None:
        """Deliver the applied entry's outcomes, one per command, to the callers that proposed them."""
        start = 0
        for batch in self.batches:
            end = start + len(batch.commands)
            if not batch.ended:
                batch.sink.resolved(batch, outcomes[start:end])
            start = end

    def fail(self, error: RequestError, until: float = inf) -> int:
        """Fail all batches whose deadline is not after `until`. Returns how many commands were affected."""
        return sum([batch.fail(error) for batch in self.batches if batch.deadline <= until])

    def take_retryable(self, until: float) -> list[Batch]:
        """Remove and return the batches whose deadline is after `until`, to queue them again. Call it only for a
        proposal that will never be applied."""
        retryable = [batch for batch in self.batches if batch.deadline > until and not batch.ended]
        self.batches = [batch for batch in self.batches if batch not in retryable]
        offset = 0
        for batch in retryable:
            batch.retry_order = batch.retry_order or (self.sequence, offset)
            offset += len(batch.commands)
        return retryable


def take_entry(queue: deque[Batch], now: float, header_bytes: int, bytes_max: int | None = None) -> Proposal:
    """Remove as many commands from the non-empty `queue` as fit into one log entry, and return them as a proposal.

    An entry is limited in commands, in bytes, and in weight, which is the memory needed to apply it. `bytes_max`
    lowers the limit on bytes, but the first command always fits.
    """
    commands: list[bytes] = []
    batches: list[Batch] = []
    total_bytes = 0
    commands_left = limits.ENTRY_COMMANDS_MAX
    weight_left = ENTRY_WEIGHT_MAX
    bytes_left = limits.ENTRY_BYTES_MAX - header_bytes
    if bytes_max is not None:
        first_command_bytes = len(queue[0].commands[0]) + COMMAND_OVERHEAD_BYTES
        bytes_left = min(bytes_left, max(bytes_max, first_command_bytes))

    # An entry has a single timeout, so its batches need similar deadlines. All distant ones count as equal.
    distant_deadline = now + ENOUGH_TIME_S
    earliest_deadline = inf
    latest_deadline = -inf
    skipped: list[Batch] = []
    while queue:
        batch = queue.popleft()
        deadline = min(batch.deadline, distant_deadline)
        has_similar_deadline = latest_deadline - OVERDUE_S_MAX <= deadline <= earliest_deadline + OVERDUE_S_MAX
        if batches and not has_similar_deadline:
            skipped.append(batch)
            continue

        count = len(batch.commands)
        weight = count if batch.weights is None else sum(batch.weights)
        if count > commands_left or batch.bytes > bytes_left or weight > weight_left:
            fitting_count = batch.fitting(commands_left, bytes_left, weight_left)
            if fitting_count == 0:
                queue.appendleft(batch)
                assert batches, "every admitted command fits into an empty entry"
                break
            # Both parts go back to the queue, and the next iteration takes the part that fits.
            queue.extendleft(reversed(batch.cut(fitting_count)))
            continue

        commands += batch.commands
        batches.append(batch)
        total_bytes += batch.bytes
        commands_left -= count
        bytes_left -= batch.bytes
        weight_left -= weight
        earliest_deadline = min(earliest_deadline, deadline)
        latest_deadline = max(latest_deadline, deadline)

    queue.extendleft(reversed(skipped))
    return Proposal(batches, commands, total_bytes)
