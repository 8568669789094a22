"""Clients that watch for a whole run: etcd's own for Go, and the Python client over HTTP. `watchers.py` judges them.

Each writes its events to a file, one JSON array a line, and notes what it skipped and why.
"""

from __future__ import annotations

import asyncio
import json
import random
import time
import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

from raftkv_client import Change, ClientError, Compacted
from tests.robustness.etcd_client import Relay, relay
from tests.robustness.python_client import add_new_members, client_of
from tests.support.cluster import ClusterNode

__all__ = ["FIRST", "QUIET", "EtcdWatcher", "Event", "Gap", "Plan", "PythonWatcher", "Watcher"]

FIRST = 2
"""etcd's watches do not see revision 1 if the transport itself made it."""
QUIET = "quiet/"
"""Nobody writes below this prefix."""
POLL_S = 0.25
NO_LEADER = "etcdserver: no leader"


class Plan(NamedTuple):
    prefix: str
    moves: float = 0
    """Probability that it begins a new watch after a poll with news. With 0 only its client resumes the watch, so
    one that hangs is noticed."""
    previous: bool = False
    is_from_now: bool = False
    """Each new watch names no revision."""
    needs_leader: bool = False
    """As etcdctl does, it asks to be told if its node has no leader."""
    is_python: bool = False
    fails_over: bool = False
    """It chooses a node again when its stream has broken, as a client that knows all members does."""


class Event(NamedTuple):
    revision: int
    key: str
    checksum: int | None
    """Checksum of the value; None for a delete."""
    previous: int
    """The revision of `prev_kv`; 0 without one."""


class Gap(NamedTuple):
    """A watch was told `compacted`."""

    compacted: range
    """The compacted revision is one of these: only etcd's protocol names it."""
    revisions: range
    """The revisions that it cannot get any more."""
    was_running: bool
    """Its node had been reporting to it without interruption, and so knew whether it missed a change."""


class Watcher:
    """What one client got."""

    def __init__(self, plan: Plan, nodes: Mapping[str, ClusterNode], path: Path, happened: Counter[str]) -> None:
        self.plan = plan
        self.path = path
        self.reached = 0 if plan.is_python else FIRST - 1
        self.skipped: set[int] = set()
        self.gaps: list[Gap] = []
        self.faults: list[str] = []
        self.has_ended = False
        self.expects_leader = False
        """Set while nothing but an orderly restart happens to the cluster."""
        self._nodes = nodes
        self._happened = happened
        path.write_text("")

    def _note(self, events: Sequence[Sequence[Any]], revision: int) -> None:
        """Take all events up to `revision`. Events at or before the revision reached are faults, also those of the
        same revision: no client would resume in the middle of one."""
        if events:
            if events[0][0] <= self.reached:
                self.faults.append(f"got revision {events[0][0]} after it had reached {self.reached}")
            with self.path.open("a", encoding="utf-8") as file:
                file.writelines(json.dumps(event) + "\n" for event in events)
            self._happened["event"] += len(events)
        self.reached = max(self.reached, revision)

    def _begin_now(self, revision: int) -> None:
        if revision < self.reached:
            self.faults.append(f"a watch from now began after revision {revision}, when it had seen {self.reached}")
        self.skipped.update(range(self.reached + 1, revision + 1))
        self.reached = revision
        self._happened["watch from now"] += 1

    def _skip(self, compacted: range, last: int, *, was_running: bool) -> None:
        gap = Gap(compacted, range(self.reached + 1, last + 1), was_running)
        self.gaps.append(gap)
        self.skipped.update(gap.revisions)
        self.reached = max(self.reached, last)
        self._happened["watch ended by compaction"] += 1

    def _end(self, reason: str) -> None:
        self.faults.append(f"the watch ended for good: {reason}")
        self.has_ended = True


