"""The faults that hit the nodes, drawn from the seed one after another."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv_consensus_pysyncobj.messages import (
    Ack,
    Append,
    Beat,
    Newer,
    PreVote,
    PreVoted,
    Takeover,
    Vote,
    VoteRequest,
)

from raftkv_core.errors import OutcomeUnknown, RequestError
from tests.simulation import scenes
from tests.simulation.node import Died

if TYPE_CHECKING:
    from tests.simulation.node import Host
    from tests.simulation.world import World

MEMBERS_MIN = 3
HOSTS_MAX = 7
CHANGE_S = 3.0
RAFT = (Ack, Append, Beat, Newer, PreVote, PreVoted, Takeover, Vote, VoteRequest)
"""Messages that Raft must tolerate being lost, duplicated or late. Requests are sent only once."""

Fault = Callable[[], None]
T = TypeVar("T")


class Faults:
    """Injects the faults of one world."""

    def __init__(self, world: World) -> None:
        self.counted: Counter[str] = Counter()
        self.crashes = 0
        self._world = world
        self._random = world.fork()
        self._tasks: set[asyncio.Future[Any]] = set()
        self._over = False
        self._changing = False
        self.changes = 0
        """Number of membership changes that are in progress or may still take effect."""
        self._calm = asyncio.Event()
        self._scene: asyncio.Future[None] | None = None
        crashes: list[Fault] = [self.kill, self.power_loss, self.crash_soon, self.power_of_all, self.kill_leader]
        self._crashes = crashes
        self._all: list[Fault] = [
            *crashes,
            self.restart,
            self.freeze,
            self.stall_log,
            self.stall_store,
            self.fail_log,
            self.fail_store,
            self.isolate,
            self.isolate_leader,
            self.cut,
            self.halve,
            self.slow,
            self.break_connections,
            self.heal,
            self.transfer,
            self.add,
            self.remove,
        ]
        if world.plan.faults:
            self._all = [getattr(self, name) for name in world.plan.faults]

    async def run(self, end: float) -> None:
        """Inject faults until `end`. At least one crash comes in the first half, so that its effects have
        time to show."""
        world, choice = self._world, self._random
        steps = world.steps
        crash_at = choice.randrange(max(1, steps // 2))
        pause = (end - world.loop.time()) / (steps + 1)
        for step in range(steps):
            await asyncio.sleep(choice.uniform(0.5, 1.5) * pause if step else pause)
            self._one(choice.choice(self._crashes if step == crash_at else self._all))
            self._make_unreliable()
            for host in world.hosts.values():
                if host.life is None and choice.random() < 0.5:
                    self._later(choice.uniform(0.05, 1.0), host.start)
        await asyncio.sleep(max(0.0, end - world.loop.time()))
        if self._scene is not None:
            await self._scene

    def _one(self, fault: Fault) -> None:
        self._world.trace("fault", fault.__name__)
        self.counted[fault.__name__] += 1
        fault()

    def calm(self) -> None:
        """Stop injecting faults."""
        self._over = True
        self._calm.set()
        world = self._world
        world.network.heal()
        for host in world.hosts.values():
            host.clock.thaw()
            host.disk.crash_at = None
            host.disk._failures.clear()
            host.medium.failing = False
            if host.life is not None:
                host.life.executor.stalled = False
                for thread in host.life.threads:
                    thread.stalled = False
        self._keep_up()

    def _keep_up(self) -> None:
        """Restart nodes that are down, as a supervisor would."""
        for host in self._world.hosts.values():
            host.start()
        if not self._world.over:
            self._later(0.2, self._keep_up)

    def _later(self, seconds: float, work: Callable[[], object]) -> None:
        self._world.loop.call_later(seconds, work)

    # ---------------------------------------------------------------- choosing victims

    def _host(self) -> Host:
        return self._random.choice([host for host in self._world.hosts.values() if not host.gone])

    def _up(self) -> Host | None:
        up = [host for host in self._world.hosts.values() if host.parts is not None]
        return self._random.choice(up) if up else None

    def _leader(self) -> Host | None:
        for host in self._world.hosts.values():
            if host.parts is not None and host.parts.engine.leads:  # type: ignore[attr-defined]
                return host
        return None

    # ---------------------------------------------------------------- processes and power

    def kill(self) -> None:
        self.crashes += 1
        self._host().kill()

    def kill_leader(self) -> None:
        self.crashes += 1
        leader = self._leader()
        if leader is not None:
            leader.power_loss() if self._random.random() < 0.5 else leader.kill()

    def power_loss(self) -> None:
        self.crashes += 1
        self._host().power_loss()

    def power_of_all(self) -> None:
        self.crashes += 1
        for host in self._world.hosts.values():
            host.power_loss()
            self._later(self._random.uniform(0.01, 0.5), host.start)

    def crash_soon(self) -> None:
        """Crash a node in the middle of a disk operation."""
        self.crashes += 1
        host = self._up()
        if host is not None:
            host.disk.crash_at = host.disk.calls + self._random.randrange(12)
            host.excused = True

    def restart(self) -> None:
        """Restart a node cleanly, as an upgrade does."""
        host = self._up()
        if host is not None:
            host.excused = True
            host.stop()
            self._later(self._random.uniform(0.5, 1.5), host.start)

    def freeze(self) -> None:
        clock = self._host().clock
        clock.freeze()
        suspended = self._random.random() < 0.5
        self._later(self._random.uniform(0.05, 1.5), lambda: clock.thaw(suspended=suspended))

    def stand_still(self) -> None:
        """Pause one node at a time, for longer than its clients wait."""
        if not any(host.clock.frozen for host in self._world.hosts.values()):
            clock = (self._leader() or self._host()).clock
            clock.freeze()
            suspended = self._random.random() < 0.5
            self._later(self._random.uniform(1.0, 20.0), lambda: clock.thaw(suspended=suspended))

    # ---------------------------------------------------------------- disks

    def stall_log(self) -> None:
        host = self._up()
        if host is not None and host.life is not None:
            executor = host.life.executor
            executor.stalled = True
            self._later(self._random.uniform(0.05, 1.5), lambda: setattr(executor, "stalled", False))

    def stall_store(self) -> None:
        host = self._up()
        if host is not None and host.life is not None:
            for thread in host.life.threads:
                thread.stalled = True
                self._later(
                    self._random.uniform(0.05, 1.5),
                    lambda thread=thread: setattr(thread, "stalled", False),  # type: ignore[misc]
                )

    def fail_log(self) -> None:
        host = self._up()
        if host is not None:
            host.excused = True
            host.disk.fail(self._random.choice(("sync", "write")))

    def fail_store(self) -> None:
        host = self._up()
        if host is not None:
            host.excused = True
            host.medium.failing = True

    # ---------------------------------------------------------------- the network

    def isolate(self) -> None:
        self._world.network.isolate(self._host().node_id)

    def isolate_leader(self) -> None:
        leader = self._leader()
        if leader is not None:
            self._world.network.isolate(leader.node_id)

    def cut(self) -> None:
        one = self._host()
        others = [host for host in self._world.hosts.values() if host is not one]
        self._world.network.cut(one.node_id, self._random.choice(others).node_id)

    def halve(self) -> None:
        names = list(self._world.hosts)
        self._random.shuffle(names)
        middle = self._random.randrange(1, len(names))
        self._world.network.partition(names[:middle], names[middle:])

    def slow(self) -> None:
        """Slow down a follower, or make the leader hard to reach."""
        one = self._host()
        for other in self._world.hosts:
            if other != one.node_id:
                self._world.network.slow(one.node_id, other, (0.005, 0.2))

    def break_connections(self) -> None:
        self._world.network.break_connections(self._host().node_id, deliver=self._random.random() < 0.5)

    def heal(self) -> None:
        self._world.network.heal()

    def _make_unreliable(self) -> None:
        """Make Raft's messages get lost, duplicated or delayed. Done once for each process."""
        share = self._world.plan.unreliable
        for host in self._world.hosts.values() if share else ():
            if host.parts is not None and not getattr(host.parts, "unreliable", False):
                host.parts.unreliable = True  # type: ignore[attr-defined]
                wire = host.parts.engine.peers  # type: ignore[attr-defined]
                wire.on_message = self._unreliable(wire.on_message, share, host)

    def _unreliable(
        self, receive: Callable[[str, Any], None], share: float, host: Host
    ) -> Callable[[str, Any], None]:
        life = host.life

        def later(peer: str, message: Any) -> None:
            if host.life is life:
                receive(peer, message)

        def received(peer: str, message: Any) -> None:
            if not isinstance(message, RAFT) or self._over or self._random.random() >= share:
                receive(peer, message)
                return
            what = self._random.random()
            if what < 0.4:
                host.clock.call_later(
                    self._random.uniform(0.001, self._world.plan.late_s), lambda: later(peer, message)
                )
            elif what < 0.7:
                receive(peer, message)
                host.clock.call_later(
                    self._random.uniform(0.001, self._world.plan.late_s), lambda: later(peer, message)
                )

        return received

    # ---------------------------------------------------------------- scenes, for plans that name them

    def restart_backer(self) -> None:
        self._play(scenes.restart_backer)

    def second_term(self) -> None:
        self._play(scenes.second_term)

    def short_reigns(self) -> None:
        self._play(scenes.short_reigns)

    def lost_writes(self) -> None:
        self._play(scenes.lost_writes)

    def second_store(self) -> None:
        self._play(scenes.second_store)

    def long_copy(self) -> None:
        self._play(scenes.long_copy)

    def hidden_writes(self) -> None:
        self._play(scenes.hidden_writes)

    def _play(self, scene: Callable[[World, random.Random], Coroutine[Any, Any, None]]) -> None:
        """Play a scene, unless another one is running."""
        if self._scene is not None:
            if not self._scene.done():
                return
            self._scene.result()  # raises the scene's error
        self._scene = asyncio.ensure_future(scene(self._world, self._random))

    # ---------------------------------------------------------------- members

    def transfer(self) -> None:
        host = self._up()
        if host is not None:
            names: list[str | None] = [None, *self._world.hosts]
            target = self._random.choice(names)
            self._ask(host, lambda parts: parts.store.transfer_leadership(target, timeout_s=CHANGE_S))

    def add(self) -> None:
        """Add a new node. It gets the store or the log before it votes."""
        host = self._up()
        if host is None or self._changing or len(self._world.hosts) >= HOSTS_MAX:
            return
        added = self._world.add_host()
        added.start()
        self._change(host, lambda parts: parts.store.add_member(added.member, timeout_s=CHANGE_S))

    def remove(self) -> None:
        """Remove a member. It can come back only under a new id."""
        host = self._up()
        if host is None or self._changing:
            return
        now = sorted(host.parts.engine.membership.latest)  # type: ignore[union-attr]
        if len(now) <= MEMBERS_MIN:
            return
        removed = self._world.hosts[self._random.choice(now)]

        def done() -> None:
            removed.gone = True
            self._later(self._random.uniform(0.0, 1.0), removed.kill)

        self._change(host, lambda parts: parts.store.remove_member(removed.node_id, timeout_s=CHANGE_S), done)

    def _change(
        self, host: Host, work: Callable[[Any], Coroutine[Any, Any, Any]], done: Callable[[], None] = lambda: None
    ) -> None:
        self._changing = True
        self.changes += 1
        self._keep(self._settle(self._ask(host, work, done)))

    async def _settle(self, asking: asyncio.Task[bool]) -> None:
        if not await asking:  # it may be stuck in a cut connection, and arrive after the faults
            await self._calm.wait()
            await asyncio.sleep(CHANGE_S)
        self.changes -= 1

    def _ask(
        self, host: Host, work: Callable[[Any], Coroutine[Any, Any, Any]], done: Callable[[], None] = lambda: None
    ) -> asyncio.Task[bool]:
        """Request a change, and return whether its outcome is known."""

        async def ask() -> bool:
            try:
                await host.calls(work)
            except (Died, RequestError) as error:
                self._world.trace("not changed", host.node_id, str(error))
                return not isinstance(error, (Died, OutcomeUnknown))
            else:
                self._world.trace("changed", host.node_id)
                done()
                return True
            finally:
                self._changing = False

        return self._keep(ask())

    def _keep(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
