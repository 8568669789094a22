"""Whole nodes whose disks go back in time, or are cloned. That no other fault causes a refusal, every seed shows: its
referee complains of a node that stops by itself."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from raftkv_core.errors import DataDirectoryError
from raftkv_core.interfaces.consensus import MemoryNotes
from tests.simulation.clients import write_once
from tests.simulation.node import Host
from tests.simulation.three_nodes import SETTLE_S, leader_at, on_three, start

LOSS = "lacks committed entry"


async def write(host: Host) -> None:
    await host.calls(lambda parts: write_once(parts, b"key", b"value", SETTLE_S))


def findings(*hosts: Host) -> set[tuple[str, str]]:
    return {(each.check, each.severity) for host in hosts for each in host.parts.engine.status().findings}


def failure(host: Host) -> str:
    """Return why the last process of a node that is down has ended."""
    assert host.life is None
    return [line for line in host.world.lines if f"('failed', '{host}'" in line][-1]


def snapshot(host: Host) -> Callable[[Host], None]:
    """Copy a machine's disks, and return the function that puts them into a machine."""
    disks = copy.deepcopy((host.disk, host.medium, host.notes, host.identity), {id(host): host})

    def put_back(target: Host) -> None:
        target.kill()
        target.disk, target.medium, target.notes, target.identity = copy.deepcopy(disks, {id(host): target})
        target.registry = type(target.registry)(target.medium)

    return put_back


def clone_of(host: Host, *, advertises_itself: bool) -> Host:
    clone = host.world.add_host()
    snapshot(host)(clone)
    advertise = (clone if advertises_itself else host).member.address
    node = replace(host.config.node, raft_bind=clone.member.address, raft_advertise=advertise)
    cluster = replace(host.config.cluster, members={**host.config.cluster.members, host.node_id: advertise})
    clone.config = replace(host.config, node=node, cluster=cluster)
    return clone


async def forget_meetings(*hosts: Host) -> None:
    """Restart nodes on their notes as release 0.1.6 leaves them."""
    for host in hosts:
        host.kill()
        await host.notes.save(msgpack.encode(msgpack.decode(host.notes.load()) | {"meetings": {}}))
    await start(*hosts)


async def forget_witness(host: Host) -> None:
    """Let a stopped node's engine forget its witness, in place of a start."""
    from raftkv_consensus_pysyncobj.pysyncobj_consensus import PySyncObjConsensus

    async def forget(engine: PySyncObjConsensus, _machine: object) -> None:
        raise DataDirectoryError(f"forgot {await engine.forget_witness(lambda _refusal: None)}")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PySyncObjConsensus, "start", forget)
        await start(host)


async def roll_back(leader: Host, member: Host, other: Host) -> None:
    """Make `member` lose an entry of which only `leader` knows. Both followers are down afterwards."""
    other.kill()
    put_back = snapshot(member)
    await write(leader)
    put_back(member)
    await asyncio.sleep(SETTLE_S)


@on_three
async def test_member_that_lost_an_acknowledged_entry_is_refused_permanently(
    leader: Host, member: Host, other: Host
) -> None:
    """The leader knows of an acknowledgement at once. Later the member refuses to start, with no peer to tell it."""
    other.kill()
    put_back = snapshot(member)
    await write(leader)
    put_back(member)
    await start(member)
    assert LOSS in failure(member)
    assert findings(leader) == {("rolled_back", "critical")}
    await start(other)
    await write(other)
    leader.kill()
    other.kill()
    await start(member)
    assert f"raftkv members replace {member}" in failure(member)


@on_three
async def test_follower_restarted_after_a_power_loss_still_detects_a_rolled_back_peer(
    leader: Host, member: Host, other: Host
) -> None:
    """Without the leader, it forms no majority with the member, which would overwrite the newest writes."""
    put_back = snapshot(member)
    await write(leader)
    await asyncio.sleep(SETTLE_S)
    other.power_loss()
    await write(leader)
    leader.power_loss()
    put_back(member)
    await start(member, other)
    assert LOSS in failure(member)
    assert leader_at(other) is None
    await start(leader)
    assert leader_at(other) == leader.node_id


