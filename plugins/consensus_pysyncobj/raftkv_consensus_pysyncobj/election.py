"""Leader election by PySyncObj. No other module imports the library; they use the protocol `Election`.

PySyncObj decides terms, votes and the leader. This module gives it a clock, a random source, the log's last position
and a way to send votes, and switches off its log, replication and snapshots. README.md says why.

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
from typing import Any, Final, Protocol

from pysyncobj.config import SyncObjConf
from pysyncobj.journal import Journal
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftkv_consensus_pysyncobj.messages import Vote, VoteRequest
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_core.interfaces.consensus import Role
from raftkv_core.interfaces.log import Log

__all__ = ["Election", "PySyncObjElection"]


class Election(Protocol):
    """One member's term, vote and role. No method blocks. Set the callbacks before the first call."""

    term: int
    leads: bool
    state: tuple[object, ...]
    """Changes whenever the role, the term or the leader does."""
    voter: bool
    """Whether this node is a member; otherwise it never campaigns."""
    heard_at: float
    """Monotonic time of the leader's last message. The caller keeps it up to date."""
    send: Callable[[str, VoteRequest | Vote], None]
    """Sends an election message, which must be held back until the log is synced."""
    on_change: Callable[[], None]
    """Called as soon as `term` or `leads` may have changed."""
    on_timeout: Callable[[], None]
    """Called after an election timeout without a message from a leader.

    It should collect pre-votes, then call `campaign`.
    """
    on_elected: Callable[[], None]
    """Called when this node has won. It must append one entry, the first of the term."""

    @property
    def role(self) -> Role: ...

    @property
    def leader(self) -> str | None: ...

    @property
    def deadline(self) -> float:
        """The monotonic time at which the election timeout expires and `tick` must be called."""

    def tick(self) -> None:
        """Handle the election timeout if it has expired. Do not call this on a leader."""

    def reset_timer(self) -> None:
        """Restart the election timer."""

    def shorten_timeout(self, part: float) -> None:
        """Set the election timeout to the fraction `part` of the range between its minimum and maximum."""

    def campaign(self, term: int) -> None:
        """Start an election in `term`, unless a newer term has begun."""

    def on_vote_request(self, node_id: str, request: VoteRequest) -> None:
        """Vote for the peer if Raft's rules allow it."""

    def on_vote(self, node_id: str, vote: Vote) -> None:
        """Count a vote. The caller must filter out duplicate votes and votes of non-members."""

    def follow(self, node_id: str, term: int) -> None:
        """Accept a peer as the leader of `term`. From then on, `heard_at` tracks whether it is alive."""

    def resign(self) -> None:
        """Become a follower without a leader, in the same term. The election timer runs on."""

    def step_down(self, term: int) -> None:
        """Become a follower, and reset the election timer. `term` is the highest known term."""

    def set_connected(self, node_id: str, connected: bool) -> None:
        """Record whether messages can be sent to a peer."""

    def set_members(self, members: Collection[str]) -> None:
        """Set the members that vote from now on."""


def _own_copy(name: str) -> Any:
    """Import a private copy of a module, so that patching it affects no other importer in this process."""
    spec = importlib.util.find_spec(name)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


stock: Any = _own_copy("pysyncobj.syncobj")
# Importing PySyncObj replaces this function for the whole process, with one meant for Windows. Put the original back.
socket.inet_ntop = _socket.inet_ntop

_ROLES: Final[dict[int, Role]] = {
    stock._RAFT_STATE.FOLLOWER: "follower",
    stock._RAFT_STATE.CANDIDATE: "candidate",
    stock._RAFT_STATE.LEADER: "leader",
}
_LEADER: Final = stock._RAFT_STATE.LEADER
_NO_TERM: Final = -1


class _Peer(Node):  # type: ignore[misc]  # PySyncObj is untyped
    """A member as PySyncObj's `Node`. Its hash is the same in every process, unlike that of text, so sets keep their
    order."""

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)
        self._hash = zlib.crc32(node_id.encode())

    def __hash__(self) -> int:
        return self._hash

    id = property(attrgetter("_id"))
    """As PySyncObj's property, but without a Python function call."""


_peer = functools.lru_cache(maxsize=256)(_Peer)
"""Returns the same object for the same id, which makes comparisons in sets cheap."""


