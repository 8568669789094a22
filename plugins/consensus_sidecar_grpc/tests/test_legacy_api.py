"""Programs written for the first version's gRPC interface still work, with stubs of that protocol."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.resources import files
from pathlib import Path
from typing import Any

import grpc
import pytest
from raftkv_consensus_sidecar_grpc import legacy_api
from raftkv_consensus_sidecar_grpc.generated import consensus_pb2 as pb
from raftkv_consensus_sidecar_grpc.generated.consensus_pb2_grpc import RaftNodeStub, StateMachineStub
from raftkv_consensus_sidecar_grpc.legacy_api import propose

from raftkv_core.commands import Outcome
from raftkv_core.config import Config, LimitSettings, NodeSettings, Selected
from raftkv_core.errors import NoSpace, OutcomeUnknown
from raftkv_core.registry import Registry
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.ports import free_ports
from raftkv_testing.simulation.context import recorded_logger

PROTOCOL = """
syntax = "proto3";
package consensus;
service RaftNode { rpc Propose(Command) returns (ProposeResponse); }
service StateMachine { rpc Apply(Command) returns (ApplyResponse); }
message Command { string op = 1; string key = 2; string value = 3; bytes data = 4; }
message ProposeResponse { bool success = 1; string error = 2; }
message ApplyResponse { bool success = 1; }
"""

PROGRAM = """
import sys
import grpc, first_version_pb2, first_version_pb2_grpc

node = first_version_pb2_grpc.RaftNodeStub(grpc.insecure_channel(sys.argv[1]))
for op, key, value, data in (
    ("SET", "hello", "wörld", b""),
    ("SET", "gone", "soon", b""),
    ("DELETE", "gone", "", b""),
    ("SET", "", "value", b""),
    ("GET", "hello", "", b""),
    ("SET", "hello", "", b"packed"),
):
    answer = node.Propose(first_version_pb2.Command(op=op, key=key, value=value, data=data), timeout=60)
    print(answer.success, answer.error, sep="|")
machine = first_version_pb2_grpc.StateMachineStub(grpc.insecure_channel(sys.argv[2]))
for op in ("SET", "GET"):
    print(machine.Apply(first_version_pb2.Command(op=op, key="applied", value="too"), timeout=60).success)
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Stubs and a client, like those of the first version's users."""
    from grpc_tools import protoc

    folder = tmp_path_factory.mktemp("first_version")
    (folder / "first_version.proto").write_text(PROTOCOL)
    includes = [f"--proto_path={folder}", f"--proto_path={files('grpc_tools') / '_proto'}"]
    made = protoc.main(
        ["protoc", *includes, f"--python_out={folder}", f"--grpc_python_out={folder}", "first_version.proto"]
    )
    assert made == 0
    (folder / "program.py").write_text(PROGRAM)
    return folder / "program.py"


@asynccontextmanager
async def serving(
    folder: Path, lines: list[dict[str, Any]], **more: Any
) -> AsyncIterator[tuple[NodeRuntime, str, str]]:
    """Run a node that logs to `lines`; yield it, its sidecar's address and its own."""
    raft, node, sidecar = (f"127.0.0.1:{port}" for port in free_ports(3))
    settings = {"tcp": True, "node_bind": node, "sidecar_bind": sidecar, "disk_timeout_ms": 60_000, **more}
    config = Config(
        node=NodeSettings(data_dir=str(folder / "data"), bootstrap=True, raft_bind=raft),
        storage=Selected(name="memory"),
        consensus=Selected(name="sidecar", settings=settings),
        transports=[],
        limits=LimitSettings(request_timeout_s=30.0),
    )
    with DataDirectory.open(config, environ={}) as data:
        runtime = NodeRuntime(config, Registry.discover(), data, logger=recorded_logger(lines))
        await runtime.start()
        try:
            yield runtime, sidecar, node
        finally:
            await runtime.stop()


