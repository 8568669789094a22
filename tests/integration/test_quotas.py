"""Quotas on real nodes: counted while the leader dies, and exact after every way of moving a store."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftkv_client import Client, QuotaExceeded
from raftkv_core import commands
from raftkv_core.commands import Status
from raftkv_core.config import Config, Selected
from raftkv_core.registry import Registry
from raftkv_core.values import Quota
from raftkv_server.cli.offline.engine_migration import migrate
from raftkv_server.node.storage.backup import backup, restore
from raftkv_testing.consensus.cluster import until
from raftkv_testing.deployment import wait_for
from raftkv_testing.simulation.context import recorded_logger
from tests.integration.recovering import do_recover, make_config, running
from tests.support.cluster import PATIENCE_S, Nodes

pytestmark = pytest.mark.long
KEYS = 60_000


@pytest.mark.parametrize(
    "engine",
    ["pysyncobj", "sidecar"],
)
def test_quota_usage_count_survives_a_leader_change(engine: str, tmp_path: Path) -> None:
    """Keys change and expire meanwhile. Afterwards each member's quota has the sums of `du`, and refuses."""
    with closing(Nodes(tmp_path, engine)) as nodes, ThreadPoolExecutor() as pool:
        made = nodes.start_cluster("node1", "node2", "node3")
        urls = [f"http://127.0.0.1:{node.port}" for node in made]
        with Client(urls, timeout=PATIENCE_S) as db:
            db.put_many((f"red/{number:05}", "v") for number in range(KEYS))

            def write() -> None:
                for number in range(0, KEYS, KEYS // 60):
                    db.put(f"red/{number:05}", "", ttl=1 if number % 7 else None)
                    db.delete(f"red/{number + 1:05}")

            leader, writing = nodes.all[made[0].leader()], pool.submit(write)
            db.set_quota("red/", keys_max=10)
            leader.kill_all()
            leader.start()
            writing.result()
            wait_for(lambda: not db.quotas()[0].counting, "the end of the count", PATIENCE_S)
            wait_for(lambda: not made[0].served("GET", "/v1/leases").json()["leases"], "expiry", PATIENCE_S)
            (summed,) = db.usage("red/")
        assert summed.keys == KEYS - 60 - 51
        for url in urls:
            with Client(url, timeout=PATIENCE_S) as db:
                assert db.quotas() == [(*summed, 10, None, False)]
                with pytest.raises(QuotaExceeded):
                    db.put("red/new", "")


def test_quota_survives_restore_recovery_and_migration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup of a count that is under way is restored. That node is then recovered from its log, and migrated."""
    monkeypatch.setattr("raftkv_server.fsm.quotas.STEP_KEYS", 2)
    first, file = make_config(tmp_path / "first", "solo"), tmp_path / "backup"
    second = make_config(tmp_path / "second", "pysyncobj", "lmdb")

    async def back_up() -> None:
        async with running(first) as node:
            await until(lambda: node.parts.machine.state.format_version == 10, lambda: "no format 10")
            node.parts.writes.quota_monitor.leads = False
            await node.store.propose(commands.txn([], [commands.op_put(b"r/%d" % each, b"v") for each in range(9)]))
            await node.store.propose(commands.quota_set(b"r/", keys_max=9))
            assert await node.store.quotas() == [Quota(b"r/", 2, 8, 9, None, True)]
            await backup(first, file, lambda _done, _all: None)

    async def check(config: Config, size: int, *, in_order: bool = True, seal: bool = False) -> None:
        """Find the quota full, and make its keys a byte larger."""
        async with running(config, in_order=in_order) as node:
            await until(lambda: not node.parts.machine.quotas.uncounted, lambda: "still counting")
            assert await node.store.quotas() == [Quota(b"r/", 9, size, 9, None, False)]
            assert (await node.store.propose(commands.put(b"r/new", b""))).status == Status.QUOTA_EXCEEDED
            await node.store.propose(commands.put(b"r/0", bytes(size - 34)))
            if seal:
                await node.parts.writes.sealing.seal(PATIENCE_S)

    def on(engine: str) -> Config:
        return replace(second, consensus=Selected(name=engine))

    asyncio.run(back_up())
    restore(second, Registry.discover(), file, lambda _done, _all: None)
    asyncio.run(check(second, 36, in_order=False))
    do_recover(second, [])
    asyncio.run(check(second, 37, seal=True))
    migrate(on, "solo", Registry.discover(), recorded_logger([]), lambda _found: None)
    asyncio.run(check(on("solo"), 38))
