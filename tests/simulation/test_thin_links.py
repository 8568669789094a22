"""Whole nodes on links where one message takes longer than an election timeout."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from unittest.mock import patch

import pytest

from raftkv_core.errors import RequestError, Unavailable
from tests.simulation.clients import write_once
from tests.simulation.node import Host
from tests.simulation.three_nodes import leader_at, on_three

VALUE = bytes(900_000)


def throttle(*hosts: Host, seconds_per_value: float) -> None:
    for source, target in itertools.permutations(hosts, 2):
        source.world.network.throttle(source.node_id, target.node_id, len(VALUE) / seconds_per_value)


def terms(*hosts: Host) -> set[int]:
    return {host.parts.engine.status().term for host in hosts}


async def put_value(host: Host, timeout_s: float) -> None:
    await host.calls(lambda parts: write_once(parts, b"key", VALUE, timeout_s))


@on_three
async def test_slowly_transmitted_messages_cause_no_election(leader: Host, follower: Host, other: Host) -> None:
    """Each message has its own five seconds, also one that the only running follower forwards."""
    before = terms(leader)
    throttle(leader, follower, other, seconds_per_value=3)
    await put_value(leader, 10)
    other.kill()
    await put_value(follower, 10)
    assert terms(leader, follower) == before


@on_three
async def test_leader_serves_no_reads_while_followers_have_only_part_of_its_message(
    leader: Host, *followers: Host
) -> None:
    """While its long message travels, the leader stays, but serves neither linearizable reads nor lease reads."""
    before = terms(leader)
    throttle(leader, *followers, seconds_per_value=4)
    write = asyncio.ensure_future(put_value(leader, 10))
    await asyncio.sleep(1)  # the lease from earlier rounds expires
    await assert_serves_no_read(leader)
    await write
    assert terms(leader, *followers) == before


@on_three
async def test_deposed_leader_serves_no_read_while_receiving_a_forwarded_write(
    leader: Host, follower: Host, other: Host
) -> None:
    """A deposed leader that still receives a follower's long message serves no stale read."""
    leader.world.network.throttle(follower.node_id, leader.node_id, len(VALUE) / 4.5)
    write = asyncio.ensure_future(put_value(follower, 10))
    await asyncio.sleep(0.1)
    leader.world.network.partition([leader.node_id], [other.node_id])
    leader.world.network.cut(leader.node_id, follower.node_id)
    await asyncio.sleep(2)
    assert leader_at(other) in {follower.node_id, other.node_id}
    await assert_serves_no_read(leader)
    await write


@on_three
async def test_rolled_back_follower_does_not_keep_the_leader_in_office_during_a_slow_message(
    leader: Host, follower: Host, other: Host
) -> None:
    """A member that found its own log rolled back keeps no leader in office while it exits."""
    other.kill()
    throttle(leader, follower, seconds_per_value=4)
    write = asyncio.ensure_future(put_value(leader, 3))
    engine = follower.parts.engine
    with patch.object(engine.machine, "fatal"):  # the exit is slow
        engine._stop_participating("its log was rolled back")
    await asyncio.sleep(2)
    assert leader_at(leader) is None
    with pytest.raises(RequestError):
        await write


async def assert_serves_no_read(leader: Host) -> None:
    for level in ("lease", "linearizable"):
        with pytest.raises(Unavailable, match="cannot reach a majority"):
            await leader.calls(lambda parts, level=level: parts.engine.read_index(level, 0.5))
    assert leader_at(leader) == leader.node_id


@on_three
async def test_leader_with_a_very_slow_link_is_replaced(leader: Host, *followers: Host) -> None:
    """Parts of one message keep the leader for five seconds, and no longer."""
    for follower in followers:
        throttle(leader, follower, seconds_per_value=10)
    write = asyncio.ensure_future(put_value(leader, 10))
    await asyncio.sleep(4.5)
    assert {leader_at(follower) for follower in followers} == {leader.node_id}
    await asyncio.sleep(2)
    assert leader_at(followers[0]) in {follower.node_id for follower in followers}
    with suppress(RequestError):  # the next leader may or may not receive it in time
        await write
