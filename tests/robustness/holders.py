"""Client processes that hold a lock as the manual says and add to a counter, while being paused and killed.

    with Holders(cluster.nodes, folder, seed=1) as holders:
        ... faults ...
        broken = holders.finish()               # promises that were not kept, one sentence each

Each client logs its actions to a shared file. Next to it is the resource that the lock protects: the highest token
that came with a write. A watcher follows the changes of the locks and the counter, moving between nodes.
"""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import json
import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

from raftkv_testing.deployment import Deployment
from raftkv_testing.namespaces import entered
from tests.robustness.client import EXPECTED, Lost, NotApplied, NotSent, Reply, Session

__all__ = ["Holders", "broken"]

ROOT = Path(__file__).parents[2]
CLIENTS = 3
TTL_S = 2.0
WAIT_S = 1.0
WORK_S = 0.2
"""Longest time between checking the clock and writing. The fence stops a holder that is paused in between."""
PACE_S = 0.3
"""Time between two rounds of pausing and killing clients."""
LOCK, COUNTER, BOTH = "/v1/locks/job", "lock-count", "lock"
ADDITIONS_MAX = 1_000_000
"""Additions per process, so that each process adds its own range of numbers."""


def _now() -> float:
    """Read a clock that all processes share, and that keeps running while the machine sleeps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


# -------------------------------------------------------------------- the guarantees


def broken(lines: Iterable[Mapping[str, Any]], changes: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the broken guarantees, given the clients' log and the changes that the watcher saw.

    A change with `skipped` is only the counter's value at that revision: the changes before it were compacted.
    """
    found = []
    held: dict[int, tuple[float, float]] = {}
    """The period in which each token's holder believed that it had the lock."""
    additions: dict[int, bool | None] = {}
    for line in lines:
        if "add" in line:
            additions[line["add"]] = line["known"]
            continue
        token, until_s = line["token"], line["until"]
        begin_s, _end_s = held.get(token, (line["looked"], 0.0))
        held[token] = begin_s, until_s
        if not line["taken"] and line["at"] < until_s:
            found.append(f"who held the lock by token {token} was refused, because of a higher one")
    for (token, (_begin_s, end_s)), (later, (begin_s, _end_s)) in itertools.pairwise(sorted(held.items())):
        if begin_s < end_s:
            found.append(f"the lock had two holders for {end_s - begin_s:.3f} s, by the tokens {token} and {later}")
    total, counted, created, revisions = 0, Counter[int](), set(), []
    unreported: list[int] = []
    """The amount added in each gap."""
    for change in changes:
        if "skipped" in change:
            unreported.append(int(change["value"]) - total)
            total = int(change["value"])
            continue
        revisions.append(change["revision"])
        if change["key"] == COUNTER:
            counted[int(change["value"]) - total] += 1
            total = int(change["value"])
        elif change.get("version") == 1:
            created.add(change["revision"])
    if revisions != sorted(set(revisions)):
        found.append("a change was told twice, or too late")
    if not unreported and (missing := held.keys() - created):
        found.append(f"nobody was told of the claims at {sorted(missing)[:5]}")
    for number in additions.keys() | counted.keys():
        known, times = additions.get(number, False), counted[number]
        if times not in ((0, 1) if known is None or (unreported and known) else (known,)):
            said = {True: "acknowledged", False: "not applied", None: "of unknown outcome"}[known]
            found.append(f"the addition of {number}, {said}, was counted {times} times")
    if unreported:
        unseen = [(known, number) for number, known in additions.items() if not counted[number]]
        total_min = sum(number for known, number in unseen if known)
        total_max = total_min + sum(number for known, number in unseen if known is None)
        if not total_min <= sum(unreported) <= total_max:
            found.append(f"unreported additions came to {sum(unreported)}, not {total_min} to {total_max}")
    return found


