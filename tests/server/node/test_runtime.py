"""Whole nodes in this process: a real log, the memory storage, the socket."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from raftkv_consensus_solo.solo_consensus import SoloConsensus

from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.config import ClusterSettings, LimitSettings
from raftkv_core.errors import (
    ConfigError,
    DataDirectoryError,
    InvalidRequest,
    NoSpace,
    NotApplied,
    OutcomeUnknown,
    Overloaded,
    StorageError,
)
from raftkv_core.registry import Registry
from raftkv_server.frontend import worker
from raftkv_server.node import runtime as runtime_module
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.node.storage.log_retention import tail
from raftkv_server.node.storage.log_trimmer import TRIM_EVERY_ENTRIES
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.process.python_build import this_python
from tests.support.waiting import until

Run = Callable[[Coroutine[Any, Any, Any]], Any]


async def put(node: NodeRuntime, *keys: bytes) -> None:
    outcomes = await asyncio.gather(*(node.store.propose(commands.put(key, b"of " + key)) for key in keys))
    assert all(outcome.status == Status.OK for outcome in outcomes)


async def value(node: NodeRuntime, key: bytes, **options: Any) -> bytes | None:
    record, _info = await node.store.get(key, **options)
    return None if record is None else record.value


@pytest.mark.parametrize("crash", [False, True])
def test_acknowledged_writes_survive_a_restart(run: Run, start_node: Any, crash: bool) -> None:
    """Data returns from the stream file after a clean stop, and from the log after a kill. Revision and digest
    continue.
    """

    async def work() -> None:
        keys = [b"key%d" % number for number in range(500)]
        async with start_node(crash=crash) as node:
            await put(node, *keys)
            before = await node.store.status()
        async with start_node() as node:
            status = await node.store.status()
            assert [status[name] for name in ("revision", "digest", "history_id", "cluster_id")] == [
                before[name] for name in ("revision", "digest", "history_id", "cluster_id")
            ]
            assert status["term"] == before["term"] + 1
            for key in keys:
                assert await value(node, key) == b"of " + key
            await put(node, b"more")
            assert (await node.store.status())["revision"] == before["revision"] + 1

    run(work())


def test_a_clean_stop_leaves_nothing_to_replay(run: Run, start_node: Any) -> None:
    """Everything applied is durable in storage."""

    async def work() -> None:
        async with start_node() as node:
            await put(node, b"a")
            applied = node.parts.machine.applied
        async with start_node() as node:
            machine, log = node.parts.machine, node.parts.consensus.log
            assert applied <= log.last == machine.visible == machine.durable, "a report may have come after the put"

    run(work())


def test_genesis_entry_is_written_only_on_the_first_start(run: Run, start_node: Any) -> None:
    """The first entry of the log is genesis with the configured settings; a restart adds none."""

    async def work() -> None:
        cluster = ClusterSettings(id="ab" * 16, settings={"tick_ms": 700})
        async with start_node(cluster=cluster) as node:
            machine = node.parts.machine
            history = machine.history_id
            assert machine.cluster_id.hex() == "ab" * 16
            assert machine.settings["tick_ms"] == 700
            first_index = machine.applied.index
        async with start_node(cluster=cluster) as node:
            machine = node.parts.machine
            assert machine.history_id == history
            assert machine.applied.index <= first_index + 1, "at most a report follows"

    run(work())


def test_status_has_every_field(run: Run, start_node: Any, monkeypatch: Any) -> None:
    """The status has every field that `/v1/status` shows, with plausible values."""

    async def work() -> None:
        monkeypatch.setattr(runtime_module, "HOUSEKEEPING_S", 0.01)
        async with start_node() as node:
            await put(node, b"a")
            # the node's own report would show as lag until it is synced
            await until(lambda: node.parts.machine.members and not node.parts.proposer.waiting_commands)
            status = await node.store.status()
            assert status["ready"] is True
            assert status["reasons"] == []
            assert (status["role"], status["leader"], status["node_id"]) == ("leader", "node1", "node1")
            assert (status["storage"], status["consensus"], status["transports"]) == ("memory", "solo", [])
            assert len(bytes.fromhex(status["digest"])) == 8
            assert len(bytes.fromhex(status["cluster_id"])) == len(bytes.fromhex(status["history_id"])) == 16
            assert status["applied_index"] >= status["visible_index"] >= status["durable_index"]
            (member,) = status["members"]
            assert (member["node_id"], member["address"], member["role"]) == ("node1", "127.0.0.1:8088", "leader")
            assert (member["reachable"], member["match_index"], member["lag"]) == (True, status["commit_index"], 0)
            assert "linearizable_reads" in status["capabilities"]
            assert status["space"]["free_bytes"] > 0
            assert status["python"] == this_python()._asdict()
            others = "cluster_name commit_index revision compacted_revision version pid limits uptime_s figures"
            assert set(others.split()) <= set(status)
            assert status["figures"]["proposer"]["commands"] >= 1

    run(work())


@pytest.mark.parametrize("crash", [False, True])
def test_hung_transport_does_not_block_shutdown(run: Run, start_node: Any, monkeypatch: Any, crash: bool) -> None:
    """One raises, one ends by its own cancellation, one hangs; the node stops in order, or ends."""

    async def wrong(_deadline_s: float) -> None:
        raise ValueError("odd")

    async def cancelled(_deadline_s: float) -> None:
        raise asyncio.CancelledError

    async def hangs(_deadline_s: float) -> None:
        await asyncio.Event().wait()

    async def work() -> None:
        monkeypatch.setattr(runtime_module, "STEP_S", 0.1)
        async with start_node(crash=crash) as node:
            await put(node, b"a")
            node._transports += [SimpleNamespace(stop=stop) for stop in (wrong, cancelled, hangs)]
        monkeypatch.undo()
        async with start_node() as node:
            assert await value(node, b"a") == b"of a"

    run(work())


def test_reads_honour_their_consistency_level(run: Run, start_node: Any) -> None:
    """A linearizable read sees an acknowledged write that storage has not committed yet; a stale read may not."""

    async def work() -> None:
        async with start_node(limits=LimitSettings(commit_delay_ms=10_000, request_timeout_s=30.0)) as node:
            assert await value(node, b"a", level="stale") is None  # a new node's first one waits for storage
            await put(node, b"a")
            assert await value(node, b"a", level="stale") is None
            record, info = await node.store.get(b"a", level="linearizable")
            assert record is not None
            assert (info.level, info.revision) == ("linearizable", 1)
            assert await value(node, b"a", level="stale") == b"of a"
            assert await value(node, b"a", level="lease") == b"of a"

    run(work())


def test_read_waits_for_its_min_revision(run: Run, start_node: Any) -> None:
    """`min_revision` makes even a stale read wait until this node shows that revision, or until its timeout."""

    async def work() -> None:
        async with start_node() as node:
            reading = asyncio.ensure_future(node.store.get(b"a", level="stale", min_revision=1))
            await asyncio.sleep(0)
            await put(node, b"a")
            record, _info = await reading
            assert record is not None
            with pytest.raises(Exception, match="revision 99"):
                await node.store.get(b"a", level="stale", min_revision=99, timeout_s=0.01)

    run(work())


def test_older_revisions_can_be_read(run: Run, start_node: Any) -> None:
    """A key or a range reads as it was at that revision."""

    async def work() -> None:
        async with start_node() as node:
            for number in range(5):
                await node.store.propose(commands.put(b"a", b"%d" % number))
            assert await value(node, b"a", revision=2) == b"1"
            page = await node.store.range(b"", None, revision=3, count=True)
            assert [(key, record.value) for key, record in page.rows] == [(b"a", b"2")]
            assert page.count == 1
            with pytest.raises(InvalidRequest, match="future"):
                await node.store.get(b"a", revision=99)

    run(work())


def test_watch_delivers_every_change_in_order(run: Run, start_node: Any) -> None:
    """A watch gets the changes of its range only, from its start revision on, without gaps."""

    async def work() -> None:
        async with start_node() as node:
            await put(node, b"a1", b"b1")
            watch = node.store.watch(0, start=b"a", end=b"b", heartbeat_s=0.1)
            seen = [change.key for change in (await watch.__anext__()).changes]
            for number in range(2, 30):
                await put(node, b"a%d" % number, b"b%d" % number)
            while len(seen) < 29:
                seen += [change.key for change in (await watch.__anext__()).changes]
            assert sorted(seen) == sorted(b"a%d" % number for number in range(1, 30))
            await put(node, b"elsewhere")
            page = await watch.__anext__()
            while page.revision < node.parts.machine.revision:
                page = await watch.__anext__()
            assert page.changes == [], "it says where to resume all the same"
            await watch.aclose()

    run(work())


def test_idle_watch_reports_progress(run: Run, start_node: Any) -> None:
    """Its resume point advances with the store; otherwise compaction would overtake it."""

    async def work() -> None:
        async with start_node() as node:
            await put(node, b"a", b"b", b"c")
            watch = node.store.watch(0, start=b"x", end=b"y", heartbeat_s=0.01)
            async for page in watch:
                assert page.changes == []
                if page.revision == 3:
                    break
            await watch.aclose()

    run(work())


def test_idempotency_key_expires_after_its_ttl_on_a_running_node(run: Run, start_node: Any, monkeypatch: Any) -> None:
    """The leader moves the clock while any key is remembered, for the time to live plus one interval."""

    async def work() -> None:
        monkeypatch.setattr(runtime_module, "POLL_INTERVAL_S", 0.005)
        settings = {"tick_ms": 100, "dedupe_ttl_ms": 1_000}
        async with start_node(cluster=ClusterSettings(settings=settings)) as node:
            machine = node.parts.machine
            await node.store.propose(commands.put(b"a", b"1", idempotency_key=b"once"))
            again = await node.store.propose(commands.put(b"a", b"1", idempotency_key=b"once"))
            assert again.replayed
            await until(lambda: not machine.state.dedupe_keys)
            assert machine.state.clock_ms == 1_000 + 100

    run(work())


def test_commands_beyond_the_queue_limit_are_refused_and_the_rest_applied(run: Run, start_node: Any) -> None:
    """Commands beyond the queue's limit are refused, and the accepted ones are applied."""

    async def work() -> None:
        async with start_node(limits=LimitSettings(queue_commands=10, request_timeout_s=30.0)) as node:
            # the node's own report would take a place in the queue
            await until(lambda: node.parts.machine.members and not node.parts.proposer.waiting_commands)
            results = await asyncio.gather(
                *(node.store.propose(commands.put(b"k%d" % number, b"v")) for number in range(50)),
                return_exceptions=True,
            )
            refused = [result for result in results if isinstance(result, Overloaded)]
            assert len(refused) == 40
            assert node.parts.machine.state.keys == 10
            await put(node, b"later")

    run(work())