@on_three
async def test_followers_refuse_a_rolled_back_leader(leader: Host, member: Host, other: Host) -> None:
    """They know from its commit index what it had synced."""
    put_back = snapshot(leader)
    await write(member)
    put_back(leader)
    await start(leader)
    assert LOSS in failure(leader)
    await write(other)


@on_three
async def test_member_detects_its_own_lost_log_tail(leader: Host, member: Host, other: Host) -> None:
    """Its saved mark shows that the lost end was no torn write."""
    put_back = snapshot(member)
    await write(leader)
    await asyncio.sleep(SETTLE_S)
    notes = member.notes
    put_back(member)
    member.notes = notes
    leader.kill()
    other.kill()
    await start(member)
    assert LOSS in failure(member)
    await forget_witness(member)
    assert "detected the data loss itself" in failure(member)


@on_three
async def test_node_stops_and_reports_that_it_has_the_only_copy_of_writes_lost_in_a_rollback(
    leader: Host, member: Host, other: Host
) -> None:
    """A rollback that no running member could see costs writes. The node that has them keeps them, and says so."""
    other.kill()
    put_back = snapshot(member)
    await write(leader)
    await asyncio.sleep(SETTLE_S)
    leader.power_loss()
    put_back(member)
    await start(member, other)
    await write(other)
    await start(leader)
    assert "only copy" in failure(leader)
    assert "replace" not in failure(leader)
    assert LOSS in failure(member)


@on_three
async def test_rollback_without_fsync_is_only_a_warning(leader: Host, member: Host, other: Host) -> None:
    """That also holds if the member comes back with `sync = true`."""
    synced = member.config
    member.kill()
    member.config = replace(synced, log=replace(synced.log, sync=False, unsafe=True))
    await start(member)
    put_back = snapshot(member)
    await write(leader)
    await asyncio.sleep(SETTLE_S)
    put_back(member)
    member.config = synced
    await start(member)
    await write(member)
    assert findings(leader, member, other) == {("rolled_back", "warning")}


@on_three
async def test_up_to_date_data_copy_is_accepted(leader: Host, member: Host, other: Host) -> None:
    """So is a member without its marks, as after an upgrade."""
    snapshot(member)(member)
    member.notes = MemoryNotes()
    await write(leader)
    await start(member)
    await write(member)
    assert not findings(leader, member, other)


@on_three
async def test_a_clone_is_refused_and_reported_while_it_runs(leader: Host, member: Host, other: Host) -> None:
    """That its data is old does not count against the member."""
    clone = clone_of(member, advertises_itself=True)
    await write(member)
    await start(clone)
    await write(member)
    assert "stop the clone" in clone.parts.engine.status().reason
    assert findings(leader) == findings(other) == {("cloned_member", "warning")}
    clone.kill()
    await asyncio.sleep(5 * SETTLE_S)
    assert not findings(leader, member, other)


@on_three
async def test_stale_clone_does_not_mark_the_real_member_as_rolled_back(
    leader: Host, member: Host, other: Host
) -> None:
    """While the member restarts, its clone looks rolled back. The member needs no replacement."""
    clone = clone_of(member, advertises_itself=False)
    await write(member)
    await asyncio.sleep(SETTLE_S)  # the others learn that the member has synced the write
    member.kill()
    await start(clone)
    assert "newer data directory elsewhere" in failure(clone)
    await start(member)
    await write(member)
    assert not findings(leader, member, other)


@on_three
async def test_clone_that_starts_first_does_not_displace_the_real_member(
    leader: Host, member: Host, other: Host
) -> None:
    """The member at the address serves, although the cluster went on before its start."""
    member.kill()
    clone = clone_of(member, advertises_itself=False)
    await start(clone)
    await write(leader)
    await start(member)
    await write(member)
    assert leader_at(clone) is None
    assert findings(leader, other) == {("cloned_member", "warning")}