@pytest.mark.install
def test_legacy_api_sets_and_deletes_keys(tmp_path: Path, program: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program writes over TCP without a token, all clients read its values, and the node logs a warning."""
    monkeypatch.setattr(legacy_api, "TIMEOUT_S", 60.0)  # the disk may have other work
    lines: list[dict[str, Any]] = []

    async def scenario() -> list[str]:
        async with serving(tmp_path, lines) as (runtime, sidecar, node):
            said = await asyncio.to_thread(run, program, sidecar, node)
            record, _info = await runtime.store.get(b"hello")
            assert record is not None
            assert record.value == "wörld".encode()
            assert (await runtime.store.get(b"gone"))[0] is None
            assert (await runtime.store.get(b"applied"))[0] is not None
            return said

    answers = asyncio.run(scenario())
    assert answers[:3] == ["True|"] * 3
    assert [answer.partition(":")[0] for answer in answers[3:6]] == ["False|not_applied"] * 3
    assert answers[6:] == ["True", "False"]
    assert "op must be SET or DELETE, not 'GET'" in answers[4]
    assert "`data` is not used" in answers[5]
    assert warnings(lines) == 1


def warnings(lines: list[dict[str, Any]]) -> int:
    return sum("can write without a token" in str(line["event"]) for line in lines)


def test_token_file_makes_a_token_required(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With `token_file` only calls that carry one of its tokens write, at the sidecar's address and at the node's."""
    monkeypatch.setattr(legacy_api, "TIMEOUT_S", 60.0)
    (tmp_path / "tokens").write_text("open-sesame\n")
    lines: list[dict[str, Any]] = []

    async def scenario() -> None:
        async with (
            serving(tmp_path, lines, token_file=str(tmp_path / "tokens")) as (runtime, sidecar, node),
            grpc.aio.insecure_channel(sidecar) as to_sidecar,
            grpc.aio.insecure_channel(node) as to_node,
        ):
            for call in (RaftNodeStub(to_sidecar).Propose, StateMachineStub(to_node).Apply):
                for metadata in ((), (("authorization", "Bearer guessed"),), (("authorization", "open-sesame"),)):
                    with pytest.raises(grpc.aio.AioRpcError, match="token") as refused:
                        await call(pb.Command(op="SET", key="a", value="b"), metadata=metadata, timeout=60)
                    assert refused.value.code() is grpc.StatusCode.UNAUTHENTICATED
                assert (await runtime.store.get(b"a"))[0] is None
            for call, key in ((RaftNodeStub(to_sidecar).Propose, "a"), (StateMachineStub(to_node).Apply, "b")):
                known = (("authorization", "Bearer open-sesame"),)
                answer = await call(pb.Command(op="SET", key=key, value="b"), metadata=known, timeout=60)
                assert answer.success
                assert (await runtime.store.get(key.encode()))[0] is not None

    asyncio.run(scenario())
    assert warnings(lines) == 0


def run(program: Path, *addresses: str) -> list[str]:
    done = subprocess.run(
        [sys.executable, str(program), *addresses], capture_output=True, text=True, timeout=60, check=True
    )
    return done.stdout.splitlines()


async def _outcome(answer: Outcome | Exception, left_s: float | None = None) -> tuple[pb.ApplyResponse, float]:
    given: list[float] = []

    async def send(_command: bytes, timeout_s: float) -> Outcome:
        given.append(timeout_s)
        if isinstance(answer, Exception):
            raise answer
        return answer

    return await propose(send, pb.Command(op="SET", key="a", value="b"), left_s), given[0]


def test_legacy_api_distinguishes_applied_not_applied_and_unknown_outcomes() -> None:
    """A command can be applied, refused by the state machine, refused earlier, or have an unknown outcome."""
    for answer, outcome, error in (
        (Outcome(0, 7), pb.OUTCOME_DONE, ""),
        (Outcome(3, 7, "there are too many"), pb.OUTCOME_NOT_APPLIED, "there are too many"),
        (NoSpace("node2 is low on space"), pb.OUTCOME_NOT_APPLIED, "node2 is low on space"),
        (OutcomeUnknown("no outcome in time"), pb.OUTCOME_UNKNOWN, "no outcome in time"),
    ):
        response, _timeout_s = asyncio.run(_outcome(answer))
        assert (response.outcome, response.error) == (outcome, error)
        assert response.success == (outcome == pb.OUTCOME_DONE)


@pytest.mark.parametrize(("left_s", "timeout_s"), [(None, 5.0), (60.0, 5.0), (1.0, 0.9), (0.05, 0.001)])
def test_response_arrives_before_the_callers_deadline(left_s: float | None, timeout_s: float) -> None:
    """This applies if the caller has a deadline."""
    assert asyncio.run(_outcome(Outcome(0, 1), left_s))[1] == pytest.approx(timeout_s)
