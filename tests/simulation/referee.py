"""Checks the invariants after every step, whatever happens to the nodes, by observing them as they run.

- A term has one leader, elected by a majority. It has every entry committed before its term, and starts only when no
  lease is held. No node votes while a lease depends on it.
- Logs match: equal index and term means equal entries, and equal entries before them.
- All nodes apply the same entry at an index, also after restarts, and have the same digests after it.
- An applied entry is durable on a majority, together with an entry of the leader that committed it.
- A leader's knowledge of a member's log is correct, unless that member is in a later term.
- A log begins where its store is durable.
- Memory and logs are bounded.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftkv_consensus_pysyncobj.membership import decode_members

from raftkv_core.interfaces.consensus import Entry, EntryKind
from raftkv_server.fsm.state import StateMachine
from raftkv_server.wal.format import FRAME_ALIGN

if TYPE_CHECKING:
    from raftkv_server.node.assembly import Assembly
    from tests.simulation.node import Host
    from tests.simulation.world import World

RUN_BYTES = 256 << 10
TRIM_EVERY_ENTRIES = 10
SEGMENTS_SPARE = 4
REQUESTS_MAX = 200


class Complaint(AssertionError):
    """An invariant is broken."""


class Referee:
    """Collects `complaints`, one sentence each. The world stops at the first."""

    def __init__(self, world: World) -> None:
        self.complaints: list[str] = []
        self.applied_max = 0
        """The highest index that any node ever applied."""
        self._world = world
        self._leaders: dict[int, tuple[str, int]] = {}
        self._entries: dict[tuple[int, int], tuple[int, int, bytes]] = {}
        self._applied: dict[int, tuple[int, int, bytes]] = {}
        self._digests: dict[int, tuple[int, int, int]] = {}
        self._committed: dict[int, tuple[int, int]] = {}
        """The newest committed index and its term, by the term of the node that applied it first."""
        self._logs: dict[Host, Any] = {}
        """Each host's log, from its current or last process."""
        self._led_from: dict[Host, tuple[int, int]] = {}
        """The newest term in which a host led, and its commit index when that term began."""
        self._memberships: dict[Host, list[tuple[int, set[str]]]] = {}
        """Each host's memberships, from its log and, below that, from its store."""

    def complain(self, sentence: str) -> None:
        self._world.trace("complaint", sentence)
        self.complaints.append(sentence)
        self._world.stop()

    def check(self) -> None:
        if self.complaints:
            raise Complaint("\n".join(self.complaints))

    # ---------------------------------------------------------------- what nodes do

    def born(self, host: Host, parts: Assembly) -> None:
        log: Any = parts.engine.log  # type: ignore[attr-defined]
        self._logs[host] = log
        self._begin_memberships(host, parts.machine)
        self._appending(host, log.base.term, log.read(log.first_index, 1 << 30))
        append, truncate, reset, trim = log.append, log.truncate, log.reset, log.trim

        def watched_append(entries: Any) -> None:
            self._appending(host, log.last.term, entries)
            append(entries)

        def watched_truncate(index: int) -> None:
            self._memberships[host] = [known for known in self._memberships[host] if known[0] < index]
            truncate(index)

        def watched_reset(base: Any, history_id: bytes | None = None) -> None:
            self._begin_memberships(host, parts.machine)
            reset(base, history_id)

        def watched_trim(index: int) -> None:
            if index > parts.machine.durable.index:
                self.complain(
                    f"{host} trims its log up to {index}, its store is durable to {parts.machine.durable.index}"
                )
            trim(index)

        set_state = log.set_state

        def watched_state(term: int, vote: str | None) -> None:
            if vote is not None:
                self._voting(host, term)
            set_state(term, vote)

        log.append, log.truncate, log.reset, log.trim = watched_append, watched_truncate, watched_reset, watched_trim
        log.set_state = watched_state
        self._same_state(host, parts.machine)

    def _begin_memberships(self, host: Host, machine: StateMachine) -> None:
        stored = set(decode_members(machine.engine_state)[0])
        self._memberships[host] = [(machine.applied.index, stored)] if stored else []

    def died(self, host: Host) -> None:
        self._world.trace("end", host.node_id)

    def role(self, host: Host, role: str, term: int, leader: str | None) -> None:
        self._world.trace("role", host.node_id, role, term, leader)
        if role != "leader":
            return
        known = self._leaders.setdefault(term, (host.node_id, host.lives))
        if known != (host.node_id, host.lives):
            self.complain(f"term {term} was led by {known[0]} (life {known[1]}), and now by {host} ({host.lives})")
        self._led_from[host] = term, self._engine(host).raft.commit
        for other in self._world.hosts.values():
            if other is not host and other.parts is not None:
                engine = self._engine(other)
                if engine.leads and engine.raft.term < term and engine.rounds.has_lease():
                    self.complain(f"{host} leads in term {term} while {other} has a lease of term {engine.raft.term}")
        granted = {other.node_id for other in self._logs if self._may_have_elected(other, host, term)}
        if not self._is_majority(host, granted):
            self.complain(f"{host} leads in term {term}, with votes of {', '.join(sorted(granted))} at the most")
        log = self._logs[host]
        for earlier, (index, entry_term) in self._committed.items():
            if earlier < term and log.base.index < index and log.term_at(index) != entry_term:
                self.complain(f"{host} leads in term {term} without entry {index}, committed in term {earlier}")

    def _appending(self, host: Host, before: int, entries: Any) -> None:
        for entry in entries:
            mine = (before, int(entry.kind), entry.data)
            known = self._entries.setdefault((entry.index, entry.term), mine)
            if known != mine:
                self.complain(f"the log of {host} does not match at entry {entry.index} of term {entry.term}")
            before = entry.term
            if entry.kind == EntryKind.CONFIG:
                known_here = self._memberships[host]
                if not known_here or entry.index > known_here[-1][0]:
                    known_here.append((entry.index, set(decode_members(entry.data)[0])))

    def applying(self, host: Host, entry: Entry) -> None:
        mine = (entry.term, int(entry.kind), entry.data)
        known = self._applied.get(entry.index)
        if known is None:
            self._world.trace("apply", host.node_id, entry.index, entry.term)
            self._applied[entry.index] = mine
            self.applied_max = max(self.applied_max, entry.index)
            self._first(host, entry)
        elif known != mine:
            self.complain(
                f"{host} applies an entry of term {entry.term} at index {entry.index}, where one of term {known[0]} "
                "was applied: what was acknowledged is lost"
            )

    def data_of(self, index: int) -> bytes:
        """Return the data of an entry that was handed to a node's machine."""
        return self._applied[index][2]

    def applied(self, host: Host, machine: StateMachine, entry: Entry) -> None:
        self._same_state(host, machine)
        if entry.index == self.applied_max:
            self._world.holdings.check_machine(machine)
        if self._world.plan.tenants:
            self._world.tenants.check_machine(host, machine, entry)

    def restored(self, host: Host, machine: StateMachine) -> None:
        self._world.trace("stream", host.node_id, machine.applied.index)
        self._world.streams += 1
        self._same_state(host, machine)

    def _same_state(self, host: Host, machine: StateMachine) -> None:
        """Compare the digests. The main one covers every key, the local one idempotency keys and members."""
        mine = (machine.digest, machine.digest_local, machine.revision)
        known = self._digests.setdefault(machine.applied.index, mine)
        if known != mine:
            self.complain(f"the digest of {host} at index {machine.applied.index} is not that of the others")

    # ---------------------------------------------------------------- on a majority

    def _first(self, host: Host, entry: Entry) -> None:
        raft = self._engine(host).raft
        term = raft.term
        self._committed[term] = max(self._committed.get(term, (0, 0)), (entry.index, entry.term))
        self._check_durable(host, entry.index, entry.term)
        if raft.leads:
            led_from = self._led_from.get(host)
            if led_from is not None and led_from[0] == term and entry.index > led_from[1]:
                self._check_durable(host, max(raft.term_start, entry.index if entry.term == term else 0), term)
            self._check_matches(host)

    def _voting(self, host: Host, term: int) -> None:
        for other in self._world.hosts.values():
            if other is host or other.parts is None:
                continue
            engine = self._engine(other)
            if not engine.leads or engine.raft.term >= term or not engine.rounds.has_lease():
                continue
            backer = engine.raft.followers.get(host.node_id)
            if backer is not None and backer.acked_round >= engine.rounds.quorum_round():
                self.complain(f"{host} votes in term {term} and backs a lease of {other} in {engine.raft.term}")

    def _may_have_elected(self, host: Host, candidate: Host, term: int) -> bool:
        """Return whether the host may have voted for the candidate. A host in a later term may have."""
        log = self._logs[host]
        return bool(log.term > term or (log.term == term and log.vote == candidate.node_id))

    def _is_majority(self, host: Host, names: set[str]) -> bool:
        """Check against the members in this host's log, or in the log of any node that serves."""
        known = [self._memberships[host]]
        known += [self._memberships[other] for other in self._logs if other.parts is not None]
        newest = [memberships[-1][1] for memberships in known if memberships]
        return any(len(members & names) * 2 > len(members) for members in newest)

    def _check_durable(self, host: Host, index: int, term: int) -> None:
        durable = {other.node_id for other in self._logs if self._has_durably(other, index, term)}
        if not self._is_majority(host, durable):
            self.complain(
                f"{host} takes entry {index} of term {term} for committed, which is durable on "
                f"{', '.join(sorted(durable)) or 'no node'} only"
            )

    def _check_matches(self, host: Host) -> None:
        raft, log = self._engine(host).raft, self._logs[host]
        for voter in raft.voters:
            match = raft.match(voter.node_id)
            other = self._world.hosts.get(voter.node_id)
            term = log.term_at(match)
            if other not in self._logs or term is None or self._logs[other].term > raft.term:
                continue  # a later leader may have truncated its uncommitted entries
            if not self._has_durably(other, match, term):
                self.complain(f"{host} believes that {other} has entry {match} of term {term} durably")

    def _has_durably(self, host: Host, index: int, term: int) -> bool:
        log = self._logs[host]
        return bool(log.base.index >= index or (log.synced_index >= index and log.term_at(index) == term))

    def _engine(self, host: Host) -> Any:
        assert host.life is not None
        return host.life.node.parts.engine

    # ---------------------------------------------------------------- bounds

    def check_bounds(self) -> None:
        """Check the bounds of every node that serves. This is called often."""
        for host in self._world.hosts.values():
            parts = host.parts
            if parts is None:
                continue
            plan, engine, log = self._world.plan, parts.engine, self._logs[host]
            if engine.leads:  # type: ignore[attr-defined]
                self._check_matches(host)
            flying = [each.inflight_bytes for each in engine.raft.followers.values()]  # type: ignore[attr-defined]
            entry_bytes = max([len(data) for _before, _kind, data in self._entries.values()], default=0)
            batch_bytes = max(plan.batch_bytes, entry_bytes)  # one entry is sent, however large
            held = {
                "bytes fly to a member": (max(flying, default=0), plan.inflight_bytes + batch_bytes),
                "bytes wait for a storage commit": (parts.machine.pending_bytes, plan.buffer_bytes + RUN_BYTES),
                "commands wait": (parts.proposer.waiting_commands, REQUESTS_MAX),
                "waits in the engine": (len(engine._waits), REQUESTS_MAX),  # type: ignore[attr-defined]
                "segments in the log": (log.figures()["segments"], self._segments_max(parts, log)),
            }
            for what, (found, most) in held.items():
                if found > most:
                    self.complain(f"{host}: {found} {what}, {most} at the most")

    def _segments_max(self, parts: Assembly, log: Any) -> int:
        """Return how many segments the log may have.

        Each group and each change of term takes at least a block, and only whole segments are dropped. Entries after
        a snapshot that is being sent are kept for its receiver.
        """
        plan, snapshots = self._world.plan, parts.engine.snapshots  # type: ignore[attr-defined]
        droppable = parts.machine.durable.index - plan.keep_entries - TRIM_EVERY_ENTRIES
        droppable = min([droppable, *snapshots._sent_indexes.values()])
        needed = FRAME_ALIGN * (log.term + 1) + sum(
            len(self._applied.get(index, (0, 0, b""))[2]) + FRAME_ALIGN
            for index in range(max(log.first_index, droppable), log.last_index + 1)
        )
        return 2 * needed // plan.segment_bytes + SEGMENTS_SPARE
