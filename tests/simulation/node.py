"""A whole node in a simulation: the real runtime, engine, log and state machine on a machine that may fail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from raftkv_consensus_pysyncobj.plugin import PYSYNCOBJ

from raftkv_core.config import ClusterSettings, Config, LimitSettings, LogSettings, NodeSettings, Selected
from raftkv_core.errors import RaftkvError
from raftkv_core.hookspecs import NoSettings, StoragePlugin
from raftkv_core.interfaces.consensus import Member, MemoryNotes, Position
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.registry import Registry
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource
from raftkv_server.node.assembly import Assembly
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.process.datadir import FORMAT, DataDirectory, DirectoryIdentity
from raftkv_testing.processes import Process
from raftkv_testing.registry import registry_of
from raftkv_testing.simulation.clock import SimulatedClock
from raftkv_testing.simulation.context import seeded
from raftkv_testing.simulation.disk import SimDisk
from raftkv_testing.simulation.executor import SimulatedCrash, SimulatedExecutor, SimulatedThread
from raftkv_testing.simulation.storage import SimulatedStorage, StoreMedium

if TYPE_CHECKING:
    from tests.simulation.world import World

STORAGE = StoragePlugin(
    name="simulated",
    load="raftkv_testing.simulation.storage:SimulatedStorage",
    capabilities=lambda _settings: frozenset({"durable"}),
    settings=NoSettings,
    summary="in memory, with power losses",
)
LOG_LATENCY_S = (0.000_1, 0.000_6)
STORE_LATENCY_S = (0.000_5, 0.004)
PIECE_BYTES = 512
"""Size of a stream's pieces: small, so that other events can come in between."""


class HostRegistry(Registry):
    """The plugins of a simulated node, which uses its machine's storage."""

    known = registry_of(STORAGE, PYSYNCOBJ).rows
    checked: ClassVar[dict[Any, Any]] = {}
    """Caches checked settings, because checking is slow."""

    def __init__(self, medium: StoreMedium) -> None:
        super().__init__([])
        self._rows = self.known
        self._medium = medium

    def settings(self, plugin: Any, table: Any) -> Any:
        key = plugin.name, tuple(table.items())
        if key not in self.checked:
            self.checked[key] = super().settings(plugin, table)
        return self.checked[key]

    def load(self, plugin: Any) -> Any:
        if plugin is STORAGE:
            return lambda _directory, _settings: SimulatedStorage(self._medium)
        return super().load(plugin)


class HostData(DataDirectory):
    """A data directory whose identity the simulated machine keeps. Its data is never damaged."""

    faulty = ""

    def __init__(self, identity: DirectoryIdentity, mark_faulty: Callable[[str], None]) -> None:
        super().__init__(Path("/data"), None, identity)  # type: ignore[arg-type]
        self.mark_faulty = mark_faulty  # type: ignore[method-assign]

    def prepare_socket(self) -> Path:
        return self.run / "node.sock"

    def _write_identity(self) -> None:
        pass


class MemoryStream:
    """A snapshot that is read from its pin a piece at a time, on the loop."""

    def __init__(self, txn: ReadTransaction) -> None:
        self._txn = txn
        self._source = SnapshotSource(txn)
        self.label = self._source.label
        self.length_bytes = self._source.length_bytes

    @classmethod
    async def begin(cls, read: Callable[[], ReadTransaction], _limits: object) -> MemoryStream:
        return cls(read())

    async def chunks(self) -> AsyncIterator[bytes]:
        for chunk in self._source.chunks():
            for at in range(0, len(chunk), PIECE_BYTES):
                yield chunk[at : at + PIECE_BYTES]
                await asyncio.sleep(0)

    async def close(self) -> None:
        self._txn.close()


class Lines:
    """Stands in for structlog: lines go to the trace, if there is one."""

    def __init__(self, say: Callable[..., None], **fields: Any) -> None:
        self._say = say
        self._fields = fields

    def bind(self, **fields: Any) -> Lines:
        return Lines(self._say, **self._fields, **fields)

    def info(self, event: str, **fields: Any) -> None:
        self._say(event, **fields)

    debug = warning = error = exception = info