@on_three
async def test_member_at_its_configured_address_displaces_a_clone_at_a_different_address(
    leader: Host, member: Host, other: Host
) -> None:
    """Peers that have never met the member take the process at the new address for it, and report that."""
    member.kill()
    await forget_meetings(leader, other)
    moved = clone_of(member, advertises_itself=True)
    await start(moved)
    await write(moved)
    await asyncio.sleep(SETTLE_S)
    assert findings(leader, moved, other) == {("unlisted_address", "warning")}
    snapshot(moved)(member)
    await start(member)
    await write(member)
    assert leader_at(moved) is None
    assert findings(leader, other) == {("cloned_member", "warning")}


@on_three
async def test_rollback_report_is_trusted_only_from_the_members_address(
    leader: Host, member: Host, other: Host
) -> None:
    """A report from elsewhere stops no node, whichever address the caller claims."""
    await roll_back(leader, member, other)
    leader.kill()
    await forget_meetings(member)
    for advertises_itself in (True, False):
        clone = clone_of(leader, advertises_itself=advertises_itself)
        await start(clone)
        assert findings(member) == {("cloned_member", "warning")}
        assert leader_at(member) is None
        clone.kill()
    await start(leader)
    assert f"The witness is {leader} at {leader.member.address}" in failure(member)


@on_three
async def test_member_rejoins_after_a_clone_took_its_place(leader: Host, member: Host, other: Host) -> None:
    """Entries that a process at another address has acknowledged do not count against the member."""
    member.kill()
    await forget_meetings(leader, other)
    clone = clone_of(member, advertises_itself=True)
    await start(clone)
    await write(clone)
    await asyncio.sleep(SETTLE_S)
    clone.kill()
    await start(member)
    await write(member)
    assert not findings(leader, member, other)


@on_three
async def test_rolled_back_member_is_detected_again_after_the_forget_witness_command(
    leader: Host, member: Host, other: Host
) -> None:
    """A node that forgot a true witness elects nobody, even after a restart, so the acknowledged write survives."""
    await roll_back(leader, member, other)
    await start(member)
    leader.kill()
    await forget_witness(member)
    await start(member, other)
    member.kill()
    await start(member)
    assert leader_at(member) is leader_at(other) is None
    assert findings(member) == {("awaits_witness", "warning")}
    await start(leader)
    assert LOSS in failure(member)
    assert leader_at(other) == leader.node_id


@on_three
async def test_clone_cannot_replace_its_original(leader: Host, member: Host, other: Host) -> None:
    """The others remember through a restart where they have met the member, and tell the copy so."""
    for host in (leader, member, other):
        host.kill()
    clone = clone_of(member, advertises_itself=True)
    await start(leader, other, clone)
    assert leader_at(clone) is None
    assert "stop it if it is a clone" in clone.parts.engine.status().reason


@on_three
async def test_node_at_an_unlisted_address_contacts_no_peer(leader: Host, member: Host, other: Host) -> None:
    """So not even peers that would take its word let it in."""
    member.kill()
    await forget_meetings(leader, other)
    clone = clone_of(member, advertises_itself=True)
    clone.config = replace(clone.config, cluster=replace(clone.config.cluster, members={}))
    await start(clone)
    assert leader_at(clone) is None
    assert findings(leader, clone, other) == {("wrong_address", "critical")}


@on_three
async def test_cluster_works_when_members_advertise_aliases_of_their_configured_addresses(
    leader: Host, member: Host, other: Host
) -> None:
    """Nobody waits although all name other addresses, as with a host name in the list and an IP address in use."""
    for host in (leader, member, other):
        host.kill()
        host.config = replace(host.config, node=replace(host.config.node, raft_advertise=f"{host}-alias:1"))
    await start(leader, member, other)
    await write(member)
    assert not findings(leader, member, other)
