"""The core checks an engine's own log, and passes it the same information as its own log."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import msgpack
import pytest

from raftkv_core import commands
from raftkv_core.config import Selected
from raftkv_core.errors import DataDirectoryError, IdentityMismatch, PluginError
from raftkv_core.hookspecs import ConsensusPlugin
from raftkv_server.fsm.snapshots.new_epoch import begin_new_epoch
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.node.storage import log_trimmer
from raftkv_server.node.storage.non_durable_storage import make_storage
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.registry import registry_of
from tests.server.node.journal import Journal

Start = Callable[..., AbstractAsyncContextManager[NodeRuntime]]


@pytest.fixture
def start(tmp_path: Path, config_of: Any, logger: Any) -> Start:
    """`async with start() as node`: a node with the engine `Journal`, or another of that module."""

    @asynccontextmanager
    async def started(engine: str = "Journal") -> AsyncIterator[NodeRuntime]:
        config = config_of(tmp_path / "data")
        config.consensus = Selected(name="journal")
        load = f"tests.server.node.journal:{engine}"
        plugin = ConsensusPlugin(name="journal", load=load, capabilities=lambda _settings: frozenset())
        with DataDirectory.open(config, environ={}) as data:
            node = NodeRuntime(config, registry_of(plugin), data, logger=logger)
            await node.start()
            try:
                yield node
            finally:
                await node.stop()

    return started


async def fill(start: Start) -> Path:
    """Write some keys, stop the node, and return its journal."""
    async with start() as node:
        for key in (b"a", b"b", b"c"):
            await node.store.propose(commands.put(key, b"1"))
        engine = node.parts.engine
        assert isinstance(engine, Journal)
        return engine.file


def test_intact_engine_log_survives_a_restart(run: Any, start: Start) -> None:
    """Writes survive a restart, and the node accepts more."""

    async def work() -> None:
        await fill(start)
        async with start() as node:
            await node.store.propose(commands.put(b"d", b"1"))
            assert len((await node.store.range(b"", None)).rows) == 4

    run(work())


@pytest.mark.parametrize(
    ("damage", "error", "says"),
    [
        ("deleted", DataDirectoryError, "is missing or empty, but the store holds data"),
        ("shortened", DataDirectoryError, "ends at 1, but the store holds data"),
        ("foreign", IdentityMismatch, rf"\(epoch {'78' * 16}\) is from another cluster"),
        ("later", DataDirectoryError, "begins after 100"),
    ],
)
def test_node_refuses_to_start_if_the_engine_log_does_not_match_the_store(
    run: Any, start: Start, damage: str, error: type[Exception], says: str
) -> None:
    """Otherwise the node would become ready, and lose or skip the next writes."""

    async def work() -> None:
        journal = await fill(start)
        history, entries = msgpack.unpackb(journal.read_bytes())
        if damage == "deleted":
            journal.unlink()
        elif damage == "shortened":
            journal.write_bytes(msgpack.packb([history, entries[:1]]))
        elif damage == "foreign":
            journal.write_bytes(msgpack.packb([b"x" * 16, entries]))
        else:
            journal.write_bytes(msgpack.packb([history, [[101, *entries[0][1:]]]]))
        with pytest.raises(error, match=f"the log of consensus 'journal' {says}|but the log .* {says}"):
            async with start():
                pass

    run(work())


def test_refusal_after_a_restore_names_an_old_outside_log(
    run: Any, start: Start, config_of: Any, tmp_path: Path
) -> None:
    """The engine's trimmed log has outlived a restore, as a log in a database does."""

    async def work() -> None:
        journal = await fill(start)
        history, entries = msgpack.unpackb(journal.read_bytes())
        journal.write_bytes(msgpack.packb([history, entries[1:]]))
        config = config_of(tmp_path / "data")
        config.consensus = Selected(name="journal")
        with DataDirectory.open(config, environ={}) as data:
            storage, snapshot_file = make_storage(config, registry_of(), data)
            with closing(storage):
                snapshot_file.load()
                with storage.write() as txn:
                    begin_new_epoch(txn)
                    txn.commit()
                snapshot_file.write()

        with pytest.raises(DataDirectoryError, match=r"begins after 1.*log may be from before the restore"):
            async with start():
                pass

    run(work())


def test_node_starts_with_an_engine_that_does_not_expose_its_log(run: Any, start: Start, logger: Any) -> None:
    """The engine may predate this check, so the node only logs which damage would go unnoticed."""

    async def work() -> None:
        await fill(start)
        assert not logger.said("does not expose its log")
        async with start("SilentJournal") as node:
            await node.store.propose(commands.put(b"d", b"1"))
        assert logger.said("does not expose its log")

    run(work())


def test_history_id_is_recorded_in_the_engine_log_before_storage(run: Any, start: Start) -> None:
    """No crash can leave a store whose log has no history id."""

    async def work() -> None:
        async with start() as node:
            await node.store.propose(commands.put(b"a", b"1"))
            engine = node.parts.engine
            assert isinstance(engine, Journal)
            assert msgpack.unpackb(engine.file.read_bytes())[0] == node.parts.machine.history_id != b""

    run(work())


def test_stopped_engine_gets_no_trim_request(run: Any, start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last commit comes after the engine's stop, when its log is closed and cannot be trimmed."""
    monkeypatch.setattr(log_trimmer, "TRIM_EVERY_ENTRIES", 1)

    async def work() -> list[str]:
        async with start() as node:
            await node.store.propose(commands.put(b"a", b"1"))
            await node.parts.state.committer.make_durable(node.parts.machine.applied.index)
            await node.store.propose(commands.put(b"b", b"1"))
            engine = node.parts.engine
        assert isinstance(engine, Journal)
        return engine.told

    assert set(run(work())) == {"trim"}


def test_engine_with_a_small_entry_limit_is_refused(run: Any, start: Start) -> None:
    """The error comes at start and names the engine, instead of coming with the first large transaction."""

    async def work() -> None:
        with pytest.raises(PluginError, match=r"consensus 'journal' allows entries of 1048576 bytes; 4194304 are"):
            async with start("SmallJournal"):
                pass

    run(work())
