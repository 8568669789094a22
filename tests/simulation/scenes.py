"""Scripted sequences of faults that random seeds would take too long to find.

Each starts and ends with a healthy network. They run only in seeds whose plan names them.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftkv_consensus_pysyncobj.messages import Ack

from raftkv_core.errors import NotApplied, OutcomeUnknown, RequestError
from tests.simulation.clients import Client, write_once
from tests.simulation.node import Died

if TYPE_CHECKING:
    from tests.simulation.node import Host
    from tests.simulation.world import World

CLIENTS_FROM = 100
"""The first number of the scenes' clients, so that their writes are unique."""
WRITES = 20
WRITE_S = 0.03
"""Pause between two writes, which would otherwise share an entry."""
POLL_INTERVAL_S = 0.005
ELECTED_S = 0.8
CHANGE_S = 3.0
MISSED_S = 4.0
"""Time for the log to be trimmed."""
WORD_S = 0.3, 0.7
"""Longer than a leader waits before it sends another store."""
LOST_S = 6.0
"""The writers' timeout: longer than it takes to elect another leader."""
VOTED_S = 0.02
"""A leadership transfer ends as soon as the successor stands for election."""
THIN_RATE_BYTES = 4_000
LONG_COPY_S = 80.0
"""Longer than any timeout of the engine."""


async def restart_backer(world: World, choice: random.Random) -> None:
    """A vote during a lease.

    The leader reaches only one member, which backs its lease, while the others wait for an election. Then the leader
    reaches nobody, and that member restarts at once. A client writes to any node that is elected before the lease
    ends, and reads from the old leader.
    """
    two = _leader_and_other(world, choice)
    if two is None:
        return
    leader, backer = two
    world.network.partition([leader.node_id], _names(world, but=two))
    await asyncio.sleep(choice.uniform(0.7, 1.7))
    world.network.isolate(leader.node_id)
    world.faults.crashes += 1
    backer.kill()
    await asyncio.sleep(choice.uniform(0.001, 0.05))
    backer.start()
    ends = world.loop.time() + ELECTED_S
    while world.loop.time() < ends:
        await asyncio.sleep(POLL_INTERVAL_S)
        newest = _leader(world)
        if newest is not None and newest is not leader:
            client = Client(world, CLIENTS_FROM + world.faults.counted.total())
            await client.write_and_read(newest, leader)
            break
    world.network.heal()


async def second_term(world: World, choice: random.Random) -> None:
    """An acknowledgement from an old term.

    The leader replicates to only one follower, whose answers are delayed. It is deposed, its entries are truncated,
    and it leads again with a shorter log than those answers cover. They arrive when it is in the minority again.
    """
    two = _leader_and_other(world, choice)
    if two is None:
        return
    leader, follower = two
    world.network.partition([host.node_id for host in two], _names(world, but=two))
    world.network.slow(follower.node_id, leader.node_id, (2.0, 4.0))
    await asyncio.gather(*(_write(world, leader, number * WRITE_S) for number in range(2 * WRITES)))
    await asyncio.sleep(choice.uniform(0.7, 1.4))
    world.network.heal()
    overtaker = _leader(world)
    if overtaker is not None:
        await _try(
            world, overtaker, lambda parts: parts.store.transfer_leadership(leader.node_id, timeout_s=CHANGE_S)
        )
        await asyncio.sleep(VOTED_S)
    others = _names(world, but=two)
    few = [leader.node_id, others.pop(choice.randrange(len(others)))]
    world.network.partition(few, others)
    for name in few:
        world.network.cut(name, follower.node_id)
    await asyncio.sleep(1.9)
    world.network.heal()


async def short_reigns(world: World, choice: random.Random) -> None:
    """Raft's figure 8.

    Each leader is isolated within milliseconds of its election, and the previous one comes back. So leaders replicate
    entries that few members have, and vanish before they replicate any entry of their own term.
    """
    ends = world.loop.time() + choice.uniform(4.0, 8.0)
    seen = 0
    while world.loop.time() < ends:
        await asyncio.sleep(0.001)
        leader = _leader(world)
        if leader is not None and _term(leader) > seen:
            seen = _term(leader)
            await asyncio.sleep(choice.choice((0.0, choice.uniform(0.002, 0.03))))
            world.network.heal()
            world.network.isolate(leader.node_id)
    world.network.heal()


async def lost_writes(world: World, choice: random.Random) -> None:
    """Writes that get no answer before the leader changes.

    Some were replicated, and the next leader commits them. Others are in a truncated log, in a connection to the old
    leader, or in a stream that a node gets. Each reported outcome must be true, and no write is applied twice.
    """
    two = _leader_and_other(world, choice)
    if two is None:
        return
    leader, other = two
    writes = [
        _write_key(world, host, b"lost.%d.%d" % (world.faults.counted.total(), number))
        for number, host in enumerate([leader, other] * 3)
    ]
    writing = asyncio.gather(*writes)
    await asyncio.sleep(choice.uniform(0.0, 0.006))
    shape = choice.choice(("unheard", "isolated", "writer"))
    if shape == "isolated":
        world.network.isolate(leader.node_id)
    for host in world.hosts.values():
        if host is not leader and shape == "unheard":
            world.network.cut(host.node_id, leader.node_id)
    if shape == "writer":
        world.network.cut(leader.node_id, other.node_id)
    await asyncio.sleep(choice.uniform(1.0, 3.0))
    world.network.heal()
    await writing


