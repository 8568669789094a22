"""Decides when queued commands are grouped into a log entry and sent to the consensus engine.

A lone command never waits. If no entry is in flight, all queued commands become one entry at once. Otherwise another
entry is sent when it is worth its cost: when it has at least half as many commands as are in flight, or many commands
or bytes. So groups grow with the load, which costs every member less, and a slow network still carries several
entries at a time. On a slow network, a command that just misses its group would wait a whole round trip, so a timer
sends it after a fraction of the round trip.

Commands that may take long to apply have a separate queue (`txn_throttle.py`) and separate entries. When many bytes
are queued, lease renewals and small commands overtake large ones (`byte_window.py`). Commands share an entry only if
their deadlines are close, or all far away (`batches.py`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv_core.errors import Overloaded, RequestError
from raftkv_server.node.writes.backlog import Backlog
from raftkv_server.node.writes.batches import Batch, Proposal, take_entry
from raftkv_server.node.writes.byte_window import BYTES_MIN, ByteWindow
from raftkv_server.node.writes.deadline_timer import DeadlineTimer
from raftkv_server.node.writes.in_flight import InFlight
from raftkv_server.process.error_forwarding import report

__all__ = ["WINDOW_ENTRIES", "Dispatcher"]

WINDOW_ENTRIES: Final = 8
"""Limit on entries in flight."""

GROUP_RATIO: Final = 2
"""A further entry is sent once the queue has one command for this many in flight. A lower value makes larger groups,
a higher value shorter waits."""

GROUP_COMMANDS: Final = 32
GROUP_BYTES: Final = 64 << 10
"""An entry is also sent once the queue holds this much, as its overhead is then small compared with its commands."""

DISTANT_S: Final = 0.008
RECENT_ENTRIES: Final = 32
"""If this many entries in a row take `DISTANT_S` while few commands wait, the network or a disk is slow."""

SLOW_S: Final = 0.1
COOLDOWN_FRACTION: Final = 0.5
COOLDOWN_S_MAX: Final = 1.0
"""After a costly entry that took more than `SLOW_S`, the next costly entry waits for a fraction of that time, so that
slower members do not fall ever further behind."""


class Dispatcher:
    """Groups queued commands into log entries, and decides when to submit each with the callback `send`.

    Batches that cannot be replicated before their deadline are passed to `refuse` instead.
    """

    def __init__(
        self,
        backlog: Backlog,
        in_flight: InFlight,
        deadlines: DeadlineTimer,
        *,
        send: Callable[[bytes, Proposal], None],
        refuse: Callable[[list[Batch], RequestError], None],
        window: int,
        header_bytes: int,
    ) -> None:
        self.history_id = b""
        """The epoch of new entries. Nothing is sent while it is empty."""
        self.byte_window = ByteWindow(header_bytes)
        self._loop = asyncio.get_running_loop()
        self._backlog = backlog
        self._in_flight = in_flight
        self._deadlines = deadlines
        self._send = send
        self._refuse = refuse
        self._entries_max = window
        self._header_bytes = header_bytes

        self._cooldown_timer: asyncio.TimerHandle | None = None
        self._group_timer: asyncio.TimerHandle | None = None
        """Sends a group that is still too small."""
        self._latencies_s = deque([0.0], maxlen=RECENT_ENTRIES)
        self._is_uncontended = False
        """The last entry held one command, and nothing was waiting when it was applied. So the next command is sent
        at once instead of waiting for others in the same loop iteration."""
        self._is_scheduled = False
        self._backoff_until = 0.0
        """Loop time before which nothing is sent, or 0.0."""

    def on_queued(self) -> None:
        """Dispatch a new batch: at once if there is no other load, or else at the end of this loop iteration."""
        if self._is_uncontended and not (self._in_flight.proposals or self._is_scheduled or self._backoff_until):
            self._dispatch()
        else:
            self.schedule()

    def on_removed(self, proposal: Proposal, latency_s: float | None) -> None:
        """Update flow control after the log entry `proposal` was applied or failed, and schedule waiting commands.

        `latency_s` is None if the entry was not applied. Costly commands are those that may take long to apply.
        """
        backlog = self._backlog
        is_byte_window_in_use = self.byte_window.in_flight or self.byte_window.passing
        if is_byte_window_in_use:
            self.byte_window.end(proposal, latency_s, self._deadlines.now())
        if backlog.queue or backlog.costly.queues:
            self.schedule()
        if latency_s is None:
            return

        # A lone client gains nothing from waiting for others to share its next entry.
        self._is_uncontended = len(proposal.commands) == 1 and not backlog.commands
        self._latencies_s.append(latency_s)
        was_slow_and_costly = latency_s > SLOW_S and proposal.batches[0].cost > 0
        if was_slow_and_costly and self._cooldown_timer is None:
            # Without a pause before the next costly entry, slower members would fall ever further behind.
            cooldown_s = min(COOLDOWN_S_MAX, latency_s * COOLDOWN_FRACTION)
            self._cooldown_timer = self._loop.call_later(cooldown_s, self._end_cooldown)

    def on_new_term(self) -> None:
        """Forget the measured bandwidth, as the new leader's links may be slower."""
        self.byte_window = ByteWindow(self._header_bytes)

    def back_off(self, seconds: float) -> None:
        """Submit no log entries to the consensus engine for the next `seconds`."""
        self._backoff_until = self._loop.time() + seconds

    def schedule(self) -> None:
        """Build entries at the end of this loop iteration, because a batch was queued or may leave the queue."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._dispatch)

    def cancel_timers(self) -> None:
        for timer in (self._cooldown_timer, self._group_timer):
            if timer is not None:
                timer.cancel()

    def _dispatch(self, *, is_overdue: bool = False) -> None:
        """Send the queued commands as log entries, unless they are so few that waiting for more is cheaper.

        With `is_overdue`, even a small group is sent. An entry "in doubt" may be lost, so it is not counted.
        """
        if self._backoff_until:
            # The engine has refused an entry, as during an election.
            if self._loop.time() < self._backoff_until:
                self._loop.call_at(self._backoff_until, self._dispatch)
                return
            self._backoff_until = 0.0

        self._is_scheduled = False
        now = self._deadlines.now()
        if now >= self._deadlines.due_at:
            # The deadline timer is late, as after a suspension of the process. Expired commands must not be sent.
            self._deadlines.fire()
        if not self.history_id:
            # The cluster has not been bootstrapped yet.
            return

        backlog = self._backlog
        in_flight = self._in_flight
        queued_commands = backlog.commands - in_flight.commands
        # Each entry has a fixed cost. It pays off if the group is large, or not much smaller than what is in flight.
        is_group_worth_an_entry = (
            GROUP_RATIO * queued_commands >= in_flight.commands - in_flight.commands_in_doubt
            or queued_commands >= GROUP_COMMANDS
            or backlog.bytes - in_flight.bytes >= GROUP_BYTES
        )
        if backlog.bytes > BYTES_MIN:
            # So much data is waiting that the bandwidth to the other members sets the limit.
            self._dispatch_by_bytes(now)
        elif is_group_worth_an_entry or is_overdue:
            if self._group_timer is not None:
                self._group_timer.cancel()
                self._group_timer = None
            while backlog.queue and len(in_flight.proposals) - in_flight.entries_in_doubt < self._entries_max:
                self._send(self.history_id, take_entry(backlog.queue, now, self._header_bytes))
        elif backlog.queue and self._group_timer is None and backlog.commands < GROUP_COMMANDS:
            # The group waits for an entry in flight to complete. Under light load, a timer may shorten that wait.
            self._start_group_timer()

        # Commands that may take long to apply have their own queues, and pause after a slow entry.
        if backlog.costly.queues and self._cooldown_timer is None:
            self._dispatch_costly(now)

    def _dispatch_by_bytes(self, now: float) -> None:
        """Send as many queued bytes as the link can carry in time, and let small writes overtake the rest."""
        window = self.byte_window
        queue = self._backlog.queue
        expiring = window.take_expiring(queue, now)
        if expiring:
            report("overload", "writes were refused, as they could not be replicated before their deadline")
            self._refuse(expiring, Overloaded("this write cannot be replicated in time; retry later"))

        while self._has_free_entry_slot(window):
            proposal = window.take_next(queue, now)
            if proposal is None:
                break
            self._send(self.history_id, proposal)

        while overtaking := window.take_priority_entry(queue, now):
            self._send(self.history_id, overtaking)

    def _has_free_entry_slot(self, window: ByteWindow) -> bool:
        """Return whether another entry may be in flight. Those that may be lost, or that overtake, do not count."""
        counted = len(self._in_flight.proposals) - self._in_flight.entries_in_doubt - len(window.passing)
        return counted < self._entries_max

    def _dispatch_costly(self, now: float) -> None:
        """Send batches that may take long to apply.

        Only their total cost in flight limits them. The usual limit on entries in flight would starve them.
        """
        sent = [batch for proposal in self._in_flight.proposals.values() for batch in proposal.batches]
        taken = self._backlog.costly.take(sum(batch.cost for batch in sent))
        while taken:
            self._send(self.history_id, take_entry(taken, now, self._header_bytes))

    def _start_group_timer(self) -> None:
        """On a high-latency link, set a timer that sends the queued commands after a fraction of the round trip.

        This spreads the allowed number of entries in flight over one round trip. There is no delay if so few commands
        are pending that each can have its own entry.
        """
        round_trip_s = min(self._latencies_s)
        if round_trip_s >= DISTANT_S:
            delay_s = round_trip_s / self._entries_max if self._backlog.commands > self._entries_max else 0.0
            self._group_timer = self._loop.call_later(delay_s, self._send_small_group)

    def _send_small_group(self) -> None:
        self._group_timer = None
        if not self._backoff_until:
            self._dispatch(is_overdue=True)

    def _end_cooldown(self) -> None:
        self._cooldown_timer = None
        self.schedule()
