"""Adapt PySyncObj's Raft to RaftKV, through the library's own extension points.

PySyncObj decides terms, votes and the leader. RaftKV supplies the log (`Journal`, on the core's durable log), the
messages (`guard.Guard`), the clock, the random source and the ticks, and decides which entries to commit and apply.
README.md lists the hazards that this repairs.

`_SyncObj__name` overrides or reads private attributes of the library, which is why its release is pinned.
"""

from __future__ import annotations

import _socket
import functools
import importlib.util
import random
import socket
import zlib
from collections.abc import Callable, Collection
from math import inf
from operator import attrgetter
from typing import Any, Final

from pysyncobj.config import SyncObjConf
from pysyncobj.journal import Journal as StockJournal
from pysyncobj.node import Node

from raftkv_consensus_pysyncobj.follower import Follower
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_core.interfaces.consensus import Entry, EntryKind
from raftkv_core.interfaces.log import Log

__all__ = ["Raft"]


def _own_copy(name: str) -> Any:
    """Import a private copy of a module, so that patching it affects nobody else in this process."""
    spec = importlib.util.find_spec(name)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


stock: Any = _own_copy("pysyncobj.syncobj")
# Importing PySyncObj replaces this function for the whole process, with one meant for Windows. Put the original back.
socket.inet_ntop = _socket.inet_ntop

_STATES: Final = {
    stock._RAFT_STATE.FOLLOWER: "follower",
    stock._RAFT_STATE.CANDIDATE: "candidate",
    stock._RAFT_STATE.LEADER: "leader",
}
_LEADER: Final = stock._RAFT_STATE.LEADER


class Peer(Node):  # type: ignore[misc]  # PySyncObj is untyped
    """A member as PySyncObj's `Node`. Its hash is the same in every process, unlike that of text, so sets keep their
    order."""

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)
        self._hash = zlib.crc32(node_id.encode())

    def __hash__(self) -> int:
        return self._hash

    id = property(attrgetter("_id"))
    """As PySyncObj's property, but without a Python function call."""


peer = functools.lru_cache(maxsize=256)(Peer)
"""Returns the same object for the same id, which makes comparisons in sets cheap."""


class _Surroundings:
    """Clock and journal of the instance that is running; everything runs on one thread."""

    now: float = 0.0
    journal: StockJournal | None = None


_around = _Surroundings()


class _NoPoller:
    """Replaces PySyncObj's poller: the engine calls the library when something happens."""

    def poll(self, _timeout: float) -> None:
        pass


def _monotonic() -> float:
    return _around.now


stock.monotonicTime = _monotonic
stock.createJournal = lambda _file: _around.journal
stock.createPoller = lambda _kind: _NoPoller()


class Journal(StockJournal):  # type: ignore[misc]  # PySyncObj is untyped
    """The log as PySyncObj sees it: its last position, its term and its vote."""

    def __init__(self, log: Log) -> None:
        self.log = log
        self.on_config: Callable[[Entry], None] = lambda _entry: None
        """Called when a membership entry is appended; it is in force from then on."""
        self.on_cut: Callable[[int], None] = lambda _index: None
        """Called after the entries from this index on were truncated."""

    def __len__(self) -> int:
        return 1  # PySyncObj expects at least one entry; here that is the log's last position

    def __getitem__(self, _place: int) -> tuple[None, int, int]:
        """Return the last entry, the only one that PySyncObj reads."""
        return None, *self.log.last

    def add(self, _command: object, index: int, term: int) -> None:
        """Append the first entry of a new leader, the only one that PySyncObj adds."""
        self.log.append((Entry(index, term, EntryKind.NOOP, b""),))

    def cut(self, index: int) -> None:
        """Truncate the log from `index` on."""
        self.log.truncate(index)
        self.on_cut(index)

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        self.log.set_state(term, vote)

    def getCurrentTerm(self) -> int:
        return self.log.term

    def getVotedForNodeId(self) -> str | None:
        return self.log.vote

    def setRaftCommitIndex(self, index: int) -> None:
        pass

    def getRaftCommitIndex(self) -> int:
        return self.log.base.index


def _library(*names: str) -> Any:
    """Read private attributes of PySyncObj, without a Python function call: these are read very often."""
    return property(attrgetter(*(f"_SyncObj__{name}" for name in names)))