class _Environment:
    """The time and log that PySyncObj sees during the current call. All instances run on one thread."""

    now: float = 0.0
    journal: Journal | None = None


_env = _Environment()


class _NoPoller:
    """Replaces PySyncObj's poller: the engine calls the library when something happens."""

    def poll(self, _timeout: float) -> None:
        pass


def _monotonic() -> float:
    return _env.now


stock.monotonicTime = _monotonic
stock.createJournal = lambda _file: _env.journal
stock.createPoller = lambda _kind: _NoPoller()


class _Journal(Journal):  # type: ignore[misc]  # PySyncObj is untyped
    """The log as PySyncObj sees it: its last position, its term and its vote."""

    def __init__(self, log: Log) -> None:
        self.log = log

    def __len__(self) -> int:
        # PySyncObj expects at least one entry; here that is the log's last position.
        return 1

    def __getitem__(self, _place: int) -> tuple[None, int, int]:
        """Return the last entry, the only one that PySyncObj reads."""
        return None, *self.log.last

    def add(self, _command: object, _index: int, _term: int) -> None:
        """Ignore PySyncObj's request to append an entry.

        The library only adds a new leader's first entry, and the `on_elected` callback appends that one to the real
        log.
        """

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


class _Transport(Transport):  # type: ignore[misc]  # PySyncObj is untyped
    """Converts the two messages that PySyncObj sends here: a request for a vote, and a vote."""

    def __init__(self, election: Election) -> None:
        super().__init__(None, None, [])
        self._election = election

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        if message["type"] == "request_vote":
            last = message["last_log_index"], message["last_log_term"]
            self._election.send(node.id, VoteRequest(message["term"], *last, False))
        else:
            self._election.send(node.id, Vote(message["term"]))
        return True


def _library(*names: str) -> Any:
    """Read private attributes of PySyncObj, without a Python function call: these are read very often."""
    return property(attrgetter(*(f"_SyncObj__{name}" for name in names)))


