"""How members that are behind, slow or new catch up, how fast, and what the others notice."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from raftkv_consensus_pysyncobj import replication, snapshot_transfer
from raftkv_consensus_pysyncobj.follower_progress import Follower
from raftkv_consensus_pysyncobj.membership import encode_members
from raftkv_consensus_pysyncobj.messages import (
    Ack,
    Append,
    Beat,
    Forward,
)
from raftkv_consensus_pysyncobj.plugin import PYSYNCOBJ, PySyncObjSettings
from raftkv_consensus_pysyncobj.replication import BATCH_BYTES_MAX

from plugins.consensus_pysyncobj.tests.rig import (
    PART,
    Reached,
    Rig,
    entries_to,
    entry,
    node3_answers,
    on_rig,
)
from raftkv_core.errors import OutcomeUnknown, StorageError, StorageFull, Unavailable
from raftkv_core.interfaces.consensus import EntryKind, LogBudget, Member, Position
from raftkv_server.node.storage.log_consistency import check_core_log
from raftkv_server.wal import DurableLog
from raftkv_testing.consensus.cluster import ClusterUnderTest
from raftkv_testing.consensus.kit import ConsensusKit, on_cluster
from raftkv_testing.simulation.context import EPOCH


@on_rig
async def test_peer_with_a_full_send_queue_gets_only_heartbeats(rig: Rig) -> None:
    """While too much is queued for it, it gets only heartbeats, and the others everything; later it gets the same
    entries."""
    term = await rig.lead()
    last = rig.engine.log.last_index
    await rig.hear("node2", Ack(term, 1, True, last))
    rig.engine.append(EntryKind.COMMAND, entry(8, 8)[3])
    await asyncio.sleep(0.02)
    waiting = {"node2": PySyncObjSettings().send_buffer_bytes + 1}
    rig.engine.replicator._queued_bytes = lambda peer: waiting.get(peer, 0)
    rig.sent.clear()
    position = rig.engine.append(EntryKind.COMMAND, entry(9, 9)[3])
    await asyncio.sleep(0.02)
    assert {type(message) for message in rig.to("node2")} == {Beat}
    assert [each[0] for message in rig.to("node3", Append) for each in message.entries] == [position.index]
    waiting.clear()
    await asyncio.sleep(0.1)
    assert [each[0] for message in rig.to("node2", Append) for each in message.entries] == [position.index]


@on_rig
async def test_unacknowledged_bytes_per_follower_are_limited(rig: Rig) -> None:
    """Unacknowledged entries are limited. The leader asks what the peer has and continues from there, whether the
    entries were lost or not."""
    term = await rig.lead()
    last = rig.engine.log.last_index
    await rig.hear("node2", Ack(term, 1, True, last))
    await rig.hear("node3", Ack(term, 1, True, last))
    rig.sent.clear()
    for _ in range(400):
        rig.engine.append(EntryKind.COMMAND, PART)
    await node3_answers(rig, term, 0.5)
    sent = [index for index, *_rest in entries_to(rig, "node2")]
    assert sent == list(range(last + 1, sent[-1] + 1))
    assert (
        replication.INFLIGHT_BYTES_MAX < len(sent) * len(PART) < replication.INFLIGHT_BYTES_MAX + 2 * BATCH_BYTES_MAX
    )
    assert rig.engine.raft.commit == rig.engine.log.last_index
    assert [append.entries for append in rig.to("node2", Append)[-3:]] == [[], [], []]
    assert rig.to("node2", Append)[-1].prev_index == sent[-1]
    rig.sent.clear()
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, last + 100))
    assert entries_to(rig, "node2")[0][0] == sent[-1] + 1
    await rig.hear("node2", Ack(term, rig.engine.raft.round, False, last + 101))
    assert entries_to(rig, "node2")[0][0] == last + 101


@on_rig
async def test_new_member_votes_only_after_catching_up(rig: Rig) -> None:
    """Its store is outdated when it arrives. If the node counted already, nothing would be committed until it had the
    rest."""
    term = await rig.lead()
    await rig.hear("node3", Ack(term, 1, True, rig.engine.log.last_index))
    store = rig.engine.raft.commit
    rig.engine.peers.links["node4"] = Reached()  # type: ignore[assignment]
    adding = asyncio.ensure_future(rig.engine.add_member(Member("node4", Reached.address), 60.0))
    await asyncio.sleep(0)
    rig.engine.append(EntryKind.COMMAND, entry(9, term)[3])
    await node3_answers(rig, term, 5.0)
    assert rig.engine.raft.commit > store
    await rig.hear("node4", Ack(term, rig.engine.raft.round, True, store))
    assert rig.engine.raft.match("node4") == store
    assert "node4" not in rig.engine.membership.latest
    await rig.hear("node4", Ack(term, rig.engine.raft.round, True, rig.engine.log.last_index))
    assert "node4" in rig.engine.membership.latest
    adding.cancel()


@on_rig
async def test_adding_a_disconnected_member_times_out(rig: Rig) -> None:
    """The leader waits only as long as a short absence takes, as no other member can be added or removed
    meanwhile."""
    term = await rig.lead()
    await rig.hear("node3", Ack(term, 1, True, rig.engine.log.last_index))
    rig.engine.peers.links["node4"] = link = Reached()  # type: ignore[assignment]
    adding = asyncio.ensure_future(rig.engine.add_member(Member("node4", Reached.address), 600.0))
    for connected in (False, True, False):
        await node3_answers(rig, term, 5.0)
        assert not adding.done()
        link.connected = connected
        if connected:
            await rig.hear("node4", Ack(term, 0, False, 0))
    await node3_answers(rig, term, 20.0)
    with pytest.raises(Unavailable, match=r"node4 at .* stopped responding"):
        adding.result()


@on_rig
async def test_uncommitted_membership_change_is_not_reported_as_done(rig: Rig) -> None:
    """A caller that repeats a change after an unknown outcome must not hear that it was made: the next leader may not
    know it. After that answer, an operator may delete a removed member's data, and a new member stops asking."""
    term = await rig.lead()
    await rig.hear("node3", Ack(term, 1, True, rig.engine.log.last_index))
    rig.engine.peers.links["node4"] = Reached()  # type: ignore[assignment]

    async def has_all(*peers: str) -> None:
        for peer in peers:
            await rig.hear(peer, Ack(term, 1, True, rig.engine.log.last_index))

    async def outcome(change: Coroutine[Any, Any, None]) -> Any:
        """The others run, but their disks are slow."""
        changing = asyncio.ensure_future(change)
        while not changing.done():
            for peer in ("node3", "node4"):
                await rig.hear(peer, Ack(term, rig.engine.raft.round, False, 0))
            if "node4" not in rig.engine.membership.latest:
                await has_all("node4")
        return type(changing.exception())

    for change, members in (
        (partial(rig.engine.add_member, Member("node4", Reached.address), 1.0), ["node1", "node2", "node3"]),
        (partial(rig.engine.remove_member, "node2", 1.0), ["node1", "node2", "node3", "node4"]),
    ):
        assert await outcome(change()) is OutcomeUnknown
        listed = [each.node_id for each in rig.engine.member_statuses() if each.role != "learner"]
        assert sorted(listed) == members
        assert await outcome(change()) is Unavailable
        await has_all("node3", "node4")
    assert sorted(rig.engine.membership.latest) == ["node1", "node3", "node4"]


