"""A node raises the store's format for a revoke only if the result depends on it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_core import commands as c
from raftkv_core.commands import Status
from raftkv_core.commands.principal import encode_principal, principal_head
from raftkv_core.errors import Unavailable
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.reads.barrier import ReadBarrier
from raftkv_server.node.writes.batches import Batch
from raftkv_server.node.writes.revoke_format_gate import RevokeFormatGate
from tests.server.fsm.rows import attach
from tests.server.node.conftest import Run
from tests.server.node.writes.proposer_bench import Bench, ticks


@pytest.mark.parametrize(
    ("keys", "formats", "removed", "format_version"),
    [(1_024, (1, 3, 4, 5), 1_024, 3), (3_000, (1, 3, 4, 5), 3_000, 5), (3_000, (1, 3, 4), 1_024, 3)],
)
def test_large_lease_can_be_revoked_in_a_mixed_version_cluster(
    run: Run, connected: Any, monkeypatch: Any, keys: int, formats: Any, removed: int, format_version: int
) -> None:
    """Beside a member of an older release, the revoke is not refused and has its released result."""
    monkeypatch.setattr("raftkv_server.node.storage.member_reports.FORMATS_REPORTED", formats)

    async def work() -> None:
        async with connected() as (node, store):
            for command in (c.lease_grant(7, 600_000), *attach(keys)):
                await store.propose(command)
            outcome = await store.propose(c.lease_revoke(7))
            left = await store.range(b"", None, count=True, limit=1, revision=outcome.revision)
            assert (outcome.payload, left.count, node.parts.machine.state.format_version) == (
                removed,
                keys - removed,
                format_version,
            )

    run(work())


def test_user_cannot_revoke_a_lease_that_has_a_key_the_user_may_not_write(run: Run, start_node: Any) -> None:
    """The name's revoke is refused, and the key stays."""
    red = principal_head(encode_principal("red", 1))

    async def work() -> None:
        async with start_node() as node:
            await node.store.propose(c.name_add("red", write=["red/*"]))
            await node.store.propose(red + c.lease_grant(7, 600_000))
            await node.store.propose(c.put(b"secret", b"", lease=7))
            assert (await node.store.propose(red + c.lease_revoke(7))).status == Status.FORBIDDEN
            assert (await node.store.get(b"secret"))[0] is not None

    run(work())


def test_lagging_member_catches_up_before_checking_a_revoke(machine: StateMachine, tape: Any, virtual: Any) -> None:
    """The keys may have been attached through another member. An engine that is restarting fails at once."""
    proposed: list[bytes] = []
    failures = [Unavailable("restarting")] * 2

    async def reach(_level: str, _timeout_s: float) -> None:
        if failures:
            raise failures.pop()
        await asyncio.sleep(1)
        machine.apply(tape.index, [tape.entry(c.lease_grant(7, 9_000), *attach(1_025))])

    async def propose(command: bytes, _timeout_s: float) -> None:
        proposed.append(command)

    async def work() -> None:
        proposer = SimpleNamespace(propose=propose, add=lambda batch: proposed.extend(batch.commands))
        revokes = RevokeFormatGate(
            machine, proposer, SimpleNamespace(reach=reach), can_raise_format=lambda: True, now=float
        )
        revokes.add(Batch(None, 0, [c.lease_revoke(7)], 5.0), 7, b"")
        await asyncio.sleep(2)

    virtual(work())
    assert proposed == [c.format_5(), c.lease_revoke(7)]


def test_revokes_of_small_leases_are_batched(machine: StateMachine, virtual: Any) -> None:
    """One per turn of the event loop would be a few hundred a second on a busy node."""
    proposed: list[Batch] = []

    async def work() -> None:
        barrier = SimpleNamespace(reach=lambda *_: asyncio.sleep(0))
        revokes = RevokeFormatGate(
            machine, SimpleNamespace(add=proposed.append), barrier, can_raise_format=lambda: True, now=float
        )
        for lease in range(1, 101):
            revokes.add(Batch(None, 0, [c.lease_revoke(lease)], 5.0), lease, b"")
        await ticks(20)
        assert len(proposed) == 100

    virtual(work())


def test_a_revoke_needs_no_storage_commit(run: Run, start_node: Any) -> None:
    """It looks at what is applied."""

    async def work() -> None:
        async with start_node() as node:
            await node.parts.state.committer.pause()
            try:
                await node.store.propose(c.lease_grant(7, 600_000))
                assert (await node.store.propose(c.lease_revoke(7))).status == Status.OK
            finally:
                node.parts.state.committer.resume()

    run(work())


def test_revoke_without_a_quorum_fails_at_its_deadline_or_on_shutdown(machine: StateMachine, virtual: Any) -> None:
    """The revoke is reported as not applied."""

    async def work() -> None:
        bench = Bench()
        barrier = ReadBarrier(lambda *_: asyncio.Future(), asyncio.sleep)
        revokes = RevokeFormatGate(machine, bench.proposer, barrier, can_raise_format=lambda: True, now=bench.now)
        for token, timeout_s in enumerate((1, 60)):
            revokes.add(Batch(bench.sink, token, [c.lease_revoke(7)], bench.now() + timeout_s), 7, b"")
        await asyncio.sleep(2)
        assert [*bench.sink.ends] == [0]
        await bench.proposer.stop()
        await revokes.close()
        assert [error.outcome for error in bench.sink.ends.values()] == ["not_applied"] * 2
        assert bench.engine.entries == []

    virtual(work())
