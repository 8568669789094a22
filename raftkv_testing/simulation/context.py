"""Simulated nodes in one process: everything that a consensus engine may use, under the control of a test.

    async def scenario():
        simulation = Simulation(seed=1)
        nodes = simulation.add_nodes(3)
        node = nodes["node1"]
        life = node.begin(members=simulation.members, on_fatal=machine.fatal)
        engine = MyEngine(life.context, settings)        # as the node would
        await engine.start(machine)
        ...
        node.disk.fail("sync")                           # see disk.py
        node.executor.stalled = True                     # its disk does not respond
        node.clock.freeze()                              # see clock.py
        simulation.network.partition(["node1"], ["node2", "node3"])     # see network.py
        node.kill()                                      # kill -9
        node.power_loss()                                # unsynced data is lost
        life = node.begin(...)                           # start it again

    run_virtual(scenario())

Use `RecordingMachine` (recording_fsm.py) as the state machine, unless you simulate a whole node. A single seeded
random source determines network delays, disk latencies, the data that survives a power loss, and the engines' own
randomness. The same seed therefore gives the same run on any machine, as long as the engine takes time, randomness,
files, sockets and tasks only from its context. The contract suite `raftkv_testing.consensus` is built on this.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import structlog

from raftkv_core.commands import Outcome
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import ConsensusContext, Entry, Identity, Member, Position
from raftkv_server.node.storage.log_consistency import check_core_log, check_log_exists
from raftkv_server.wal import DurableLog
from raftkv_server.wal.disk import Disk
from raftkv_testing.simulation.clock import SimulatedClock
from raftkv_testing.simulation.disk import SimDisk
from raftkv_testing.simulation.executor import SimulatedExecutor
from raftkv_testing.simulation.network import Endpoint, SimulatedNetwork

__all__ = [
    "NOTHING",
    "Life",
    "SimulatedNode",
    "Simulation",
    "Stored",
    "open_checked_log",
    "recorded_logger",
    "refuse_proposal",
    "seeded",
]

CLUSTER_ID: Final = "c" * 32
EPOCH: Final = "48" * 16
SEGMENT_BYTES: Final = 16 << 10
"""The log's segment size. It is small, so that trimming takes effect and simulated disks stay cheap."""

LATENCY_S: Final = (0.000_1, 0.000_4)
PORT: Final = 7_000
LOG: Final = Path("/data/log")
NOTHING: Final = Position(0, 0)


@dataclass(frozen=True)
class Stored:
    """The state machine data that a test node keeps across restarts, as of the log position `position`."""

    position: Position = NOTHING
    commands: tuple[Entry, ...] = ()
    engine_state: bytes = b""
    history_id: bytes = b""


EMPTY: Final = Stored()


class Simulation:
    """A simulated cluster: its nodes, network and seeded random source. Create it inside a running event loop."""

    def __init__(self, seed: int = 0) -> None:
        self.random = seeded(seed)
        self.network = SimulatedNetwork(seeded(self.random.random()))
        self.nodes: dict[str, SimulatedNode] = {}

    def add_nodes(self, count: int) -> dict[str, SimulatedNode]:
        """Add nodes, named node1, node2, … in order. Return all nodes so far."""
        for _ in range(count):
            number = len(self.nodes) + 1
            node = SimulatedNode(f"node{number}", f"127.0.0.1:{PORT + number}", self)
            self.nodes[node.node_id] = node
        return self.nodes

    @property
    def members(self) -> list[Member]:
        return [node.member for node in self.nodes.values()]


class SimulatedNode:
    """A simulated host with a disk and a clock, which outlives the node's process."""

    def __init__(self, node_id: str, address: str, simulation: Simulation) -> None:
        self.node_id = node_id
        self.member = Member(node_id, address)
        self.random = seeded(simulation.random.random())
        self.clock = SimulatedClock(ahead_s=self.random.uniform(0, 1_000))
        self.disk = SimDisk()
        self.life: Life | None = None
        self._simulation = simulation

    @property
    def executor(self) -> SimulatedExecutor:
        """The executor that runs the Raft log's disk operations. The node must be running."""
        assert self.life is not None, "the node is down"
        return self.life.executor

    def begin(
        self,
        *,
        members: Sequence[Member],
        on_fatal: Callable[[str], None],
        stored: Stored = EMPTY,
        begins_log: bool = False,
    ) -> Life:
        """Start the node's simulated process, and return it with the context for its consensus engine.

        `stored` is the content of storage, which the log must match; see `open_checked_log`.
        """
        assert self.life is None, f"{self.node_id} is already running"
        self.disk.make_directory(LOG)
        self.life = Life(self, self._simulation.network, members, on_fatal, stored, begins_log=begins_log)
        return self.life

    def lose_log(self) -> None:
        """Erase the disk, which holds the log but not storage. The node must be down."""
        self.disk = SimDisk()

    def kill(self) -> None:
        """Kill the process, like kill -9: the disk keeps all written data, and peers see their connections reset."""
        self._end(silently=False)
        self.disk.kill()

    def power_loss(self, choice: random.Random | None = None) -> None:
        """Cut the power: unsynced data is lost, except for parts that `choice` selects. Peers receive nothing."""
        self._end(silently=True)
        self.disk.power_loss(choice)

    def end(self) -> None:
        """Simulate a normal exit of the node's process."""
        self._end(silently=False)

    def crashed(self) -> None:
        """Lose power during a disk operation, because `disk.crash_at` was reached."""
        self.power_loss(self._simulation.random)

    def _end(self, *, silently: bool) -> None:
        self.clock.thaw()
        life = self.life
        self.life = None
        if life is not None:
            life.end(silently=silently)