async def second_store(world: World, choice: random.Random) -> None:
    """A needless second snapshot.

    A follower that is behind the log gets a snapshot. Its acknowledgement is so late that the leader sends another.
    Before that one is installed, the acknowledgement arrives, and the entries after it follow.
    """
    two = _leader_and_other(world, choice)
    if two is None:
        return
    leader, follower = two
    await _outrun(world, follower)
    life = leader.life
    if life is None or leader.parts is None:
        return
    wire = leader.parts.engine.peers  # type: ignore[attr-defined]
    receive = wire.on_message

    def received(peer: str, message: Any) -> None:
        if peer == follower.node_id and isinstance(message, Ack) and message.matched:
            leader.clock.call_later(choice.uniform(*WORD_S), lambda: leader.life is life and receive(peer, message))
        else:
            receive(peer, message)

    wire.on_message = received
    world.network.heal()
    world.network.slow(leader.node_id, follower.node_id, (0.05, 0.3))
    await asyncio.gather(*(_write(world, leader, number * WRITE_S) for number in range(4 * WRITES)))
    wire.on_message = receive
    world.network.heal()


async def long_copy(world: World, choice: random.Random) -> None:
    """A copy that outlasts every timeout.

    A follower that is behind the log gets a snapshot over a thin link, while the log is written and trimmed. It must
    catch up within three times what the snapshot needs. Played once.
    """
    two = _leader_and_other(world, choice)
    if two is None or world.faults.counted["long copies"]:
        return
    leader, follower = two
    value = bytes(round(LONG_COPY_S * THIN_RATE_BYTES))
    await _try(world, leader, lambda parts: write_once(parts, b"large", value, 5.0))
    await _outrun(world, follower)
    world.network.heal()
    for name in world.hosts:
        world.network.throttle(name, follower.node_id, THIN_RATE_BYTES)
    began = world.loop.time()
    lacked = max((_log(host).last_index for host in world.hosts.values() if host.parts), default=0)
    while follower.parts is None or follower.parts.machine.applied.index < lacked:
        if world.loop.time() > began + 3 * LONG_COPY_S:
            world.referee.complain(f"{follower} has not caught up over a thin link")
            break
        await _write(world, _leader(world) or leader, 1.0)
    world.faults.counted["long copies"] += world.loop.time() > began + LONG_COPY_S
    world.network.heal()


async def hidden_writes(world: World, choice: random.Random) -> None:
    """Forwarded writes whose leader goes silent.

    The next leader sends the follower a snapshot, from which it cannot tell whether they were applied.
    """
    two = _leader_and_other(world, choice)
    if two is None:
        return
    leader, follower = two
    key = b"hidden.%d.%%d" % world.faults.counted.total()
    writing = asyncio.gather(*(_write_key(world, follower, key % number) for number in range(6)))
    await asyncio.sleep(choice.uniform(0.001, 0.006))
    world.network.isolate(follower.node_id)
    await _try(world, leader, lambda parts: parts.store.transfer_leadership(None, timeout_s=CHANGE_S))
    await _outrun(world, follower)
    world.network.heal()
    await writing


async def check_told(world: World, host: Host) -> None:
    """Check the reported outcomes at the end, when the cluster is healthy."""
    for key, times in world.told.items():
        record, _info = await host.calls(lambda parts, key=key: parts.store.get(key, timeout_s=CHANGE_S))
        made = 0 if record is None else record.version
        if made not in times:
            world.referee.complain(f"{key!r} was written {made} times, and {' or '.join(map(str, times))} was told")


# -------------------------------------------------------------------- finding nodes and sending requests


def _leader(world: World) -> Host | None:
    """Return the newest leader."""
    leading = [host for host in world.hosts.values() if host.parts and host.parts.engine.leads]  # type: ignore[attr-defined]
    return max(leading, key=_term, default=None)


def _log(host: Host) -> Any:
    engine: Any = host.parts and host.parts.engine
    return engine.log


def _term(host: Host) -> int:
    engine: Any = host.parts and host.parts.engine
    return int(engine.raft.term)


def _leader_and_other(world: World, choice: random.Random) -> tuple[Host, Host] | None:
    leader = _leader(world)
    others = [host for host in world.hosts.values() if host is not leader and host.parts is not None]
    return (leader, choice.choice(others)) if leader is not None and others else None


def _names(world: World, *, but: tuple[Host, Host]) -> list[str]:
    return [host.node_id for host in world.hosts.values() if host not in but]


async def _outrun(world: World, follower: Host) -> None:
    """Cut the follower off until the leader has trimmed the entries that it lacks."""
    world.network.isolate(follower.node_id)
    world.network.break_connections(follower.node_id, deliver=False)
    lacked = _log(follower).last_index if follower.parts else 0
    ends = world.loop.time() + MISSED_S
    while world.loop.time() < ends:
        leader = _leader(world)
        if leader is not None and leader is not follower:
            if _log(leader).base.index > lacked:
                return
            await _write(world, leader, 0.0)
        await asyncio.sleep(WRITE_S)


async def _write(world: World, host: Host, after_s: float) -> None:
    await asyncio.sleep(after_s)
    await _try(world, host, lambda parts: write_once(parts, b"scene", b"", 0.5))


async def _try(world: World, host: Host, work: Callable[[Any], Coroutine[Any, Any, Any]]) -> None:
    try:
        await host.calls(work)
    except (Died, RequestError) as error:
        world.trace("not done", host.node_id, str(error))


async def _write_key(world: World, host: Host, key: bytes) -> None:
    """Write once, without an idempotency key."""
    world.told[key] = (0, 1)
    with suppress(Died, OutcomeUnknown):
        try:
            await host.calls(lambda parts: write_once(parts, key, b"", LOST_S))
            world.told[key] = (1,)
        except NotApplied:
            world.told[key] = (0,)
