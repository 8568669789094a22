"""The world of one seed: its nodes, faults and observers, and the checks at the end."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from types import MappingProxyType, SimpleNamespace
from typing import Any

from raftkv_consensus_pysyncobj import replication

from raftkv_client.connections import idempotency, retry_loop
from raftkv_core.commands import lease_ids
from raftkv_core.interfaces.consensus import Member
from raftkv_server.fsm import context as apply_context
from raftkv_server.fsm import quotas, state
from raftkv_server.fsm.keys import range_txn
from raftkv_server.locks import claims
from raftkv_server.node import runtime
from raftkv_server.node.reads import watch_registry
from raftkv_server.node.storage import committer, log_trimmer
from raftkv_testing.processes import own_tasks
from raftkv_testing.simulation.context import seeded
from raftkv_testing.simulation.network import SimulatedNetwork
from raftkv_testing.simulation.virtual import run_virtual
from tests.simulation.clients import Client, History, write_once
from tests.simulation.faults import Faults
from tests.simulation.holders import Holdings
from tests.simulation.node import Died, Host
from tests.simulation.referee import TRIM_EVERY_ENTRIES, Complaint, Referee
from tests.simulation.scenes import check_told
from tests.simulation.tenants import STEP_KEYS, Tenants
from tests.simulation.watchers import Watchers
from tests.simulation.writers import Writer

STEPS = 10
"""Default number of faults in a seed."""
SECONDS = 10.0
"""Minimum simulated time with faults and clients."""
LIVELY_S = 20.0
"""Simulated time after the faults within which the cluster must recover."""
CLIENTS = 4
POLL_INTERVAL_S = 1.0
PORT = 7_000
SYNC_EVERY_LOG_BYTES = 2_000
OPERATIONS_MIN = 50
NO_CONDITIONS: Mapping[str, Any] = MappingProxyType({})
WRITERS: Mapping[str, Any] = MappingProxyType(
    {"writers": 8, "think_s": 0.2, "step_s": 4.0, "faults": ("stand_still", "isolate_leader", "heal", "kill")}
)
"""Conditions for clients that abandon writes, with nodes that pause for long."""
HOLDERS: Mapping[str, Any] = MappingProxyType({"holders": 6, "drift": 0.01, "step_s": 2.0, "poll_s": 0.05})
"""Conditions for clients that hold locks and leases. Leases tolerate clocks that run 1 % fast, and end promptly
if the ticker polls often. Getting one takes some time without a fault."""
WATCHERS: Mapping[str, Any] = MappingProxyType({"watchers": 6, "watch_streams": 3})
"""Conditions for watchers, with compactions, short histories and nodes that apply entries in batches."""
TENANTS: Mapping[str, Any] = MappingProxyType({"tenants": 3})
"""Conditions for clients that set quotas and write below them."""
KINDS: Mapping[str, Mapping[str, Any]] = MappingProxyType(
    {"holders": HOLDERS, "writers": WRITERS, "watchers": WATCHERS, "tenants": TENANTS}
)


@dataclass
class Plan:
    """The setup of the nodes, which a seed draws first."""

    choice: random.Random
    founders: int = field(init=False)

    def __post_init__(self) -> None:
        choice = self.choice
        self.founders = choice.choice((3, 3, 3, 3, 3, 3, 3, 5))
        self.cluster_id = choice.choice(("", "c1" * 16))
        self.segment_bytes = choice.choice((16 << 10, 64 << 10))
        self.keep_entries = choice.choice((5, 30, 1_000))
        self.buffer_bytes = 1 << 20
        self.commit_delay_ms = choice.choice((5, 50, 300))
        self.tick_ms = 500
        self.poll_s = 0.4
        """Time between two checks for a due tick."""
        self.think_s = 0.4
        self.step_s = 0.9
        """Average time between two faults."""
        self.drift = 0.04
        """Maximum drift of the clocks, as a fraction; the engine is configured for more."""
        self.holders = 0
        """Number of clients that hold locks and leases. With 0, they do not affect the seed's run."""
        self.writers = 0
        """Number of clients that abandon writes and keep writing."""
        self.tenants = 0
        """Number of clients that set quotas and write below them."""
        self.unreliable = choice.choice((0.0, 0.0, 0.02, 0.1))
        """Fraction of Raft's messages that are dropped, duplicated or delayed."""
        self.late_s = 0.5
        """Maximum delay of such a message."""
        self.faults: tuple[str, ...] = ()
        """Names of the faults to inject; empty: all."""
        self.batch_bytes = replication.BATCH_BYTES_MAX
        """Bytes of entries in one message. With few, a member may have only a part of its leader's entries."""
        self.digest_every = state.DIGEST_EVERY_INDEXES
        """Indexes between two comparisons of the nodes' digests."""
        self.inflight_bytes = choice.choice((300, replication.INFLIGHT_BYTES_MAX))
        """Limit on the bytes of entries that a member was sent and has not acknowledged."""
        self.engine = {"heartbeat_ms": 180, "election_min_ms": 600, "election_max_ms": 1_100}
        self.watchers = 0
        """Number of clients of `Store.watch`. With 0, they do not affect the seed's run."""
        self.watch_streams = 0
        """Number of streams at etcd's Watch service."""
        self.compactions = 0.2
        """Fraction of compactions among the commands that are sent for the watchers."""
        self.history: Mapping[str, int] = {}
        """Settings that limit the history."""
        self.step_rows = range_txn.STEP_ROWS
        """Rows after which a wide transaction pauses."""
        self.pause_rows = apply_context.PAUSE_ROWS
        """Rows after which apply pauses between two commands."""

    def draw_for_watchers(self) -> None:
        """Draw these last, so that a seed has the same nodes with and without watchers."""
        tiny = [{"history_revisions": count} for count in (0, 1, 3)]
        self.history = self.choice.choice([{}, {}, {}, {"history_bytes": 500}, *tiny])
        self.step_rows = self.choice.choice((2, range_txn.STEP_ROWS))
        self.pause_rows = self.choice.choice((5, apply_context.PAUSE_ROWS, apply_context.PAUSE_ROWS))


