"""The engine does not affect the data: the same commands lead to the same state with each of them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_core.commands import Outcome
from raftkv_core.config import Config, LimitSettings, NodeSettings, Selected
from raftkv_core.registry import Registry
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.ports import free_ports
from raftkv_testing.simulation.context import recorded_logger

ENGINES = ("solo", "pysyncobj", "sidecar")
COUNT = 200


def sequence(seed: int) -> list[bytes]:
    """Commands: puts, deletions, transactions, repeated requests and a compaction."""
    choice = random.Random(seed)

    def key() -> bytes:
        return b"key%d" % choice.randrange(20)

    made = []
    for number in range(COUNT):
        kind = choice.randrange(10)
        if kind < 5:
            made.append(commands.put(key(), choice.randbytes(choice.randrange(300))))
        elif kind < 7:
            made.append(commands.delete(key()))
        elif kind < 9:
            wanted = commands.compare(key(), commands.Target.VERSION, commands.Operator.EQUAL, choice.randrange(3))
            then = [commands.op_put(key(), b"then"), commands.op_delete(key())]
            made.append(commands.txn([wanted], then, [commands.op_put(key(), b"else")]))
        else:
            made.append(commands.put(key(), b"once", idempotency_key=b"%d" % choice.randrange(5)))
        if number == COUNT // 2:
            made.append(commands.compact(20))
    return made


async def run(engine: str, folder: Path, sent: Sequence[bytes]) -> tuple[list[Outcome], dict[str, Any]]:
    """Run the commands, with a restart in between; return outcomes and status."""
    config = Config(
        node=NodeSettings(data_dir=str(folder), bootstrap=True, raft_bind=f"127.0.0.1:{free_ports(1)[0]}"),
        storage=Selected(name="memory"),
        consensus=Selected(name=engine),
        limits=LimitSettings(request_timeout_s=60.0),  # the disk may be busy
        transports=[],
    )
    outcomes: list[Outcome] = []
    status: dict[str, Any] = {}
    for part in (sent[: len(sent) // 2], sent[len(sent) // 2 :]):
        with DataDirectory.open(config, environ={}) as data:
            runtime = NodeRuntime(config, Registry.discover(), data, logger=recorded_logger([]))
            await runtime.start()
            try:
                outcomes += [await runtime.store.propose(command) for command in part]
                status = dict(await runtime.store.status())
            finally:
                await runtime.stop()
    return outcomes, status


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.long
def test_same_commands_produce_the_same_state(tmp_path: Path, seed: int) -> None:
    """The outcomes and the digest of all data are equal."""
    sent = sequence(seed)
    ended = {engine: asyncio.run(run(engine, tmp_path / engine, sent)) for engine in ENGINES}
    expected, state = ended.pop("solo")
    assert any(outcome.status for outcome in expected) or state["revision"] > COUNT // 2
    for engine, (outcomes, status) in ended.items():
        assert status["consensus"] == engine
        assert outcomes == expected, engine
        for what in ("digest", "revision", "compacted_revision"):
            assert status[what] == state[what], (engine, what)
