"""Clients that read and write continuously, and record the answers.

    with Workload(cluster.nodes, history, seed=1, levels=["linearizable"]) as workload:
        workload.wait_for(100)              # acknowledged writes
        ... faults ...
        lost = workload.finish()            # the last reads are recorded too

The clients run on an event loop in a thread of their own. If the nodes serve etcd's clients, more clients work on the
same objects through one of those, and watchers follow the changes (watchers.py).
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from types import TracebackType
from typing import TypeVar

from raftkv_testing.deployment import wait_for
from tests.robustness.client import Client, Session, Unanswered
from tests.robustness.compactor import compacting
from tests.robustness.etcd_client import RELAY, EtcdSession, relay
from tests.robustness.history import History
from tests.robustness.objects import KINDS, SharedObject
from tests.robustness.watchers import Watchers
from tests.robustness.watching import Plan
from tests.support.cluster import ClusterNode
from tools.go.programs import build

__all__ = ["Workload"]

HTTP_CLIENTS = 4 * len(KINDS)
ETCD_CLIENTS = 2 * len(KINDS)
THINK_S = 0.02
"""Average pause between a client's steps: it keeps the nodes busy without saturating the machine."""
OPEN_MAX = 8
"""Operations of unknown outcome that a key may have: each doubles the checker's work, at worst."""
AHEAD = 10
"""The newest revision is about to be this far ahead of the last acknowledged write."""
FINAL_S = 60.0
SHARES = {"linearizable": 6, "lease": 2, "stale": 1}
"""Weights of the read levels, for those that the engine offers."""
ResultT = TypeVar("ResultT")