class Host:
    """A machine with one node: its running process, and the state that survives that process."""

    def __init__(self, world: World, node_id: str, address: str, *, founder: bool) -> None:
        self.world = world
        self.node_id = node_id
        self.member = Member(node_id, address)
        self.random = seeded(world.random.random())
        self.clock = SimulatedClock(
            ahead_s=self.random.uniform(0, 1_000), rate=1 + self.random.uniform(-1, 1) * world.plan.drift
        )
        self.disk = SimDisk()
        self.disk.on_crash = self.power_loss
        self.disk.make_directory(Path("/data/log"))
        self.notes = MemoryNotes()
        self.medium = StoreMedium(commits_at_risk=self.random.choice((None, 0, 1)))
        self.identity = DirectoryIdentity(
            format=FORMAT,
            cluster_id=world.plan.cluster_id if founder else "",
            node_id=node_id,
            storage="simulated",
            consensus="pysyncobj",
            directory_id=f"{self.random.getrandbits(128):032x}",
        )
        self.config = self._config(founder)
        self.registry = HostRegistry(self.medium)
        self.life: Life | None = None
        self.lives = 0
        self.gone = False
        """Whether the node was removed from the cluster for good."""
        self.excused = False
        """Whether a fault was injected that may stop this process."""

    def __repr__(self) -> str:
        return self.node_id

    def _config(self, founder: bool) -> Config:
        world, plan = self.world, self.world.plan
        others = {m.node_id: m.address for m in world.founders if m.node_id != self.node_id} if founder else {}
        settings = {"tick_ms": plan.tick_ms, "dedupe_ttl_ms": 60_000, **plan.history}
        return Config(
            cluster=ClusterSettings(members=others, settings=settings),
            node=NodeSettings(
                id=self.node_id,
                data_dir="/data",
                bootstrap=founder and self.node_id == "node1",
                raft_bind=self.member.address,
            ),
            log=LogSettings(
                segment_bytes=plan.segment_bytes, keep_entries=plan.keep_entries, keep_bytes=1 << 20, stall_s=3.0
            ),
            limits=LimitSettings(buffer_bytes=plan.buffer_bytes, commit_delay_ms=plan.commit_delay_ms),
            storage=Selected(name="simulated"),
            consensus=Selected(name="pysyncobj", settings=plan.engine),
            transports=[],
        )

    # ---------------------------------------------------------------- life

    @property
    def parts(self) -> Assembly | None:
        """The node's parts while it serves, else None."""
        life = self.life
        return None if life is None or not life.serving else life.node.parts

    def start(self) -> None:
        if self.life is None and not self.gone:
            self.lives += 1
            self.excused = False
            self.world.trace("start", self.node_id)
            life = self.life = Life(self)
            life.process.start(life.run())

    def kill(self) -> None:
        """End the process as kill -9 does."""
        if self.life is not None:
            self._end(silently=False)
            self.medium.kill()
            self.disk.kill()

    def power_loss(self) -> None:
        """Lose the unsynced data, except for the part that the seed keeps."""
        if self.life is not None:
            self._end(silently=True)
            self.medium.power_loss(self.random)
            self.disk.power_loss(self.random)

    def ended(self, life: Life) -> None:
        """Handle a process that has ended by itself."""
        if self.life is life:
            self._end(silently=False)
            self.medium.kill()
            self.disk.kill()

    def stop(self) -> None:
        """Stop the node as SIGTERM does."""
        if self.life is not None:
            self.life.stop.set()

    def _end(self, *, silently: bool) -> None:
        life = self.life
        assert life is not None
        self.world.referee.died(self)
        self.life = None
        life.end(silently=silently)
        self.clock.thaw()

    async def calls(self, work: Callable[[Assembly], Coroutine[Any, Any, Any]]) -> Any:
        """Send a request to the node and return its answer. Raises Died if the node dies first."""
        life = self.life
        if life is None or not life.serving:
            raise Died(self.node_id)
        if self.clock.frozen:
            running = asyncio.get_running_loop().create_future()
            self.clock.when_running(lambda: None if running.done() else running.set_result(None))
            await asyncio.wait((running, life.over), timeout=1.0, return_when=asyncio.FIRST_COMPLETED)
            if not running.done() or not life.serving or life is not self.life:
                raise Died(self.node_id)
        task = life.process.start(work(life.node.parts))
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError:  # the caller hangs up
            task.cancel()
            raise
        if task.cancelled():
            raise Died(self.node_id)
        return task.result()


class Died(Exception):
    """The node was down, or died before it answered."""