def test_queue_of_one_command_does_not_limit_the_reads_of_a_worker(run: Run, connected: Any) -> None:
    """A worker always has a request of its own waiting, so a limit of one would refuse all others."""

    async def work() -> None:
        async with connected(limits=LimitSettings(queue_commands=1)) as (_node, store):
            results = await asyncio.gather(store.status(), store.status(), store.get(b"a"), store.get(b"b"))
            assert [status["ready"] for status in results[:2]] == [True, True]

    run(work())


def test_status_warns_while_the_idempotency_limit_is_zero(run: Run, start_node: Any) -> None:
    """The setting can be changed in a running cluster, so the warning does not depend on the file."""

    async def work() -> None:
        async with start_node() as node:
            await node.store.propose(commands.settings({"dedupe_keys": 0}))
            (warning,) = (await node.store.status())["warnings"]
            assert "dedupe_keys = 0 refuses every write with an idempotency key" in warning

            await node.store.propose(commands.settings({"dedupe_keys": 10}))
            assert (await node.store.status())["warnings"] == []

    run(work())


def test_remedy_for_an_idempotency_limit_of_zero_keeps_the_other_limit(run: Run, start_node: Any) -> None:
    """An operator who runs the suggested command does not lose a setting of their own."""

    async def work() -> None:
        async with start_node() as node:
            await node.store.propose(commands.settings({"dedupe_keys": 0, "dedupe_bytes": 1 << 30}))
            findings = (await node.store.status())["findings"]
            suggested = [each["command"] for each in findings if each["check"] == "configuration"]
            assert suggested == ["raftkv settings dedupe_keys=100000"]

    run(work())