class Shared:
    """The clients' log, and the resource that the lock protects."""

    def __init__(self, folder: Path) -> None:
        self.nodes = folder / "nodes.json"
        self._lines = folder / "lines.jsonl"
        self._fence = folder / "fence"

    def begin(self) -> None:
        self.nodes.parent.mkdir(parents=True)
        self._lines.touch()
        self._fence.write_bytes(b"0")

    @property
    def highest(self) -> int:
        return int(self._fence.read_bytes())

    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._lines.read_bytes().splitlines()]

    def add(self, **line: Any) -> None:
        """Append a line in one write, so that a kill cannot leave half of it."""
        with self._lines.open("ab", buffering=0) as file:
            file.write(json.dumps(line).encode() + b"\n")

    def write(self, token: int, checked_s: float, until_s: float) -> None:
        """Write to the protected resource, which refuses a lower token than it has seen."""
        with self._fence.open("r+b", buffering=0) as fence:
            fcntl.flock(fence, fcntl.LOCK_EX)
            taken = token >= int(fence.read())
            if taken:
                os.pwrite(fence.fileno(), b"%020d" % token, 0)
            self.add(token=token, looked=checked_s, until=until_s, at=_now(), taken=taken)


# -------------------------------------------------------------------- one client


class Place(NamedTuple):
    """The part of a `Deployment` that a session needs."""

    port: int
    netns: str | None

    def open_socket(self) -> socket.socket:
        with nullcontext() if self.netns is None else entered(Path(self.netns)):
            return socket.socket(socket.AF_INET, socket.SOCK_STREAM)


class Client:
    """One client process."""

    def __init__(self, shared: Shared, number: int) -> None:
        self._shared = shared
        self._choice = random.Random(number)
        self._numbers = itertools.count(number * ADDITIONS_MAX + 1)
        self._nodes: dict[str, Any] = {}
        self._find_nodes()
        self._session = Session(self._nodes, self._choice, Counter())

    def _find_nodes(self) -> None:
        """Reload the nodes' addresses, because a member may have been replaced."""
        self._nodes.update(
            {name: Place(*place) for name, place in json.loads(self._shared.nodes.read_text()).items()}
        )

    async def run(self) -> None:
        """Run until this process is killed or its parent ends."""
        parent = os.getppid()
        while os.getppid() == parent:
            self._find_nodes()
            with suppress(NotSent, Lost):
                await self._hold()
            await self._count()

    async def _hold(self) -> None:
        """See "A holder's duties" in docs/use/coordination.md."""
        lock = await self._ask("POST", f"{LOCK}?ttl_s={TTL_S}&wait_s={WAIT_S}&holder={os.getpid()}")
        if lock is None:
            return
        lease, token = lock["lease"], lock["token"]
        until_s = 0.0
        for _time in range(self._choice.randint(1, 10)):
            sent_s = _now()
            with suppress(NotSent, Lost):
                if await self._ask("POST", f"/v1/leases/{lease}?timeout_s={WAIT_S}"):
                    until_s = sent_s + TTL_S
            checked_s = _now()
            if checked_s >= until_s:
                return
            await asyncio.sleep(self._choice.uniform(0, WORK_S))
            self._shared.write(token, checked_s, until_s)
        self._shared.write(token, checked_s, min(until_s, _now()))  # the holder gives the lock up from here on
        await self._ask("DELETE", f"{LOCK}?lease={lease}")

    async def _count(self) -> None:
        number = next(self._numbers)
        self._shared.add(add=number, known=None)
        try:
            done = await self._session.write("POST", f"/v1/counters/{COUNTER}?add={number}", b"", {})
        except NotApplied:
            self._shared.add(add=number, known=False)
        else:
            self._shared.add(add=number, known=None if done is None else True)

    async def _ask(self, method: str, path: str) -> Any:
        """Return the answer's body; None for a refusal."""
        reply = await self._session.call(method, path)
        assert reply.status in EXPECTED | {409}, reply
        return json.loads(reply.body or b"{}") if reply.status < 300 else None


# -------------------------------------------------------------------- all clients


