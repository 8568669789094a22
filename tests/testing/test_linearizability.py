"""The register checker accepts exactly the histories that some order of operations explains."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv_testing.linearizability import Operation, Undecided, linearizable

A, B, C = b"a", b"b", b"c"


def write(value: bytes, begin: float, end: float | None) -> Operation:
    return Operation("write", begin, end, value=value)


def read(seen: bytes | None, begin: float, end: float) -> Operation:
    return Operation("read", begin, end, seen=seen)


def test_checker_requires_reads_to_see_earlier_writes() -> None:
    """A read may also see a concurrent write, which takes effect at one moment."""
    assert linearizable([write(A, 1, 2), read(A, 3, 4)])
    assert not linearizable([write(A, 1, 2), read(None, 3, 4)])
    assert linearizable([write(A, 1, 9), read(None, 2, 3), read(A, 4, 5)])
    assert not linearizable([write(A, 1, 9), read(A, 2, 3), read(None, 4, 5)])


def test_checker_allows_a_write_with_an_unknown_outcome_to_apply_late_or_never() -> None:
    """Such a write may take effect late or never, but at most once."""
    assert linearizable([write(A, 1, None), read(None, 2, 3)])
    assert linearizable([write(A, 1, None), write(B, 2, 3), read(B, 4, 5), read(A, 6, 7)])
    assert not linearizable([write(A, 1, None), write(B, 2, 3), read(A, 4, 5), read(B, 6, 7), read(A, 8, 9)])


def test_checker_models_compare_and_set() -> None:
    """It writes if the register holds the expected value, and otherwise reports the actual one."""
    done = Operation("cas", 3, 4, value=B, expected=A)
    refused = Operation("cas", 5, 6, value=C, expected=A, seen=B, succeeded=False)
    assert linearizable([write(A, 1, 2), done, refused, read(B, 7, 8)])
    assert not linearizable([done, read(B, 7, 8)])
    assert not linearizable([write(A, 1, 2), refused])


def test_checker_raises_undecided_when_it_reaches_its_step_limit() -> None:
    """The result is then "undecided", neither yes nor no."""
    values = [b"%d" % number for number in range(12)]
    history = [*(write(value, 1, 100) for value in values), read(b"never", 1, 100)]
    with pytest.raises(Undecided):
        linearizable(history, steps_max=100)


@given(
    st.lists(st.tuples(st.sampled_from("rw"), st.integers(0, 9), st.integers(1, 9), st.integers(0, 3)), max_size=5)
)
def test_checker_agrees_with_brute_force(drawn: list[tuple[str, int, int, int]]) -> None:
    """The checker agrees with brute force on small histories, valid or not."""
    history = [
        write(b"w%d" % place, begin, begin + length)
        if kind == "w"
        else read(b"w%d" % seen if seen < 3 else None, begin, begin + length)
        for place, (kind, begin, length, seen) in enumerate(drawn)
    ]
    assert linearizable(history) == any(_explains(order) for order in itertools.permutations(history))


def _explains(order: tuple[Operation, ...]) -> bool:
    held = None
    for place, operation in enumerate(order):
        if any(later.end is not None and later.end < operation.begin for later in order[place + 1 :]):
            return False
        if operation.kind == "write":
            held = operation.value
        elif operation.seen != held:
            return False
    return True
