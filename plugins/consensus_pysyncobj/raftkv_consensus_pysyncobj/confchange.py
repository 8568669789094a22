"""Change members, one at a time, and transfer leadership. Any node takes the request; the leader executes it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from raftkv_consensus_pysyncobj.membership import encode_members
from raftkv_consensus_pysyncobj.messages import Answer, Change, Takeover
from raftkv_consensus_pysyncobj.peer_connection import CONNECTION_ERRORS, PeerError
from raftkv_consensus_pysyncobj.peer_transport import Link
from raftkv_consensus_pysyncobj.shared_state import RaftNode
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, RequestError, Unavailable
from raftkv_core.interfaces.consensus import EntryKind

__all__ = ["ADD", "REMOVE", "TRANSFER", "ConfChanger"]

ADD: Final = "add"
REMOVE: Final = "remove"
TRANSFER: Final = "transfer"
MOVED: Final = "moved"
"""Error code for a request that changed nothing because leadership has moved: retry at the new leader."""
TRANSFER_TIMEOUT_S: Final = 5.0
"""Limit for another member to take over. No entries are appended meanwhile, so writes wait this long at most."""
RETRY_INTERVAL_S: Final = 0.3
"""Interval before repeating a takeover request that had no effect."""
CATCH_UP_ROUND_S: Final = 1.0
"""A new member counts as caught up once it copies the leader's backlog within this time."""
NEW_MEMBER_TIMEOUT_S: Final = 10.0
"""Limit for a new member and the leader to connect; an address may be wrong. Other changes may proceed meanwhile."""
RESPONSE_MARGIN_S: Final = 0.2
"""Part of a change's timeout that is reserved for the leader's response to travel back."""