def test_puts_are_refused_on_a_full_disk_until_space_is_freed(run: Run, start_node: Any, monkeypatch: Any) -> None:
    """Puts are refused, and the status shows it before any is tried. Deletes pass and history is compacted. Once
    there is room again, puts pass.
    """

    async def work() -> None:
        monkeypatch.setattr(runtime_module, "HOUSEKEEPING_S", 0.01)
        async with start_node(limits=LimitSettings(space_low_bytes=1_000, request_timeout_s=30.0)) as node:
            await put(node, b"a", b"b")
            space = node.parts.writes.space
            monkeypatch.setattr(space, "_free", lambda _directory: 999)
            await until(lambda: space.low)
            [alarm] = (await node.store.status())["alarms"]
            assert "node node1 has only 999 bytes of free space" in alarm
            with pytest.raises(NoSpace, match="give it more space"):
                await put(node, b"c")
            assert (await node.store.propose(commands.delete(b"a"))).payload == [1, None]
            machine = node.parts.machine
            await until(lambda: machine.compacted == 3)
            await until(lambda: machine.members["node1"].low_space)
            monkeypatch.setattr(space, "_free", lambda _directory: 1 << 30)
            await until(lambda: not machine.members["node1"].low_space)
            await put(node, b"c")

    run(work())


