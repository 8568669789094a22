"""The sidecar's process: it is started, replaced when it ends, stopped normally, and never left behind."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import signal
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import psutil
import pytest
from raftkv_consensus_sidecar_grpc import sidecar_consensus, supervisor
from raftkv_consensus_sidecar_grpc.process import Child
from raftkv_consensus_sidecar_grpc.supervisor import BACKOFF_MIN_S

from plugins.consensus_sidecar_grpc.tests.one_node import SOON_S, OneNode
from raftkv_core.config import Config, NodeSettings, Selected
from raftkv_core.errors import ConfigError, DirectoryFull, IdentityMismatch, NotApplied, Unavailable
from raftkv_core.interfaces.consensus import Position
from raftkv_core.registry import Registry
from raftkv_server.node.engine_dependencies import SystemClock
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.consensus.cluster import until
from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_ports
from raftkv_testing.simulation.context import recorded_logger

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture
def place(tmp_path: Path) -> OneNode:
    return OneNode(tmp_path)


def pid_of(place: OneNode) -> int:
    return int(place.said("started the sidecar")[-1]["pid"])


def is_there(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_killed_sidecar_is_restarted(place: OneNode) -> None:
    """Until then requests fail with the reason; afterwards everything continues, and nothing is lost."""

    async def scenario() -> None:
        async with place.running():
            before = await place.write()
            os.kill(pid_of(place), signal.SIGKILL)
            line = await place.says("the sidecar exited")
            assert line["status"] == -signal.SIGKILL
            with pytest.raises(NotApplied, match="killed by signal 9; restarting it"):
                await place.engine.submit(place.entry(), 5.0)
            with pytest.raises(Unavailable, match="killed by signal 9"):
                await place.engine.read_index("linearizable", 5.0)
            assert place.machine.roles[-1][0] == "starting"
            assert place.engine.status().leader is None
            await place.until(lambda: place.engine.status().role == "leader", "it leads again")
            assert (await place.write()).term > before.term
            assert await place.engine.read_index("linearizable", 60.0) >= before.index
            assert place.engine.status().figures["sidecar_restarts"] == 1

    asyncio.run(scenario())


@pytest.mark.long
def test_suspended_sidecar_is_detected(place: OneNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node lets it run; it leads again once it reports that."""
    monkeypatch.setattr(sidecar_consensus, "STATUS_INTERVAL_S", 0.5)

    async def scenario() -> None:
        async with place.running():
            os.kill(pid_of(place), signal.SIGSTOP)
            silent = f"the sidecar, process {pid_of(place)}, is not responding"
            await place.until(lambda: place.engine.status().reason == silent, "it is noticed")
            status = place.engine.status()
            assert (status.role, status.leader) == ("starting", None)
            assert place.machine.roles[-1][0] == "starting"
            assert place.said("the sidecar is not responding")
            sent = place.engine.proposals.sent
            with pytest.raises(NotApplied, match="is not responding; retry"):  # it would append it on resuming
                await place.engine.submit(place.entry(), 60.0)
            assert place.engine.proposals.sent == sent
            before = len(place.said("the sidecar is responding again"))  # a slow machine can cause silence as well
            os.kill(pid_of(place), signal.SIGCONT)
            await place.says("the sidecar is responding again", before + 1)
            await place.until(lambda: place.engine.status().role == "leader", "it leads again")
            assert place.engine.status().reason == ""
            await place.write()
            assert place.engine.status().figures["sidecar_restarts"] == 0

    asyncio.run(scenario())


@pytest.mark.long
def test_node_is_not_ready_while_its_sidecar_is_suspended(tmp_path: Path) -> None:
    """This uses the real sidecar with its default timeouts; the reason names the sidecar."""
    config = Config(
        node=NodeSettings(data_dir=str(tmp_path), bootstrap=True, raft_bind=f"127.0.0.1:{free_ports(1)[0]}"),
        storage=Selected(name="memory"),
        consensus=Selected(name="sidecar"),
        transports=[],
    )
    lines: list[dict[str, Any]] = []

    async def scenario() -> None:
        with DataDirectory.open(config, environ={}) as data:
            runtime = NodeRuntime(config, Registry.discover(), data, logger=recorded_logger(lines))
            await runtime.start()
            try:
                await until(lambda: runtime.ready, lambda: "it is ready")
                pid = next(line["pid"] for line in lines if line["event"] == "started the sidecar")
                os.kill(pid, signal.SIGSTOP)
                await until(lambda: not runtime.ready, lambda: "it is not ready")
                assert runtime.parts.status.reasons() == [
                    f"no leader is known (this node is starting): the sidecar, process {pid}, is not responding"
                ]
                os.kill(pid, signal.SIGCONT)
                await until(lambda: runtime.ready, lambda: "it is ready again")
            finally:
                await runtime.stop()

    asyncio.run(scenario())


