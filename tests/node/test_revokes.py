"""A node raises the store's format for a revoke only if the result depends on it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_core.machine import commands as c
from raftkv_core.machine.authors import author_of, head_of
from raftkv_core.machine.commands import Status
from raftkv_core.machine.state import StateMachine
from raftkv_core.node.batches import Batch
from raftkv_core.node.revokes import Revokes
from tests.machine.test_lease_ends import attach
from tests.node.conftest import Run


@pytest.mark.parametrize(
    ("keys", "formats", "removed", "form"),
    [(1_024, (1, 3, 4, 5), 1_024, 3), (3_000, (1, 3, 4, 5), 3_000, 5), (3_000, (1, 3, 4), 1_024, 3)],
)
def test_a_large_lease(
    run: Run, connected: Any, eventually: Any, monkeypatch: Any, keys: int, formats: Any, removed: int, form: int
) -> None:
    """Beside a member of an older release, the revoke is not refused and has its released result."""
    monkeypatch.setattr("raftkv_core.node.space.FORMATS_REPORTED", formats)

    async def work() -> None:
        async with connected() as (node, store):
            await eventually(lambda: node.parts.machine.members)
            for command in (c.lease_grant(7, 600_000), *attach(keys)):
                await store.propose(command)
            outcome = await store.propose(c.lease_revoke(7))
            left = await store.range(b"", None, count=True, limit=1, revision=outcome.revision)
            assert (outcome.payload, left.count, node.parts.machine.state.form) == (removed, keys - removed, form)

    run(work())


def test_a_key_outside_the_rules(run: Run, start_node: Any, eventually: Any) -> None:
    """The name's revoke is refused, and the key stays."""
    red = head_of(author_of("red", 1))

    async def work() -> None:
        async with start_node() as node:
            await eventually(lambda: node.parts.machine.members)
            await node.store.propose(c.name_add("red", write=["red/*"]))
            await node.store.propose(red + c.lease_grant(7, 600_000))
            await node.store.propose(c.put(b"secret", b"", lease=7))
            assert (await node.store.propose(red + c.lease_revoke(7))).status == Status.FORBIDDEN
            assert (await node.store.get(b"secret"))[0] is not None

    run(work())


def test_a_member_that_is_behind_catches_up_before_it_looks(machine: StateMachine, tape: Any, virtual: Any) -> None:
    """The keys may have been attached through another member."""
    proposed: list[bytes] = []

    async def reach(_level: str, _timeout_s: float) -> None:
        await asyncio.sleep(1)
        machine.apply(tape.index, [tape.entry(c.lease_grant(7, 9_000), *attach(1_025))])

    async def propose(command: bytes, _timeout_s: float) -> None:
        proposed.append(command)

    async def work() -> None:
        proposer = SimpleNamespace(propose=propose, add=lambda batch: proposed.extend(batch.commands))
        revokes = Revokes(machine, proposer, SimpleNamespace(reach=reach), can_raise_format=lambda: True, now=float)
        revokes.add(Batch(None, 0, [c.lease_revoke(7)], 5.0), 7, b"")
        await asyncio.sleep(2)

    virtual(work())
    assert proposed == [c.format_5(), c.lease_revoke(7)]