def test_slow_snapshot_receiver_does_not_use_space_needed_for_writes(
    run: Run, start_node: Any, monkeypatch: Any
) -> None:
    """The stream ends instead. Spooled to a file, it would make all members refuse growth for as long as it lasts."""

    async def work() -> None:
        limits = LimitSettings(space_low_bytes=1 << 30, pin_max_s=0.001, request_timeout_s=30.0)
        async with start_node(limits=limits) as node:
            monkeypatch.setattr("raftkv_server.node.storage.snapshot_sender.free_bytes", lambda _directory: 3 << 29)
            monkeypatch.setattr(node.parts.writes.space, "growth_refused", lambda: None)
            for number in range(16):
                await node.store.propose(commands.put(b"key%d" % number, b"v" * (256 << 10)))
            open_before = node.parts.state.storage.figures()["snapshots_open"]
            stream = await node.parts.node_machine.snapshot()
            await node.store.propose(commands.put(b"meanwhile", b"v"))
            await until(lambda: node.parts.state.storage.figures()["snapshots_open"] == open_before)
            with pytest.raises(StorageError, match="would use disk space that writes need"):
                [chunk async for chunk in stream.chunks()]
            await stream.close()

    run(work())


def test_write_after_a_fatal_error_is_not_acknowledged(run: Run, start_node: Any) -> None:
    """Nothing is acknowledged after the fault, which `serve_until_stopped` raises."""

    async def work() -> None:
        async with start_node(crash=True) as node:
            node.parts.node_machine.fatal("the test kills it, as a failed disk would")
            with pytest.raises(OutcomeUnknown):
                await node.store.propose(commands.put(b"a", b"1"), timeout_s=0.05)

    run(work())


def test_task_that_swallows_a_cancellation_is_cancelled_again(run: Run, start_node: Any) -> None:
    """`asyncio.wait_for` may lose a cancellation before Python 3.12. A node stopped while connecting would
    never end.
    """

    async def work() -> None:
        lost = []

        async def deaf() -> None:
            try:
                await asyncio.sleep(3600)
            except asyncio.CancelledError:
                lost.append(True)
                await asyncio.sleep(3600)

        async with start_node() as node:
            node._spawn(deaf(), "deaf")
            await asyncio.sleep(0)
        assert lost

    run(work())


