"""Builds the read-side components: read barriers, lag and health monitors, digest checks and user publishing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.consensus import (
    Level,
)
from raftkv_server.node.assembly.consensus import ConsensusParts
from raftkv_server.node.assembly.state import StateParts
from raftkv_server.node.corruption.peer_rpc import query_digests
from raftkv_server.node.fsm_adapter import StateMachineAdapter
from raftkv_server.node.health.monitor import HealthMonitor
from raftkv_server.node.health.sample_aggregation import Sample
from raftkv_server.node.reads.barrier import ReadBarrier
from raftkv_server.node.reads.buffered_reads import BufferedReads
from raftkv_server.node.reads.catch_up_check import LagMonitor
from raftkv_server.node.storage.digest_check import DigestCheck
from raftkv_server.node.storage.hang_monitor import HangMonitor
from raftkv_server.node.user_distribution import UserDistributor
from raftkv_server.node.writes.proposer import Proposer

__all__ = ["ReadParts"]


class ReadParts:
    def __init__(
        self,
        state: StateParts,
        consensus: ConsensusParts,
        proposer: Proposer,
        node_machine: StateMachineAdapter,
        is_leaderless: Callable[[], bool],
    ) -> None:
        env = state.env
        machine = state.machine
        config = state.env.config
        self._state = state
        self._consensus = consensus
        self._node_machine = node_machine
        self.is_leaderless = is_leaderless
        self._has_replayed = False
        self.on_faulty: Callable[[], None] = lambda: None
        """Called when this node's digests differ from those of the majority."""
        self.digest_check = DigestCheck(
            machine,
            proposer.propose,
            node_id=config.node.id,
            members=consensus.voter_ids,
            has_observers=lambda: bool(consensus.engine.observers()),
            faulty=env.data.faulty,
            mark_faulty=env.data.mark_faulty,
            on_faulty=self._on_faulty,
            logger=env.logger,
        )

        self.barrier = ReadBarrier(self._read_index, state.committer.visible)
        self._barriers = [self.barrier]
        self.hang_monitor = HangMonitor(config, lambda: state.committer.job, env.clock, env.logger)
        self.buffered = BufferedReads(
            machine,
            state.committer,
            state.watched,
            self.make_apply_barrier(),
            is_alone=lambda: node_machine.is_alone,
            is_stalled=self.hang_monitor.is_stalled,
        )

        has_read_index = {"replicated", "linearizable_reads"} <= consensus.capabilities
        self.lag_monitor = LagMonitor(
            machine, consensus.engine, env.clock, alone=not has_read_index, timeout_s=config.limits.request_timeout_s
        )
        self.health = HealthMonitor(self._sample_health, env.clock, env.logger)
        self.users = UserDistributor(
            machine,
            proposer.propose,
            node_id=config.node.id,
            members=consensus.member_ids,
            now=env.clock.boottime,
            confirmed_at=self._users_confirmed_at,
            cut_off_s=config.security.cut_off_s,
        )

    def make_apply_barrier(self) -> ReadBarrier:
        """Return a read barrier that waits until entries are applied, but not until storage has committed them."""
        barrier = ReadBarrier(self._read_index, self._state.committer.when_applied)
        self._barriers.append(barrier)
        return barrier

    def poll(self) -> None:
        """Call this about once a second."""
        self.users.poll()
        for barrier in self._barriers:
            barrier.cancel_overdue()

    def metrics(self) -> dict[str, int | float]:
        buffered = self.buffered.barrier.metrics()
        return {name: count + buffered[name] for name, count in self.barrier.metrics().items()}

    async def close(self) -> None:
        """Fail the reads that wait for a barrier."""
        await self.buffered.barrier.close()
        await self.barrier.close()

    def _sample_health(self) -> Sample:
        snapshot = self._state.incoming.status()
        return Sample(
            self._consensus.engine.status(),
            voters=len(self._consensus.voter_ids()),
            applied_index=self._state.machine.applied.index,
            leader_commit_index=self.lag_monitor.wanted,
            behind_s=self.lag_monitor.behind_s or 0,
            barrier_wait_s=self.lag_monitor.barrier_wait_s,
            is_installing=snapshot is not None,
            snapshot_left_bytes=snapshot["total_bytes"] - snapshot["done_bytes"] if snapshot else None,
            refuses_snapshot=bool(snapshot and snapshot["lacking_bytes"]),
            hung_storage=self.hang_monitor.reason(),
            is_leaderless=self.is_leaderless(),
        )

    def _on_faulty(self, reason: str) -> None:
        self._consensus.engine.refuse_to_lead(reason)
        self.on_faulty()

    def _read_index(self, level: Level, timeout_s: float) -> Awaitable[int]:
        """Request a read index from the engine, unless this node is faulty or hung, or lacks that read level."""
        self.digest_check.refuse()
        self.hang_monitor.refuse()
        if level == "lease" and "lease_reads" not in self._consensus.capabilities:
            raise InvalidRequest(
                f"consensus {self._state.env.config.consensus.name!r} has no lease reads; use level=linearizable",
                code="bad_parameter",
            )
        return self._consensus.engine.read_index(level, timeout_s)

    def _users_confirmed_at(self) -> float | None:
        """Return when this node's user list was last known to be up to date.

        Returns None before the log is replayed, or if the node's data is corrupt or differs from the majority's.
        """
        has_delivered_log = self._consensus.started and self._consensus.replays
        if has_delivered_log and self._state.machine.applied >= self._node_machine.applied:
            self._has_replayed = True  # later backlogs hold only entries that `complete_at` allows for

        if not self._has_replayed or self.digest_check.faulty:
            return None
        return self.lag_monitor.complete_at

    async def compare_digests(self) -> None:
        if self._consensus.is_replicated:
            await self.digest_check.compare_newest(
                self._consensus.queryable_ids, partial(query_digests, self._consensus.engine), self._state.env.clock
            )