class Life:
    """One process of a host."""

    def __init__(self, host: Host) -> None:
        self.host = host
        world = host.world
        self.process = Process()
        self.stop = asyncio.Event()
        self.over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.serving = False
        self.threads: list[SimulatedThread] = []
        self.executor = SimulatedExecutor(host.clock, lambda: host.random.uniform(*LOG_LATENCY_S), host.power_loss)
        self.endpoint = None
        self._world = world
        self.node: WholeNode

    async def run(self) -> None:
        host, world = self.host, self._world
        self.endpoint = world.network.endpoint(host.node_id, host.clock)
        self.node = WholeNode(self._environment(), self)
        try:
            await self.node.start()
            self.serving = True
            await self.node.serve_until_stopped(self.stop)
            world.trace("stopped", host.node_id)
        except SimulatedCrash:
            host.power_loss()
        except RaftkvError as error:
            world.trace("failed", host.node_id, str(error))
            if not host.excused:
                world.referee.complain(f"{host} stopped by itself: {error}")
        except Exception as error:  # noqa: BLE001 - no exception may end a node
            if not self.process.ended:
                world.referee.complain(f"{host} ended with {error!r}")
        finally:
            host.ended(self)

    def _environment(self) -> NodeEnvironment:
        host, world = self.host, self._world
        return NodeEnvironment(
            config=host.config,
            registry=host.registry,
            data=HostData(host.identity, world.referee.complain),
            clock=host.clock,
            now_s=host.clock.boottime,
            network=self.endpoint,
            random=seeded(host.random.random()),
            logger=Lines(lambda event, **fields: world.line(host.node_id, event, fields)),
            log_disk=host.disk,
            random_bytes=host.random.randbytes,
            thread=self._thread,
            log_executor=lambda: self.executor,
            log_reserve_bytes=0,
            notes=lambda _directory: host.notes,
            begin_snapshot=MemoryStream.begin,
            free_bytes=lambda _directory: 1 << 40,
            used_bytes=lambda _directory: 0,
        )

    def _thread(self, _name: str) -> SimulatedThread:
        thread = SimulatedThread(self.host.clock, lambda: self.host.random.uniform(*STORE_LATENCY_S))
        self.threads.append(thread)
        return thread

    def end(self, *, silently: bool) -> None:
        """End the process, so that nothing it started has any further effect."""
        self.serving = False
        if not self.over.done():
            self.over.set_result(None)
        if self.endpoint is not None:
            self.endpoint.end(silently=silently)
        self.executor.die()
        for thread in self.threads:
            thread.die()
        self.process.end()


class WholeNode(NodeRuntime):
    """The node's real runtime in a simulated environment, observed by the referee."""

    def __init__(self, env: NodeEnvironment, life: Life) -> None:
        super().__init__(env.config, env.registry, env.data, logger=env.logger)
        self._env = env
        self._life = life

    async def _listen(self, parts: Assembly, _socket: Path) -> None:
        """Listen to nothing, as there are no workers. Start observing the node before its engine does anything."""
        life = self._life
        life.host.world.referee.born(life.host, parts)
        life.host.world.watchers.born(life.host, parts)
        parts.node_machine = Watched(parts.node_machine, life)  # type: ignore[assignment]

    async def _wait_until_ready_or_leaderless(self) -> None:
        """Clients ask as soon as the node answers, which is before it is ready."""

    def _fatal(self, reason: str, error: BaseException | None = None) -> None:
        self._life.host.world.trace("fatal", self._life.host.node_id, reason)
        super()._fatal(reason, error)


class Watched:
    """Wraps a node's machine, and shows each entry to the referee."""

    def __init__(self, machine: Any, life: Life) -> None:
        self._machine = machine
        self._life = life
        self._referee = life.host.world.referee

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)

    @property
    def applied(self) -> Position:
        """Bypass `__getattr__` for the most frequently read attribute."""
        applied: Position = self._machine.applied
        return applied

    def apply(self, prev_index: int, entries: Any) -> None:
        """Apply entries one by one, so that the referee sees each state. Watchers need the engine's batches."""
        machine, life = self._machine, self._life
        world = life.host.world
        for batch in [entries] if world.plan.watchers else [[entry] for entry in entries]:
            for entry in batch:
                self._referee.applying(life.host, entry)
            if len(batch) > 1:
                world.watchers.seen["batches of entries"] += 1
            try:
                machine.apply(batch[0].index - 1, batch)
            except SimulatedCrash:
                life.host.power_loss()
                return
            if machine.applied.index != batch[-1].index:
                return  # it has called fatal
            self._referee.applied(life.host, life.node.parts.machine, batch[-1])

    def on_role(self, role: Any, term: int, leader: str | None) -> None:
        self._referee.role(self._life.host, role, term, leader)
        self._machine.on_role(role, term, leader)

    async def restore(self, chunks: Any) -> Position:
        position = await self._machine.restore(chunks)
        self._referee.restored(self._life.host, self._life.node.parts.machine)
        return position


__all__ = ["Died", "Host", "Life"]