def test_node_with_an_empty_data_directory_refuses_to_start_without_bootstrap(
    run: Run, tmp_path: Path, config_of: Any, logger: Any
) -> None:
    """Without `bootstrap` a node does not begin a cluster by itself."""

    async def work() -> None:
        config = config_of(tmp_path / "data")
        config.node.bootstrap = False
        with DataDirectory.open(config, environ={}) as data, pytest.raises(ConfigError, match="bootstrap"):
            await NodeRuntime(config, Registry.discover(), data, logger=logger).start()

    run(work())


def test_single_node_engine_refuses_a_second_member(run: Run, start_node: Any) -> None:
    """A single node cannot give the guarantees of several."""

    async def work() -> None:
        with pytest.raises(ConfigError, match="node2"):
            async with start_node(cluster=ClusterSettings(members={"node2": "127.0.0.1:1"})):
                pass

    run(work())


def test_cancelled_start_leaks_no_resources(
    run: Run, start_node: Any, tmp_path: Path, config_of: Any, logger: Any, monkeypatch: Any
) -> None:
    """A stop may come during a long replay; afterwards the same directory starts again."""

    async def work() -> None:
        async with start_node(crash=True) as node:
            await put(node, b"a")

        replaying = asyncio.Event()

        async def for_ever(*_: Any) -> None:
            replaying.set()
            await asyncio.Event().wait()

        with monkeypatch.context() as patch:
            patch.setattr(SoloConsensus, "_replay", for_ever)
            config = config_of(tmp_path / "data")
            with DataDirectory.open(config, environ={}) as data:
                starting = asyncio.ensure_future(
                    NodeRuntime(config, Registry.discover(), data, logger=logger).start()
                )
                await replaying.wait()
                starting.cancel()
                await asyncio.wait([starting])
                assert starting.cancelled()
        async with start_node() as node:
            assert await value(node, b"a") == b"of a"

    run(work())


def test_status_reports_log_replay(
    run: Run, start_node: Any, tmp_path: Path, config_of: Any, logger: Any, monkeypatch: Any
) -> None:
    """The socket answers from the start. The status says why the node is not ready, and writes are refused."""

    async def work() -> None:
        async with start_node(crash=True) as node:
            await put(node, b"a")
        replay, go = SoloConsensus._replay, asyncio.Event()

        async def slowly(engine: SoloConsensus, machine: Any) -> None:
            await go.wait()
            await replay(engine, machine)

        monkeypatch.setattr(SoloConsensus, "_replay", slowly)
        config = config_of(tmp_path / "data")
        with DataDirectory.open(config, environ={}) as data:
            node = NodeRuntime(config, Registry.discover(), data, logger=logger)
            starting = asyncio.ensure_future(node.start())
            store = await worker.connect(data.resolved_file)
            status = await store.status()
            assert status["ready"] is False
            assert "replaying the log: 0 of" in status["reasons"][0]
            monkeypatch.setattr("raftkv_server.ipc.client.GRACE_S", 60.0)  # the node's answer, however late
            with pytest.raises(NotApplied):
                await store.propose(commands.put(b"b", b"2"), timeout_s=0.05)
            go.set()
            await starting
            assert (await store.status())["ready"] is True
            await store.close()
            stop = asyncio.Event()
            stop.set()
            await node.serve_until_stopped(stop)

    run(work())


def test_node_refuses_to_start_if_its_log_is_missing(run: Run, start_node: Any, tmp_path: Path) -> None:
    """With a store but no log, the last acknowledged writes may be gone, and the error says so."""

    async def work() -> None:
        async with start_node() as node:
            await put(node, b"a")
        shutil.rmtree(tmp_path / "data" / "log")
        with pytest.raises(DataDirectoryError, match="missing"):
            async with start_node():
                pass

    run(work())