class NoStream:
    """A connection to a peer that waits for a stream."""

    def __init__(self) -> None:
        self.closed = asyncio.Event()

    async def read_some(self) -> bool:
        await self.closed.wait()
        return False

    def close(self) -> None:
        self.closed.set()


@on_rig
async def test_failed_snapshot_creation_closes_the_transfer(rig: Rig) -> None:
    """The peer does not wait any longer, the reason is logged, and the leader tries again."""
    made: list[NoStream] = []

    async def connect(_node_id: str, _address: str, kind: str) -> NoStream:
        if kind != "stream":
            raise ConnectionRefusedError
        made.append(NoStream())
        return made[-1]

    async def snapshot() -> None:
        raise StorageError("no snapshot today")

    rig.engine.peers.connect = connect  # type: ignore[method-assign, assignment]
    rig.machine.snapshot = snapshot  # type: ignore[method-assign, assignment]
    for _ in range(2):
        rig.engine.snapshots.start_sending("node2")
        await asyncio.sleep(0.3)
    assert len(made) == 2
    assert made[0].closed.is_set()
    assert any("no snapshot today" in str(line.get("reason")) for line in rig.lines)


@on_rig
async def test_lagging_follower_receives_missing_entries_in_small_batches(rig: Rig) -> None:
    """All missing entries at once would block the event loop, so they are sent in parts. The other peer gets none of
    them."""
    term = await rig.lead()
    large = b"x" * 100_000
    first = rig.engine.log.last_index + 1
    for _ in range(12):
        rig.engine.append(EntryKind.COMMAND, large)
    await asyncio.sleep(0.02)
    assert await rig.hear("node3", Ack(term, 1, False, first)) is not None
    parts = [[index for index, *_rest in append.entries] for append in rig.to("node3", Append) if append.entries]
    assert [index for part in parts for index in part] == list(range(first, first + 12))
    assert max(len(part) for part in parts) < 4
    assert not [append for append in rig.to("node2", Append) if append.entries]


