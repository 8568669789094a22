"""The counters of entries in flight."""

from __future__ import annotations

from raftkv_server.node.writes.batches import Proposal
from raftkv_server.node.writes.in_flight import InFlight


def test_late_unknown_outcome_does_not_enlarge_the_window():
    """An engine may report an unknown outcome for an entry that was already applied or has expired."""
    in_flight, first, second = InFlight(), Proposal([], [b"a"], 1), Proposal([], [b"b", b"c"], 2)
    in_flight.add(first)
    in_flight.add(second)
    in_flight.remove(first)
    assert not in_flight.set_in_doubt(first)
    assert (in_flight.active_entries, in_flight.active_commands) == (1, 2)
