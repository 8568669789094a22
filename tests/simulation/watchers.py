"""Watchers, and what the model of `changes.py` demands for each.

- Every change comes once and in order, with its record and the previous one.
- A stale read at the node sees every change that a watch has got there.
- A watch reports a revision only after all its changes up to there.
- `compacted` ends only a watch that would miss a change, or whose node cannot know whether it would.
- When the faults are over, every watch reaches the newest revision.
- No node ends by a fault in delivering events.

`etcd_watchers.py` demands the same through etcd's Watch service.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Any

from raftkv_core.errors import Compacted, RequestError
from raftkv_core.values import Change, Position, Record
from raftkv_server.fsm.state import AppliedEntry
from raftkv_server.reads.watch_range_index import KeyRange
from tests.simulation.changes import BUSY, QUIET, Changer, Model
from tests.simulation.node import Died

if TYPE_CHECKING:
    from raftkv_server.node.assembly import Assembly
    from tests.simulation.node import Host
    from tests.simulation.world import World

CHANGERS = 2
CAUGHT_UP_S = 10.0
HEARTBEATS_S = (0.2, 1.0, 4.0)
SUBSCRIBED_S = 1e-6
"""A watch subscribes at its node within some turns of the loop, which take no simulated time."""
STALE_READS = 0.1
"""Fraction of the early pages that a stale read follows. It is small, because each causes a storage commit."""
FAILING = 0.01
"""Fraction of the changes that a node fails to read for an early page."""


class Planted(Exception):
    """A fault in delivering events."""


class Watchers:
    """The watchers of one world, and the clients that change their keys."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.model = Model()
        self.seen: Counter[str] = Counter()
        self.streamed: dict[Host, int] = {}
        """The revision of each node's last snapshot stream, which has no changes of the compacted revision."""
        self.unseen: dict[Host, int] = {}
        """The newest revision of which a node cannot say which keys it changed: after a stream, or a fault."""
        plan = world.plan
        self._changers = [Changer(world, self.model, number) for number in range(CHANGERS if plan.watchers else 0)]
        self._all: list[Watcher] = [StoreWatcher(self, f"watcher{number}") for number in range(plan.watchers)]
        if plan.watch_streams:
            from tests.simulation.etcd_watchers import streams_of  # only these plans need the plugin

            self._all += streams_of(self)
        self._tasks: list[asyncio.Task[None]] = []

    def born(self, host: Host, parts: Assembly) -> None:
        """Let the model follow what a node applies, and make some of the node's early pages fail."""
        if not self._changers:
            return
        machine, proposer, choice = parts.machine, parts.proposer, self.world.fork()
        answer, reload, read = proposer.applied, machine.reload, machine.change

        def applied(results: Sequence[AppliedEntry], position: Position) -> None:
            for index, result in enumerate(results, position.index - len(results) + 1):
                if result.outcomes:
                    self.model.executed(index, self.world.referee.data_of(index), result.outcomes, machine.compacted)
            answer(results, position)

        def reloaded() -> None:
            reload()
            self.streamed[host] = self.unseen[host] = machine.revision

        def failing(revision: int, sub: int) -> Change:
            if choice.random() < FAILING:
                self.unseen[host] = machine.revision
                raise Planted
            return read(revision, sub)

        proposer.applied, machine.reload, machine.change = applied, reloaded, failing  # type: ignore[method-assign]

    def exception(self, message: str) -> None:
        """Stand in for the log of faults in delivery. A node survives them, but only planted ones may occur."""
        error = sys.exc_info()[1]
        if isinstance(error, Planted):
            self.seen["faults in delivery"] += 1
        else:
            self.world.referee.complain(f"{message}: {error!r}")

    async def run(self, until_s: float) -> None:
        """Change keys until then. The watchers go on until `check`."""
        self._tasks = [asyncio.ensure_future(watcher.run()) for watcher in self._all]
        await asyncio.gather(*(changer.run(until_s) for changer in self._changers))

    async def check(self, members: set[str]) -> None:
        """Wait until every watch has reached the newest revision."""
        world, last = self.world, self.model.revision
        for watcher in self._all:
            watcher.settle(members)
        deadline = world.loop.time() + CAUGHT_UP_S
        while behind := [each for watcher in self._all for each in watcher.watches if each.reached < last]:
            for task in self._tasks:
                if task.done():
                    task.result()
            if world.loop.time() > deadline:
                behind[0].complain(f"does not reach revision {last}")
                break
            await asyncio.sleep(0.1)
        for task in self._tasks:
            task.cancel()