RATE = PySyncObjSettings().catch_up_rate_bytes


async def fall_behind(rig: Rig, parts: int, wait_s: float) -> int:
    """Let `node2` lack that many parts, all committed with node3. It asks for the first one and answers nothing more,
    while node3 answers every round. Returns the term, and what node2 is sent within `wait_s`."""
    term = await rig.lead()
    first = rig.engine.log.last_index + 1
    for _ in range(parts):
        rig.engine.append(EntryKind.COMMAND, PART)
    await asyncio.sleep(0.02)
    await rig.hear("node3", Ack(term, rig.engine.raft.round, True, rig.engine.log.last_index))
    assert rig.engine.raft.commit == rig.engine.log.last_index
    rig.sent.clear()
    rig.engine._received("node2", Ack(term, 1, False, first))
    await node3_answers(rig, term, wait_s)
    return term


@on_rig
async def test_catch_up_entries_are_rate_limited(rig: Rig) -> None:
    """A member that is behind gets all entries in order, at the configured rate, and heartbeats from its leader."""
    term = await fall_behind(rig, parts=160, wait_s=1.0)
    sent = entries_to(rig, "node2")
    assert 0.9 * RATE < sum(len(data) for *_rest, data in sent) < 1.2 * RATE
    rig.engine.replicator.throttle.sent("node2", RATE // 2)  # so that it must wait through several rounds
    await node3_answers(rig, term, 0.5)
    assert len(rig.to("node2", Beat)) >= 5
    await node3_answers(rig, term, 1.5)
    indexes = [index for index, *_rest in entries_to(rig, "node2")]
    assert indexes == list(range(indexes[0], rig.engine.log.last_index + 1))
    assert len(indexes) == 160


@on_rig
async def test_log_is_not_read_for_a_throttled_follower(rig: Rig) -> None:
    """The entries are on disk; each round would read a part of them and discard it."""
    term = await fall_behind(rig, parts=160, wait_s=0.5)
    reads: list[int] = []
    read = rig.engine.log.read

    def counting(index: int, bytes_max: int) -> list[Any]:
        if bytes_max == BATCH_BYTES_MAX:
            reads.append(index)
        return read(index, bytes_max)

    rig.engine.log.read = counting  # type: ignore[method-assign]
    rig.sent.clear()
    for _ in range(100):
        rig.engine.send_soon()
        await node3_answers(rig, term, 0.01)
    assert len(rig.to("node3", Append)) >= 100
    assert len(reads) == len([append for append in rig.to("node2", Append) if append.entries])


@on_rig
async def test_heartbeats_continue_while_a_follower_catches_up(rig: Rig) -> None:
    """The others get a heartbeat in every interval, or they would elect another leader."""
    await fall_behind(rig, parts=160, wait_s=1.0)
    assert len(rig.to("node3", Append)) >= 15


@on_rig
async def test_member_needed_for_quorum_is_not_throttled(rig: Rig) -> None:
    """Without the other member, nothing is committed until this one has everything, so it gets that at once."""
    term = await fall_behind(rig, parts=160, wait_s=0.1)
    assert len(entries_to(rig, "node2")) < 30
    for _ in range(80):
        await asyncio.sleep(0.01)
        rig.engine._received("node2", Ack(term, rig.engine.raft.round, False, 0))
    assert len(entries_to(rig, "node2")) == 160


@pytest.mark.parametrize("silent", ["", "node3"])
def test_two_lagging_members_needed_for_quorum_are_not_throttled(silent: str) -> None:
    """Two of five members are behind. When a third one fails, nothing can be committed without them."""
    voters = [
        Follower(peer, next_index, 0.0, connected=True)
        for peer, next_index in {"node2": 11, "node3": 11, "node4": 3, "node5": 3}.items()
    ]
    for each in voters:
        each.acknowledged_at = 0.0 if each.node_id == silent else 99.9
    leader: Any = SimpleNamespace(
        raft=SimpleNamespace(commit=10, voters=voters),
        _context=SimpleNamespace(clock=SimpleNamespace(monotonic=lambda: 100.0)),
        throttle=SimpleNamespace(wait_s=lambda _peer: 1.0),
        _election_max_s=0.6,
    )
    assert replication.Replicator.throttle_wait_s(leader, "node4") == (0.0 if silent else 1.0)


@on_rig
async def test_uncommitted_entries_are_not_throttled(rig: Rig) -> None:
    """Uncommitted entries are never delayed, however many there are, as clients wait for them."""
    term = await rig.lead()
    await rig.hear("node2", Ack(term, rig.engine.raft.round, True, rig.engine.log.last_index))
    rig.sent.clear()
    for _ in range(160):
        rig.engine.append(EntryKind.COMMAND, PART)
    await asyncio.sleep(0.05)
    assert len(entries_to(rig, "node2")) == 160
    assert len(entries_to(rig, "node3")) == 160


class Taken(NoStream):
    """A connection that accepts a stream as fast as it is sent."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: list[int] = []

    def send_bytes(self, data: bytes) -> None:
        self.sizes.append(len(data))

    async def drain(self) -> None:
        pass


class Store:
    """A snapshot of 16 MiB; it can claim to be larger."""

    def __init__(self, label: Position, length_bytes: int) -> None:
        self.label = label
        self.length_bytes = length_bytes

    async def chunks(self) -> AsyncIterator[bytes]:
        for _ in range(64):
            yield bytes(256 << 10)

    async def close(self) -> None:
        pass


class Given:
    """A connection with an incoming stream; the machine knows its store."""

    closing = False

    def __init__(self, header: bytes) -> None:
        self._header = header

    async def receive_bytes(self, _bytes_max: int) -> bytes:
        return self._header

    def send_keepalive(self) -> None:
        pass


async def begin_stream(rig: Rig, length_bytes: int = 16 << 20) -> tuple[int, Position, Taken]:
    """Start a stream to `node2`, which needs entries that the log no longer has. Returns the term, the store's
    position and the connection."""
    taken = Taken()
    term = await rig.lead()
    await node3_answers(rig, term, 0.05)
    label = rig.engine.log.last

    async def connect(_node_id: str, _address: str, kind: str) -> Taken:
        if kind != "stream":
            raise ConnectionRefusedError
        return taken

    async def snapshot() -> Store:
        return Store(label, length_bytes)

    rig.engine.peers.connect = connect  # type: ignore[method-assign, assignment]
    rig.machine.snapshot = snapshot  # type: ignore[method-assign, assignment]
    rig.engine.raft.followers["node2"].next = 0
    return term, label, taken


@on_rig
async def test_snapshot_transfer_is_rate_limited(rig: Rig) -> None:
    """The rate is the same as for entries, and the remaining entries follow the stream."""
    term, _label, taken = await begin_stream(rig)
    await node3_answers(rig, term, 1.0)
    assert 0.8 * RATE < sum(taken.sizes) < 1.2 * RATE
    await node3_answers(rig, term, 1.5)
    assert sum(size > 1_000 for size in taken.sizes) == 64
    assert taken.sizes[-1] == 0


@on_rig
async def test_large_snapshot_gets_a_higher_rate_limit(rig: Rig) -> None:
    """A store that would take four times the longest duration of a stream is sent four times as fast."""
    term, _label, taken = await begin_stream(rig, length_bytes=4 * 240 * RATE)
    await node3_answers(rig, term, 0.3)
    assert 4 * 0.25 * RATE < sum(taken.sizes) < 4 * 0.45 * RATE


@on_rig
async def test_log_is_retained_for_a_snapshot_receiver(rig: Rig) -> None:
    """The log keeps the entries after the stream until the member has them too; otherwise it would need another
    stream."""
    term, label, taken = await begin_stream(rig)
    await node3_answers(rig, term, 0.1)
    rig.sent.clear()
    trimmed: list[int] = []
    rig.engine.log.trim = trimmed.append  # type: ignore[method-assign]
    for _ in range(20):
        rig.engine.append(EntryKind.COMMAND, PART)
    await node3_answers(rig, term, 0.1)
    last = rig.engine.log.last_index
    assert rig.engine.raft.commit == last
    rig.engine.trim(last)
    await node3_answers(rig, term, 3.0)
    taken.close()
    await node3_answers(rig, term, 0.1)
    rig.engine.trim(last)
    rig.engine._received("node2", Ack(term, 0, True, label.index))
    rig.engine.trim(last)
    await node3_answers(rig, term, 1.0)
    assert [index for index, *_rest in entries_to(rig, "node2")] == list(range(label.index + 1, last + 1))
    rig.engine.trim(last)
    assert trimmed == [label.index, label.index, label.index, last]


@on_rig
async def test_snapshot_connection_closes_after_the_acknowledgement(rig: Rig) -> None:
    """The sender takes the end of the connection as the end of the stream. An acknowledgement that comes later is too
    late, and the stream would be sent again, however little the disk lags."""
    await rig.follow(entry(2, 5))
    position = Position(100, 5)

    async def restore(_chunks: AsyncIterator[bytes]) -> Position:
        return position

    rig.machine.restore = restore  # type: ignore[method-assign, assignment]
    rig.sent.clear()
    await rig.engine.snapshots.receive("node2", Given(msgspec.msgpack.encode([5, 0])))  # type: ignore[arg-type]
    assert rig.to("node2", Ack) == [Ack(5, 0, True, position.index)]


class Unfinished(Given):
    """Provides only the beginning of a stream, and never ends."""

    def __init__(self, term: int) -> None:
        super().__init__(msgspec.msgpack.encode([term, 1_000]))
        self._begun = False
        self._aborted = asyncio.Event()

    async def receive_bytes(self, bytes_max: int) -> bytes:
        if self._begun:
            await self._aborted.wait()
            raise ConnectionResetError
        self._begun = True
        return await super().receive_bytes(bytes_max)

    def abort(self) -> None:
        self._aborted.set()


@on_rig
async def test_leader_change_aborts_an_incoming_snapshot(rig: Rig) -> None:
    """A member that was receiving a stream accepts the new leader's entries at once, as a majority may need it."""
    await rig.follow(entry(2, 5), commit=2)
    taking = asyncio.ensure_future(rig.engine.snapshots.receive("node2", Unfinished(5)))  # type: ignore[arg-type]
    await asyncio.sleep(0.01)
    assert Ack(5, 2, False, 0) in await rig.hear("node2", Append(5, 2, 2, 5, 2, []))
    await rig.hear("node3", Beat(6, 1))
    assert Ack(6, 2, True, 3) in await rig.hear("node3", Append(6, 2, 2, 5, 2, [entry(3, 6)]))
    await taking


@on_rig
async def test_log_is_not_retained_for_a_dead_snapshot_receiver(rig: Rig) -> None:
    """A member that died during its stream needs another one anyway."""
    term, _label, taken = await begin_stream(rig)
    await node3_answers(rig, term, 0.1)
    taken.close()
    await node3_answers(rig, term, 15.0)
    last = rig.engine.log.last_index
    assert rig.engine.snapshots.trimmable(last) == last


@on_rig
async def test_log_retention_during_a_snapshot_is_bounded(rig: Rig) -> None:
    """However slow a stream is, the log does not fill the disk."""
    term, label, _taken = await begin_stream(rig)
    await node3_answers(rig, term, 0.1)
    rig.engine.log.index_behind = lambda size_bytes: label.index + 5 if size_bytes == 1 << 30 else 0  # type: ignore[method-assign]
    assert rig.engine.snapshots.trimmable(label.index + 9) == label.index + 5
    assert rig.engine.snapshots.trimmable(label.index + 2) == label.index + 2


@on_rig
async def test_log_is_retained_for_a_down_member_up_to_a_limit(rig: Rig) -> None:
    """The member then needs no snapshot. Once it has caught up, the log is cut without another `trim`."""
    term = await rig.lead()
    had = rig.engine.log.last_index
    await rig.hear("node2", Ack(term, 1, True, had))
    for _ in range(50):
        rig.engine.append(EntryKind.COMMAND, b"x")
    await node3_answers(rig, term, 0.1)
    last, trimmed = rig.engine.log.last_index, list[int]()
    rig.engine.log.trim = trimmed.append  # type: ignore[method-assign]
    rig.engine.set_log_budget(LogBudget(100, 1 << 30))
    rig.engine.trim(last)
    rig.engine.set_log_budget(LogBudget(20, 1 << 30))
    await rig.hear("node2", Ack(term, 1, True, last))
    for _ in range(2):
        rig.engine.set_log_budget(LogBudget(20, 1 << 30))
    assert trimmed == [had, last - 20, last]


@on_rig
async def test_rejected_snapshots_are_retried_with_backoff(rig: Rig) -> None:
    """Each attempt syncs and pins the store. It is still asked, as somebody may have made room."""
    term, _label, taken = await begin_stream(rig)
    began: list[float] = []

    async def connect(_node_id: str, _address: str, kind: str) -> Taken:
        if kind != "stream":
            raise ConnectionRefusedError
        began.append(asyncio.get_running_loop().time())
        return taken

    taken.close()
    rig.engine.peers.connect = connect  # type: ignore[method-assign, assignment]
    await node3_answers(rig, term, 35.0)
    assert len(began) < 10
    assert 9 < began[-1] - began[-2] < 11


class Incoming:
    """A connection with a stream that brings the store to `position`."""

    closing = True

    def __init__(
        self, term: int, position: Position, *entries: tuple[int, int, int, bytes], members: bytes = b""
    ) -> None:
        data = msgspec.msgpack.encode([position, entries, members])
        self._frames = [msgspec.msgpack.encode([term, len(data)]), data, b""]

    async def receive_bytes(self, _bytes_max: int) -> bytes:
        return self._frames.pop(0)


@on_rig
async def test_member_takes_the_voters_from_an_installed_snapshot(rig: Rig) -> None:
    """A member that was replaced meanwhile no longer counts towards a majority, and its successor does."""
    await rig.follow(entry(2, 5), commit=2)
    members = {member.node_id: member.address for member in rig.members}
    members["node4"] = members.pop("node3")
    await rig.engine.snapshots.receive("node2", Incoming(5, Position(100, 5), members=encode_members(members)))
    assert rig.machine.applied == (100, 5)
    assert [voter.node_id for voter in rig.engine.raft.voters] == ["node2", "node4"]


@on_rig
async def test_snapshot_from_an_earlier_term_is_ignored(rig: Rig) -> None:
    """A deposed leader cannot replace a member's store, or discard the entries of its successor."""
    await rig.follow(entry(2, 5), commit=2)
    await rig.engine.snapshots.receive("node3", Incoming(4, Position(100, 4)))
    assert (rig.machine.applied, rig.engine.log.last) == ((2, 5), (2, 5))


@on_rig
async def test_receiver_sends_keepalives_while_it_installs_a_snapshot(rig: Rig) -> None:
    """Without them, the sender would abort every snapshot that takes longer than its silence timeout."""
    await rig.follow(entry(2, 5))
    now = asyncio.get_running_loop().time
    times = [now()]

    async def restore_slowly(_chunks: AsyncIterator[bytes]) -> Position:
        await asyncio.sleep(1.5 * snapshot_transfer.SILENCE_S)
        return Position(100, 5)

    rig.machine.restore = restore_slowly
    connection = Given(msgspec.msgpack.encode([5, 0]))
    connection.send_keepalive = lambda: times.append(now())
    await rig.engine.snapshots.receive("node2", connection)
    assert max(later - earlier for earlier, later in pairwise([*times, now()])) < snapshot_transfer.SILENCE_S


@on_rig
async def test_pending_write_has_an_unknown_outcome_after_a_snapshot_is_installed(rig: Rig) -> None:
    """This holds even if the store is not durable for lack of space. It may contain a write that was forwarded to the
    leader earlier; a client that hears "not applied" would send it again."""
    await rig.follow(entry(2, 5), commit=2)
    rig.engine.peers.links["node2"].close()
    rig.engine.peers.links["node2"] = Reached()  # type: ignore[assignment]
    _index, _term, kind, data = entry(50, 5)
    waiting = asyncio.ensure_future(rig.engine.submit(data, 5.0))
    await asyncio.sleep(0.01)
    assert rig.to("node2", Forward)
    await rig.hear("node3", Beat(6, 1))
    restore = rig.machine.restore

    async def full(chunks: AsyncIterator[bytes]) -> Position:
        await restore(chunks)
        raise StorageFull("there is no room for the state")

    rig.machine.restore = full  # type: ignore[method-assign]
    stream = Incoming(6, Position(5, 6), (3, 5, kind, data))
    await rig.engine.snapshots.receive("node3", stream)  # type: ignore[arg-type]
    assert await waiting == Position(0, 5), "it may be anywhere, as of that term"


@on_rig
async def test_log_that_conflicts_with_an_installed_snapshot_is_not_used_at_restart(rig: Rig) -> None:
    """The log was not reset yet, and still has entries that a dead leader never committed."""
    log = rig.engine.log
    log.set_history(bytes.fromhex(EPOCH))
    await rig.follow(*(entry(index, 5) for index in range(2, 9)))
    await rig.hear("node3", Beat(6, 1))
    await rig.machine.restore(_only(msgspec.msgpack.encode([Position(4, 6), [], b""])))
    await log.wait_flushed()
    assert log.last == Position(8, 5)
    assert not check_core_log(log, Path("log"), rig.machine.applied, bytes.fromhex(EPOCH))


async def _only(chunk: bytes) -> AsyncIterator[bytes]:
    yield chunk


class TestWithoutSyncs(ConsensusKit):
    """With `[log] sync = false`, a power loss takes acknowledged writes, and nothing else."""

    plugin = PYSYNCOBJ

    @on_cluster(started=False)
    async def test_follower_that_lost_its_log_tail_receives_it_again(self, cluster: ClusterUnderTest) -> None:
        """The follower gets the entries again, although the leader has counted its acknowledgement."""
        unsynced = partial(DurableLog, sync=False)
        with patch("raftkv_testing.simulation.context.DurableLog", unsynced):
            await cluster.start()
            leader = await cluster.leader()
            for _ in range(10):
                await leader.write()
            await cluster.settle()
            follower = cluster.others(leader)[0]
            follower.node.power_loss(None)
            await follower.start()
            for _ in range(5):
                await leader.write()
            await cluster.settle()
