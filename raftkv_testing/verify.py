"""Checks the consistency of a store by recomputing everything that it maintains incrementally.

    with storage.read() as txn:
        assert contradictions(txn) == []

For tests of engines, and for checking a data directory after a crash. Works on any storage and only reads.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv_core.commands.row_encoding import (
    CHANGE_DELETE,
    CHANGE_KEY,
    change_bytes,
    change_key,
    decode_change,
    decode_pointer,
    encode_pointer,
    table_key,
)
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.storage.checksums import CheckedRead
from raftkv_server.fsm.storage.compaction import total_before
from raftkv_server.fsm.storage.meta import read_meta
from raftkv_server.fsm.storage.scrub import find_damage

__all__ = ["contradictions"]


def contradictions(txn: ReadTransaction) -> list[str]:
    """Return inconsistencies, one sentence each; [] for a sound store."""
    checked = CheckedRead(txn)
    return [*filter(None, [find_damage(checked)]), *_check_history(checked)]


def _check_history(txn: ReadTransaction) -> Iterator[str]:
    """Yield each contradiction in the uncompacted history, the table `changes`.

    A change's position is its revision and its number within that revision. Each change records the history's size
    before it, and the position of its key's previous change, which must link back to it through the table `next`.
    """
    state = read_meta(txn).state
    first_revision = state.compacted + 1
    history_bytes = total_before(txn.get, state, first_revision)
    expected = (first_revision, 0)
    newest_change_by_key: dict[bytes, tuple[tuple[int, int], int]] = {}
    for key, row in txn.scan("changes", change_key(first_revision, 0)):
        position = CHANGE_KEY.unpack(key)
        first_of_next_revision = (expected[0] + 1, 0)
        if position not in (expected, first_of_next_revision):
            yield f"change {position} follows where {expected} was expected"
        revision, number = position
        expected = (revision, number + 1)

        change = decode_change(row)
        if change.total_before != history_bytes:
            yield (
                f"change {position} says {change.total_before} history bytes lie before it, the rows say "
                f"{history_bytes}"
            )
        history_bytes += change_bytes(row)

        previous_revision, _previous_number = change.prev
        is_previous_retained = previous_revision > state.compacted
        if is_previous_retained and txn.get("next", change_key(*change.prev)) != encode_pointer(*position):
            yield f"change {change.prev} does not name {position} as its key's next"
        newest_change_by_key[change.key] = (position, change.op)

    if history_bytes != state.history_total:
        yield f"the state says {state.history_total} history bytes were made, the rows say {history_bytes}"
    for user_key, (position, operation) in newest_change_by_key.items():
        yield from _check_newest_change(txn, user_key, position, operation)


def _check_newest_change(txn: ReadTransaction, key: bytes, at: tuple[int, int], op: int) -> Iterator[str]:
    """Yield an inconsistency if the key's row and tombstone do not match its newest change, `op` at `at`."""
    tombstone = txn.get("tombstones", table_key(key))
    present = txn.get("kv", table_key(key)) is not None
    if op == CHANGE_DELETE:
        if present or tombstone is None or decode_pointer(tombstone) != at:
            yield f"{key!r} was deleted by {at}, but its row or tombstone says otherwise"
    elif not present or tombstone is not None:
        yield f"{key!r} was put by {at}, but its row or tombstone says otherwise"
