"""A single real member, `node1`, in virtual time. The test plays the two others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from raftkv_consensus_pysyncobj.messages import Ack, Append, Message, PreVoted, Vote, VoteRequest
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_consensus_pysyncobj.pysyncobj_consensus import PySyncObjConsensus

from raftkv_core.commands.entries import ProposalId, encode_entry
from raftkv_core.interfaces.consensus import Entry, EntryKind, Member, Position
from raftkv_testing.consensus.recording_fsm import RecordingMachine, Referee, Stored
from raftkv_testing.simulation.context import EPOCH, Simulation
from raftkv_testing.simulation.virtual import run_virtual

M = TypeVar("M", bound=Message)

ELECTION_S = 0.7
"""Longer than any default election timeout."""


def entry(index: int, term: int, number: int = 0) -> Entry:
    """Make an entry whose content differs for each number."""
    data = encode_entry(bytes.fromhex(EPOCH), ProposalId("node2", 1, 100 * index + number), [b"x"])
    return Entry(index, term, EntryKind.COMMAND, data)


class Rig:
    """`node1`, bootstrapped with two members that do not run. Its log begins with the membership entry."""

    def __init__(self) -> None:
        simulation = Simulation(1)
        self.node = simulation.add_nodes(3)["node1"]
        self.faults: list[str] = []
        life = self.node.begin(members=simulation.members, on_fatal=self.faults.append)
        self.machine = RecordingMachine("node1", Referee(), Stored(), synced=life.synced)
        self.engine = PySyncObjConsensus(life.context, PySyncObjSettings())
        self.lines = life.log_lines
        self.sent: list[tuple[str, Message]] = []
        self.engine.send = self._send
        self.members = [Member(node.node_id, node.member.address) for node in simulation.nodes.values()]

    def _send(self, peer: str, message: Message) -> bool:
        self.sent.append((peer, message))
        return True

    async def start(self) -> None:
        await self.engine.bootstrap(self.members, Position(0, 0))
        await self.engine.start(self.machine)
        for peer in ("node2", "node3"):
            self.engine.raft.set_connected(peer, True)
            self.engine.rollback.record_link(peer, self.engine.dial_addresses.listed(peer), b"process")
        await asyncio.sleep(0)

    async def hear(self, peer: str, *messages: Message, wait_s: float = 0.02) -> list[Message]:
        """Return the messages of these types that `peer` receives within `wait_s`."""
        self.sent.clear()
        for message in messages:
            self.engine._received(peer, message)
        await asyncio.sleep(wait_s)
        return self.to(peer)

    def to(self, peer: str, kind: type[M] | None = None) -> list[Any]:
        return [each for other, each in self.sent if other == peer and (kind is None or isinstance(each, kind))]

    async def follow(self, *entries: Entry, term: int = 5, commit: int = 1) -> None:
        """Send entries from node2, after the first one."""
        first = Append(term, 1, 1, 1, commit, list(entries))
        assert Ack(term, 1, True, 1 + len(entries)) in await self.hear("node2", first)

    async def lead(self) -> int:
        """Elect node1 with node2's vote; return the term."""
        await asyncio.sleep(ELECTION_S)
        term = self.engine.raft.term + 1
        await self.hear("node2", PreVoted(term))
        assert self.to("node2", VoteRequest)
        await self.hear("node2", Vote(term))
        assert self.engine.raft.leads
        return term


def on_virtual(work: Callable[[Rig], Awaitable[None]]) -> Callable[[], None]:
    """Run a test in virtual time, on a member that has not started."""

    async def run() -> None:
        rig = Rig()
        try:
            await work(rig)
        finally:
            await rig.engine.stop(transfer=False, deadline_s=1.0)
            rig.node.end()
            await asyncio.sleep(0.1)

    def test() -> None:
        run_virtual(run())

    test.__name__, test.__doc__ = work.__name__, work.__doc__
    return test


def on_rig(work: Callable[[Rig], Awaitable[None]]) -> Callable[[], None]:
    async def started(rig: Rig) -> None:
        await rig.start()
        await work(rig)

    started.__name__, started.__doc__ = work.__name__, work.__doc__
    return on_virtual(started)


class Reached:
    """A connected link."""

    node_id = "node4"
    address = "127.0.0.1:1"
    addresses = (address,)
    connected = True
    directory_id = ""
    refusal = ""
    transport = None

    def close(self) -> None:
        """Do nothing: no connection exists."""


PART = b"x" * 100_000


async def node3_answers(rig: Rig, term: int, seconds: float) -> None:
    for _ in range(round(seconds / 0.01)):
        await asyncio.sleep(0.01)
        rig.engine._received("node3", Ack(term, rig.engine.raft.round, True, rig.engine.log.last_index))


def entries_to(rig: Rig, peer: str) -> list[Entry]:
    return [entry for append in rig.to(peer, Append) for entry in append.entries]