class Life:
    """One run of a simulated node's process, from start to exit. Its consensus engine is created with `context`."""

    def __init__(
        self,
        node: SimulatedNode,
        network: SimulatedNetwork,
        members: Sequence[Member],
        on_fatal: Callable[[str], None],
        stored: Stored,
        *,
        begins_log: bool,
    ) -> None:
        self.node = node
        self.log: DurableLog | None = None
        self.log_lines: list[dict[str, Any]] = []
        self.endpoint: Endpoint = network.endpoint(node.node_id, node.clock)
        self.executor = SimulatedExecutor(node.clock, lambda: node.random.uniform(*LATENCY_S), node.crashed)
        self.tasks: set[asyncio.Task[None]] = set()
        self.on_end: Callable[[], None] = lambda: None
        """Called first when the process ends for any reason."""
        self._on_fatal = on_fatal
        self._stored = stored
        self._begins_log = begins_log
        self._ended = False
        address = node.member.address
        self.context = ConsensusContext(
            directory=Path("/data/consensus"),
            identity=Identity(node.node_id, "raftkv", CLUSTER_ID, stored.history_id.hex()),
            bind=address,
            advertise=address,
            members=list(members),
            open_log=self._open_log,
            clock=node.clock,
            random=seeded(node.random.random()),
            network=self.endpoint,
            spawn=self._spawn,
            logger=recorded_logger(self.log_lines),
            propose=refuse_proposal,
        )

    def synced(self) -> int | None:
        """Return the last synced index of this node's log; None if the engine has not opened it."""
        return None if self.log is None else self.log.synced_index

    def end(self, *, silently: bool) -> None:
        """Make sure that nothing from this process has any effect from now on."""
        self.on_end()
        self._ended = True
        self.endpoint.end(silently=silently)
        self.executor.die()
        for task in self.tasks:
            task.cancel()

    def _open_log(self) -> DurableLog:
        assert self.log is None, "the log must be opened only once"
        return open_checked_log(self._stored, self.node.disk, LOG, self._open, begins=self._begins_log)

    def _open(self, directory: Path) -> DurableLog:
        self.log = DurableLog(
            directory,
            disk=self.node.disk,
            executor=self.executor,
            on_failed=self._fail,
            segment_bytes=SEGMENT_BYTES,
            random_bytes=self.node.random.randbytes,
        )
        return self.log

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run a background task of the engine until the process ends. An exception in it is fatal for the node."""
        task = asyncio.ensure_future(work)
        if self._ended:
            task.cancel()

        self.tasks.add(task)

        def ended(task: asyncio.Task[None]) -> None:
            self.tasks.discard(task)
            error = None if task.cancelled() else task.exception()
            if error is not None:
                self._fail(f"{name} failed: {error!r}")

        task.add_done_callback(ended)
        return task

    def _fail(self, reason: str) -> None:
        if not self._ended:
            self._on_fatal(reason)


def open_checked_log(
    stored: Stored, disk: Disk, directory: Path, open_log: Callable[[Path], DurableLog], *, begins: bool
) -> DurableLog:
    """Open the node's log in `directory` as the node does, for a store with the content `stored`. `begins`: the store
    has data and the log is new, because the engine was changed.

    Raises DataDirectoryError if log and store do not belong together.
    """
    if not begins:
        check_log_exists(disk, directory, stored.position)
    log = open_log(directory)
    if begins or not check_core_log(log, directory, stored.position, stored.history_id):
        log.reset(stored.position, stored.history_id)
    return log


async def refuse_proposal(_command: bytes, _timeout_s: float) -> Outcome:
    """Raise Unavailable for any proposed command. This stub stands in for the proposer, which test nodes lack."""
    raise Unavailable("this simulated context cannot propose commands")


def seeded(seed: float) -> random.Random:
    """Create a random source that is reproducible."""
    return random.Random(seed)  # noqa: S311 - it must be predictable


def recorded_logger(lines: list[dict[str, Any]]) -> Any:
    """Create a structlog logger that appends its lines to a list."""

    def record(_logger: Any, level: str, event: Any) -> Any:
        lines.append({"level": level, **event})
        raise structlog.DropEvent

    return structlog.wrap_logger(
        None,
        processors=[record],
        wrapper_class=structlog.make_filtering_bound_logger(0),
        cache_logger_on_first_use=True,
    )
