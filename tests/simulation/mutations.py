"""Planted bugs: each removes one fix or breaks one line, and the simulation must notice.

    with mutated("local-reads") as bug:
        run_seed(1, conditions=bug.conditions)

`seeds` is how many seeds, from 0 on, it takes to notice the bug. `conditions` make a rare bug likely. A change of the
nodes' timing can move the first find beyond `seeds`; then make the conditions harsher.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

import msgspec
from raftkv_consensus_pysyncobj.confchange import ConfChanger
from raftkv_consensus_pysyncobj.heartbeat_rounds import Rounds
from raftkv_consensus_pysyncobj.membership import encode_members
from raftkv_consensus_pysyncobj.pysyncobj_consensus import PySyncObjConsensus
from raftkv_consensus_pysyncobj.replication import Replicator
from raftkv_consensus_pysyncobj.snapshot_transfer import SnapshotTransfer
from raftkv_consensus_pysyncobj.votes import Votes

from raftkv_client.connections import retry_loop
from raftkv_core.commands.opcodes import Op
from raftkv_core.commands.row_encoding import change_key, decode_record, table_key
from raftkv_core.config import LogSettings
from raftkv_core.errors import NotApplied
from raftkv_core.interfaces.consensus import EntryKind, Position
from raftkv_server._util import pause_detector
from raftkv_server.fsm import leases
from raftkv_server.fsm.idempotency import IdempotencyTable
from raftkv_server.fsm.quotas import Quotas
from raftkv_server.fsm.snapshots.snapshot import read_header
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.buffer import WriteBuffer
from raftkv_server.fsm.storage.meta import STATE_KEY
from raftkv_server.locks import ClaimQueue, Rank, Terms, claims
from raftkv_server.node.assembly.consensus import ConsensusParts
from raftkv_server.node.fsm_adapter import StateMachineAdapter
from raftkv_server.node.quota_upkeep import QuotaMonitor
from raftkv_server.node.reads.watch_registry import WatchRegistry
from raftkv_server.node.storage.digest_check import DigestCheck
from raftkv_server.node.storage.log_trimmer import LogTrimmer
from raftkv_server.node.writes.in_flight import InFlight
from raftkv_server.node.writes.leader_tasks import Ticker
from raftkv_server.node.writes.proposer import Proposer
from raftkv_server.reads.changed_revisions import RevisionSpan
from raftkv_server.reads.watch_feed import Feed
from tests.simulation.watchers import Planted
from tests.simulation.world import HOLDERS, TENANTS, WATCHERS, WRITERS

__all__ = ["MUTATIONS", "Mutation", "mutated"]

Patches = list[tuple[Any, str, Any]]
MANY_HOLDERS = {**HOLDERS, "holders": 48}


@dataclass(frozen=True)
class Mutation:
    """A planted bug. `plant` returns its patches: owner, attribute and replacement."""

    what: str
    plant: Callable[[], Patches]
    seeds: int
    conditions: Mapping[str, Any] = field(default_factory=dict)


MUTATIONS: dict[str, Mutation] = {}


def bug(name: str, what: str, *, seeds: int, **conditions: Any) -> Callable[[Callable[[], Patches]], None]:
    """Register a mutation under its name."""

    def note(plant: Callable[[], Patches]) -> None:
        MUTATIONS[name] = Mutation(what, plant, seeds, conditions)

    return note


@contextmanager
def mutated(name: str | None) -> Iterator[Mutation | None]:
    """Plant the named bug in all nodes during the block. None plants nothing."""
    if name is None:
        yield None
        return
    patches = MUTATIONS[name].plant()
    saved = [(owner, attribute, owner.__dict__[attribute]) for owner, attribute, _new in patches]
    for owner, attribute, new in patches:
        setattr(owner, attribute, new)
    try:
        yield MUTATIONS[name]
    finally:
        for owner, attribute, old in saved:
            setattr(owner, attribute, old)


# -------------------------------------------------------------------- durability


@bug("ack-before-sync", "promises leave before the log is synced", seeds=10)
def _() -> Patches:
    def once_synced(replicator: Any, work: Callable[[], object]) -> None:
        work()

    return [(Replicator, "_once_synced", once_synced)]


@bug("no-sync", "F: the log is written and never synced", seeds=60, faults=("power_of_all", "power_loss"))
def _() -> Patches:
    return [(LogSettings, "sync", property(lambda _settings: False, lambda _settings, _value: None))]


@bug("trim-beyond-durable", "the log is trimmed up to what is applied, not to what storage holds durably", seeds=10)
def _() -> Patches:
    on_durable = ConsensusParts.on_durable
    return [
        (ConsensusParts, "on_durable", lambda parts, _durable: on_durable(parts, parts._machine.applied)),
        (LogTrimmer, "_droppable", lambda _trimmer, index, _log: index),
    ]


@bug("half-an-entry", "an entry's rows and its position reach storage in two commits", seeds=20)
def _() -> Patches:
    whole = StateMachine.write_commit

    def in_two(machine: Any, generation: Any, *, sync: bool) -> None:
        with machine._storage.write() as txn:
            for table, rows in generation.tables.items():
                txn.put_many(table, [(key, row) for key, row in sorted(rows.items()) if row is not None])
            old = txn.get("meta", STATE_KEY)
            if old is not None:
                txn.put("meta", STATE_KEY, old)
            txn.commit()
        whole(machine, generation, sync=sync)

    return [(StateMachine, "write_commit", in_two)]


@bug("lost-tail", "B: a log that begins below the store is begun anew, with what it has above it", seeds=10)
def _() -> Patches:
    start = PySyncObjConsensus.start

    async def anew(engine: Any, machine: Any) -> None:
        if engine.log.base.index < machine.applied.index:
            engine.log.reset(machine.applied)
        await start(engine, machine)

    return [(PySyncObjConsensus, "start", anew)]


# -------------------------------------------------------------------- agreement


@bug("commit-unmatched", "A: what a leader calls committed is, whether or not the logs match", seeds=20)
def _() -> Patches:
    on_append = Replicator._on_append

    def believing(replicator: Any, peer: str, append: Any) -> None:
        on_append(replicator, peer, append)
        if replicator.raft.election.leader == peer and append.term == replicator.raft.term:
            replicator.raft.commit = max(replicator.raft.commit, min(append.commit, replicator._log.last_index))

    return [(Replicator, "_on_append", believing)]


@bug(
    "commit-of-any-term",
    "a leader commits what a majority has, whichever term it is of",
    seeds=10,
    batch_bytes=16,
    think_s=0.2,
    unreliable=0.4,
    faults=("short_reigns",),
)
def _() -> Patches:
    """A leader's first entry is sent and acknowledged together with the entries before it. Only if they exceed one
    message can a majority have an entry of an earlier term and none of the leader's own.
    """
    tick = Replicator.tick

    def counting(replicator: Any) -> None:
        raft = replicator.raft
        if raft.leads:
            have = sorted((replicator._log.last_index, *(raft.match(voter.node_id) for voter in raft.voters)))
            raft.commit = max(raft.commit, have[(len(have) - 1) // 2])
        tick(replicator)

    return [(Replicator, "tick", counting)]


@bug(
    "acks-of-any-term",
    "G: an acknowledgement counts whichever term it is of",
    seeds=10,
    founders=5,
    keep_entries=1_000,
    think_s=2.0,
    faults=("second_term",),
)
def _() -> Patches:
    """With three members, the leader and one follower are a majority, so acknowledged entries stay and counting them
    late is harmless. With five they are not: the entries are truncated, yet still counted.
    """
    on_ack = Replicator._on_ack

    def counting(replicator: Any, peer: str, ack: Any) -> None:
        on_ack(replicator, peer, msgspec.structs.replace(ack, term=max(ack.term, replicator.raft.term)))

    return [(Replicator, "_on_ack", counting)]


@bug("cut-what-matches", "C: entries that come again cut the log behind them", seeds=100, unreliable=0.2)
def _() -> Patches:
    on_append = Replicator._on_append

    def taking(replicator: Any, peer: str, append: Any) -> None:
        log, prev = replicator._log, append.prev_index
        known = prev <= log.last_index and prev >= log.base.index and log.term_at(prev) == append.prev_term
        if append.entries and known and append.term >= replicator.raft.term and not replicator.installing_snapshot:
            first = append.entries[0][0]
            if first <= log.last_index and replicator._follow(peer, append.term):
                replicator.raft.truncate(first)
        on_append(replicator, peer, append)

    return [(Replicator, "_on_append", taking)]


@bug(
    "votes-of-anybody",
    "H: votes are counted without asking whose they are",
    seeds=40,
    founders=5,
    unreliable=0.5,
    late_s=0.005,
    faults=("kill_leader", "isolate_leader", "heal", "power_of_all"),
)
def _() -> Patches:
    def counting(replicator: Any, peer: str, vote: Any) -> None:
        raft = replicator.raft
        if vote.term == raft.term and raft.election.role == "candidate":
            raft.election.on_vote(peer, vote)

    return [(Votes, "_on_vote", counting)]


@bug(
    "forgotten-members",
    "I: changes of the members are forgotten at a restart until they are applied, and overlap",
    seeds=150,
    faults=("add", "remove", "power_of_all", "kill_leader", "isolate_leader", "heal", "add", "remove"),
)
def _() -> Patches:
    async def at_once(changes: Any, members: dict[str, str], directories: dict[str, str], _deadline: float) -> None:
        changes._engine.append(EntryKind.CONFIG, encode_members(members, directories))

    scan = PySyncObjConsensus._scan_log

    def forgetting(engine: Any) -> None:
        if not engine.machine.applied.index:
            scan(engine)  # the first members are always read

    return [(PySyncObjConsensus, "_scan_log", forgetting), (ConfChanger, "_commit_membership", at_once)]


# -------------------------------------------------------------------- streams


@bug("failed-streams", "D: a stream that could not be put in is taken for one that was", seeds=30, keep_entries=5)
def _() -> Patches:
    async def swallowing(machine: Any, chunks: Any) -> Position:
        data = bytearray()
        async for chunk in chunks:
            data += chunk
        return read_header(data).position

    return [(StateMachineAdapter, "restore", swallowing)]


@bug(
    "late-streams",
    "E: a stream replaces whatever is there, entries are taken meanwhile, it ends unacknowledged",
    seeds=5,
    founders=3,
    keep_entries=1,
    segment_bytes=16 << 10,
    faults=("second_store",),
)
def _() -> Patches:
    restore = StateMachineAdapter.restore
    installed = SnapshotTransfer._installed
    on_append = Replicator._on_append

    def taking(replicator: Any, peer: str, append: Any) -> None:
        installing, replicator.installing_snapshot = replicator.installing_snapshot, False
        on_append(replicator, peer, append)
        replicator.installing_snapshot = installing

    class Before:
        """A view of the machine in which nothing is applied yet."""

        def __init__(self, machine: Any) -> None:
            self._machine = machine

        def __getattr__(self, name: str) -> Any:
            return Position(0, 0) if name == "applied" else getattr(self._machine, name)

    async def replacing(machine: Any, chunks: Any) -> Position:
        real, switch = machine._machine, machine._switch

        async def switching(meta: Any, store: Any) -> None:
            machine._machine = real
            await switch(meta, store)

        machine._machine, machine._switch = Before(real), switching
        try:
            return await restore(machine, chunks)
        finally:
            machine._machine = real
            del machine._switch

    async def ending(snapshots: Any, peer: str, index: int) -> None:
        snapshots._engine.replicator.installed(peer, index)
        snapshots._engine.wake()

    def rewinding(snapshots: Any, position: Position) -> None:
        snapshots._engine.log.reset(position)
        installed(snapshots, position)

    return [
        (StateMachineAdapter, "restore", replacing),
        (SnapshotTransfer, "_installed", rewinding),
        (SnapshotTransfer, "_acknowledge", ending),
        (Replicator, "_on_append", taking),
    ]


# -------------------------------------------------------------------- reads


@bug("local-reads", "a linearizable read is served from what this node has applied", seeds=20)
def _() -> Patches:
    async def local(engine: Any, _level: str, _timeout_s: float) -> int:
        return int(engine.machine.applied.index)

    return [(PySyncObjConsensus, "read_index", local)]


@bug("empty-overlay", "a get that waits for no storage commit misses the rows of the write buffer", seeds=5)
def _() -> Patches:
    return [(WriteBuffer, "pending_rows", lambda _buffer, _keys: {})]


@bug(
    "vote-after-restart",
    "a node that has just started votes, though somebody may have a lease by what it answered before",
    seeds=10,
    founders=3,
    think_s=4.0,
    tick_ms=10_000,
    faults=("restart_backer",),
)
def _() -> Patches:
    """A node that has missed the leader for an election timeout usually lacks the latest entries, and so gets no
    votes. The bug therefore needs a second without any write, not even a tick.
    """
    init = Replicator.__init__

    def forgetful(replicator: Any, *context: Any, **wired: Any) -> None:
        init(replicator, *context, **wired)
        replicator._leader_heard_at = float("-inf")

    return [(Replicator, "__init__", forgetful)]


@bug("kept-lease", "a leader that hands over keeps its lease", seeds=40)
def _() -> Patches:
    return [(Rounds, "give_up_lease", lambda _rounds: None)]


# -------------------------------------------------------------------- digests


@bug("differing-digests", "a node's digests are not what its data makes them", seeds=5, digest_every=8)
def _() -> Patches:
    say = DigestCheck._propose_check

    def beside(check: Any, index: int, digests: tuple[int, int]) -> None:
        say(check, index, (digests[0] ^ (check._node_id == "node2"), digests[1]))

    return [(DigestCheck, "_propose_check", beside)]


# -------------------------------------------------------------------- commands


@bug("no-dedupe", "a command that comes again is carried out again", seeds=20)
def _() -> Patches:
    return [(IdempotencyTable, "check_retry", lambda _remembered, _key, _data, _settings, **_options: None)]


@bug(
    "any-incarnation",
    "a waiter is told the outcome of an entry of an earlier life",
    seeds=60,
    think_s=0.1,
    faults=("isolate_leader", "kill", "kill_leader", "heal", "power_of_all"),
)
def _() -> Patches:
    applied = Proposer.applied

    def confusing(proposer: Any, results: Any, index: int) -> None:
        mine = proposer._incarnation
        renamed = [
            result
            if result.proposal is None
            else result._replace(proposal=result.proposal._replace(incarnation=mine))
            for result in results
        ]
        applied(proposer, renamed, index)

    return [(Proposer, "applied", confusing)]


LOST_WRITES: Mapping[str, Any] = MappingProxyType(
    {"think_s": 0.2, "keep_entries": 1, "segment_bytes": 16 << 10, "faults": ("lost_writes",)}
)
"""Conditions with unanswered writes and snapshot streams."""


@bug("early-verdict", "an entry is taken for lost as soon as another term began", seeds=5, **LOST_WRITES)
def _() -> Patches:
    changed = Proposer.on_term_changed

    def judging(proposer: Any) -> None:
        changed(proposer)
        for flight in list(proposer._in_flight.proposals.values()):
            if flight.position is not None:
                proposer._retry_or_fail(flight, NotApplied("another leads now"))

    return [(Proposer, "on_term_changed", judging)]


@bug(
    "seen-through", "what a stream hides is taken for lost", seeds=5, **{**LOST_WRITES, "faults": ("hidden_writes",)}
)
def _() -> Patches:
    return [(InFlight, "may_be_in_snapshot", lambda _self, _proposal: False)]


# -------------------------------------------------------------------- leases, locks and counters


@bug("no-allowance", "an expiry makes no allowance for the interval since the last tick", seeds=5, **HOLDERS)
def _() -> Patches:
    return [(leases, "expiry_ms", lambda state, ttl_ms, _tick_ms: state.clock_ms + ttl_ms)]


@bug(
    "hurried-clock",
    "what a tick took too long is counted by the next ones",
    seeds=5,
    faults=("stall_log",),
    **{**MANY_HOLDERS, "step_s": 0.7},
)
def _() -> Patches:
    ended = Ticker._on_outcome

    def keeping(ticker: Any, term: int, outcome: Any) -> None:
        counted_s, named_ms = ticker._counted_until_s, ticker._in_flight_ms
        ended(ticker, term, outcome)
        if term == ticker._term and not ticker._is_last_tick_in_doubt and ticker._machine.tick_allowed_ms is not None:
            ticker._counted_until_s = counted_s + named_ms / 1_000

    return [(Ticker, "_on_outcome", keeping)]


@bug(
    "deaf-expiry",
    "a lease ends though it was kept alive since its time was over",
    seeds=5,
    faults=("stall_log", "slow"),
    **MANY_HOLDERS,
)
def _() -> Patches:
    return [(leases.Leases, "is_over", lambda leases, lease, _seen_ms, _tick_ms: leases.exists(lease))]


@bug("second-holder", "a claim holds while one older than it stands", seeds=5, **HOLDERS)
def _() -> Patches:
    is_blocked = ClaimQueue.is_blocked

    def with_an_extra_slot(queue: ClaimQueue, terms: Terms, rank: Rank | None = None) -> bool:
        return is_blocked(queue, terms._replace(holders=terms.holders + 1), rank)

    return [(ClaimQueue, "is_blocked", with_an_extra_slot)]


@bug("any-token", "a holder's token is the number of its lease, not the revision of its claim", seeds=5, **HOLDERS)
def _() -> Patches:
    claim = claims.Claims.claim

    async def claiming(*arguments: Any, **options: Any) -> Any:
        held = await claim(*arguments, **options)
        return held._replace(token=held.lease)

    return [(claims.Claims, "claim", claiming)]


@bug("newest-news", "a watch that waited goes on with the newest change", seeds=5, **MANY_HOLDERS)
def _() -> Patches:
    changed = Feed.changed

    def newest(feed: Feed, revision: int, stretches: Sequence[RevisionSpan]) -> None:
        last = {stretch.wanted: stretch._replace(after=stretch.last - 1) for stretch in stretches}
        changed(feed, revision, [*last.values()])

    return [(Feed, "changed", newest)]


@bug("counted-again", "an addition that comes again is counted again", seeds=20, **HOLDERS)
def _() -> Patches:
    answer = IdempotencyTable.check_retry

    def forgetting(remembered: Any, key: bytes, data: bytes, settings: Any, **options: Any) -> Any:
        return None if data[1] == Op.ADD else answer(remembered, key, data, settings, **options)

    return [(IdempotencyTable, "check_retry", forgetting)]


# -------------------------------------------------------------------- writes that were given up


SHORT_PAUSES: Mapping[str, Any] = MappingProxyType({**WRITERS, "writers": 16, "faults": ("freeze",), "step_s": 1.0})
"""A node does not notice such pauses, so it applies the writes that were abandoned meanwhile."""


@bug("unsettled", "a client goes on without settling what it gave up", seeds=5, **SHORT_PAUSES)
def _() -> Patches:
    return [(retry_loop, "settle", lambda *_: ())]


@bug("trusting", "a node that stood still carries out what it reads then", seeds=10, **WRITERS)
def _() -> Patches:
    return [(pause_detector, "PAUSE_MIN_S", math.inf)]


# -------------------------------------------------------------------- watches

STORE_WATCHERS: Mapping[str, Any] = MappingProxyType({**WATCHERS, "watch_streams": 0})


@bug("newest-record", "a put that was compacted in its batch gets its key's newest record", seeds=5, **STORE_WATCHERS)
def _() -> Patches:
    made = reads._record_written_by

    def newest(get_row: Any, key: bytes, revision: int, sub: int) -> Any:
        row = None if get_row("next", change_key(revision, sub)) else get_row("kv", table_key(key))
        return made(get_row, key, revision, sub) if row is None else decode_record(row)

    return [(reads, "_record_written_by", newest)]


@bug("deadly-event", "a fault in reading an early event ends the node", seeds=5, **STORE_WATCHERS)
def _() -> Patches:
    """The fault is a put, a compaction and a delete in one batch."""
    changed = WatchRegistry.changed

    def unguarded(watched: WatchRegistry, after: int, changed_since: Any, read: Any) -> None:
        for revision in {revision for revision, _key in changed_since(after)}:
            with suppress(Planted):
                read(revision, 0)
        changed(watched, after, changed_since, read)

    return [(WatchRegistry, "changed", unguarded), (reads, "_search_next_preimage", lambda *_change: None)]


@bug("quiet-cancelled", "a compaction that overtakes one watch ends the quiet ones too", seeds=5, **STORE_WATCHERS)
def _() -> Patches:
    async def all_miss(feed: Feed, *_skipped: Any) -> None:
        for watch in feed._all_watches():
            feed._fall_back_to_storage(watch, watch.after)

    return [(Feed, "_leave_to_watches", all_miss)]


@bug("missed-delete", "a watch from exactly the compacted revision gets only its puts", seeds=5, **WATCHERS)
def _() -> Patches:
    read = reads._compacted_changes
    return [(reads, "_compacted_changes", lambda *wanted: [each for each in read(*wanted) if each.record])]


@bug("early-progress", "a progress request is answered before the events up to there", seeds=5, **WATCHERS)
def _() -> Patches:
    from raftkv_transport_etcd.services.watch_progress import Progress  # only this bug needs the plugin

    async def at_once(_progress: Progress, watch: Any, revision: int) -> None:
        watch.after = max(watch.after, revision)

    return [(Progress, "_advance", at_once)]


@bug("counted-twice", "a new quota follows changes to keys that it has yet to count", seeds=6, **TENANTS)
def _() -> Patches:
    return [(Quotas, "_slots_for_key", lambda self, key: self._slots[bisect_right(self._bounds, key)])]


@bug("never-counted", "no leader goes on with the count of a new quota", seeds=4, **TENANTS)
def _() -> Patches:
    return [(QuotaMonitor, "poll", lambda _self: None)]


@bug("no-floor", "a stale read does not wait for the events that were sent", seeds=5, **STORE_WATCHERS)
def _() -> Patches:
    return [(WatchRegistry, "raise_floor", lambda *_revision: 0)]


@bug("always-quiet", "a range counts as unchanged while its pages wait to be taken", seeds=5, **STORE_WATCHERS)
def _() -> Patches:
    return [(Feed, "_note_last_change_of_range", lambda *_change: None)]