@pytest.mark.long
def test_node_barred_from_leading_stays_follower_after_sidecar_restarts(place: OneNode) -> None:
    """The running sidecar is notified at once, and later sidecars before they take part in Raft."""

    async def scenario() -> None:
        async with place.running():
            place.engine.refuse_to_lead("its data differs")
            line = await place.says("told not to lead")
            assert (line["reason"], line["started"]) == ("its data differs", True)
            await place.until(lambda: place.engine.status().role == "follower", "it leads no more")
            told = len(place.machine.roles)
            os.kill(pid_of(place), signal.SIGKILL)
            line = await place.says("told not to lead", count=2)
            assert (line["reason"], line["started"]) == ("its data differs", False)
            await place.until(lambda: place.engine.status().role == "follower", "it runs")
            assert "leader" not in {role for role, _term, _leader in place.machine.roles[told:]}

    asyncio.run(scenario())


@pytest.mark.long
def test_sidecar_is_killed_if_it_ignores_a_request_to_step_down(
    place: OneNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the sidecar would continue to lead with faulty data."""
    monkeypatch.setattr(supervisor, "REFUSE_TIMEOUT_S", 0.1)
    place.plan(refuse="stall")

    async def scenario() -> None:
        async with place.running():
            place.engine.refuse_to_lead("its data differs")
            await place.says("killing the sidecar: it does not respond")
            place.plan()
            line = await place.says("told not to lead")
            assert line["started"] is False

    asyncio.run(scenario())


@pytest.mark.long
def test_restart_backoff_grows(place: OneNode) -> None:
    """The node keeps restarting a sidecar that cannot run, but with growing pauses."""
    slept: list[float] = []

    class Clock(SystemClock):
        async def sleep(self, seconds: float) -> None:
            slept.append(seconds)
            await asyncio.sleep(0)

    place.context["clock"] = Clock()

    async def scenario() -> None:
        async with place.running():
            place.plan(exits=[None, *[[74, "the disk is full"]] * 4])
            os.kill(pid_of(place), signal.SIGKILL)
            await place.says("started the sidecar", count=2)

    asyncio.run(scenario())
    assert [seconds for seconds in slept if seconds > BACKOFF_MIN_S] == [0.2, 0.4, 0.8, 1.6]
    assert [line["reason"] for line in place.said("the sidecar exited")][1:] == ["the disk is full"] * 4


@pytest.mark.parametrize(
    ("status", "error", "said"),
    [
        (64, ConfigError, "refused its configuration: bind is no address"),
        (65, IdentityMismatch, "^bind is no address"),
        (69, ConfigError, "cannot listen: bind is no address; .* node.raft_bind for bind"),
        (74, Unavailable, "exited with status 74: bind is no address"),
    ],
)
@pytest.mark.long
def test_failed_start_reports_the_sidecars_reason(
    place: OneNode, status: int, error: type[Exception], said: str
) -> None:
    """The error has the sidecar's own words, and no process is left."""
    place.plan(exits=[[status, "bind is no address"]] * 4)

    async def scenario() -> None:
        place.make()
        with pytest.raises(error, match=said):
            await place.engine.bootstrap(place.nodes.members, Position(0, 0))
        await place.stop()

    asyncio.run(scenario())


@pytest.mark.long
def test_transient_failure_of_the_first_start_is_retried(place: OneNode) -> None:
    """The sidecar of a killed node may still hold the directory."""
    place.plan(exits=[[74, "the log is locked"]] * 3)

    async def scenario() -> None:
        async with place.running():
            await place.write()

    asyncio.run(scenario())


@pytest.mark.long
def test_sidecar_that_dies_during_the_bootstrap_check_is_restarted(place: OneNode) -> None:
    """The wait can take hours at the first start of a cluster; the next sidecar asks again."""
    place.plan(ask="stall")

    async def scenario() -> None:
        place.make()
        asking = asyncio.ensure_future(place.engine.ask_before_bootstrap(place.nodes.members))
        await place.says("asked")
        place.plan()
        os.kill(pid_of(place), signal.SIGKILL)
        assert await asyncio.wait_for(asking, SOON_S)
        assert (await place.says("the sidecar exited"))["status"] == -signal.SIGKILL
        await place.stop()

    asyncio.run(scenario())


@pytest.mark.long
def test_restart_is_retried_while_the_port_is_in_use(place: OneNode) -> None:
    """The sidecar before it may still be exiting."""

    async def scenario() -> None:
        async with place.running():
            place.plan(exits=[None, *[[69, "bind: address already in use"]] * 2])
            os.kill(pid_of(place), signal.SIGKILL)
            await place.says("started the sidecar", count=2)
            await place.until(lambda: place.engine.status().role == "leader", "it leads again")
            assert place.machine.faults == []

    asyncio.run(scenario())


def test_bootstrap_on_a_full_disk_raises_a_directory_full_error(
    place: OneNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The core then serves what it has, and restarts once there is room."""
    place.plan(exits=[[74, "no space left on device"]])
    monkeypatch.setattr(supervisor, "free_bytes", lambda _directory: (16 << 20) - 1)

    async def scenario() -> None:
        place.make()
        with pytest.raises(
            DirectoryFull, match=r"no disk space left for the sidecar's Raft log in .*: no space left on device"
        ):
            await place.engine.bootstrap(place.nodes.members, Position(0, 0))
        await place.stop()

    asyncio.run(scenario())


@pytest.mark.long
def test_node_stops_if_the_restarted_process_reports_a_lost_raft_log_tail(place: OneNode) -> None:
    """Another sidecar would fail in the same way."""

    async def scenario() -> None:
        async with place.running():
            await place.write()
            place.plan(exits=[None, [65, "the end of the log is lost; replace the node"]])
            os.kill(pid_of(place), signal.SIGKILL)
            await place.until(lambda: place.machine.faults, "the node stops")
            assert place.machine.faults == [
                "the sidecar exited with status 65: the end of the log is lost; replace the node"
            ]

    asyncio.run(scenario())


def test_protocol_mismatch_is_refused(place: OneNode) -> None:
    """The error names both versions and the remedy."""
    place.plan(protocol=2)

    async def scenario() -> None:
        place.make()
        with pytest.raises(ConfigError, match=r"speaks protocol 2, this node 1: .* make sidecar"):
            await place.engine.bootstrap(place.nodes.members, Position(0, 0))
        await place.stop()

    asyncio.run(scenario())


@pytest.mark.long
def test_sidecar_that_does_not_stop_is_killed(place: OneNode) -> None:
    """This happens within the deadline of the stop."""

    async def scenario() -> None:
        async with place.running():
            await place.write()
            place.plan(stop="hang")
            os.kill(pid_of(place), signal.SIGSTOP)
        assert not is_there(pid_of(place))
        assert place.said("did not exit in time")

    asyncio.run(scenario())


def test_sidecar_log_is_forwarded_to_the_node_log(place: OneNode) -> None:
    """The node's log has each line with its level, message and fields, marked as the sidecar's."""

    async def scenario() -> None:
        async with place.running():
            line = await place.says("serves")
            assert (line["process"], line["level"], line["node"]) == ("sidecar", "info", "node1")

    asyncio.run(scenario())


def failing_starts(monkeypatch: pytest.MonkeyPatch, *errors: int | None) -> None:
    """Errors for the next attempts to start a process; None and all later attempts succeed."""
    left = list(errors)
    start = Child.start

    async def start_or_fail(*arguments: Any) -> Child:
        if left and (number := left.pop(0)) is not None:
            raise OSError(number, os.strerror(number))
        return await start(*arguments)

    monkeypatch.setattr(Child, "start", start_or_fail)


@pytest.mark.long
def test_transient_spawn_errors_are_retried(place: OneNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """This applies to the first start and to later ones."""
    failing_starts(monkeypatch, errno.EAGAIN, None, errno.ENOMEM, errno.EMFILE)

    async def scenario() -> None:
        async with place.running():
            os.kill(pid_of(place), signal.SIGKILL)
            await place.says("started the sidecar", count=2)
            assert [line["reason"] for line in place.said("failed to restart the sidecar")] == [
                f"the sidecar could not be started: [Errno {number}] {os.strerror(number)}"
                for number in (errno.ENOMEM, errno.EMFILE)
            ]
            await place.until(lambda: place.engine.status().role == "leader", "it leads again")
            assert place.engine.status().figures["sidecar_restarts"] == 1
            assert place.machine.faults == []

    asyncio.run(scenario())


def test_persistent_spawn_error_is_reported(place: OneNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """It reports that after some attempts."""
    failing_starts(monkeypatch, *[errno.EAGAIN] * 4)

    async def scenario() -> None:
        place.make()
        with pytest.raises(Unavailable, match=r"could not be started: .*Resource temporarily unavailable"):
            await place.engine.bootstrap(place.nodes.members, Position(0, 0))
        await place.stop()

    asyncio.run(scenario())


@pytest.mark.parametrize("number", [errno.ENOENT, errno.EACCES, errno.ENOEXEC])
@pytest.mark.long
def test_unrunnable_binary_stops_the_node(place: OneNode, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    """The error names the command that builds the program."""
    failing_starts(monkeypatch, None, number)

    async def scenario() -> None:
        async with place.running():
            os.kill(pid_of(place), signal.SIGKILL)
            await place.until(lambda: place.machine.faults, "the node stops")
            assert os.strerror(number) in place.machine.faults[0]
            assert "build it: make sidecar" in place.machine.faults[0]

    asyncio.run(scenario())


@pytest.mark.long
def test_node_stops_instead_of_restarting_a_binary_that_was_replaced_on_disk(place: OneNode) -> None:
    """It would run beside a node of the old release, so the node stops."""

    def upgrade() -> None:
        Path(shutil.copy(place.program, f"{place.program}.new")).replace(place.program)

    async def scenario() -> None:
        async with place.running():
            upgrade()
            os.kill(pid_of(place), signal.SIGKILL)
            await place.until(lambda: place.machine.faults, "the node stops")
            assert "was replaced while the node ran" in place.machine.faults[0]
            assert len(place.said("started the sidecar")) == 1

    asyncio.run(scenario())


def test_error_for_a_binary_from_a_different_release_shows_the_build_command(place: OneNode) -> None:
    """The program does not know one of this node's settings."""
    place.plan(exits=[[64, 'the configuration: json: unknown field "new"']])

    async def scenario() -> None:
        place.make()
        with pytest.raises(
            ConfigError, match=r'unknown field "new"; it is from a different release .*: make sidecar'
        ):
            await place.engine.bootstrap(place.nodes.members, Position(0, 0))
        await place.stop()

    asyncio.run(scenario())


def test_missing_binary_reports_the_build_command(tmp_path: Path) -> None:
    """The error names the command that builds it."""
    place = OneNode(tmp_path)
    place.program.unlink()
    with pytest.raises(ConfigError, match=r"program_file .* does not exist; leave it empty"):
        asyncio.run(_make(place))


async def _make(place: OneNode) -> Any:
    return place.make()


def test_sockets_are_accessible_only_to_their_owner(place: OneNode) -> None:
    """They are removed when the node stops."""

    def folder_of_sockets() -> Path:
        recorded = Path((place.folder / "nodes/node1/consensus/sockets").read_text())
        assert recorded.stat().st_mode & 0o777 == 0o600
        assert recorded.parent.stat().st_mode & 0o777 == 0o700
        return recorded.parent

    async def scenario() -> Path:
        async with place.running():
            return folder_of_sockets()

    assert not asyncio.run(scenario()).exists()


NODE = """
import asyncio, sys
from pathlib import Path
from plugins.consensus_sidecar_grpc.tests.one_node import OneNode

async def main():
    place = OneNode(Path(sys.argv[1]))
    await place.start()
    print(place.said("started the sidecar")[-1]["pid"], flush=True)
    await asyncio.sleep(3600)

asyncio.run(main())
"""


@pytest.mark.long
def test_sidecar_does_not_outlive_its_node(tmp_path: Path) -> None:
    """This holds however the node dies; here by kill -9."""
    node = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(NODE), str(tmp_path)], cwd=ROOT, stdout=subprocess.PIPE, text=True
    )
    assert node.stdout is not None
    with node, node.stdout:
        pid = int(node.stdout.readline())
        assert is_there(pid)
        node.kill()
    wait_for(lambda: not is_there(pid), "the sidecar's end")


@pytest.mark.long
def test_socket_directory_of_a_killed_node_is_reused(tmp_path: Path) -> None:
    """The next start uses the same folder of sockets, so only one exists."""
    folders = set()
    for _ in range(2):
        node = subprocess.Popen(
            [sys.executable, "-c", textwrap.dedent(NODE), str(tmp_path)], cwd=ROOT, stdout=subprocess.PIPE, text=True
        )
        assert node.stdout is not None
        with node, node.stdout:
            pid = int(node.stdout.readline())
            folders.add((tmp_path / "nodes/node1/consensus/sockets").read_text())
            node.kill()
        wait_for(lambda pid=pid: not is_there(pid), "the sidecar's end")  # type: ignore[misc]
    assert len(folders) == 1