class Watch:
    """One client's position in one range. It outlasts the watches at single nodes."""

    def __init__(self, watchers: Watchers, name: str, choice: random.Random) -> None:
        self.span: KeyRange = choice.choice(QUIET if choice.random() < 0.4 else BUSY)
        self.reached = 0
        """The client has all changes up to this revision."""
        self._watchers = watchers
        self._model = watchers.model
        self._name = name
        self._host: Host | None = None
        self._history_until = 0
        """The node can find the changes up to this revision only in its history."""

    def complain(self, what: str) -> None:
        self._watchers.world.referee.complain(
            f"{self._name} of {self.span} on {self._host}, at revision {self.reached}, {what}"
        )

    def reads_history(self, host: Host, parts: Assembly) -> None:
        """Note that the watch begins, or goes on after it was left behind."""

        def note() -> None:
            self._history_until = parts.machine.state.revision

        self._host = host
        self._trace("watches", host.node_id, self.span, self.reached)
        note()
        self._watchers.world.loop.call_later(SUBSCRIBED_S, note)

    def got(self, changes: Sequence[Change], revision: int) -> None:
        """Check the claim that these are all changes after the last ones, up to `revision`."""
        self._trace("got", [change[:3] for change in changes], revision)
        expected = self._model.between(self.reached, revision, self.span)
        if not self.reached <= revision <= self._model.revision:
            self.complain(f"is told revision {revision}; the store is at {self._model.revision}")
        elif expected and not changes:
            self.complain(f"is told progress to revision {revision} before it got {_shown(expected)}")
        elif list(changes) != expected:
            self.complain(f"got {_shown(changes)} up to revision {revision}, not {_shown(expected)}")
        self._watchers.seen["events" if changes else "progress reports"] += len(changes) or 1
        if self.span in QUIET and max(self.reached, self._history_until) < self._model.compacted <= revision:
            self._watchers.seen["compactions that a quiet watch outlived"] += 1
        self.reached = revision

    def quiet_until(self, revision: int) -> None:
        """Check the claim that the watch lacks nothing up to `revision`, which does not move it."""
        if lacking := self._model.between(self.reached, revision, self.span):
            self.complain(f"is said to be quiet up to revision {revision} before it got {_shown(lacking)}")

    def compacted(self, lost: int) -> None:
        """Check the claim that the watch cannot go on without the changes up to `lost`, and skip them."""
        self._trace("compacted", lost)
        is_blind = self.reached < max(self._history_until, self._watchers.unseen.get(self._host, 0))
        if lost > self._model.compacted:
            self.complain(f"is told that revision {lost} is compacted; only {self._model.compacted} is")
        elif lost <= self.reached:
            self.complain("is told `compacted`, although the store has all that it asks for")
        elif not is_blind and not self._model.between(self.reached, lost, self.span):
            self.complain(f"is told `compacted`, although it misses nothing up to revision {lost}")
        self._watchers.seen["watches ended by compaction"] += 1
        self.reached = lost

    def _trace(self, *event: Any) -> None:
        self._watchers.world.trace(self._name, *event)


