"""How a history begins."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import msgpack
import pytest
from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.commands import Outcome
from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_server.fsm.snapshots.new_epoch import REVISIONS_SKIPPED, begin_new_epoch
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.writes.leader_tasks import Genesis

Virtual = Callable[[Any], Any]


class Bench:
    def __init__(self, machine: StateMachine, logger: Any, **options: Any) -> None:
        self.machine = machine
        self.proposed: list[tuple[list[Any], bytes, asyncio.Future[Outcome]]] = []
        drawn = iter([b"1" * 16, b"2" * 16, b"3" * 16, b"4" * 16])
        self.genesis = Genesis(
            machine,
            self.begin_epoch,
            lambda: next(drawn),
            **{"cluster_id": b"", "settings": {}, "logger": logger, **options},
        )

    def begin_epoch(self, command: bytes, history_id: bytes, timeout_s: float) -> asyncio.Future[Outcome]:
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self.proposed.append((msgpack.unpackb(command), history_id, future))
        return future


def test_leader_of_an_empty_store_proposes_genesis_once(
    virtual: Virtual, storage: MemoryStorage, logger: Any
) -> None:
    """The leader generates both ids, includes every setting, and does not propose again while it waits."""

    async def work() -> None:
        bench = Bench(StateMachine(storage), logger, settings={"tick_ms": 500})
        bench.genesis.poll()
        assert bench.proposed == [], "this node does not lead"
        bench.genesis.on_leadership(3)
        bench.genesis.poll()
        [(command, history_id, _future)] = bench.proposed
        assert history_id == b"1" * 16
        assert command[2:4] == [b"2" * 16, b"1" * 16]
        assert command[5] == {**DEFAULTS, "tick_ms": 500}
        assert command[6:] == [0, [0, 0, 0, 0]]

    virtual(work())


def test_the_configured_cluster_id_is_used(virtual: Virtual, storage: MemoryStorage, logger: Any) -> None:
    """A cluster id from the configuration is used instead of a new one."""

    async def work() -> None:
        bench = Bench(StateMachine(storage), logger, cluster_id=b"c" * 16)
        bench.genesis.on_leadership(1)
        assert bench.proposed[0][0][2] == b"c" * 16

    virtual(work())


def test_initialized_store_gets_no_second_genesis(virtual: Virtual, machine: StateMachine, logger: Any) -> None:
    """A later leader proposes no genesis."""

    async def work() -> None:
        bench = Bench(machine, logger)
        bench.genesis.on_leadership(1)
        assert bench.proposed == []

    virtual(work())


def test_lost_genesis_proposal_is_retried(virtual: Virtual, storage: MemoryStorage, logger: Any) -> None:
    """Nothing works without a history, so the leader retries until there is one."""

    async def work() -> None:
        bench = Bench(StateMachine(storage), logger)
        bench.genesis.on_leadership(1)
        bench.proposed[0][2].set_exception(Unavailable("leadership lost"))
        await asyncio.sleep(0)
        bench.genesis.poll()
        assert len(bench.proposed) == 2
        assert bench.proposed[1][1] != bench.proposed[0][1]

    virtual(work())


def test_revision_after_a_restore_starts_far_above_the_backups_revision(
    virtual: Virtual, machine: StateMachine, storage: MemoryStorage, tape: Any, logger: Any
) -> None:
    """No revision from after the backup or from an earlier restore is reused. The genesis has the data's digest,
    and the settings stay."""
    machine.apply(1, [tape.put(), tape.entry(commands.settings({"history_revisions": 7}))])
    generation = machine.begin_commit()
    assert generation is not None
    machine.write_commit(generation, sync=True)
    machine.end_commit(generation, synced=True)
    with storage.write() as txn:
        begin_new_epoch(txn)
        txn.commit()

    async def work() -> None:
        restored = StateMachine(storage)
        for now_s, base_revision in ((0.5, 1 + REVISIONS_SKIPPED), (1.8e9, 1_887_436_800_000_000)):
            bench = Bench(restored, logger, now_s=lambda now_s=now_s: now_s)
            bench.genesis.on_leadership(1)
            command = bench.proposed[0][0]
            assert command[6:] == [base_revision, [1, 0, restored.state.kv_digest, 0]]
            assert command[5] == {**DEFAULTS, "history_revisions": 7}

    virtual(work())


def test_a_wrong_setting_is_refused_before_anything_is_proposed(
    virtual: Virtual, storage: MemoryStorage, logger: Any
) -> None:
    """An error in the configuration is found at start, not by the state machine."""

    async def work() -> None:
        with pytest.raises(InvalidRequest, match="tick_ms"):
            Bench(StateMachine(storage), logger, settings={"tick_ms": 1})

    virtual(work())
