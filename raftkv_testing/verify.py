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
    return [*filter(None, [find_damage(checked)]), *_history(checked)]


def _history(txn: ReadTransaction) -> Iterator[str]:
    """Check the changes above the compacted revision: no gaps, correct totals, and the newest change of each key
    matches `kv` or `tombstones`."""
    state = read_meta(txn).state
    first = change_key(state.compacted + 1, 0)
    total = total_before(txn.get, state, state.compacted + 1)
    expected = (state.compacted + 1, 0)  # a change's position: its revision, and its number within that revision
    newest: dict[bytes, tuple[tuple[int, int], int]] = {}
    for key, row in txn.scan("changes", first):
        at = CHANGE_KEY.unpack(key)
        first_of_next_revision = (expected[0] + 1, 0)
        if at not in (expected, first_of_next_revision):
            yield f"change {at} follows where {expected} was expected"

        expected = (at[0], at[1] + 1)
        change = decode_change(row)
        if change.total_before != total:
            yield f"change {at} says {change.total_before} history bytes lie before it, the rows say {total}"

        total += change_bytes(row)
        if change.prev[0] > state.compacted:
            pointer = txn.get("next", change_key(*change.prev))
            if pointer != encode_pointer(*at):
                yield f"change {change.prev} does not name {at} as its key's next"
        newest[change.key] = (at, change.op)

    if total != state.history_total:
        yield f"the state says {state.history_total} history bytes were made, the rows say {total}"
    for user_key, (at, op) in newest.items():
        yield from _newest(txn, user_key, at, op)


def _newest(txn: ReadTransaction, key: bytes, at: tuple[int, int], op: int) -> Iterator[str]:
    """Yield an inconsistency if the key's row and tombstone do not match its newest change, `op` at `at`."""
    tombstone = txn.get("tombstones", table_key(key))
    present = txn.get("kv", table_key(key)) is not None
    if op == CHANGE_DELETE:
        if present or tombstone is None or decode_pointer(tombstone) != at:
            yield f"{key!r} was deleted by {at}, but its row or tombstone says otherwise"
    elif not present or tombstone is not None:
        yield f"{key!r} was put by {at}, but its row or tombstone says otherwise"
