"""The counters of entries in flight."""

from __future__ import annotations

from raftkv_server.node.writes.batches import Proposal
from raftkv_server.node.writes.in_flight import InFlight


def test_unknown_outcome_reported_for_a_finished_entry_is_ignored():
    """An engine may report an unknown outcome for an entry that was already applied or has expired."""
    in_flight, first, second = InFlight(), Proposal([], [b"a"], 1), Proposal([], [b"b", b"c"], 2)
    in_flight.add(first)
    in_flight.add(second)
    in_flight.remove(first)
    assert not in_flight.set_in_doubt(first)
    assert (len(in_flight.proposals), in_flight.commands) == (1, 2)
    assert (in_flight.entries_in_doubt, in_flight.commands_in_doubt) == (0, 0)


def test_removing_an_entry_with_an_unknown_outcome_resets_the_in_doubt_counters():
    """The window returns to its size once an entry in doubt is applied or has failed."""
    in_flight, proposal = InFlight(), Proposal([], [b"a", b"b"], 2)
    in_flight.add(proposal)
    in_flight.set_in_doubt(proposal)
    assert (in_flight.entries_in_doubt, in_flight.commands_in_doubt) == (1, 2)
    in_flight.remove(proposal)
    assert (in_flight.entries_in_doubt, in_flight.commands_in_doubt) == (0, 0)