class Watcher:
    """A client that watches at one node after another."""

    def __init__(self, watchers: Watchers) -> None:
        self.watches: list[Watch] = []
        self._watchers = watchers
        self._world = watchers.world
        self._random = watchers.world.fork()
        self._members: set[str] | None = None
        """None while there are faults."""
        self._host: Host | None = None
        self._visit: asyncio.Future[None]

    async def run(self) -> None:
        choice = self._random
        while True:
            await asyncio.sleep(choice.uniform(0, 0.1))
            host = self._host = self._world.hosts[choice.choice(sorted(self._members or self._world.hosts))]
            visit = self._visit = asyncio.ensure_future(self._watch_at(host))
            try:
                await asyncio.wait([visit], timeout=choice.choice((1.0, 4.0, None)))
                if self._members is not None:
                    await asyncio.wait([visit])
            finally:
                visit.cancel()
            await asyncio.wait([visit])
            if not visit.cancelled():
                visit.result()

    def settle(self, members: set[str]) -> None:
        """Stay at a member from now on, so that a watch that hangs is noticed."""
        self._members = members
        if self._host is not None and self._host.node_id not in members:
            self._visit.cancel()

    async def _watch_at(self, host: Host) -> None:
        life = host.life
        try:
            with suppress(Died, RequestError):
                await host.calls(lambda parts: self._watch(host, parts))
        except Exception as error:  # noqa: BLE001 - a node that stops closes its storage under the watch
            if host.life is life and not host.excused:
                self._world.referee.complain(f"a watch on {host} ended with {error!r}")

    async def _watch(self, host: Host, parts: Assembly) -> None:
        """Watch in the node's process, until cancelled."""
        raise NotImplementedError


class StoreWatcher(Watcher):
    """Uses `Store.watch`, as transports do. It may be slow to take its pages, and it may poll: begin a
    new watch after each page."""

    def __init__(self, watchers: Watchers, name: str) -> None:
        super().__init__(watchers)
        self.watches = [Watch(watchers, name, self._random)]
        self._polls = self._random.random() < 0.4
        self._is_slow = self._random.random() < 0.25

    async def _watch(self, host: Host, parts: Assembly) -> None:
        asking = asyncio.ensure_future(self._ask_for_progress(parts))
        try:
            await self._follow(host, parts)
        finally:
            asking.cancel()

    async def _ask_for_progress(self, parts: Assembly) -> None:
        (watch,) = self.watches
        start, end = watch.span
        while True:
            await asyncio.sleep(self._random.uniform(0, 0.5))
            applied = parts.machine.revision
            watch.quiet_until(parts.store.quiet_until(watch.reached, start=start, end=end))
            with suppress(RequestError):
                if (revision := await parts.store.progress()) < applied:
                    watch.complain(f"is told progress to revision {revision} by a node that had applied {applied}")
            watch.quiet_until(parts.store.quiet_until(watch.reached, start=start, end=end))

    async def _follow(self, host: Host, parts: Assembly) -> None:
        (watch,), choice = self.watches, self._random
        start, end = watch.span
        while True:
            watch.reads_history(host, parts)
            pages: Any = parts.store.watch(
                watch.reached, start=start, end=end, heartbeat_s=choice.choice(HEARTBEATS_S)
            )
            try:
                async with aclosing(pages):
                    async for page in pages:
                        watch.got(page.changes, page.revision)
                        if page.revision > parts.machine.visible_revision and page.changes:
                            self._watchers.seen["early pages"] += 1
                            if choice.random() < STALE_READS:
                                await self._read_stale(parts, page.changes[-1])
                        if self._polls:
                            break
                        if self._is_slow:
                            await asyncio.sleep(choice.uniform(0, 0.3))
                if self._is_slow:
                    await asyncio.sleep(choice.uniform(0, 0.3))
            except Compacted as error:
                watch.compacted(error.compacted)
                await asyncio.sleep(0.001)

    async def _read_stale(self, parts: Assembly, change: Change) -> None:
        _record, info = await parts.store.get(change.key, level="stale")
        if info.revision < change.revision:
            self.watches[0].complain(f"reads revision {info.revision} after the event of {change.revision}")
        self._watchers.seen["stale reads after early pages"] += 1


def _shown(changes: Sequence[Change]) -> list[str]:
    def record(each: Record | None) -> Any:
        return each and (*each[:3], each.value.rstrip(b"\0"))

    return [
        f"{each.revision}.{each.sub} {each.key!r}: {record(each.previous)} to {record(each.record)}"
        for each in changes
    ]