class Raft(stock.SyncObj):  # type: ignore[misc]  # PySyncObj is untyped
    """One member's Raft state. Call it only through `tick`, `deliver` and the methods below; none of them blocks."""

    term: int = _library("raftCurrentTerm")
    standing: tuple[Any, ...] = _library("raftState", "raftCurrentTerm", "raftLeader")
    """Changes whenever the role, the term or the leader does."""

    def __init__(
        self,
        me: str,
        log: Log,
        guard: Any,
        settings: PySyncObjSettings,
        *,
        choice: random.Random,
        monotonic: Callable[[], float],
        applied: int,
    ) -> None:
        self._guard = guard
        self._choice = choice
        self._monotonic = monotonic
        self._heartbeat_s = settings.heartbeat_ms / 1_000
        self._election_s = settings.election_min_ms / 1_000, settings.election_max_ms / 1_000
        self._patience_s = 0.0
        """The election timeout that was drawn last."""
        self._cleared_to_lead_in = -1
        self.journal = Journal(log)
        self.leads = False
        self.commit = max(applied, log.base.index)
        """Entries up to this index are committed. A leader commits only what its own disk has too."""
        self.term_start = 0
        """Index of this leader's first entry."""
        self.followers: dict[str, Follower] = {}
        """Peers that this node replicates to: members, and learners, which receive entries but have no vote."""
        self.voters: list[Follower] = []
        """The followers that are members."""
        self.voter = False
        """Whether this node is a member; otherwise it never stands for election."""
        self.on_election_due: Callable[[], None] = lambda: None
        """Called when no leader was heard for an election timeout. It should ask the others for pre-votes, then call
        `campaign`."""
        self.round = 0
        """Number of the newest round; it grows each time all peers are sent a message."""
        self.sent_at = -inf
        """Monotonic time of the newest round."""
        self.heard_at = -inf
        """Monotonic time of the leader's last message."""
        self._enter()
        _around.journal = self.journal
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=self._heartbeat_s,
            raftMinTimeout=self._election_s[0],
            raftMaxTimeout=self._election_s[1],
            leaderFallbackTimeout=self._election_s[1],
            connectionTimeout=2 * self._election_s[1],
            dynamicMembershipChange=False,
        )
        super().__init__(peer(me), [], conf=conf, transport=guard)

    # ---------------------------------------------------------------- state

    @property
    def role(self) -> Any:
        return _STATES[self._SyncObj__raftState]

    @property
    def leader(self) -> str | None:
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    @property
    def next_deadline(self) -> float:
        """Monotonic time of the next `tick` that is needed if nothing else happens."""
        if self.leads:
            return self.sent_at + self._heartbeat_s
        return max(self._SyncObj__raftElectionDeadline, self.heard_at + self._patience_s)

    def match(self, node_id: str) -> int:
        """Index up to which a peer's log is known to match ours, durably on both sides."""
        follower = self.followers.get(node_id)
        return 0 if follower is None else min(follower.acknowledged, self.journal.log.synced_index)

    # ---------------------------------------------------------------- events

    def tick(self) -> None:
        """Act on deadlines that have passed."""
        now = self._enter()
        if now <= self.next_deadline:
            return  # PySyncObj would have nothing to do
        if self.leads:
            self._lead_on(now)
            return
        self._SyncObj__raftLeader = None  # it is silent; PySyncObj would forget it only as a candidate
        if not self.voter:
            self.rest()
        elif self._cleared_to_lead_in != self.term + 1:
            self.rest()
            self.on_election_due()
        self._onTick()
        if not self.leads and self._SyncObj__raftElectionDeadline < now:
            self._cleared_to_lead_in = -1  # a majority would have voted for this node, but no peer is connected now
            self.rest()

    def deliver(self, node_id: str, message: dict[str, Any]) -> None:
        """Pass a message to PySyncObj, in the library's own format."""
        self._enter()
        self._SyncObj__onMessageReceived(peer(node_id), message)

    def follow(self, node_id: str, term: int) -> None:
        """Accept a peer as the leader of `term`. From then on, `heard_at` tracks whether it is alive."""
        self.deliver(node_id, {"type": "append_entries", "term": term, "commit_index": 0})  # without a log position

    def campaign(self, term: int) -> None:
        """Stand for election in `term`, unless a newer term has begun."""
        if term == self.term + 1 and not self.leads:
            self._cleared_to_lead_in = term
            self._SyncObj__raftElectionDeadline = 0.0
            self.heard_at = -inf
            self.tick()

    def rest(self) -> None:
        """Wait for another election timeout."""
        self._SyncObj__raftElectionDeadline = self._monotonic() + self._SyncObj__generateRaftTimeout()

    def step_down(self, term: int) -> None:
        """Become a follower without a leader. `term` is the newest that is known."""
        self._enter()
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(stock._RAFT_STATE.FOLLOWER)
        self._SyncObj__raftLeader = None
        self.rest()

    def connected(self, node_id: str, connected: bool) -> None:
        """Record whether messages can be sent to a peer."""
        nodes = self._SyncObj__connectedNodes
        (nodes.add if connected else nodes.discard)(peer(node_id))
        if node_id in self.followers:
            self.followers[node_id].connected = connected

    def set_members(self, me: str, members: Collection[str]) -> None:
        """Set the members that vote from now on."""
        self.voter = me in members
        for voter in self.voters:
            if voter.node_id not in members:
                del self.followers[voter.node_id]
        others = [node_id for node_id in members if node_id != me]
        for node_id in others:
            if node_id not in self.followers:  # a member that was a learner has some of the log
                self._follower(node_id, self.journal.log.last_index + 1)
        self.voters = [self.followers[node_id] for node_id in others]
        self._SyncObj__otherNodes = {peer(node_id) for node_id in others}

    def add_learner(self, node_id: str) -> None:
        """Replicate to a new node from the start, because it may have a different disk than before."""
        self._follower(node_id, 0)

    def drop_learner(self, node_id: str) -> None:
        if peer(node_id) not in self._SyncObj__otherNodes:
            self.followers.pop(node_id, None)

    def _follower(self, node_id: str, next_index: int) -> Follower:
        """Begin to track a peer whose log is unknown."""
        connected = peer(node_id) in self._SyncObj__connectedNodes
        follower = self.followers[node_id] = Follower(node_id, next_index, self._monotonic(), connected=connected)
        return follower

    def _lead_on(self, now: float) -> None:
        """Begin a new round, or step down if no majority has answered for an election timeout."""
        if self._guard.hears_majority(now):
            self._guard.begin_round()
        else:
            self._SyncObj__setState(stock._RAFT_STATE.FOLLOWER)
            self._SyncObj__raftLeader = None

    def _enter(self) -> float:
        """Read the clock once before a call into PySyncObj. If the library read it again, it could find an election
        due that was not due a moment ago, and would hold it without pre-votes."""
        now = _around.now = self._monotonic()
        return now

    # ---------------------------------------------------------------- overrides of PySyncObj's methods

    def __dir__(self) -> list[str]:
        """Return nothing: PySyncObj searches these names for replicated methods several times, and there are none."""
        return []

    def _SyncObj__generateRaftTimeout(self) -> float:
        self._patience_s = self._choice.uniform(*self._election_s)
        return self._patience_s

    def _SyncObj__applyLogEntries(self) -> bool:
        return False  # the engine applies entries, once they are synced here

    def _SyncObj__tryLogCompaction(self) -> None:
        pass  # the store is the snapshot, and the core trims the log

    def _SyncObj__setState(self, state: int) -> None:
        self._SyncObj__raftState = state
        self.leads = state == _LEADER

    def _SyncObj__onBecomeLeader(self) -> None:
        last = self.journal.log.last_index
        voters = [voter.node_id for voter in self.voters]
        for node_id in list(self.followers):
            self._follower(node_id, last + 1)
        self.voters = [self.followers[node_id] for node_id in voters]
        self.term_start = last + 1
        self._guard.leading()
        super()._SyncObj__onBecomeLeader()
        self._SyncObj__raftCommitIndex = last + 1  # keeps PySyncObj from counting commits itself

    def _SyncObj__sendAppendEntries(self) -> None:
        """Begin a round in place of PySyncObj's own sending, which pickles entries and sends one peer all of them
        before the next."""
        self._SyncObj__newAppendEntriesTime = inf
        self._guard.begin_round()