@dataclass(frozen=True)
class Result:
    """The result of one seed."""

    seed: int
    complaint: str
    """Empty if there is none."""
    trace_hash: str
    seconds: float
    operations: int
    unknown: int
    faults: dict[str, int]
    crashes: int
    streams: int
    undecided: int
    held: dict[str, int]
    """Statistics on locks, leases and watches."""
    trace: list[str]


class World:
    """Create it inside a running loop."""

    def __init__(self, seed: int, steps: int, conditions: Mapping[str, Any]) -> None:
        self.loop = asyncio.get_running_loop()
        self.random = seeded(seed)
        self.plan = Plan(self.fork())
        if conditions.get("watchers"):
            self.plan.draw_for_watchers()
        for name, value in conditions.items():
            setattr(self.plan, name, value)
        self.steps = steps
        self.seconds = max(SECONDS, steps * self.plan.step_s)
        self.lines: list[str] = []
        self.streams = 0
        self.over = False
        self.founders = [Member(f"node{n}", f"127.0.0.1:{PORT + n}") for n in range(1, self.plan.founders + 1)]
        self.network = SimulatedNetwork(self.fork(), delay_s=(0.000_2, 0.002))
        self.history = History(self)
        self.referee = Referee(self)
        self.hosts: dict[str, Host] = {}
        for member in self.founders:
            self._add(member, founder=True)
        self.faults = Faults(self)
        self.holdings = Holdings(self)
        self.writers = [Writer(self, number, is_plain=number % 2 == 0) for number in range(self.plan.writers)]
        self.watchers = Watchers(self)
        self.tenants = Tenants(self)
        self.told: dict[bytes, tuple[int, ...]] = {}
        """How often each key of `scenes.lost_writes` may have been written, according to its client's answer."""
        self.undecided = 0
        self._stopped: asyncio.Future[None] = self.loop.create_future()

    def fork(self) -> random.Random:
        """Return a separate random source, so that one part's draws do not shift another's."""
        return seeded(self.random.random())

    def trace(self, *event: Any) -> None:
        self.lines.append(f"{self.loop.time():.6f} {event}")

    def line(self, node_id: str, event: str, fields: dict[str, Any]) -> None:
        """Handle a node's log line."""
        self.lines.append(f"{self.loop.time():.6f}     {node_id}: {event} {fields}")

    def stop(self) -> None:
        """Stop the run because of a complaint."""
        if not self._stopped.done():
            self._stopped.set_result(None)

    def _add(self, member: Member, *, founder: bool) -> Host:
        host = self.hosts[member.node_id] = Host(self, member.node_id, member.address, founder=founder)
        return host

    def add_host(self) -> Host:
        """Add a machine that is not in a cluster yet."""
        number = len(self.hosts) + 1
        return self._add(Member(f"node{number}", f"127.0.0.1:{PORT + number}"), founder=False)

    # ---------------------------------------------------------------- the run

    async def run(self) -> None:
        """Run the seed. Raises Complaint."""
        own_tasks(self.loop)
        work = asyncio.ensure_future(self._all())
        await asyncio.wait((work, self._stopped), return_when=asyncio.FIRST_COMPLETED)
        if self.referee.complaints:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)
        self.referee.check()
        await work

    def end(self) -> None:
        """End the run; no node is restarted."""
        self.over = True
        for host in self.hosts.values():
            host.gone = True
            host.kill()

    async def _all(self) -> None:
        for host in self.hosts.values():
            host.start()
        end = self.loop.time() + self.seconds
        polling = asyncio.ensure_future(self._poll())
        clients = [Client(self, number) for number in range(1, CLIENTS + 1)]
        working = [asyncio.ensure_future(client.run(end)) for client in (*clients, self.holdings, *self.writers)]
        if self.plan.watchers:
            working.append(asyncio.ensure_future(self.watchers.run(end)))
        if self.plan.tenants:
            working.append(asyncio.ensure_future(self.tenants.run(end)))
        await self.faults.run(end)
        await asyncio.gather(*working)
        self.trace("calm")
        self.faults.calm()
        members = await self._lively(clients)
        if self.plan.holders:
            await self.holdings.check(self.hosts[min(members)])
        for writer in self.writers:
            await writer.check(self.hosts[min(members)])
        await self.watchers.check(members)
        await self._until(self.tenants.are_counted, self.loop.time() + LIVELY_S, "a quota is never counted")
        await check_told(self, self.hosts[min(members)])
        polling.cancel()
        self.undecided = self.history.check()
        self.referee.check()

    async def _poll(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            self.referee.check_bounds()

    # ---------------------------------------------------------------- the end

    async def _lively(self, clients: list[Client]) -> set[str]:
        """Check that every node works and all agree, once the faults are over. Return their ids."""
        deadline = self.loop.time() + LIVELY_S
        members: set[str] = await self._until(
            self._settled_members, deadline, "there is no leader that all members follow"
        )
        for number, node_id in enumerate(sorted(members)):
            await self._write_at(self.hosts[node_id], b"end.%d" % number, deadline)
        while self.history.done < OPERATIONS_MIN or self.loop.time() < self.seconds:
            await asyncio.gather(*(client.one() for client in clients))
        await self._until(lambda: self._all_applied(members), deadline, "not every member has applied everything")
        return members

    def _settled_members(self) -> set[str]:
        if self.faults.changes:
            return set()
        leaders = [host for host in self.hosts.values() if host.parts is not None and host.parts.engine.leads]
        for leader in leaders:
            engine: Any = leader.parts.engine
            members = set(engine.membership.latest)
            standing = [self.hosts[node_id].parts for node_id in members]
            if all(p is not None and p.engine.status().leader == leader.node_id for p in standing):
                return members
        return set()

    async def _write_at(self, host: Host, value: bytes, deadline: float) -> None:
        while self.loop.time() < deadline:
            try:
                await host.calls(lambda parts: write_once(parts, b"end", value, 2.0))
                return
            except (Died, Exception) as error:  # noqa: BLE001 - tried again
                self.trace("not yet", host.node_id, str(error))
                await asyncio.sleep(0.1)
        self.referee.complain(f"nothing could be written at {host} after the faults: {self._where()}")

    def _all_applied(self, members: set[str]) -> bool:
        applied_max = self.referee.applied_max
        return all(
            (parts := self.hosts[node_id].parts) is not None and parts.machine.applied.index >= applied_max
            for node_id in members
        )

    async def _until(self, condition: Callable[[], Any], deadline: float, sentence: str) -> Any:
        while not (found := condition()):
            if self.loop.time() > deadline:
                self.referee.complain(f"{sentence}: {self._where()}")
                self.referee.check()
            await asyncio.sleep(0.02)
        return found

    def _where(self) -> str:
        places = []
        for host in self.hosts.values():
            if host.parts is None:
                places.append(f"{host} is {'gone' if host.gone else 'down'}")
            else:
                status = host.parts.engine.status()
                members = sorted(member.node_id for member in host.parts.engine.members())
                applied = f"{host.parts.machine.applied.index} of {self.referee.applied_max} applied"
                places.append(
                    f"{host} is {status.role} in term {status.term}, follows {status.leader}, has "
                    f"{status.last_index} entries, {applied}, members {members}"
                )
        return "; ".join(places)


@contextmanager
def small(world: World) -> Iterator[None]:
    """Shrink thresholds so that rare events come within ten seconds, and take all randomness from the seed."""
    plan = world.plan
    constants: list[tuple[Any, str, Any]] = [
        (replication, "BATCH_BYTES_MAX", plan.batch_bytes),
        (replication, "INFLIGHT_BYTES_MAX", plan.inflight_bytes),
        (log_trimmer, "TRIM_EVERY_ENTRIES", TRIM_EVERY_ENTRIES),
        (committer, "SYNC_EVERY_LOG_BYTES", SYNC_EVERY_LOG_BYTES),
        (runtime, "POLL_INTERVAL_S", plan.poll_s),
        (state, "DIGEST_EVERY_INDEXES", plan.digest_every),
        (range_txn, "STEP_ROWS", plan.step_rows),
        (apply_context, "PAUSE_ROWS", plan.pause_rows),
        (quotas, "STEP_KEYS", STEP_KEYS),
        (watch_registry, "_logger", world.watchers),
        (claims, "secrets", SimpleNamespace(randbits=plan.choice.getrandbits)),
        (lease_ids, "secrets", SimpleNamespace(randbits=plan.choice.getrandbits)),
        (claims, "time", SimpleNamespace(time=asyncio.get_running_loop().time)),
        (retry_loop, "os", SimpleNamespace(urandom=plan.choice.randbytes)),
        (idempotency, "os", SimpleNamespace(urandom=plan.choice.randbytes, getpid=lambda: 1)),
    ]
    if plan.watch_streams:
        followers = import_module("raftkv_transport_etcd.services.watch_groups")
        constants.append((followers, "monotonic", asyncio.get_running_loop().time))
    saved = [(module, name, getattr(module, name)) for module, name, _value in constants]
    for module, name, value in constants:
        setattr(module, name, value)
    try:
        yield
    finally:
        for module, name, value in saved:
            setattr(module, name, value)


def run_seed(seed: int, steps: int = STEPS, conditions: Mapping[str, Any] = NO_CONDITIONS) -> Result:
    """Run one seed. Raises only for errors in the simulation itself. `conditions` set fields of the plan."""
    worlds: list[World] = []

    async def whole() -> str:
        world = World(seed, steps, conditions)
        worlds.append(world)
        try:
            with small(world):
                await world.run()
        except Complaint as complaint:
            return str(complaint)
        finally:
            world.end()
        return ""

    complaint = run_virtual(whole())
    world = worlds[0]
    return Result(
        seed=seed,
        complaint=complaint,
        trace_hash=hashlib.sha256("\n".join(world.lines).encode()).hexdigest()[:16],
        seconds=world.seconds,
        operations=world.history.done,
        unknown=world.history.unknown,
        faults=dict(world.faults.counted),
        crashes=world.faults.crashes,
        streams=world.streams,
        undecided=world.undecided,
        held={**world.holdings.seen, **world.watchers.seen, **world.tenants.seen},
        trace=world.lines,
    )
