"""The state that the modules of the Raft engine share: log, Raft state, peer connections and pending requests."""

from __future__ import annotations

import asyncio
import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from raftkv_consensus_pysyncobj.dial_addresses import DialAddresses
from raftkv_consensus_pysyncobj.heartbeat_rounds import Rounds
from raftkv_consensus_pysyncobj.membership import Membership
from raftkv_consensus_pysyncobj.messages import Answer, Message
from raftkv_consensus_pysyncobj.peer_connection import FRAME_BYTES_MAX
from raftkv_consensus_pysyncobj.peer_transport import Link, PeerTransport
from raftkv_consensus_pysyncobj.plugin import PySyncObjSettings
from raftkv_consensus_pysyncobj.raft_state import Raft
from raftkv_consensus_pysyncobj.replication import Replicator
from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.consensus import ConsensusContext, EntryKind, Machine, Member, Position, Role

__all__ = ["RUNNING", "RaftNode"]

RUNNING: Final = "follower"
"""The value of `RaftNode._role` between start and stop. Only the election knows whether the node leads."""
SILENCE_MIN_S: Final = 2.0
TIMER_SLACK_S: Final = 0.002
"""Margin added to a deadline's timer, because an event loop that counts in milliseconds may fire it early."""
QUEUE_FACTOR_MAX: Final = 2
"""Messages other than entries may exceed `send_buffer_bytes`, up to this many times its size plus one frame."""