class Holders:
    """Runs the client processes, pauses and kills them, and watches their changes."""

    def __init__(self, nodes: Mapping[str, Deployment], folder: Path, *, seed: int) -> None:
        self._nodes = nodes
        self._folder = folder
        self._shared = Shared(folder)
        self._choice = random.Random(seed)
        self._started = itertools.count(1)
        self._clients: list[subprocess.Popen[bytes]] = []
        self._stopped: set[int] = set()
        self._changes: list[dict[str, Any]] = []
        self._after = 0
        self._ends_s: float | None = None
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="holders", daemon=True)
        self.happened: Counter[str] = Counter()

    def __enter__(self) -> Holders:
        self._shared.begin()
        self._publish_nodes()
        self._clients = [self._start() for _ in range(CLIENTS)]
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ends_s = self._ends_s or time.monotonic()
        self._thread.join()
        self._kill()

    @property
    def reached(self) -> int:
        """The revision up to which the watcher has all changes."""
        return self._after

    def finish(self, patience_s: float) -> list[str]:
        """End the clients and return the broken guarantees. The nodes must be serving."""
        self._ends_s = time.monotonic() + patience_s
        self._thread.join()
        if self._failure is not None:
            raise AssertionError("a client that holds a lock met what it did not expect") from self._failure
        lines = self._shared.lines()
        self.happened.update(
            "write" if line["taken"] else "write stopped by the fence" for line in lines if "taken" in line
        )
        return broken(lines, self._changes)

    def _run(self) -> None:
        try:
            asyncio.run(self._work())
        except BaseException as error:  # noqa: BLE001 - the test's thread raises it
            self._failure = error

    async def _work(self) -> None:
        session = Session(self._nodes, self._choice, Counter())
        try:
            while self._ends_s is None or not (self._shared.highest or time.monotonic() > self._ends_s):
                self._disturb()
                await self._follow(session)
                await asyncio.sleep(PACE_S)
            self._kill()
            newest = None
            while newest is None or self._after < newest:
                is_in_time = time.monotonic() < self._ends_s
                assert is_in_time or newest, "leases do not end"
                assert is_in_time, f"the changes from {self._after} to {newest} do not come"
                newest = newest or await self._without_leases(session)
                await self._follow(session)
        finally:
            session.close()

    async def _without_leases(self, session: Session) -> int | None:
        """Return the revision if all leases have expired, else None."""
        reply = await self._get(session, "/v1/leases")
        if reply is None or reply.status != 200 or reply.json()["leases"]:
            return None
        return int(reply.headers["raftkv-revision"])

    async def _follow(self, session: Session) -> None:
        reply = await self._get(session, f"/v1/changes?prefix={BOTH}&after={self._after}&limit=1000&wait_s=0.5")
        if reply is None:
            return
        if reply.status == 200:
            page = reply.json()
            self._changes += page["changes"]
            self._after = page["revision"]
        elif reply.status == 410:  # a store that lacks space keeps fewer changes
            now = await self._get(session, f"/v1/kv/{COUNTER}")
            if now is not None and now.status in (200, 404):
                self._after = int(now.headers["raftkv-revision"])
                total = int(now.body) if now.status == 200 else 0
                self._changes.append({"revision": self._after, "skipped": True, "value": total})
                self.happened["gap in the changes"] += 1

    async def _get(self, session: Session, path: str) -> Reply | None:
        """Return the reply; None if there is none."""
        try:
            reply = await session.call("GET", path)
        except (NotSent, Lost):
            return None
        assert reply.status in EXPECTED | {410}, reply
        return reply

    # ---------------------------------------------------------------- their processes

    def _start(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", __name__, str(self._folder), str(next(self._started))]
        with (self._folder / "output.log").open("ab") as log:
            return subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log)

    def _disturb(self) -> None:
        """Pause, resume, or kill and replace clients at random."""
        self._publish_nodes()
        for place, client in enumerate(self._clients):
            log = self._folder / "output.log"
            assert client.poll() is None, f"a client exited with status {client.returncode}: {log.read_text()}"
            what = self._choice.random()
            if client.pid in self._stopped:
                if what < 0.2:
                    self._stopped.remove(client.pid)
                    client.send_signal(signal.SIGCONT)
            elif what < 0.08:
                self.happened["client stopped"] += 1
                self._stopped.add(client.pid)
                client.send_signal(signal.SIGSTOP)
            elif what < 0.1:
                self.happened["client killed"] += 1
                client.kill()
                client.wait()
                self._clients[place] = self._start()

    def _kill(self) -> None:
        for client in self._clients:
            client.kill()
            client.wait()

    def _publish_nodes(self) -> None:
        """Write the nodes' addresses to their file atomically."""
        places = {name: (node.port, node.netns and str(node.netns)) for name, node in self._nodes.items()}
        written = self._shared.nodes.with_suffix(".new")
        written.write_text(json.dumps(places))
        written.replace(self._shared.nodes)


if __name__ == "__main__":
    asyncio.run(Client(Shared(Path(sys.argv[1])), int(sys.argv[2])).run())
