"""Real nodes for engines that cannot be simulated: with real files, sockets and time.

This offers the part of `simulation/context.py` that works without simulation: the start and end of processes, but no
faults.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

from raftkv_core.interfaces.consensus import ConsensusContext, Identity, Member
from raftkv_server.node.engine_dependencies import SystemClock, SystemNetwork
from raftkv_server.wal import DurableLog, ThreadExecutor
from raftkv_server.wal.disk import RealDisk
from raftkv_testing.ports import free_ports
from raftkv_testing.simulation.context import (
    CLUSTER_ID,
    EMPTY,
    Stored,
    open_checked_log,
    recorded_logger,
    refuse_proposal,
    seeded,
)

__all__ = ["RealLife", "RealNode", "RealNodes"]


class RealNodes:
    """Creates test nodes that use real files and loopback ports, each in a subdirectory of `directory`."""

    def __init__(self, directory: Path) -> None:
        self.nodes: dict[str, RealNode] = {}
        self._directory = directory

    def add_nodes(self, count: int) -> dict[str, RealNode]:
        """Add nodes, named node1, node2, …; return all nodes so far."""
        for port in free_ports(count):
            node_id = f"node{len(self.nodes) + 1}"
            self.nodes[node_id] = RealNode(node_id, f"127.0.0.1:{port}", self._directory / node_id)
        return self.nodes

    @property
    def members(self) -> list[Member]:
        return [node.member for node in self.nodes.values()]


class RealNode:
    """A test node's directory and peer address, which persist across restarts of its consensus engine."""

    def __init__(self, node_id: str, address: str, directory: Path) -> None:
        self.node_id = node_id
        self.member = Member(node_id, address)
        self.directory = directory
        self.life: RealLife | None = None

    def begin(
        self,
        *,
        members: Sequence[Member],
        on_fatal: Callable[[str], None],
        stored: Stored = EMPTY,
        begins_log: bool = False,
    ) -> RealLife:
        """Start a new run of the node, and return it with the context for its engine; see `SimulatedNode.begin`."""
        assert self.life is None, f"{self.node_id} is already running"
        for name in ("consensus", "log"):
            (self.directory / name).mkdir(parents=True, exist_ok=True)
        self.life = RealLife(self, members, on_fatal, stored, begins_log=begins_log)
        return self.life

    def lose_log(self) -> None:
        """Delete the log, even if it is the engine's own; see `SimulatedNode.lose_log`."""
        shutil.rmtree(self.directory)

    def end(self) -> None:
        """Clean up after the engine has stopped."""
        life = self.life
        self.life = None
        if life is not None:
            life.end()


class RealLife:
    """One run of a test node, from start to stop.

    `context` gives its consensus engine real files, sockets and time.
    """

    def __init__(
        self,
        node: RealNode,
        members: Sequence[Member],
        on_fatal: Callable[[str], None],
        stored: Stored,
        *,
        begins_log: bool,
    ) -> None:
        self.node = node
        self.log: DurableLog | None = None
        self.log_lines: list[dict[str, Any]] = []
        self.tasks: set[asyncio.Task[None]] = set()
        self.task_failures: list[str] = []
        """The uncaught exceptions of the engine's tasks, as opposed to its own calls of `fatal`."""
        self.on_end: Callable[[], None] = lambda: None
        self._on_fatal = on_fatal
        self._stored = stored
        self._begins_log = begins_log
        address = node.member.address
        self.context = ConsensusContext(
            directory=node.directory / "consensus",
            identity=Identity(node.node_id, "raftkv", CLUSTER_ID, stored.history_id.hex()),
            bind=address,
            advertise=address,
            members=list(members),
            open_log=self._open_log,
            clock=SystemClock(),
            random=seeded(int(node.node_id.removeprefix("node"))),
            network=SystemNetwork(),
            spawn=self._spawn,
            logger=recorded_logger(self.log_lines),
            propose=refuse_proposal,
        )

    def synced(self) -> int | None:
        return None if self.log is None else self.log.synced_index

    def end(self) -> None:
        self.on_end()
        for task in self.tasks:
            task.cancel()
        if self.log is not None:
            self.log.close()

    def _open_log(self) -> DurableLog:
        assert self.log is None, "the log must be opened only once"
        directory = self.node.directory / "log"
        return open_checked_log(self._stored, RealDisk(), directory, self._open, begins=self._begins_log)

    def _open(self, directory: Path) -> DurableLog:
        self.log = DurableLog(
            directory,
            executor=ThreadExecutor(asyncio.get_running_loop()),
            on_failed=self._on_fatal,
            segment_bytes=1 << 20,
        )
        return self.log

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run a background task of the engine until the node stops. An exception in it is fatal for the node."""
        task = asyncio.ensure_future(work)
        self.tasks.add(task)

        def ended(task: asyncio.Task[None]) -> None:
            self.tasks.discard(task)
            error = None if task.cancelled() else task.exception()
            if error is not None:
                failure = f"{name} failed: {error!r}"
                self.task_failures.append(failure)
                self._on_fatal(failure)

        task.add_done_callback(ended)
        return task
