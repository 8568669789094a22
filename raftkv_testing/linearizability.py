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
    """Return whether the register history is linearizable. Raises Undecided after `steps_max` steps.

    This is a depth-first search. A state is the set of operations that are `done`, as a bit mask over their places in
    `operations`, and the value `held` by the register. It succeeds when all operations with a known outcome are done.
    """
    operations = sorted(_relevant(history), key=lambda operation: operation.begin)
    ends = [math.inf if operation.end is None else operation.end for operation in operations]
    required = sum(1 << place for place, operation in enumerate(operations) if operation.end is not None)
    tried: set[tuple[int, bytes | None]] = set()
    stack: list[tuple[int, bytes | None]] = [(0, initial)]
    while stack:
        done, held = stack.pop()
        if done & required == required:
            return True
        if (done, held) in tried:
            continue

        tried.add((done, held))
        if len(tried) > steps_max:
            raise Undecided(f"no linearization of {len(operations)} operations found in {steps_max} steps")

        earliest_end = math.inf  # an operation that begins after the end of another must follow it
        for place, operation in enumerate(operations):
            if operation.begin > earliest_end:
                break
            if done >> place & 1:
                continue
            is_possible, next_value = _step(operation, held)
            if is_possible:
                stack.append((done | 1 << place, next_value))
            earliest_end = min(earliest_end, ends[place])

    return False


def _relevant(history: Sequence[Operation]) -> list[Operation]:
    """Keep the operations with a known outcome, and of the others only writes whose value was seen or expected."""
    seen = {operation.seen for operation in history if operation.end is not None and operation.kind != "write"}
    seen |= {operation.expected for operation in history if operation.kind == "cas"}
    return [
        operation
        for operation in history
        if operation.end is not None or (operation.kind != "read" and operation.value in seen)
    ]


def _step(operation: Operation, held: bytes | None) -> tuple[bool, bytes | None]:
    """Return whether the operation may come next, and the register's value after it."""
    if operation.kind == "write":
        return True, operation.value
    if operation.kind == "read":
        return operation.seen == held, held
    equal = held == operation.expected
    if operation.end is None:
        return equal, operation.value  # if it has no effect, it can be left out
    if operation.succeeded:
        return equal, operation.value
    return not equal and operation.seen == held, held