def test_a_log_of_another_node_is_refused(run: Run, start_node: Any, tmp_path: Path) -> None:
    """This catches two nodes' folders that were mixed up."""

    async def work() -> None:
        async with start_node() as node:
            await put(node, b"a")
        (tmp_path / "data").rename(tmp_path / "first")
        async with start_node() as node:
            await put(node, b"a")
        shutil.rmtree(tmp_path / "data" / "log")
        shutil.copytree(tmp_path / "first" / "log", tmp_path / "data" / "log")
        with pytest.raises(DataDirectoryError, match="epoch"):
            async with start_node():
                pass

    run(work())


def test_log_is_trimmed_up_to_the_snapshot_file(run: Run, start_node: Any, monkeypatch: Any) -> None:
    """A storage that is not durable is written to a file after a certain amount of log, which is then trimmed."""

    async def work() -> None:
        monkeypatch.setattr("raftkv_server.node.storage.non_durable_storage.EVERY_LOG_BYTES", 1 << 20)
        trimmed: list[int] = []
        async with start_node() as node:
            assert tail(node.parts.env.config.log)[0] == 10_000, "which is for followers, and solo has none"
            monkeypatch.setattr(node.parts.engine, "trim", trimmed.append)
            for number in range(8):
                await put(node, b"k%d" % number)
            while not trimmed:  # after a segment's worth of bytes, though few entries
                await node.store.propose(commands.put(b"large", bytes(1_000_000)))
            assert node.parts.machine.applied.index < TRIM_EVERY_ENTRIES, "by bytes, not by their number"
            assert trimmed == sorted(trimmed)
            assert trimmed[-1] <= node.parts.machine.durable.index
        async with start_node() as node:
            assert await value(node, b"k7") == b"of k7"

    run(work())


@pytest.mark.long
def test_log_retention_for_slow_followers_is_bounded_in_bytes(run: Run, start_node: Any, monkeypatch: Any) -> None:
    """10,000 entries may take 40 GB. So large entries are trimmed once the rest takes `keep_bytes`, and small ones
    when there are more than `keep_entries`.
    """

    async def work() -> None:
        monkeypatch.setattr("raftkv_server.node.storage.log_trimmer.TRIM_EVERY_ENTRIES", 1)
        trimmed: list[int] = []
        async with start_node() as node:
            parts = node.parts
            monkeypatch.setattr(parts.consensus._trimmer, "_is_replicated", True)
            parts.env.config.log.keep_bytes = 17 << 20
            really_trim = parts.engine.trim

            def trim(index: int) -> None:
                trimmed.append(index)
                really_trim(index)

            monkeypatch.setattr(parts.engine, "trim", trim)
            for _ in range(70):
                await node.store.propose(commands.put(b"large", bytes(1 << 20)))
            await parts.state.committer.make_durable(parts.machine.applied.index)
            assert parts.engine.status().figures["segment_bytes"] <= (17 << 20) + (16 << 20)
            assert trimmed == sorted(trimmed)
            assert trimmed[-1] <= parts.machine.durable.index

    run(work())


def test_shutdown_closes_a_log_that_the_engine_left_open(run: Run, start_node: Any, monkeypatch: Any) -> None:
    """The node closes the core's log after an engine that did not, whenever that engine opened it."""
    construct, bootstrap = SoloConsensus.__init__, SoloConsensus.bootstrap

    def without_log(engine: SoloConsensus, context: Any, settings: Any) -> None:
        construct(engine, replace(context, open_log=lambda: None), settings)
        engine._context = context

    async def open_log_first(engine: SoloConsensus, *arguments: Any) -> None:
        engine._log = engine._context.open_log()
        await bootstrap(engine, *arguments)

    async def work() -> None:
        async with start_node() as node:
            await put(node, b"a")
            log = node.parts.consensus.log
        assert log._closed

    monkeypatch.setattr(SoloConsensus, "__init__", without_log)
    monkeypatch.setattr(SoloConsensus, "bootstrap", open_log_first)
    monkeypatch.setattr(SoloConsensus, "stop", AsyncMock())
    run(work())
