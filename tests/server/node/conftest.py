"""Shared by the node's tests: virtual time, a log of entries, and whole nodes in this process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.commands.entries import ProposalId, encode_entry
from raftkv_core.config import Config, LimitSettings, LogSettings, NodeSettings, Selected
from raftkv_core.interfaces.consensus import Entry, EntryKind
from raftkv_core.registry import Registry
from raftkv_server.frontend import worker
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.node.writes.format_gate import BASE_FORMAT
from raftkv_server.process.datadir import DataDirectory, Layout, write_file
from raftkv_testing.simulation.virtual import run_virtual
from tests.support.waiting import until

TIMEOUT_S = 110.0
HISTORY = b"h" * 16
GENESIS = commands.genesis(b"c" * 16, HISTORY, dict(DEFAULTS))

Run = Callable[[Coroutine[Any, Any, Any]], Any]


@pytest.fixture(autouse=True)
def timekeeper_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """Propose no timestamps, whose entries would come between those that tests count. A module that needs them
    overrides this fixture."""
    monkeypatch.setattr(
        "raftkv_server.node.writes.revision_times.RevisionTimeRecorder.poll", lambda _self, **_options: None
    )


@pytest.fixture(autouse=True)
def patient_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `connect` wait long enough, and let writes pass, even if the process is paused meanwhile."""
    monkeypatch.setattr("raftkv_server._util.pause_detector.PAUSE_MIN_S", TIMEOUT_S)
    monkeypatch.setattr("raftkv_server.frontend.worker.CONNECT_WAIT_S", 60.0)


@pytest.fixture(autouse=True)
def unfilled_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare each node the 32 MiB of zeros that only make later syncs quicker. tests/server/wal covers them."""
    monkeypatch.setattr("raftkv_server.wal.segments.SegmentFiles.fill", lambda *_arguments: False)


@pytest.fixture
def virtual() -> Run:
    """`virtual(coroutine)` runs it on a loop whose time only moves when nothing else can."""
    return run_virtual


@pytest.fixture
def run() -> Run:
    """`run(coroutine)` runs it on an ordinary loop, with a timeout."""
    return lambda work: asyncio.run(asyncio.wait_for(work, TIMEOUT_S))


class Tape:
    """Makes log entries, as a leader would."""

    def __init__(self) -> None:
        self.index = 0
        self.term = 1

    def entry(self, *encoded: bytes, proposal: ProposalId | None = None) -> Entry:
        self.index += 1
        data = encode_entry(HISTORY, proposal or ProposalId("other", 1, self.index), encoded)
        return Entry(self.index, self.term, EntryKind.COMMAND, data)

    def genesis(self) -> Entry:
        """Return the entry that begins a cluster, and gives its store the format in which nodes write."""
        return self.entry(GENESIS, commands.format_10())

    def old_genesis(self) -> Entry:
        """Return the first entry of an old log, which leaves the store at format 2."""
        return self.entry(GENESIS)

    def put(self, key: bytes = b"key", value: bytes = b"value") -> Entry:
        return self.entry(commands.put(key, value))


@pytest.fixture
def tape() -> Tape:
    return Tape()


@pytest.fixture
def storage() -> Iterator[MemoryStorage]:
    storage = MemoryStorage(Path(), None)
    yield storage
    storage.close()


@pytest.fixture
def machine(storage: MemoryStorage, tape: Tape) -> Iterator[StateMachine]:
    """A state machine with a history, nothing committed to storage."""
    machine = StateMachine(storage)
    machine.apply(0, [tape.genesis()])
    yield machine
    machine.close()


class Log:
    """Stands in for structlog."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, str, dict[str, Any]]] = []

    def bind(self, **_fields: Any) -> Log:
        return self

    def __getattr__(self, level: str) -> Callable[..., None]:
        return lambda event, **fields: self.lines.append((level, event, fields))

    def said(self, part: str) -> bool:
        return any(part in event for _level, event, _fields in self.lines)


@pytest.fixture
def logger() -> Log:
    return Log()


def make_config(directory: Path, *, storage: str | Selected = "memory", **sections: Any) -> Config:
    return Config(
        node=NodeSettings(data_dir=str(directory), bootstrap=True),
        log=LogSettings(segment_bytes=16 << 20),
        storage=Selected(name=storage) if isinstance(storage, str) else storage,
        consensus=Selected(name="solo"),
        transports=[],
        **{"limits": LimitSettings(request_timeout_s=30.0), **sections},  # the disk may be busy
    )


@pytest.fixture
def config_of() -> Callable[..., Config]:
    """`config_of(directory)`: a configuration of one node with memory storage."""
    return make_config


def has_settled(machine: StateMachine) -> bool:
    """Return whether a new node has applied its own first commands: its report, and the raise of its format."""
    return bool(machine.members) and (machine.state.format_version >= BASE_FORMAT or machine.is_sealed)


StartNode = Callable[..., AbstractAsyncContextManager[NodeRuntime]]


@pytest.fixture
def start_node(tmp_path: Path, logger: Log) -> StartNode:
    """`async with start_node() as node` runs a whole node on `tmp_path`. A second call restarts the same node.

    Keywords are sections of the configuration. `crash=True` leaves the files as kill -9 would.
    """

    @asynccontextmanager
    async def start(
        *, crash: bool = False, wait_for_report: bool = True, registry: Registry | None = None, **sections: Any
    ) -> AsyncIterator[NodeRuntime]:
        config = make_config(tmp_path / "data", **sections)
        with DataDirectory.open(config, environ={}) as data:
            write_file(data.resolved_file, config.to_json())
            node = NodeRuntime(config, registry or Registry.discover(), data, logger=logger)
            await node.start()
            stop = asyncio.Event()
            try:
                if wait_for_report:
                    await until(lambda: not node.ready or has_settled(node.parts.machine))
                yield node
                if crash:
                    node.parts.node_machine.fatal("the test kills it")
            finally:
                stop.set()
                if crash:
                    with pytest.raises(Exception, match="the test kills it"):
                        await node.serve_until_stopped(stop)
                else:
                    await node.serve_until_stopped(stop)

    return start


@pytest.fixture
def layout(tmp_path: Path) -> Layout:
    return Layout(tmp_path / "data")


@pytest.fixture
def connected(start_node: Any, layout: Layout) -> Any:
    """`async with connected() as (node, store)`: a node, and a worker's store on its socket."""

    @asynccontextmanager
    async def connect(**sections: Any) -> AsyncIterator[tuple[NodeRuntime, Any]]:
        async with start_node(**sections) as node:
            store = await worker.connect(layout.resolved_file)
            try:
                yield node, store
            finally:
                await store.close()

    return connect
