"""A membership change is in force from its append until it is truncated."""

from __future__ import annotations

from raftkv_consensus_pysyncobj.membership import Membership, encode_members

from raftkv_core.interfaces.consensus import Entry, EntryKind, Position

ONE, TWO, THREE = ({f"node{number}": "" for number in range(1, count + 1)} for count in (1, 2, 3))


def change(index: int, members: dict[str, str]) -> Entry:
    return Entry(index, 1, EntryKind.CONFIG, encode_members(members))


def test_truncating_a_membership_entry_restores_the_previous_membership() -> None:
    """After a truncation, the membership before it is in force again. The first one can be truncated too."""
    membership = Membership()
    assert membership.observe(change(1, ONE))
    assert membership.observe(change(5, TWO))
    assert not membership.observe(Entry(6, 1, EntryKind.COMMAND, b""))
    assert not membership.truncate(6)
    assert membership.latest == TWO
    assert membership.truncate(5)
    assert (membership.index, membership.latest) == (1, ONE)
    assert membership.truncate(1)
    assert membership.latest == {}


def test_membership_entries_already_in_the_store_are_ignored() -> None:
    """Entries that the store already reflects are not counted again; of the applied ones, only the newest is kept."""
    membership = Membership()
    membership.reset(Position(7, 1), encode_members(TWO))
    assert not membership.observe(change(7, ONE))
    assert membership.observe(change(9, THREE))
    membership.applied(9)
    assert not membership.truncate(10)
    assert (membership.index, membership.latest) == (9, THREE)