class RaftNode(ABC):
    """Base class of the engine. Attributes declared without a value exist once the node has started."""

    raft: Raft
    replicator: Replicator
    rounds: Rounds
    machine: Machine
    append: Callable[[EntryKind, bytes], Position]
    """Append an entry as the leader."""

    def __init__(self, context: ConsensusContext, settings: PySyncObjSettings) -> None:
        self.context = context
        self.settings = settings
        self.me = context.identity.node_id
        self.log = context.open_log()
        self.membership = Membership()
        self.silence_s = max(SILENCE_MIN_S, 2 * settings.election_max_ms / 1_000)
        """A peer that is silent for this long counts as unreachable."""
        self.peers = PeerTransport(
            context,
            context.secret,
            silence_s=self.silence_s,
            queue_bytes_max=QUEUE_FACTOR_MAX * settings.send_buffer_bytes + FRAME_BYTES_MAX,
            tls=settings,
        )
        self.send = self.peers.send
        self.transferring = False
        """Leadership is being transferred: nothing is appended, so that the successor can catch up fully."""
        self.adding: dict[str, str] = {}
        """Addresses of new members that are still catching up."""
        self.installs = 0
        """Number of snapshots installed. An entry covered by one may or may not have been applied; this node cannot
        tell."""
        self._role: Role = "starting"
        self._is_only_member = False
        self.dial_addresses = DialAddresses(context, self.membership)
        self._advertised: dict[str, str] = {}
        """Addresses that peers gave for themselves when they connected."""
        self._ids = itertools.count(int(context.clock.boottime() * 1e6))
        """Ids of requests. They start from the clock, so that a late response to an earlier process matches none."""
        self._pending_calls: dict[int, tuple[str, asyncio.Future[Answer | None]]] = {}
        self._waits: list[tuple[Callable[[], bool], float, asyncio.Future[bool]]] = []
        self._loop = asyncio.get_running_loop()

    @property
    def started(self) -> bool:
        return self._role == RUNNING

    @property
    def leads(self) -> bool:
        return self._role == RUNNING and self.raft.leads

    def leads_in(self, term: int) -> bool:
        return self._role == RUNNING and self.raft.leads and self.raft.term == term

    # ---------------------------------------------------------------- event processing

    @abstractmethod
    def wake(self) -> None:
        """Schedule one step of the engine on the event loop, to process any state changes."""

    @abstractmethod
    def start_fast_ticks(self) -> None:
        """Step the engine every heartbeat interval, while this node is the leader or any task is waiting."""

    @abstractmethod
    def resume_trim(self) -> None:
        """Trim the log entries that the last `trim` retained for a lagging member, once it no longer needs them."""

    async def until(self, condition: Callable[[], bool], deadline: float) -> bool:
        """Wait until `condition` holds; False if `deadline` (monotonic) passes first. Checked whenever something
        happens."""
        if condition():
            return True
        if self._role == "stopped":
            return False
        future: asyncio.Future[bool] = self._loop.create_future()
        self._waits.append((condition, deadline, future))
        self.start_fast_ticks()
        return await future

    def _check_waits(self) -> None:
        """Wake the tasks that wait in `until`: with True if their condition holds, or False on a timeout."""
        now = self.context.clock.monotonic()
        still_waiting = []
        for wait in self._waits:
            condition, deadline, future = wait
            if future.done():
                # The waiting task was cancelled.
                continue
            if condition():
                future.set_result(True)
            elif now >= deadline:
                future.set_result(False)
            else:
                still_waiting.append(wait)

        self._waits = still_waiting

    def deadline(self, timeout_s: float) -> float:
        return self.context.clock.monotonic() + timeout_s

    # ---------------------------------------------------------------- requests

    def send_soon(self) -> None:
        """As the leader, begin a new round: send every peer the entries that it lacks, or a heartbeat."""
        self.replicator.is_round_due = True
        self.wake()

    async def find_leader(self, deadline: float) -> str:
        """Wait for a leader that this node can reach. Raises Unavailable."""
        if self._role in ("starting", "stopped"):
            raise Unavailable(f"the node is {self._role}; retry")
        # This is a loop because a message may unset the leader again before this task resumes.
        while (leader := self._reachable_leader()) is None:
            # Wake at the deadline. By the next heartbeat, the node could have reported the write as unknown.
            timer = self._loop.call_later(deadline - self.context.clock.monotonic() + TIMER_SLACK_S, self.wake)
            try:
                if not await self.until(lambda: self._reachable_leader() is not None, deadline):
                    raise Unavailable(f"{self.me} cannot reach a leader; retry later")
            finally:
                timer.cancel()

        return leader

    def _reachable_leader(self) -> str | None:
        """Return the Raft leader's id if it can take this node's requests now, else None."""
        if self._role != RUNNING:
            return None
        leader = self.raft.election.leader
        if leader is None:
            return None
        if leader == self.me:
            # A leader appends nothing while it transfers leadership, so that its successor can catch up.
            return None if self.transferring else leader
        is_connected = leader in self.peers.links and self.peers.links[leader].connected
        return leader if is_connected else None

    async def call(
        self,
        peer: str,
        build_request: Callable[[int], Message],
        deadline: float,
        *,
        give_up: Callable[[], bool] = lambda: False,
        resend_s: float = inf,
    ) -> Answer | None:
        """Send a request to a peer, and return the response; None if there is none by `deadline` or `give_up()`.

        The request is sent again after `resend_s`, with exponential backoff. A response to any copy counts, since the
        link may only be slow. Raises Unavailable if nothing was sent.
        """
        request_id = next(self._ids)
        if not self.send(peer, build_request(request_id)):
            raise Unavailable(f"{peer} is not connected; retry")

        response: asyncio.Future[Answer | None] = self._loop.create_future()
        self._pending_calls[request_id] = peer, response

        def is_finished() -> bool:
            return response.done() or give_up()

        try:
            while not await self.until(is_finished, min(deadline, self.deadline(resend_s))):
                if self._role == "stopped" or self.context.clock.monotonic() >= deadline:
                    break
                self.send(peer, build_request(request_id))
                resend_s *= 2
            return response.result() if response.done() else None
        finally:
            del self._pending_calls[request_id]

    # ---------------------------------------------------------------- members

    def members(self) -> Sequence[Member]:
        return [Member(node_id, self._address(node_id)) for node_id in self.membership.latest]

    def others(self) -> list[str]:
        """Ids of the members except this one."""
        return [node_id for node_id in self.membership.latest if node_id != self.me]

    def apply_membership(self) -> None:
        """Apply the current membership to Raft, and connect to the members."""
        self.raft.set_members(self.me, self.membership.latest)
        self.peers.check_directories()
        self.report_alone()
        self.link_members()

    def link_members(self) -> None:
        if self.dial_addresses.unverified_address:
            return
        for node_id in self.others():
            link = self.link(node_id)
            if link.connected:
                self.record_meeting(link)

    def record_meeting(self, link: Link) -> None:
        """Record the address at which a member was reached, and stop dialling other addresses advertised for it."""
        if link.node_id in self.membership.latest:
            self.dial_addresses.record_meeting(link.node_id, link.address)
            link.addresses = self.addresses(link.node_id)

    def report_alone(self) -> None:
        """Notify the node whether it is the cluster's only member.

        Also called before a new member catches up, because that member then starts to expose writes to its own
        clients.
        """
        raft = self.raft
        applied = self.machine.applied.index
        alone = self.leads and not raft.followers and applied >= max(raft.term_start, self.membership.index)
        if alone != self._is_only_member:
            self._is_only_member = alone
            self.machine.on_alone(alone)

    def link(self, node_id: str) -> Link:
        """Return the outbound connection to a member, or to another node that has connected to this one."""
        return self.peers.link(node_id, *self.addresses(node_id))

    def reconnect_peer(self, node_id: str) -> None:
        self.peers.reconnect_peer(node_id)

    def addresses(self, node_id: str) -> list[str]:
        """Return the addresses at which to dial a node, the likeliest first."""
        return self.dial_addresses.candidates(node_id, self._advertised.get(node_id))

    def _address(self, node_id: str) -> str:
        """Address to show for a member."""
        link = self.peers.links.get(node_id)
        return self.addresses(node_id)[0] if link is None else link.address