class ConfChanger:
    """Forwards membership changes to the leader, or makes them as the leader."""

    def __init__(self, engine: RaftNode) -> None:
        self._engine = engine
        self._is_change_in_progress = False

    # ---------------------------------------------------------------- requests from this node

    async def request(self, action: str, node_id: str, address: str, timeout_s: float) -> None:
        """Have the Raft leader ADD or REMOVE a member, or TRANSFER leadership. Retries if the leader changes.

        For a transfer, `node_id` "" means any member.
        """
        engine = self._engine
        deadline = engine.deadline(timeout_s)
        while True:
            leader = await self._find_leader(deadline)
            if leader == engine.me:
                if await self._transfer_if_removing_self(action, node_id, deadline):
                    # The new leader must make the removal.
                    continue
                await self._change_as_leader(action, node_id, address, deadline)
                return

            response = await self._forward(leader, action, node_id, address, deadline)
            if response.code != MOVED:
                _raise_for_error(response)
                return
            # Leadership has moved, and this node may not know the new leader yet.
            await engine.context.clock.sleep(RETRY_INTERVAL_S)

    async def _find_leader(self, deadline: float) -> str:
        """Wait for a reachable leader, but only briefly on a node that a leader has called and has not added.

        No leader may call it again, and the request may be its own join, which it must be free to try elsewhere.
        """
        engine = self._engine
        has_met_a_leader = engine.raft.term > 0
        if has_met_a_leader and engine.me not in engine.membership.latest:
            deadline = min(deadline, engine.deadline(NEW_MEMBER_TIMEOUT_S))
        return await engine.find_leader(deadline)

    async def _forward(self, leader: str, action: str, node_id: str, address: str, deadline: float) -> Answer:
        """Send a change to the leader, and return its response. Raises OutcomeUnknown if there is none."""
        engine = self._engine
        left_s = deadline - engine.context.clock.monotonic()
        leader_timeout_s = max(left_s / 2, left_s - RESPONSE_MARGIN_S)
        left_ms = max(1, int(leader_timeout_s * 1_000))

        def is_dropped() -> bool:
            """The leader keeps no connection to a node that it did not add, so its response would never arrive."""
            return engine.me not in engine.membership.latest and engine.raft.election.leader != leader

        answer = await engine.call(
            leader, lambda number: Change(number, action, node_id, address, left_ms), deadline, give_up=is_dropped
        )
        if answer is None:
            raise OutcomeUnknown(
                f"the leader, {leader}, did not answer; list the members to see if the change was made"
            )
        return answer

    async def _transfer_if_removing_self(self, action: str, node_id: str, deadline: float) -> bool:
        """Transfer leadership if the leader itself is to be removed; return whether it was transferred."""
        engine = self._engine
        if action != REMOVE or node_id != engine.me or len(engine.membership.latest) == 1:
            return False
        try:
            await self.transfer(None, deadline - engine.context.clock.monotonic())
        except OutcomeUnknown as error:
            # Leadership may still move, but the removal has certainly not happened.
            raise Unavailable(f"{engine.me} was not removed: no other member took over in time") from error
        return True

    async def serve(self, peer: str, change: Change) -> None:
        """Handle a membership or transfer request from a peer that believes this node is the leader."""
        refused = ""
        code = ""
        deadline = self._engine.deadline(change.timeout_ms / 1_000)
        try:
            if not self._engine.leads or await self._transfer_if_removing_self(change.what, change.node_id, deadline):
                raise Unavailable(f"{self._engine.me} is no longer the leader; retry", code=MOVED)
            await self._change_as_leader(change.what, change.node_id, change.address, deadline)
        except RequestError as error:
            refused = str(error)
            code = error.code
        self._engine.send(peer, Answer(change.id, 0, 0, refused, code))

    # ---------------------------------------------------------------- the leader

    async def _change_as_leader(self, action: str, node_id: str, address: str, deadline: float) -> None:
        """Carry out a membership request on the Raft leader. `action` is TRANSFER (of leadership), ADD or REMOVE."""
        if action == TRANSFER:
            timeout_s = deadline - self._engine.context.clock.monotonic()
            await self.transfer(node_id or None, timeout_s)
            return

        # The next leader may discard an uncommitted membership, so a response based on one could be wrong.
        await self._wait_until_membership_committed(deadline)
        if action == ADD:
            await self._add_member(node_id, address, deadline)
        else:
            await self._remove_member(node_id, deadline)

    async def _remove_member(self, node_id: str, deadline: float) -> None:
        """Commit a membership without `node_id`."""
        members = self._engine.membership.latest
        with self._one_change_at_a_time():
            if node_id not in members:
                raise InvalidRequest(
                    f"{node_id} is not a member; the members are {', '.join(members)}", code="no_such_member"
                )
            if len(members) == 1:
                raise InvalidRequest("the last member cannot be removed", code="last_member")
            remaining = {member: address for member, address in members.items() if member != node_id}
            await self._commit_membership(remaining, self._engine.membership.directories, deadline)

    @contextmanager
    def _one_change_at_a_time(self) -> Iterator[None]:
        """Refuse a second membership change while one is running."""
        if self._is_change_in_progress:
            raise _busy_error()
        self._is_change_in_progress = True
        try:
            yield
        finally:
            self._is_change_in_progress = False

    async def _add_member(self, node_id: str, address: str, deadline: float) -> None:
        """Add a voting member. Adding an existing member again, at its own address, succeeds without a change."""
        engine = self._engine
        members = engine.membership.latest
        if node_id == engine.me:
            own_addresses = (members.get(node_id), *engine.addresses(node_id))
            if address not in own_addresses:
                raise _address_error(node_id, engine.addresses(node_id)[0])
        elif node_id in members:
            await self._verify_existing_member(node_id, address, deadline)
        elif self._is_change_in_progress or node_id in engine.adding:
            raise _busy_error()
        else:
            await self._catch_up_and_promote(node_id, address, deadline)

    async def _catch_up_and_promote(self, node_id: str, address: str, deadline: float) -> None:
        """Replicate to a new node as a non-voting learner until it has caught up, then commit it as a member."""
        engine = self._engine
        raft = engine.raft
        term = raft.term
        link = engine.peers.link(node_id, address)
        engine.adding[node_id] = address
        raft.add_learner(node_id)
        engine.report_alone()
        raft.set_connected(node_id, link.connected)

        try:
            connect_deadline = min(deadline, engine.deadline(NEW_MEMBER_TIMEOUT_S))
            if not await engine.until(lambda: link.connected, connect_deadline):
                raise Unavailable(f"{node_id} at {address} is unreachable: {link.refusal or 'no answer'}; retry")
            await self._check_configured_address(link)

            with self._one_change_at_a_time():
                await self._catch_up_in_rounds(link, address, term, deadline)
                directories = {**engine.membership.directories, node_id: link.directory_id}
                await self._commit_membership({**engine.membership.latest, node_id: address}, directories, deadline)
        finally:
            engine.adding.pop(node_id, None)
            raft.drop_learner(node_id)
            engine.report_alone()
            was_added = node_id in engine.membership.latest
            if not was_added:
                engine.peers.drop(node_id)

    async def _catch_up_in_rounds(self, link: Link, address: str, term: int, deadline: float) -> None:
        """Wait for a new member to reach the commit index, again and again, until it does so quickly."""
        engine = self._engine
        while True:
            began = engine.context.clock.monotonic()
            has_commit = partial(self._has_index, link.node_id, engine.raft.commit, term)
            caught_up = await self._wait_for_catch_up(link, has_commit, deadline)
            if not caught_up or not engine.leads_in(term):
                raise Unavailable(f"{link.node_id} at {address} did not catch up in time; {link.refusal or 'retry'}")
            if engine.context.clock.monotonic() - began <= CATCH_UP_ROUND_S:
                return

    async def _check_configured_address(self, link: Link) -> None:
        """Reject a new member if `cluster.members` overrides its address with one at which it cannot be reached."""
        configured = self._engine.dial_addresses.configured.get(link.node_id, link.address)
        if configured == link.address:
            return
        try:
            connection = await self._engine.peers.connect(link.node_id, configured, "ask")
        except (*CONNECTION_ERRORS, PeerError) as error:
            raise _override_error(link.node_id, configured) from error
        connection.close()
        if connection.directory_id != link.directory_id:
            raise _override_error(link.node_id, configured)

    async def _wait_for_catch_up(self, link: Link, has_caught_up: Callable[[], bool], deadline: float) -> bool:
        """Wait until `has_caught_up()` holds for a new member; return False if `deadline` passes first.

        Raises Unavailable if the member goes silent, because no other change is possible during this wait. A member
        that is installing a snapshot still acknowledges heartbeats.
        """
        engine = self._engine
        clock = engine.context.clock
        silence_max_s = engine.silence_s + NEW_MEMBER_TIMEOUT_S
        give_up_at = engine.deadline(silence_max_s)
        while not await engine.until(has_caught_up, min(deadline, give_up_at)):
            if clock.monotonic() >= deadline:
                return False
            give_up_at = engine.raft.followers[link.node_id].heard_at + silence_max_s
            if clock.monotonic() >= give_up_at:
                raise Unavailable(
                    f"{link.node_id} at {link.address} stopped responding while it was catching up; "
                    f"{link.refusal or 'retry'}"
                )
        return True

    async def _verify_existing_member(self, node_id: str, address: str, deadline: float) -> None:
        """Handle a request to add an existing member: succeed only if the same node responds at its known address.

        A node with the member's id but another data directory (`lost_disk`) is not the same node.
        """
        engine = self._engine
        link = engine.link(node_id)
        is_known_address = address in (engine.membership.latest[node_id], *engine.addresses(node_id))
        if is_known_address:
            await engine.until(lambda: link.connected or link.lost_disk, deadline)
            if link.connected:
                return

        if link.lost_disk:
            raise InvalidRequest(link.refusal, code="member_exists")
        if is_known_address:
            raise Unavailable(f"{node_id} is a member already, but is unreachable: {link.refusal or 'no answer'}")
        raise _address_error(node_id, link.address)

    async def _wait_until_membership_committed(self, deadline: float) -> None:
        """Wait until the latest membership change and this leader's first entry are committed.

        Until then, the next leader might have a different membership.
        """
        engine = self._engine
        raft = engine.raft
        term = engine.raft.term

        def is_committed() -> bool:
            return raft.commit >= max(engine.membership.index, raft.term_start)

        await engine.until(lambda: not engine.leads_in(term) or is_committed(), deadline)
        if not engine.leads_in(term) or not is_committed():
            raise Unavailable("an earlier membership change or log entry is not committed yet; retry")

    async def _commit_membership(self, members: dict[str, str], directories: dict[str, str], deadline: float) -> None:
        """Append a membership change once the previous change is committed, and wait until it is applied."""
        await self._wait_until_membership_committed(deadline)
        engine = self._engine
        term = engine.raft.term
        position = engine.append(EntryKind.CONFIG, encode_members(members, directories))
        await engine.until(
            lambda: not engine.leads_in(term) or engine.machine.applied.index >= position.index, deadline
        )
        if engine.machine.applied.index < position.index:
            raise OutcomeUnknown(
                "the membership change was not confirmed in time; list the members to see if it was made"
            )

    async def transfer(self, node_id: str | None, timeout_s: float) -> None:
        """Transfer this node's Raft leadership to `node_id`, or to any other member if that is None."""
        engine = self._engine
        others = engine.others()
        term = engine.raft.term
        if node_id == engine.me:
            return
        if node_id is not None and node_id not in others:
            raise InvalidRequest(f"{node_id} is not a member", code="no_such_member")
        if not others:
            raise InvalidRequest("cannot transfer leadership: there is no other voting member", code="last_member")

        deadline = engine.deadline(min(timeout_s, TRANSFER_TIMEOUT_S))
        if node_id is not None:
            # The transfer pauses writes, so it must not start for a member that is down or far behind.
            await self._wait_for_successor(node_id, deadline)
        if engine.transferring:
            raise Unavailable("a leadership transfer is already in progress; retry")

        engine.transferring = True
        try:
            engine.rounds.give_up_lease()
            was_requested = await self._request_takeovers(node_id, others, term, deadline)
            if engine.leads_in(term):
                raise self._transfer_timeout_error(node_id, was_requested=was_requested)
            await self._verify_new_leader(node_id, deadline)
        finally:
            engine.transferring = False
            engine.wake()

    async def _request_takeovers(self, node_id: str | None, others: list[str], term: int, deadline: float) -> bool:
        """Tell a successor to campaign once it has the whole log; repeat until this node is deposed or time is up.

        The successor is `node_id`, or else the best of `others`. Returns whether any request was sent.
        """
        engine = self._engine
        asked: set[str] = set()
        while engine.leads_in(term) and engine.context.clock.monotonic() < deadline:
            successor = node_id or self._choose_successor(others, asked)
            await engine.until(partial(self._has_whole_log, successor, term), deadline)
            if engine.leads_in(term) and self._has_whole_log(successor, term):
                engine.replicator.transfer_term = term
                engine.send(successor, Takeover(term))
                asked.add(successor)
                retry_at = min(deadline, engine.deadline(RETRY_INTERVAL_S))
                await engine.until(lambda: not engine.leads_in(term), retry_at)
        return bool(asked)

    def _transfer_timeout_error(self, node_id: str | None, *, was_requested: bool) -> RequestError:
        """Return the error for a leadership transfer after which this node still leads."""
        reason = f"{node_id or 'the other members'} did not take over in time; {self._engine.me} is still the leader"
        if was_requested:
            # A suspended member may still act on the takeover request when it resumes.
            return OutcomeUnknown(f"{reason}; list the members to see the result")
        return Unavailable(reason)

    def _choose_successor(self, others: list[str], asked: set[str]) -> str:
        """Return the member with the most entries, preferring those that were not yet asked to take over."""
        return max(others, key=lambda peer: (peer not in asked, self._engine.raft.match(peer), peer))

    async def _wait_for_successor(self, node_id: str, deadline: float) -> None:
        """Raise Unavailable unless a member responds and has the current log. Writes continue meanwhile."""
        engine = self._engine
        raft = self._engine.raft
        term = raft.term
        last_index = engine.log.last_index
        last_round = raft.round

        def is_ready() -> bool:
            return raft.match(node_id) >= last_index and raft.followers[node_id].acked_round > last_round

        engine.send_soon()
        if not await engine.until(lambda: not engine.leads_in(term) or is_ready(), deadline):
            raise Unavailable(
                f"{node_id} did not take over in time (unreachable or behind); {engine.me} is still the leader"
            )

    async def _verify_new_leader(self, node_id: str | None, deadline: float) -> None:
        """After a leadership transfer, raise OutcomeUnknown unless the requested member leads.

        If no member was requested, any other will do. The old leader may have lost its majority, which leaves no
        leader.
        """
        engine = self._engine
        raft = engine.raft
        wanted = [node_id] if node_id else engine.others()
        if await engine.until(lambda: bool(raft.election.leader), deadline) and raft.election.leader in wanted:
            return
        raise OutcomeUnknown(
            f"{engine.me} stepped down, but {raft.election.leader or 'nobody'} leads now, not "
            f"{node_id or 'another member'}"
        )

    def _has_index(self, target: str, index: int, term: int) -> bool:
        """Whether `target` has the log up to `index`; also True once this node no longer leads in `term`."""
        engine = self._engine
        return not engine.leads_in(term) or engine.raft.match(target) >= index

    def _has_whole_log(self, target: str, term: int) -> bool:
        """Whether `target` has the whole log; also True once this node no longer leads in `term`."""
        return self._has_index(target, self._engine.log.last_index, term)


def _busy_error() -> Unavailable:
    return Unavailable("another membership change is in progress; retry when it is done")


def _override_error(node_id: str, configured: str) -> InvalidRequest:
    return InvalidRequest(
        f"the leader's cluster.members has {node_id} at {configured}, where the new member is unreachable; give the "
        "new member another id, or correct cluster.members on every node",
        code="member_exists",
    )


def _address_error(node_id: str, address: str) -> InvalidRequest:
    return InvalidRequest(
        f"{node_id} is a member already, at {address}; give the new member another id, or remove {node_id} first",
        code="member_exists",
    )


def _raise_for_error(answer: Answer) -> None:
    """Raise the error contained in the leader's response, if any."""
    if not answer.refused:
        return
    if answer.code == OutcomeUnknown.code:
        raise OutcomeUnknown(answer.refused)
    if answer.code in (Unavailable.code, ""):
        raise Unavailable(answer.refused)
    raise InvalidRequest(answer.refused, code=answer.code)