class EtcdWatcher(Watcher):
    """Watches at one node. After `compacted` it resumes from exactly the compacted revision."""

    async def run(self, program: Path, choice: random.Random, goes_on: Callable[[], bool]) -> None:
        async with relay(program) as client:
            while goes_on() and not self.has_ended:
                await self._watch(client, choice.choice(list(self._nodes.values())), choice, goes_on)

    async def _watch(
        self, client: Relay, node: ClusterNode, choice: random.Random, goes_on: Callable[[], bool]
    ) -> None:
        plan = self.plan
        start = {"from": 0 if plan.is_from_now else self.reached + 1}
        await client.ask(node, "watch", key=plan.prefix, previous=plan.previous, leader=plan.needs_leader, **start)
        self._happened["watch"] += 1
        streams = polls = reports = 0
        has_broken = False
        while goes_on() and node in self._nodes.values() and not (has_broken and plan.fails_over):
            answer = await client.ask(node, "events", seconds=POLL_S)
            if answer["streams"] != streams:  # the client has resumed the watch
                has_broken = streams > 0
                streams, polls, reports = answer["streams"], 0, 0
            polls += 1
            for response in answer["responses"]:
                self._take(response)
            if compacted := answer.get("compacted"):
                self._skip(range(compacted, compacted + 1), compacted - 1, was_running=reports > 0)
                return
            if "ended" in answer:
                if answer["ended"] == NO_LEADER and plan.needs_leader and not self.expects_leader:
                    self._happened["watch ended without a leader"] += 1
                    await asyncio.sleep(POLL_S)
                else:
                    self._end(f"{answer['ended']}, on {node.node_id}")
                return
            if all(response["created"] for response in answer["responses"]):
                continue  # a watcher that moved now might never get a large revision
            if polls > 2:  # earlier responses may have waited in the client since the last stream
                reports += 1
            if choice.random() < plan.moves:
                return

    def _take(self, response: Mapping[str, Any]) -> None:
        events, revision = response["events"], response["revision"]
        if not response["created"]:
            self._note(events, events[-1][0] if events else revision)
        elif self.plan.is_from_now:
            self._begin_now(revision)
            self.skipped.add(revision)  # etcd's client repeats this one if it resumes before the first response
            self.reached -= 1


class PythonWatcher(Watcher):
    """Leaves the choice of nodes to the client. Only the quiet watch catches up by itself after a compaction: it must
    never report anything."""

    def run(self, choice: random.Random, goes_on: Callable[[], bool]) -> None:
        with client_of(self._nodes) as self._db:
            try:
                was_compacted = False
                while goes_on():
                    was_compacted = self._watch(choice, goes_on, was_compacted=was_compacted)
            except ClientError as error:
                self._end(repr(error))

    def _watch(self, choice: random.Random, goes_on: Callable[[], bool], *, was_compacted: bool) -> bool:
        """Return whether the watch was told `compacted`. The next one then begins now."""
        is_from_now = was_compacted or self.plan.is_from_now
        prefix, after = self.plan.prefix, None if is_from_now else self.reached
        with closing(self._db.watch(prefix, after=after, catch_up=prefix == QUIET)) as watch:
            self._happened["watch"] += 1
            if was_compacted:  # no node knows this watch between two polls
                self._skip(range(self.reached + 1, watch.revision + 1), watch.revision, was_running=False)
            if is_from_now:
                self._begin_now(watch.revision)
            changes: list[Change] = []
            while goes_on():
                add_new_members(self._db, self._nodes)
                until, is_compacted = time.monotonic() + POLL_S, False
                try:
                    while time.monotonic() < until and (change := watch.wait(4 * POLL_S)):
                        changes.append(change)
                except Compacted:
                    is_compacted = True
                complete = [each for each in changes if each.revision <= watch.revision]
                self._note([*map(_event, complete)], watch.revision)
                del changes[: len(complete)]
                if is_compacted:
                    return True
                if choice.random() < self.plan.moves:
                    break
        return False


def _event(change: Change) -> Event:
    return Event(change.revision, change.key, zlib.crc32(change.value) if change.type == "put" else None, 0)
