"""Tests the checker on histories with a known answer, since the verdict of every run depends on it."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest

from tests.robustness.checker import Verdict, check
from tests.robustness.history import Change, called
from tests.robustness.invariants import duplicate_leaders
from tests.robustness.run import slow_restarts
from tests.robustness.stalls import PROCESSES, Turn, stalls
from tests.robustness.watchers import differences, event_faults, needless_compactions
from tests.robustness.watching import Event, Gap

Operation = dict[str, Any]


def op(what: str, call: int, end: int | None, *, ok: bool = True, key: str = "k", **values: Any) -> Operation:
    """`end` is None when the outcome is unknown."""
    model, _, name = what.partition(".")
    found = {"client": 0, "model": model, "key": key, "op": name, "call": call, "ok": ok, **values}
    return found if end is None else {**found, "return": end}


def verdict(folder: Path, *operations: Operation, timeout_s: float = 60) -> Verdict:
    history = folder / "history.jsonl"
    history.write_text("".join(json.dumps(each) + "\n" for each in operations))
    return check(history, timeout_s=timeout_s)


def write(value: str, call: int, end: int | None, **more: Any) -> Operation:
    return op("register.write", call, end, value=value, **more)


def read(value: str, call: int, end: int, **more: Any) -> Operation:
    return op("register.read", call, end, value=value, **more)


def cas(seen: str, value: str, call: int, end: int | None, **more: Any) -> Operation:
    return op("register.cas", call, end, seen=seen, value=value, **more)


def append(seen: str, value: str, call: int, end: int | None, **more: Any) -> Operation:
    return op("append.append", call, end, seen=seen, value=value, **more)


def add(value: str, call: int, end: int | None) -> Operation:
    return op("set.add", call, end, value=value)


def transfer(seen: str, call: int, end: int | None) -> Operation:
    return {**op("bank.transfer", call, end, seen=seen, to=1, amount=3), "from": 0}


def balances(value: str, call: int, end: int) -> Operation:
    return op("bank.read", call, end, value=value)


OPEN = op("bank.open", 1, 2, value="5,5,5")

GOOD = {
    "nothing was written": [read("", 1, 2)],
    "one after the other": [write("a", 1, 2), read("a", 3, 4), write("", 5, 6), read("", 7, 8)],
    "at the same time either is right": [write("a", 1, 9), read("", 2, 3), read("a", 4, 5)],
    "unknown and seen much later": [write("a", 1, 2), write("b", 3, None), read("a", 50, 51), read("b", 90, 91)],
    "unknown and never seen": [write("a", 1, 2), write("b", 3, None), read("a", 50, 51)],
    "a stale read of long ago": [write("a", 1, 2), write("b", 3, 4), read("a", called("stale"), 9)],
    "compared and set": [cas("", "a", 1, 2), cas("a", "b", 3, 4), cas("a", "c", 5, 6, ok=False), read("b", 7, 8)],
    "unknown compare-and-set that was too late": [cas("", "a", 1, 2), cas("", "b", 3, None), read("a", 4, 5)],
    "a list": [append("", "1", 1, 2), append("1", "2", 3, None), op("append.read", 4, 5, value="1,2")],
    "a set": [add("2", 1, 2), add("1", 1, 2), op("set.read", 3, 4, values=["1", "2"])],
    "a bank": [OPEN, op("bank.open", 3, 4, value="9,9,9", ok=False), transfer("5,5", 5, 6), balances("2,8,5", 7, 8)],
}
BAD = {
    "a write that was acknowledged and lost": [write("a", 1, 2), read("", 3, 4)],
    "an older value": [write("a", 1, 2), write("b", 3, 4), read("a", 5, 6)],
    "a value that comes and goes": [write("a", 1, 9), read("a", 2, 3), read("", 4, 5)],
    "a value that nobody wrote": [write("a", 1, 2), read("x", 3, 4)],
    "a value of the future": [read("a", 1, 2), write("a", 3, 4)],
    "a stale read of the future": [read("a", called("stale"), 2), write("a", 3, 4)],
    "a stale read of what nobody wrote": [write("a", 1, 2), read("x", called("stale"), 4)],
    "set though the comparison fails": [write("a", 1, 2), cas("b", "c", 3, 4)],
    "refused though it holds": [write("a", 1, 2), cas("a", "b", 3, 4, ok=False)],
    "two that both won": [write("a", 1, 2), cas("a", "b", 3, 9), cas("a", "c", 3, 9)],
    "unknown and applied twice": [write("b", 1, None), read("b", 2, 3), write("c", 4, 5), read("b", 6, 7)],
    "an append that is lost": [append("", "1", 1, 2), append("", "2", 3, 4), op("append.read", 5, 6, value="2")],
    "an element that is gone": [add("1", 1, 2), op("set.read", 3, 4, values=[])],
    "an element that was never there": [op("set.read", 3, 4, values=["1"])],
    "money that is lost": [OPEN, balances("5,4,5", 3, 4)],
    "half a transfer": [OPEN, transfer("5,5", 5, 6), balances("2,5,5", 7, 8)],
    "a bank that opens twice": [OPEN, op("bank.open", 3, 4, value="5,5,5")],
}


@pytest.mark.parametrize("name", GOOD)
def test_good_histories_are_linearizable(tmp_path: Path, name: str) -> None:
    """Each has an order that explains every answer."""
    found = verdict(tmp_path, *GOOD[name])
    assert (found.is_linearizable, str(found)) == (True, "linearizable")


@pytest.mark.parametrize("name", BAD)
def test_bad_histories_are_not_linearizable(tmp_path: Path, name: str) -> None:
    """No order explains them. The verdict names the key, and a correct key does not hide it."""
    found = verdict(tmp_path, *BAD[name], write("a", 1, 2, key="other"), read("a", 3, 4, key="other"))
    assert (found.illegal, found.keys, found.is_linearizable) == (["k"], 2, False)


def test_checker_timeout_is_reported_as_undecided(tmp_path: Path) -> None:
    """A history that cannot be checked in time is reported as undecided."""
    choice = random.Random(1)
    writes = [write(str(number), 1, None) for number in range(300)]
    reads = [read(str(choice.randrange(300)), number, number + 1) for number in range(2, 600, 2)]
    found = verdict(tmp_path, *writes, *reads, read("lost", 700, 701), timeout_s=0.2)
    assert (found.timed_out, found.illegal, found.is_linearizable) == (["k"], [], False)
    assert str(found).startswith("checker timed out: k")


def test_repeated_slow_restarts_are_reported() -> None:
    """A single slow restart is not reported, and neither is the start after a crash."""
    pauses = {
        "the leader is restarted": [0.1, 6, 7],
        "a follower is restarted": [0.1, 0.2, 60],
        "all start again": [9],
    }
    assert [told.partition(":")[0] for told in slow_restarts(pauses)] == ["the leader is restarted"]


def test_empty_history_fails_the_check(tmp_path: Path) -> None:
    """A run without operations proves nothing."""
    assert not verdict(tmp_path).is_linearizable


@pytest.mark.parametrize("line", ['{"model": "register"', '{"model": "regster", "key": "k"}\n'])
def test_unreadable_history_is_an_error(tmp_path: Path, line: str) -> None:
    """An unreadable file does not pass for an empty history."""
    (tmp_path / "history").write_text(line)
    with pytest.raises(RuntimeError, match="line 1"):
        check(tmp_path / "history")


def test_checker_detects_two_leaders_in_one_term() -> None:
    """Both leaders are reported, from any of the logs. Logs that mention no leader prove nothing."""

    def log(node_id: str, *changes: str) -> str:
        return "".join(f"2026-01-01 [info   ] role node={node_id} {each} logger=x\n" for each in changes)

    first = log("node1", "role=leader term=2 leader=node1", "role=follower term=3 leader=node2")
    second = log("node2", "role=leader term=3 leader=node2")
    assert duplicate_leaders([first, second]) == []
    assert duplicate_leaders([first, second, log("node1", "role=leader term=3 leader=node1")]) == [
        "term 3 was led by node1 and by node2"
    ]
    assert duplicate_leaders([log("node1", "role=follower term=2 leader=None")])


EVENTS = [Event(2, "a", 7, 1), Event(3, "a", 8, 2), Event(3, "b", 9, 0), Event(4, "a", None, 3), Event(5, "b", 6, 3)]


@pytest.mark.parametrize(
    ("order", "acknowledged", "flaw"),
    [
        ("01234", [Change(1, "a", 5), Change(3, "b", 9), Change(4, "a", None)], None),
        ("0124", [], "revision 5 follows 3"),
        ("01243", [], "revision 4 follows 5"),
        ("0134", [], "does not follow the last event of its key"),
        ("012234", [], "does not follow the last event of its key"),
        ("012334", [], "does not follow the last event of its key"),
        ("0123", [], "end at revision 4 of 5"),
        ("01234", [Change(3, "b", 1)], "no event for the acknowledged"),
        ("01234", [Change(6, "b", 6)], "no event for the acknowledged"),
    ],
)
def test_checker_detects_missing_repeated_or_reordered_watch_events(
    order: str, acknowledged: list[Change], flaw: str | None
) -> None:
    """A gap, a repeat or a swap is found, also within a revision, and so is an acknowledged change without event."""
    events = [EVENTS[int(place)] for place in order]
    found = "; ".join(event_faults(events, acknowledged, 5))
    assert flaw in found if flaw else not found
    assert bool([*differences(events, EVENTS)]) == (events != EVENTS)


def test_checker_allows_missing_events_only_in_revisions_marked_as_unchecked() -> None:
    """Events and acknowledged changes after them count again."""
    events = [EVENTS[0], *EVENTS[3:]]
    assert [*event_faults(events, [Change(3, "b", 9)], 6, {3, 6})] == []
    assert [*event_faults([EVENTS[0], EVENTS[4]], [], 5, {3})] == ["revision 5 follows 2"]
    assert len([*event_faults([*events, EVENTS[4]], [Change(4, "b", 9)], 5, {3})]) == 2


def test_checker_allows_missing_prev_kv_only_at_the_compacted_revision() -> None:
    """A watch from exactly that revision cannot get the previous records."""
    events = [*EVENTS[:3], EVENTS[3]._replace(previous=0), EVENTS[4]]
    assert [*event_faults(events, [], 5, compacted={4})] == []
    assert len([*event_faults(events, [], 5, compacted={3})]) == 1


@pytest.mark.parametrize(
    ("gap", "flaw"),
    [
        (Gap(range(9, 10), range(5, 9), was_running=True), None),
        (Gap(range(9, 10), range(7, 9), was_running=False), None),
        (Gap(range(9, 10), range(7, 9), was_running=True), "missed nothing"),
        (Gap(range(9, 10), range(9, 9), was_running=False), "had all that it asked for"),
        (Gap(range(5, 9), range(5, 8), was_running=False), "had all that it asked for"),
    ],
)
def test_checker_detects_a_compacted_error_for_revisions_that_were_available(gap: Gap, flaw: str | None) -> None:
    """The reason is a compaction that did not wait, and for a running watch also a change that it misses."""
    found = "; ".join(needless_compactions([gap], newest={9}, changed={6}))
    assert flaw in found if flaw else not found


def test_checker_allows_a_compacted_error_for_a_new_watch_at_the_compacted_revision() -> None:
    """After a snapshot it names the next one, as docs/use/etcd.md says. That excuses one revision of a new watch."""
    excused = Gap(range(10, 11), range(9, 10), was_running=False)
    wrong = [excused._replace(was_running=True), Gap(range(11, 12), range(9, 11), was_running=False)]
    assert list(needless_compactions([excused], newest={9}, changed=())) == []
    assert len(list(needless_compactions(wrong, newest={9}, changed=()))) == 2
    assert list(needless_compactions([excused], newest={8}, changed=()))


def test_stall_check_fails_if_an_event_loop_was_not_measured() -> None:
    """Short event loop iterations pass only if every kind of process has reported."""
    turns = [Turn(0.1, process, "somewhere") for process in sorted(PROCESSES)]
    assert stalls(turns) == []
    assert stalls(turns[1:]) == ["no event loop of node was measured"]
