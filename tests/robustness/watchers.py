"""Watches through etcd's client that last for a whole run, and the check of what they got.

Each watcher writes its events to a file, one JSON array a line. The first watches all keys. Its events must have
every revision once and in order, each must follow the last event of its key, and every acknowledged change must be
among them. The others must have the same events for their prefix.

While a disk is full, the leader compacts all history. A watcher that is behind then gets an error, and resumes after
the compacted revision. One that resumes exactly at it misses its deletes, as in etcd. Such revisions are not checked.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from tests.robustness.cluster import Node
from tests.robustness.etcd_client import relay
from tests.robustness.history import Change

__all__ = ["Event", "Watchers", "differences", "flaws"]

FIRST = 2
"""etcd's watches do not see revision 1 if the transport itself made it."""
POLL_S = 0.25
SHOWN = 3
"""Faults that are reported for each watcher."""


class Plan(NamedTuple):
    prefix: str
    moves: float
    """Probability that it resumes at a random node after a poll. With 0 it stays as long as its node is a member, so
    only etcd's client resumes it, and a watch that hangs is noticed."""
    previous: bool = False


PLANS = {
    "all": Plan("", 0, previous=True),
    "all-moving": Plan("", 0.1),
    "banks": Plan("bank", 0),
    "registers-moving": Plan("register", 0.1),
}


class Event(NamedTuple):
    revision: int
    key: str
    checksum: int | None
    """Checksum of the value; None for a delete."""
    previous: int
    """The revision of `prev_kv`; 0 without one."""


class Watchers:
    """`watch` runs until all watchers have come as far as `stop_at` says."""

    def __init__(self, nodes: Mapping[str, Node], program: Path, folder: Path, happened: Counter[str]) -> None:
        self._nodes = nodes
        self._program = program
        self._files = {name: folder / f"watcher-{name}.jsonl" for name in PLANS}
        self._happened = happened
        self._reached = dict.fromkeys(PLANS, FIRST - 1)
        self._skipped: dict[str, set[int]] = {name: set() for name in PLANS}
        self._compactions: set[int] = set()
        """The compaction revisions that watches received."""
        self.while_full: set[int] = set()
        """Revisions that were made while a disk was full."""
        self._last = 0
        self._deadline: float | None = None
        self._faults: list[str] = []

    async def watch(self, seed: int) -> None:
        await asyncio.gather(*(self._watch(name, random.Random(f"{seed} {name}")) for name in PLANS))

    def stop_at(self, revision: int, patience_s: float) -> None:
        self._last, self._deadline = revision, time.monotonic() + patience_s

    def _goes_on(self, name: str) -> bool:
        return self._deadline is None or (self._reached[name] < self._last and time.monotonic() < self._deadline)

    async def _watch(self, name: str, choice: random.Random) -> None:
        plan, node = PLANS[name], None
        async with relay(self._program) as client:
            with self._files[name].open("w", encoding="utf-8") as file:
                while self._goes_on(name):
                    if node not in self._nodes.values() or choice.random() < plan.moves:
                        node = choice.choice(list(self._nodes.values()))
                        start = {"from": self._reached[name] + 1}
                        await client.ask(node, "watch", key=plan.prefix, previous=plan.previous, **start)
                        self._happened["watch"] += 1
                    answer = await client.ask(node, "events", seconds=POLL_S)
                    for response in answer["responses"]:
                        file.writelines(json.dumps(event) + "\n" for event in response["events"])
                        self._note(name, response)
                    if compacted := answer.get("compacted"):
                        self._skip(name, compacted)
                        node = None
                    elif "ended" in answer:
                        self._faults.append(f"watcher {name}: {node.node_id} ended the watch: {answer['ended']}")
                        return

    def _note(self, name: str, response: Mapping[str, Any]) -> None:
        """A response without events reports progress. Events at or before the revision reached are faults, also
        those of the same revision: etcd's client would not resume in the middle of one."""
        events, reached = response["events"], self._reached[name]
        if events and events[0][0] <= reached:
            self._faults.append(f"watcher {name}: got revision {events[0][0]} after it had reached {reached}")
        self._reached[name] = max(reached, events[-1][0] if events else response["revision"])
        self._happened["event"] += len(events)

    def _skip(self, name: str, compacted: int) -> None:
        self._compactions.add(compacted)
        self._skipped[name].update(range(self._reached[name] + 1, compacted + 1))
        self._reached[name] = max(self._reached[name], compacted)
        self._happened["watch ended by compaction"] += 1

    def faults(self, acknowledged: Iterable[Change]) -> list[str]:
        """Return what the watchers got wrong, one sentence each."""
        found = self._faults[:SHOWN]
        if early := self._compactions - self.while_full:
            found.append(f"watches ended by a compaction at revision {min(early)}, although no disk was full")
        for name, plan in PLANS.items():
            unchecked = self.while_full | self._skipped["all"] | self._skipped[name]
            if self._reached[name] < self._last:
                wrong = iter([f"stopped at revision {self._reached[name]} of {self._last}"])
            elif name == "all":
                wrong = flaws(self._events(name, unchecked), acknowledged, self._last, unchecked)
            else:
                expected = (each for each in self._events("all", unchecked) if each.key.startswith(plan.prefix))
                wrong = differences(self._events(name, unchecked), expected)
            found += [f"watcher {name}: {each}" for each in itertools.islice(wrong, SHOWN)]
        return found

    def _events(self, name: str, unchecked: Container[int]) -> Iterator[Event]:
        """Up to the last revision that all had to reach: leases may still expire after it."""
        with self._files[name].open(encoding="utf-8") as file:
            events = (Event(*json.loads(line)) for line in file)
            yield from (each for each in events if each.revision <= self._last and each.revision not in unchecked)


def flaws(
    events: Iterable[Event], acknowledged: Iterable[Change], last: int, unchecked: Container[int] = ()
) -> Iterator[str]:
    """Check the events of all keys, with `prev_kv`, from revision `FIRST` to `last`, but for those of `unchecked`."""

    def after(revision: int) -> int:
        return next(each for each in itertools.count(revision + 1) if each not in unchecked)

    missing = {change for change in acknowledged if change.revision >= FIRST and change.revision not in unchecked}
    newest: dict[str, int] = {}
    revision, complete_from = FIRST - 1, FIRST
    for event in events:
        if event.revision not in (revision, after(revision)):
            yield f"revision {event.revision} follows {revision}"
        if event.revision > revision + 1:
            complete_from = event.revision
        before = newest.pop(event.key, 0)
        if event.previous != before and max(event.previous, before) >= complete_from:
            yield f"{event} does not follow the last event of its key, at revision {before}"
        if event.checksum is not None:
            newest[event.key] = event.revision
        missing.discard(Change(event.revision, event.key, event.checksum))
        revision = event.revision
    if after(revision) <= last:
        yield f"the events end at revision {revision} of {last}"
    for change in sorted(missing, key=lambda change: change.revision):
        yield f"no event for the acknowledged {change}"


def differences(events: Iterable[Event], expected: Iterable[Event]) -> Iterator[str]:
    """Yield the first difference, `prev_kv` aside."""
    for got, wanted in itertools.zip_longest(events, expected):
        if got is None or wanted is None or got[:3] != wanted[:3]:
            yield f"got {got} where the watcher of all keys got {wanted}"
            return
