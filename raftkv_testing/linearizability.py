"""Checks whether the observations of a register's clients fit a single order of their operations.

    history = [
        Operation("write", 1.0, 3.0, value=b"a"),
        Operation("read", 2.0, 4.0, seen=b"a"),
        Operation("cas", 5.0, None, expected=b"a", value=b"b"),        # unknown outcome
    ]
    assert linearizable(history)

Each operation takes effect once, between its begin and its end. One with an unknown outcome may take effect at any
time after its begin, or never. The search is that of Wing and Gong, with Lowe's cache of visited states. Each value
must be written only once, so that a write with an unknown outcome can be ignored if nobody saw its value.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

__all__ = ["Operation", "Undecided", "linearizable"]

STEPS_MAX: Final = 200_000


class Undecided(Exception):
    """The search was abandoned, because too many operations overlap."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation of a client. `end` is None if the outcome is unknown; the fields about the result are then
    ignored."""

    kind: Literal["read", "write", "cas"]
    begin: float
    end: float | None
    value: bytes | None = None
    """The value to write; a cas writes it if the register holds `expected`."""
    expected: bytes | None = None
    seen: bytes | None = None
    """The value that a read returned, or that made a cas fail."""
    succeeded: bool = True
    """Whether a cas wrote its value."""


def linearizable(history: Sequence[Operation], initial: bytes | None = None, *, steps_max: int = STEPS_MAX) -> bool:
    """Return whether the operations on one register fit a single order. Raises Undecided after `steps_max` steps.

    This is a depth-first search over states: the set of operations that are done, as a bit mask, and the register's
    value. It succeeds once all operations with a known outcome are done.
    """
    operations = sorted(_relevant(history), key=lambda operation: operation.begin)
    required = sum(1 << index for index, operation in enumerate(operations) if operation.end is not None)
    visited: set[tuple[int, bytes | None]] = set()
    stack: list[tuple[int, bytes | None]] = [(0, initial)]
    while stack:
        done, value = stack.pop()
        if done & required == required:
            return True
        if (done, value) in visited:
            continue

        visited.add((done, value))
        if len(visited) > steps_max:
            raise Undecided(f"no linearization of {len(operations)} operations found in {steps_max} steps")
        stack += _next_states(operations, done, value)

    return False


def _next_states(operations: Sequence[Operation], done: int, value: bytes | None) -> list[tuple[int, bytes | None]]:
    """Return the state after each operation that may come next. `done` has a bit for each of the `operations`."""
    states = []
    earliest_end = math.inf
    for index, operation in enumerate(operations):
        if operation.begin > earliest_end:
            # This operation, like all later ones, began after a pending one had ended, so it must follow that.
            break
        bit = 1 << index
        if done & bit:
            continue
        is_possible, next_value = _step(operation, value)
        if is_possible:
            states.append((done | bit, next_value))
        if operation.end is not None:
            earliest_end = min(earliest_end, operation.end)
    return states


def _relevant(history: Sequence[Operation]) -> list[Operation]:
    """Keep the operations with a known outcome, and of the others only writes whose value was seen or expected."""
    seen = {operation.seen for operation in history if operation.end is not None and operation.kind != "write"}
    seen |= {operation.expected for operation in history if operation.kind == "cas"}
    return [
        operation
        for operation in history
        if operation.end is not None or (operation.kind != "read" and operation.value in seen)
    ]


def _step(operation: Operation, value: bytes | None) -> tuple[bool, bytes | None]:
    """Return whether the operation's result fits the register's current `value`, and the value after it."""
    if operation.kind == "write":
        return True, operation.value
    if operation.kind == "read":
        return operation.seen == value, value

    # The operation is a compare-and-swap.
    is_as_expected = value == operation.expected
    is_outcome_unknown = operation.end is None
    # With an unknown outcome, only success needs trying, because the search may also leave the operation out.
    if is_outcome_unknown or operation.succeeded:
        return is_as_expected, operation.value
    return not is_as_expected and operation.seen == value, value
