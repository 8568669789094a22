"""The watchers of a run, the compactions under them, and the check of what they got.

The first watcher has all keys. Its events must have every revision once and in order, each must follow the last event
of its key, and every acknowledged change must be among them. The others must have the same events for their prefix.
No watch may end for good.

`compacted` is right only after a compaction that did not wait for the watchers: one at the newest revision, or the
leader's while a disk is full. Even then, a running watch must go on unless it misses a change. The revisions that a
watcher skipped for a good reason are not checked.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.robustness.history import Change
from tests.robustness.watching import FIRST, QUIET, EtcdWatcher, Event, Gap, Plan, PythonWatcher, Watcher
from tests.support.cluster import ClusterNode

__all__ = ["Watchers", "differences", "event_faults", "needless_compactions"]

SHOWN = 3
"""Faults that are reported for each watcher."""
POLL_INTERVAL_S = 0.25
LATE_S = 5.0
"""Time after the deadline at which a thread that still waits for a node is left behind."""
PLANS = {
    "all": Plan("", previous=True),
    "all-moving": Plan("", 0.1, fails_over=True),
    "banks": Plan("bank", needs_leader=True),
    "registers-moving": Plan("register", 0.1),
    "sets-from-now": Plan("set", 0.05, is_from_now=True),
    "quiet": Plan(QUIET, is_from_now=True),
    "python-banks": Plan("bank", is_python=True),
    "python-registers-from-now": Plan("register", 0.05, is_from_now=True, is_python=True),
    "python-quiet": Plan(QUIET, is_from_now=True, is_python=True),
}


class Watchers:
    """`watch` runs until all watchers have come as far as `stop_at` says."""

    def __init__(
        self, nodes: Mapping[str, ClusterNode], program: Path, folder: Path, etcd: Counter[str], python: Counter[str]
    ) -> None:
        """The counters are for what happens to the watchers of each client."""
        self._program = program
        self._all: dict[str, Watcher] = {}
        for name, plan in PLANS.items():
            kind, happened = (PythonWatcher, python) if plan.is_python else (EtcdWatcher, etcd)
            self._all[name] = kind(plan, nodes, folder / f"watcher-{name}.jsonl", happened)
        self.while_full: set[int] = set()
        """Revisions that were made while a disk was full."""
        self.newest: set[int] = set()
        """Revisions that were compacted without waiting for the watchers."""
        self.compacted: set[int] = set()
        """All revisions whose compaction was requested."""
        self._last = 0
        self._deadline: float | None = None

    @property
    def reached(self) -> int:
        """The revision up to which every watcher has all its events."""
        return min((each.reached for each in self._all.values() if not each.has_ended), default=0)

    def behind(self, revision: int, is_asked: Callable[[Plan], bool]) -> list[str]:
        """Name the watchers with such a plan that have not reached the revision."""
        return [name for name, each in self._all.items() if is_asked(each.plan) and each.reached < revision]

    @contextmanager
    def expecting_leader(self) -> Iterator[None]:
        """Within the block, a watch that ends with "no leader" is a fault."""
        try:
            for watcher in self._all.values():
                watcher.expects_leader = True
            yield
        finally:
            for watcher in self._all.values():
                watcher.expects_leader = False

    async def watch(self, seed: int) -> None:
        await asyncio.gather(
            *(self._watch(each, random.Random(f"{seed} {name}")) for name, each in self._all.items())
        )

    def stop_at(self, revision: int, patience_s: float) -> None:
        self._last, self._deadline = revision, time.monotonic() + patience_s

    def _goes_on(self, watcher: Watcher) -> bool:
        return self._deadline is None or (watcher.reached < self._last and time.monotonic() < self._deadline)

    async def _watch(self, watcher: Watcher, choice: random.Random) -> None:
        goes_on = partial(self._goes_on, watcher)
        if isinstance(watcher, EtcdWatcher):
            await watcher.run(self._program, choice, goes_on)
            return
        done: Future[None] = Future()
        threading.Thread(target=_run_into, args=(done, partial(watcher.run, choice, goes_on)), daemon=True).start()
        try:
            while not done.done():
                if self._deadline is not None and time.monotonic() > self._deadline + LATE_S:
                    return
                await asyncio.sleep(POLL_INTERVAL_S)
        except asyncio.CancelledError:  # another client has failed
            self.stop_at(0, 0)
            raise
        done.result()

    def faults(self, acknowledged: Iterable[Change]) -> list[str]:
        """Return what the watchers got wrong, one sentence each."""
        found, everything = [], self._all["all"]
        for name, watcher in self._all.items():
            prefix = watcher.plan.prefix
            unknown = set() if prefix == QUIET else self.while_full | everything.skipped
            unchecked = set() if prefix == QUIET else unknown | watcher.skipped
            gaps = [gap for gap in watcher.gaps if self.while_full.isdisjoint(gap.compacted)]
            seen = self._events(everything) if any(gap.was_running for gap in gaps) else ()
            changed = {each.revision for each in seen if each.key.startswith(prefix)}
            if watcher.reached < self._last:
                wrong = iter([f"stopped at revision {watcher.reached} of {self._last}"])
            elif watcher is everything:
                events = self._events(watcher, unchecked)
                wrong = event_faults(events, acknowledged, self._last, unchecked, self.compacted)
            else:
                expected = (each for each in self._events(everything, unchecked) if each.key.startswith(prefix))
                wrong = differences(self._events(watcher, unchecked), expected)
            for some in (watcher.faults, needless_compactions(gaps, self.newest, changed | unknown), wrong):
                found += [f"watcher {name}: {each}" for each in itertools.islice(some, SHOWN)]
        return found

    def _events(self, watcher: Watcher, unchecked: Container[int] = ()) -> Iterator[Event]:
        """Up to the last revision that all had to reach: leases may still expire after it."""
        with watcher.path.open(encoding="utf-8") as file:
            events = (Event(*json.loads(line)) for line in file)
            yield from (
                each for each in events if FIRST <= each.revision <= self._last and each.revision not in unchecked
            )


def _run_into(done: Future[None], work: Callable[[], None]) -> None:
    try:
        done.set_result(work())
    except Exception as error:  # noqa: BLE001 - the workload's thread raises it
        done.set_exception(error)


def needless_compactions(gaps: Iterable[Gap], newest: Container[int], changed: Container[int]) -> Iterator[str]:
    """Describe each `compacted` without a reason. `newest`: the compactions that did not wait for the watchers.
    `changed`: the revisions that changed the watched keys, or may have."""
    for compacted, revisions, was_running in gaps:
        told = f"was told `compacted` after revision {revisions.start - 1}, and went on after {revisions.stop - 1}"
        if len(revisions) == 1 and revisions.start in newest and not was_running:
            continue  # it began at the compacted revision, which a node that has since installed a snapshot lacks
        if not revisions or not any(revision in newest for revision in compacted):
            yield f"{told}, although the store had all that it asked for"
        elif was_running and not any(revision in changed for revision in revisions):
            yield f"{told}, although it missed nothing"


def event_faults(
    events: Iterable[Event],
    acknowledged: Iterable[Change],
    last: int,
    unchecked: Container[int] = (),
    compacted: Container[int] = (),
) -> Iterator[str]:
    """Check the events of all keys, with `prev_kv`, from revision `FIRST` to `last`, but for those of `unchecked`.
    Events of a `compacted` revision may lack `prev_kv`."""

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
        is_forgotten = not event.previous and event.revision in compacted
        if event.previous != before and max(event.previous, before) >= complete_from and not is_forgotten:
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