class Workload:
    """Runs the clients and watchers in a thread, and records their history."""

    def __init__(
        self,
        nodes: Mapping[str, ClusterNode],
        history: History,
        *,
        seed: int,
        levels: Sequence[str],
    ) -> None:
        self.history = history
        self.refused: Counter[tuple[int, str]] = Counter()
        self.through_etcd: Counter[str] = Counter()
        """What etcd's client did and got."""
        self.through_python: Counter[str] = Counter()
        """What the Python client's watchers did and got."""
        self.compactions: Counter[str] = Counter()
        self._watchers = None
        if all(node.etcd_address for node in nodes.values()):
            self._relay = build(RELAY)
            self._watchers = Watchers(nodes, self._relay, history.path.parent, self.through_etcd, self.through_python)
        self._nodes = nodes
        self._seed = seed
        self._levels = levels
        self._objects: dict[type[SharedObject], list[SharedObject]] = {kind: [] for kind in KINDS}
        self._stopping = False
        self._lost: list[str] | None = None
        self._patience_s = FINAL_S
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="workload", daemon=True)

    def __enter__(self) -> Workload:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopping = True
        self._thread.join(FINAL_S if error is None else 10)

    def wait_for(self, writes: int, deadline_s: float = FINAL_S) -> None:
        """Wait until `writes` more writes are acknowledged. Raises the error of a client that failed."""
        wanted = len(self.history.acknowledged) + writes
        wait_for(lambda: self._go_on() and len(self.history.acknowledged) >= wanted, "writes go on", deadline_s)

    def watch_for_refusal(self, status: int, code: str, patience_s: float) -> None:
        """Wait for one more refusal with this status and code, for at most `patience_s`."""
        before, end = self.refused[status, code], time.monotonic() + patience_s
        wait_for(lambda: self.refused[status, code] > before or time.monotonic() > end, "a refusal", FINAL_S)

    @property
    def revision(self) -> int:
        """The revision of a write that was just acknowledged."""
        return self.history.changes[-1].revision

    @contextmanager
    def orderly(self) -> Iterator[None]:
        """Tell the watchers that the cluster keeps a leader during the block, once they are over earlier faults."""
        if self._watchers is None:
            yield
            return
        self.wait_for_watchers()
        with self._watchers.expecting_leader():
            yield
            self.wait_for_watchers()

    def wait_for_watchers(self) -> None:
        """Wait until every watcher has reached the present revision."""
        revision = self.revision
        wait_for(lambda: self._go_on() and self._watchers.reached >= revision, "watchers catch up")

    def watchers_behind(self, revision: int, is_asked: Callable[[Plan], bool]) -> list[str]:
        return self._watchers.behind(revision, is_asked)

    def compacting_behind(self, reached: Callable[[], int]) -> AbstractContextManager[None]:
        """Within the block, compact what all watchers have got, but not beyond `reached()`."""
        return self._compacting("behind the watchers", lambda: min(self._watchers.reached, reached()))

    def compacting_newest(self) -> AbstractContextManager[None]:
        """Within the block, compact at the newest revision, whoever still needs it."""

        def newest() -> int:
            self._watchers.newest.add(revision := self.revision + AHEAD)
            return revision

        return self._compacting("at the newest revision", newest)

    def _compacting(self, kind: str, choose: Callable[[], int]) -> AbstractContextManager[None]:
        def noted() -> int:
            self._watchers.compacted.add(revision := choose())
            return revision

        return compacting(self._nodes, noted, partial(self.compactions.update, [kind]))

    @contextmanager
    def disk_is_full(self) -> Iterator[None]:
        """Tell the watchers which revisions the leader may compact at once."""
        first = self.revision
        try:
            yield
        finally:
            if self._watchers:
                self._watchers.while_full.update(range(first, self.revision + 1))

    def finish(self, patience_s: float = FINAL_S) -> list[str]:
        """Stop, read everything once more, and return the losses, one sentence each. The nodes must serve: each read
        is tried for `patience_s`.
        """
        self._patience_s = patience_s
        self._stopping = True
        self._thread.join()
        self.history.flush()
        self._go_on()
        assert self._lost is not None
        return self._lost

    def etcd_faults(self) -> list[str]:
        """After `finish`, say what the watchers got wrong, and what never went through etcd's client."""
        if self._watchers is None:
            return []
        done = self.through_etcd
        needed = {"read": done["read"], "write": done["put"] + done["compare-and-swap"], "event": done["event"]}
        idle = [f"no {what} went through etcd's client" for what, count in needed.items() if not count]
        if not self.through_python["event"]:
            idle.append("no event went through the Python client")
        return [*idle, *self._watchers.faults(self.history.changes)]

    def _go_on(self) -> bool:
        if self._failure is not None:
            raise AssertionError("a client met what it did not expect") from self._failure
        return True

    def _run(self) -> None:
        try:
            asyncio.run(self._clients())
        except BaseException as error:  # noqa: BLE001 - the test's thread raises it
            self._failure = error

    async def _clients(self) -> None:
        """After a failure, `asyncio.run` cancels the others."""
        watching = [self._watchers.watch(self._seed)] if self._watchers else []
        await asyncio.gather(self._work_and_read(), *watching)

    async def _work_and_read(self) -> None:
        clients = HTTP_CLIENTS + (ETCD_CLIENTS if self._watchers else 0)
        await asyncio.gather(*map(self._client, range(clients)))
        with closing(Session(self._nodes, random.Random(self._seed), self.refused)) as session:
            self._lost = await self._last_reads(session, clients)
            if self._watchers:
                reply = await self._patiently(partial(session.read, "/v1/kv?limit=1"))
                self._watchers.stop_at(int(reply.headers["raftkv-revision"]), self._patience_s)

    async def _client(self, number: int) -> None:
        choice = random.Random(f"{self._seed} {number}")
        if number < HTTP_CLIENTS:
            with closing(Session(self._nodes, choice, self.refused)) as session:
                await self._work(session, number, choice)
        else:
            async with relay(self._relay) as through:
                await self._work(EtcdSession(self._nodes, choice, through, self.through_etcd), number, choice)

    async def _work(self, session: Client, number: int, choice: random.Random) -> None:
        while not self._stopping:
            (level,) = choice.choices(self._levels, [SHARES[level] for level in self._levels])
            thing = self._current(KINDS[number % len(KINDS)])
            thing.steps += 1
            with suppress(Unanswered):
                await thing.step(session, number, choice, level)
            await asyncio.sleep(choice.uniform(0, 2 * THINK_S))

    def _current(self, kind: type[SharedObject]) -> SharedObject:
        """Return the object of this kind that all clients work on. Start a new one when its history is too long."""
        made = self._objects[kind]
        if not made or made[-1].steps >= kind.steps_max or made[-1].opened >= OPEN_MAX:
            made.append(kind(f"{kind.model}{len(made) + 1}", self.history))
        return made[-1]

    async def _last_reads(self, session: Session, number: int) -> list[str]:
        """Read every object at any node, and describe the lost values."""
        found = []
        for thing in (thing for made in self._objects.values() for thing in made):
            await self._patiently(partial(thing.read, session, number, "linearizable"))
            if lost := thing.lost():
                found.append(f"{thing.key}: acknowledged and not there: {sorted(lost)[:5]}")
        return found

    async def _patiently(self, read: Callable[[], Awaitable[ResultT]]) -> ResultT:
        end = time.monotonic() + self._patience_s
        while True:
            try:
                return await read()
            except Unanswered:
                if time.monotonic() > end:
                    raise
                await asyncio.sleep(0.05)