class PySyncObjElection(stock.SyncObj):  # type: ignore[misc]  # PySyncObj is untyped
    """Implements `Election` with PySyncObj, whose replication, log and snapshots are disabled."""

    term: int = _library("raftCurrentTerm")
    state: tuple[object, ...] = _library("raftState", "raftCurrentTerm", "raftLeader")
    send: Callable[[str, VoteRequest | Vote], None]
    on_change: Callable[[], None]
    on_timeout: Callable[[], None]
    on_elected: Callable[[], None]

    def __init__(
        self, me: str, log: Log, settings: PySyncObjSettings, *, choice: random.Random, monotonic: Callable[[], float]
    ) -> None:
        self._me = me
        self._log = log
        self._choice = choice
        self._monotonic = monotonic
        self._election_s = settings.election_min_ms / 1_000, settings.election_max_ms / 1_000
        self._timeout_s = 0.0
        """The election timeout that was drawn last."""
        self._prevote_won_term = _NO_TERM
        """The term in which this node may campaign, because it won the pre-vote or was asked to take over."""
        self.leads = False
        self.voter = False
        self.heard_at = -inf
        self._freeze_clock()
        _env.journal = _Journal(log)
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=settings.heartbeat_ms / 1_000,
            raftMinTimeout=self._election_s[0],
            raftMaxTimeout=self._election_s[1],
            leaderFallbackTimeout=self._election_s[1],
            connectionTimeout=2 * self._election_s[1],
            dynamicMembershipChange=False,
        )
        super().__init__(_peer(me), [], conf=conf, transport=_Transport(self))

    @property
    def role(self) -> Role:
        return _ROLES[self._SyncObj__raftState]

    @property
    def leader(self) -> str | None:
        node = self._SyncObj__raftLeader
        return None if node is None else node.id

    @property
    def deadline(self) -> float:
        return max(self._SyncObj__raftElectionDeadline, self.heard_at + self._timeout_s)

    def tick(self) -> None:
        """Handle an expired election timeout: request pre-votes, or campaign if a majority has granted them.

        The PySyncObj library campaigns in `_onTick` if its timer has expired, so resetting the timer prevents that.
        """
        now = self._freeze_clock()
        if now <= self.deadline:
            return

        # The library would forget the silent leader only on becoming a candidate.
        self._SyncObj__raftLeader = None
        has_won_prevote = self._prevote_won_term == self.term + 1
        if not self.voter:
            self.reset_timer()
        elif not has_won_prevote:
            self.reset_timer()
            self.on_timeout()

        self._onTick()
        did_not_campaign = not self.leads and self._SyncObj__raftElectionDeadline < now
        if did_not_campaign:
            # No peer is connected any more, so the next attempt needs new pre-votes.
            self._prevote_won_term = _NO_TERM
            self.reset_timer()

    def reset_timer(self) -> None:
        self._SyncObj__raftElectionDeadline = self._monotonic() + self._SyncObj__generateRaftTimeout()

    def shorten_timeout(self, part: float) -> None:
        shortest_s, longest_s = self._election_s
        self._timeout_s = shortest_s + part * (longest_s - shortest_s)
        self._SyncObj__raftElectionDeadline = self.heard_at + self._timeout_s

    def campaign(self, term: int) -> None:
        if term == self.term + 1 and not self.leads:
            self._prevote_won_term = term
            self._SyncObj__raftElectionDeadline = 0.0
            self.heard_at = -inf
            self.tick()

    def on_vote_request(self, node_id: str, request: VoteRequest) -> None:
        last = {"last_log_index": request.last_index, "last_log_term": request.last_term}
        self._deliver(node_id, {"type": "request_vote", "term": request.term, **last})

    def on_vote(self, node_id: str, vote: Vote) -> None:
        self._deliver(node_id, {"type": "response_vote", "term": vote.term})

    def follow(self, node_id: str, term: int) -> None:
        # Without a log position, the message only makes PySyncObj accept the leader.
        self._deliver(node_id, {"type": "append_entries", "term": term, "commit_index": 0})

    def resign(self) -> None:
        self._SyncObj__setState(stock._RAFT_STATE.FOLLOWER)
        self._SyncObj__raftLeader = None

    def step_down(self, term: int) -> None:
        self._freeze_clock()
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
        self.resign()
        self.reset_timer()

    def set_connected(self, node_id: str, connected: bool) -> None:
        nodes = self._SyncObj__connectedNodes
        (nodes.add if connected else nodes.discard)(_peer(node_id))

    def set_members(self, members: Collection[str]) -> None:
        self.voter = self._me in members
        self._SyncObj__otherNodes = {_peer(node_id) for node_id in members if node_id != self._me}

    def _deliver(self, node_id: str, message: dict[str, Any]) -> None:
        """Pass a message to PySyncObj, in the library's own format."""
        self._freeze_clock()
        self._SyncObj__onMessageReceived(_peer(node_id), message)

    def _freeze_clock(self) -> float:
        """Read the clock once before a call into PySyncObj. If the library read it again, it could find an election
        due that was not due a moment ago, and would hold it without pre-votes."""
        now = _env.now = self._monotonic()
        return now

    # ---------------------------------------------------------------- overrides of PySyncObj's methods

    def __dir__(self) -> list[str]:
        """Return nothing: PySyncObj searches these names for replicated methods several times, and there are none."""
        return []

    def _SyncObj__generateRaftTimeout(self) -> float:
        self._timeout_s = self._choice.uniform(*self._election_s)
        return self._timeout_s

    def _SyncObj__applyLogEntries(self) -> bool:
        # The engine applies entries itself, once they are synced on this node.
        return False

    def _SyncObj__tryLogCompaction(self) -> None:
        # The store is the snapshot, and the node trims the log itself.
        pass

    def _SyncObj__setState(self, state: int) -> None:
        self._SyncObj__raftState = state
        self.leads = state == _LEADER
        self.on_change()

    def _SyncObj__setCurrentTerm(self, term: int, vote: str | None) -> None:
        super()._SyncObj__setCurrentTerm(term, vote)
        self.on_change()

    def _SyncObj__onBecomeLeader(self) -> None:
        super()._SyncObj__onBecomeLeader()
        self.on_elected()
        # PySyncObj would otherwise count commits itself.
        self._SyncObj__raftCommitIndex = self._log.last_index

    def _SyncObj__sendAppendEntries(self) -> None:
        # `Replicator` sends the entries, so PySyncObj must never schedule this again.
        self._SyncObj__newAppendEntriesTime = inf
