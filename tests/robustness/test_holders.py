"""Tests the checks of lock holders on records with known faults."""

from __future__ import annotations

from typing import Any

import pytest

from tests.robustness.holders import COUNTER, broken

Line = dict[str, Any]


def wrote(token: int, looked: float, until: float, *, at: float | None = None, taken: bool = True) -> Line:
    return {"token": token, "looked": looked, "until": until, "at": at or looked, "taken": taken}


def claimed(revision: int) -> Line:
    return {"revision": revision, "key": f"locks/job/{revision:x}", "version": 1}


def counted(revision: int, total: int) -> Line:
    return {"revision": revision, "key": COUNTER, "version": revision, "value": str(total)}


LINES = [
    wrote(3, 1.0, 3.0),
    wrote(3, 2.0, 4.0),
    {"add": 5, "known": None},
    {"add": 5, "known": True},
    wrote(7, 4.0, 6.0),
    wrote(3, 3.5, 4.0, at=4.5, taken=False),
    {"add": 6, "known": None},
    {"add": 8, "known": False},
]
CHANGES = [claimed(3), counted(4, 5), claimed(7), counted(9, 11)]


def skipped(revision: int, total: int) -> Line:
    return {"revision": revision, "skipped": True, "value": total}


def test_checker_accepts_correct_histories() -> None:
    """A write that the fence stopped is no fault, and an addition with an unknown outcome may count or not."""
    assert broken(LINES, CHANGES) == []
    assert broken(LINES, CHANGES[:3]) == []


@pytest.mark.parametrize(("total", "wrong"), [(5, 4), (11, 12)])
def test_checker_verifies_the_net_change_reported_for_compacted_revisions(total: int, wrong: int) -> None:
    """A store that lacks space compacts its history, and tells watchers that ask for it."""
    assert broken(LINES, [skipped(9, total)]) == []
    assert broken(LINES, [*CHANGES[:2], skipped(9, total)]) == []
    (found,) = broken(LINES, [skipped(9, wrong)])
    assert f"came to {wrong}, not 5 to 11" in found


@pytest.mark.parametrize(
    ("lines", "changes", "named"),
    [
        ([wrote(8, 5.5, 7.5)], [claimed(8)], "two holders for 0.500 s, by the tokens 7 and 8"),
        ([wrote(2, 7.0, 9.0)], [], "two holders"),
        ([wrote(7, 5.0, 7.0, taken=False)], [], "refused, because of a higher one"),
        ([wrote(8, 7.0, 9.0)], [], r"nobody was told of the claims at \[8\]"),
        ([], [CHANGES[-1]], "told twice"),
        ([{"add": 9, "known": True}], [], "of 9, acknowledged, was counted 0 times"),
        ([], [counted(10, 16)], "of 5, acknowledged, was counted 2 times"),
        ([], [counted(10, 17)], "of 6, of unknown outcome, was counted 2 times"),
        ([], [counted(10, 19)], "of 8, not applied, was counted 1 times"),
    ],
)
def test_checker_reports_each_violation(lines: list[Line], changes: list[Line], named: str) -> None:
    """Each fault is detected on its own."""
    found = broken([*LINES, *lines], [*CHANGES, *changes])
    with pytest.raises(AssertionError, match=named):
        raise AssertionError("\n".join(found))
