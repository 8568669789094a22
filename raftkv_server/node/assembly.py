"""Builds and connects the parts of a node; `runtime` starts and stops them.

The constructor builds everything from storage upwards, without starting the engine or the socket. `close_storage`
closes storage and log again.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence, Set
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from raftkv_core._util.files import free_bytes, used_bytes
from raftkv_core.commands.decode import decode_command
from raftkv_core.config import Config
from raftkv_core.config.checks import capabilities, config_warnings, insecure_listeners
from raftkv_core.config.cluster_secret import read_secret
from raftkv_core.errors import DataDirectoryError, IdentityMismatch, InvalidRequest, StorageError, damaged_store
from raftkv_core.interfaces.consensus import (
    Clock,
    Consensus,
    ConsensusContext,
    Identity,
    Level,
    Member,
    MemberStatus,
    Network,
    Notes,
    Position,
    Role,
    Snapshot,
    SurvivingLog,
)
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.registry import Registry
from raftkv_core.values import LeaderState, Outcome, Standing
from raftkv_server._util.pause_detector import PauseDetector
from raftkv_server.fsm.leases import LEASE_RULES_FORM
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage.checksums import CheckedReader, CheckedStorage
from raftkv_server.ipc.calls import Calls
from raftkv_server.node.audit import AuditLog
from raftkv_server.node.catch_up import CatchUpMonitor
from raftkv_server.node.damage.bad_rows import NamedRows, can_read
from raftkv_server.node.damage.copies import MemberService, ask_digests, ask_rows
from raftkv_server.node.damage.repair import Repair
from raftkv_server.node.damage.scrubber import Scrubber
from raftkv_server.node.damage.triage import Triage
from raftkv_server.node.damage.write_gate import WriteGate
from raftkv_server.node.environment import SystemClock, SystemNetwork, one_thread
from raftkv_server.node.faults import Blame, Fatal
from raftkv_server.node.history_reach import HistoryReach
from raftkv_server.node.machine import BeginSnapshot, NodeMachine
from raftkv_server.node.preferred_leader import PreferredLeader
from raftkv_server.node.quotas import QuotaMonitor
from raftkv_server.node.reads.barrier import ReadBarrier
from raftkv_server.node.reads.lag import LagMonitor
from raftkv_server.node.reads.watch_registry import WatchRegistry
from raftkv_server.node.restart_check import RestartCheck
from raftkv_server.node.server import NodeServer, Services
from raftkv_server.node.shared_options import shared_options, unenforced_rules, write_checks
from raftkv_server.node.status import NodeStatus, exposed_listeners, needs_named_admin
from raftkv_server.node.storage.checks import (
    check_core_log,
    check_engine,
    check_limits,
    check_log,
    check_log_exists,
    describe_log,
)
from raftkv_server.node.storage.committer import Committer
from raftkv_server.node.storage.digest_check import DigestCheck
from raftkv_server.node.storage.incoming_copy import IncomingCopy
from raftkv_server.node.storage.log_retention import log_budget
from raftkv_server.node.storage.log_trimmer import LogTrimmer
from raftkv_server.node.storage.notes_file import NotesFile
from raftkv_server.node.storage.snapshot_file import SnapshotFile, make_storage
from raftkv_server.node.storage.snapshot_sender import SenderLimits, SnapshotSender
from raftkv_server.node.storage.space import Reserves, SpaceMonitor, commit_bytes_max, low_bytes_of, queue_bytes_max
from raftkv_server.node.store import LocalStore
from raftkv_server.node.survey import describe
from raftkv_server.node.users import UserPublisher
from raftkv_server.node.writes.admission import Admission
from raftkv_server.node.writes.advertising import Advertiser
from raftkv_server.node.writes.batches import Batch, FutureSink
from raftkv_server.node.writes.formats import can_raise_format, check_format
from raftkv_server.node.writes.leader_tasks import Genesis, LeaseExpirer, Ticker
from raftkv_server.node.writes.proposer import Proposer
from raftkv_server.node.writes.revokes import RevokeGate
from raftkv_server.node.writes.sealing import Sealing
from raftkv_server.node.writes.size_gate import SizeGate
from raftkv_server.node.writes.timekeeper import Timekeeper
from raftkv_server.node.writes.token_expiry import TokenExpirer
from raftkv_server.process.datadir import DataDirectory
from raftkv_server.rates.ledger import Ledger
from raftkv_server.rates.waivers import Waivers
from raftkv_server.reads.leader import LeaderTimer
from raftkv_server.reads.revision_notifier import RevisionNotifier
from raftkv_server.tls.monitor import TlsMonitor
from raftkv_server.wal import Disk, DurableLog, RealDisk, SyncExecutor, ThreadExecutor

__all__ = ["Assembly", "NodeEnvironment"]

LOG_RESERVE_BYTES: Final = 16 << 20
QUESTIONS_FORMAT: Final = 8
"""Members that can read this format answer questions about rows and digests, whatever format the store has."""

SpoolSnapshot = Callable[[Callable[[], ReadTransaction], SenderLimits], Awaitable[Snapshot]]
"""Like `SnapshotSender.begin`."""

EngineFactory = Callable[[ConsensusContext, Any], Consensus]


@dataclass(frozen=True)
class NodeEnvironment:
    """The environment of a node: by default, this machine. A simulation passes its own."""

    config: Config
    registry: Registry
    data: DataDirectory
    logger: Any
    clock: Clock = field(default_factory=SystemClock)
    now_s: Callable[[], float] = time.time
    """Seconds since 1970, for the times of changes."""
    network: Network = field(default_factory=SystemNetwork)
    random: random.Random = field(default_factory=random.SystemRandom)
    """Given to the engine, for election timeouts and the like."""
    log_disk: Disk = field(default_factory=RealDisk)
    random_bytes: Callable[[int], bytes] = os.urandom
    """Source of random ids."""
    thread: Callable[[str], Executor] = one_thread
    """Makes a named executor with one thread, for blocking work."""
    log_executor: Callable[[], SyncExecutor] = field(
        default_factory=lambda: lambda: ThreadExecutor(asyncio.get_running_loop())
    )
    log_reserve_bytes: int = LOG_RESERVE_BYTES
    is_guest: bool = False
    """Whether the node runs inside another program. It then changes nothing in its process, starts no other, and has
    no node socket; its log starts small, and grows with the data directory."""
    notes: Callable[[Path], Notes] = NotesFile
    begin_snapshot: SpoolSnapshot = SnapshotSender.begin
    free_bytes: Callable[[Path], int] = free_bytes
    used_bytes: Callable[[Path], int] = used_bytes


class Assembly:
    """All parts of one node, by name."""

    def __init__(
        self,
        env: NodeEnvironment,
        *,
        fatal: Fatal,
        spawn: Callable[[Coroutine[Any, Any, None], str], Any],
        make_engine: EngineFactory | None = None,
        begins_log: bool = False,
        triage: Triage | None = None,
    ) -> None:
        """Open storage, machine and log. `make_engine` replaces the configured engine. Pass `begins_log` when another
        engine takes over the store: the core's log then begins at the store's position, in its epoch. Only a
        running node has a `triage`, and may open a directory whose store is set aside.

        Raises ConfigError, DataDirectoryError or StorageError, after closing everything it opened.
        """
        self.env = env
        self._fatal = fatal
        self._spawn = spawn
        self._begins_log = begins_log
        self._log: DurableLog | None = None
        self._has_replayed = False
        self._log_reserve_bytes = env.log_reserve_bytes
        self._leader_timer = LeaderTimer(self._publish_leader_state)
        self.maintenance_due = False
        """A reader process ended, and may have left stale readers in storage."""
        self.storage: CheckedStorage
        config, registry, logger = env.config, env.registry, env.logger
        if triage is None:
            env.data.require_store()
        self.triage = triage or Triage(config, registry, env.data, logger)
        self.storage_blame = Blame.of(registry.storage(config.storage.name), registry, logger)
        self.consensus_blame = Blame.of(registry.consensus(config.consensus.name), registry, logger)
        with self.storage_blame.refusing("open"):
            snapshot_file = self._open_storage()
        try:
            self._build(snapshot_file, make_engine)
        except BaseException:
            self._close_opened()
            raise
        if triage is not None:
            self._guard_writes()

    # ---------------------------------------------------------------- from the bottom up

    def _open_storage(self) -> SnapshotFile | None:
        config, registry, data = self.env.config, self.env.registry, self.env.data
        if self.triage.is_repairing:
            data.hiding_file.unlink(missing_ok=True)
        self._was_damaged = data.hiding_file.exists()
        """Whether the last census, also that of an earlier process, was of a damaged store."""
        if self._was_damaged:
            os.truncate(data.hiding_file, 0)  # the store may be another one by now
        storage, snapshot_file = make_storage(config, registry, data, self.env.logger)
        storage.on_damage = self.triage.note
        try:
            check_limits(config.storage.name, storage)
            if storage.space().free_bytes < config.limits.space_low_bytes:
                storage.release_reserve()  # the replay may need the reserved space
            if snapshot_file is not None:
                snapshot_file.load()
        except BaseException:
            storage.close()
            raise
        self.storage = storage
        self._reader = CheckedReader(storage.engine, self.triage.note)
        """For clients' requests. Unlike apply, they fail where a row may be hidden."""
        self._reopenings = 0
        """Added to the generation that workers are told, so that they open the store again."""
        self.storage_durable = snapshot_file is None
        return snapshot_file

    def _close_opened(self) -> None:
        if self._log is not None:
            self._log.close()
        self.storage.close()

    def _build(self, snapshot_file: SnapshotFile | None, make_engine: EngineFactory | None) -> None:
        """The order matters: each part uses those before it, and is told of applied entries after them."""
        offered = capabilities(self.env.config, self.env.registry)
        self._replicated = "replicated" in offered
        self._trimmer = LogTrimmer(self.env.config.log, is_replicated=self._replicated)
        self._build_machine(snapshot_file)
        low_bytes = low_bytes_of(self.storage, self.env.config.limits)
        self._build_write_path(snapshot_file, low_bytes)
        self._build_node_machine(snapshot_file, low_bytes)
        self.engine = self.proposer.engine = self._make_engine(make_engine)
        self._build_space_monitor(snapshot_file, low_bytes)
        self._build_background_tasks()
        self._build_admission()
        self._build_repair(snapshot_file)
        self.started = False
        self.stopping = False
        """The engine is stopping; do not call it any more."""
        self._replays = make_engine is None
        self._build_read_path(offered)
        self._build_status(offered)
        self._build_server()

    def _build_machine(self, snapshot_file: SnapshotFile | None) -> None:
        config, logger = self.env.config, self.env.logger
        with self.storage_blame.refusing("read"):
            self.machine = machine = StateMachine(self.storage, storage_durable=self.storage_durable, settled=False)
        if snapshot_file is not None:
            machine.mark_durable(machine.visible)
        self._check_identity()
        self.audit = AuditLog(config.security, machine, config.node.id, logger)

    def _build_write_path(self, snapshot_file: SnapshotFile | None, low_bytes: int) -> None:
        """Build the committer, the proposer, and what tells watches of their work."""
        config, machine = self.env.config, self.machine
        self.committer = Committer(
            machine,
            self.storage,
            commit_delay_s=config.limits.commit_delay_ms / 1_000,
            buffer_bytes=commit_bytes_max(config.limits, low_bytes),
            fatal=self._fail,
            blame=self.storage_blame,
            thread=self.env.thread,
            snapshot_file=snapshot_file,
        )
        self.notifier = RevisionNotifier(
            machine.revision, on_watched=self._on_watched, on_awaited=self.committer.show
        )
        self.watched = WatchRegistry(machine.revision, lambda: machine.revision, self.committer.commit_soon)
        self.watched.on_ranges = self._tell_engine_of_watches
        self.committer.on_visible = self._on_visible
        self.committer.on_durable = self._on_durable
        self.proposer = Proposer(
            config.node.id,
            int.from_bytes(self.env.random_bytes(8), "big"),
            now=self.env.clock.boottime,
            on_bug=self._fail,
            queue_commands=config.limits.queue_commands,
            queue_bytes=queue_bytes_max(config.limits, low_bytes, len(self.configured_members())),
        )

    def _build_node_machine(self, snapshot_file: SnapshotFile | None, low_bytes: int) -> None:
        """Build the engine's view of the store, with its copies and the space that it holds back."""
        config, data = self.env.config, self.env.data
        self._reserves = Reserves(self.storage, snapshot_file, self.env.free_bytes)
        copies_go_to = data.storage if snapshot_file is None else data.streams
        self.incoming = IncomingCopy(
            config.node.id,
            low_bytes=config.limits.space_low_bytes,
            free=partial(self.env.free_bytes, copies_go_to),
            used=partial(self.env.used_bytes, copies_go_to),
            now=self.env.clock.monotonic,
            logger=self.env.logger,
        )
        self._begin_for_backup = self._make_senders(low_bytes)
        self.node_machine = NodeMachine(
            self.machine,
            self.storage,
            self.committer,
            self.proposer,
            self.watched,
            begin_snapshot=self._make_senders(low_bytes),
            incoming=self.incoming,
            thread=self.env.thread,
            on_epoch=self._on_epoch,
            on_role=self._on_role,
            fatal=self._fatal,
            blame=self.storage_blame,
        )

    def _build_space_monitor(self, snapshot_file: SnapshotFile | None, low_bytes: int) -> None:
        config, data, logger, machine = self.env.config, self.env.data, self.env.logger, self.machine
        self.space = SpaceMonitor(
            machine,
            self.storage,
            self.proposer.propose,
            node_id=config.node.id,
            members=self._member_ids,
            statuses=self._member_statuses,
            directories=[data.log] if snapshot_file is None else [data.log, data.streams],
            is_durable=snapshot_file is None,
            low_bytes=config.limits.space_low_bytes,
            store_low_bytes=low_bytes,
            logger=logger,
            free=self._reserves.free_bytes,
            committer=self.committer,
        )
        self.space.measure()

    def _build_background_tasks(self) -> None:
        """Build the parts that propose commands by themselves."""
        config, data, logger, machine = self.env.config, self.env.data, self.env.logger, self.machine
        self.ticker = Ticker(machine, self.env.clock, self.proposer.propose)
        self.timekeeper = Timekeeper(
            machine,
            self.proposer.propose,
            clock=self.env.clock,
            now_s=self.env.now_s,
            can_raise_format=partial(can_raise_format, machine, self._member_ids),
        )
        self.expirer = LeaseExpirer(machine, self._propose_expiry, self._can_raise_format)
        self.token_expirer = TokenExpirer(
            machine, self.proposer.propose, now_s=self.env.now_s, audit=self.audit.write
        )
        self.quota_monitor = QuotaMonitor(machine, self.proposer.propose)
        self.genesis = Genesis(
            machine,
            self.proposer.begin_epoch,
            partial(self.env.random_bytes, 16),
            cluster_id=bytes.fromhex(data.identity.cluster_id),
            settings=config.cluster.settings,
            logger=logger,
        )
        self.node_machine.on_applied += (
            self.genesis.poll,
            self.expirer.poll,
            self.quota_monitor.poll,
            self.space.check,
        )
        self.digest_check = DigestCheck(
            machine,
            self.proposer.propose,
            node_id=config.node.id,
            members=self._member_ids,
            faulty=data.faulty,
            mark_faulty=data.mark_faulty,
            on_faulty=self._on_faulty,
            logger=logger,
        )
        self.node_machine.on_applied.append(self.digest_check.poll)
        self.advertiser = Advertiser(
            machine,
            self.proposer.propose,
            node_id=config.node.id,
            transports=[transport.name for transport in config.transports],
            members=self._member_ids,
            check_format=partial(check_format, machine, self._member_ids),
        )

    def _build_admission(self) -> None:
        config, machine = self.env.config, self.machine
        self.revokes = RevokeGate(
            machine,
            self.proposer,
            ReadBarrier(self._read_index, self._applied),
            can_raise_format=self._can_raise_format,
            now=self.env.clock.boottime,
        )
        self.admission = Admission(
            self.proposer,
            machine,
            self.space,
            self.digest_check,
            self.revokes,
            size_gate=SizeGate(machine, self.proposer, members=self._member_ids, now=self.env.clock.boottime),
            value_bytes=config.limits.value_bytes,
            check_format=partial(check_format, machine, self._member_ids),
        )

    def _build_repair(self, snapshot_file: SnapshotFile | None) -> None:
        """Build the parts that find and mend damage, here and on other members."""
        env, triage = self.env, self.triage
        self.scrubber = Scrubber(
            self.storage, snapshot_file, self.committer, triage, clock=env.clock, now_s=env.now_s, logger=env.logger
        )
        self.scrubber.on_census = self._on_census
        self.node_machine.on_applied.append(self.scrubber.note_store)
        self.member_service = MemberService(
            self._begin_copy,
            self.scrubber.request,
            can_read=self._can_read,
            bad_keys=lambda: self.scrubber.census.bad_keys,
            digests_at=self.machine.digests_at,
        )
        self._write_gate: WriteGate | None = None
        self.repair = Repair(
            config=env.config,
            engine=self.engine,
            machine=self.node_machine,
            triage=triage,
            scrubber=self.scrubber,
            audit=self.audit,
            set_faulty=self._on_damage_state,
            lacking_bytes=lambda: self.incoming.lacking_bytes(self.space.used_bytes),
            clock=env.clock,
            now_s=env.now_s,
            random=env.random,
            logger=env.logger,
        )
        self.digest_check.was_repaired = triage.files.repaired_file.exists()

    def _build_read_path(self, offered: Set[str]) -> None:
        """Build the parts that know how fresh this node's data and users are."""
        config, machine = self.env.config, self.machine
        self.barrier = ReadBarrier(self._read_index, self.committer.visible)
        self._lease_reads = "lease_reads" in offered
        has_read_index = {"replicated", "linearizable_reads"} <= offered
        self.lag_monitor = LagMonitor(machine, self.engine, self.env.clock, alone=not has_read_index)
        self.catch_up = CatchUpMonitor(
            self.engine,
            self.env.clock,
            logged_bytes=lambda: self.committer.logged_bytes,
            store_format=lambda: machine.state.form,
        )
        self.users = UserPublisher(
            machine,
            self.proposer.propose,
            node_id=config.node.id,
            members=self._member_ids,
            now=self.env.clock.boottime,
            confirmed_at=self._users_confirmed_at,
            cut_off_s=config.security.cut_off_s,
        )
        self.node_machine.on_applied.append(self.users.poll)

    def _build_status(self, offered: Set[str]) -> None:
        config, logger, machine = self.env.config, self.env.logger, self.machine
        self.status = NodeStatus(
            config=config,
            machine=machine,
            engine=self.engine,
            space=self.space,
            digest_check=self.digest_check,
            repair=self.repair,
            capabilities=sorted(offered),
            insecure_listeners=insecure_listeners(config, self.env.registry),
            exposed_listeners=exposed_listeners(config, self.env.registry),
            preferred_leader=PreferredLeader(
                config.node.leader_priority,
                self.engine,
                self.env.clock,
                logger,
                self.env.data.transfer_file,
                now_s=self.env.now_s(),
            ),
            write_checks=write_checks(config, self.env.registry),
            shared_options=shared_options(config, self.env.registry),
            unenforced_rules=lambda: unenforced_rules(config, self.env.registry, machine),
            warnings=[*config_warnings(config, self.env.registry)],
            metrics={
                "proposer": self.proposer.metrics,
                "storage": lambda: {**self.storage.figures(), **self.committer.metrics()},
                "state": machine.metrics,
                "reads": self.barrier.metrics,
                "digests": self.digest_check.metrics,
                "audit": self.audit.metrics,
            },
            replaying=lambda: not self.started,
            lag_monitor=self.lag_monitor,
            incoming=self.incoming,
            catch_up=self.catch_up,
            history=HistoryReach(
                machine,
                self.storage,
                leads=lambda: self.timekeeper.leads,
                members=self._member_ids,
                now_s=self.env.now_s,
            ),
            ledger=Ledger(machine, self.env.clock.boottime),
            tls=TlsMonitor(config, self.env.registry, self.env.now_s),
            restart_check=RestartCheck(
                config,
                self.env.registry,
                self.engine,
                context_for=self._context,
                is_new=lambda: self.is_new,
                logger=logger,
            ),
            needs_named_admin=partial(needs_named_admin, config, self.env.registry),
            now_s=self.env.now_s,
        )

    def _build_server(self) -> None:
        """Build the store for this process, and the socket for the others."""
        config, logger, machine = self.env.config, self.env.logger, self.machine
        self.sealing = Sealing(machine, self.proposer.propose, partial(self.env.random_bytes, 16))
        self.pause_detector = PauseDetector(self.env.clock.boottime)
        self.store = LocalStore(
            storage=self._reader,
            barrier=self.barrier,
            notifier=self.notifier,
            watched=self.watched,
            admission=self.admission,
            engine=self.engine,
            status=self.status,
            standing=lambda: self.server.standing,
            advertiser=self.advertiser,
            backup=self._begin_backup,
            users=self.users,
            waivers=Waivers(machine, self.env.clock.boottime, self.admission.recall, self.proposer.is_waiting),
            audit=self.audit,
            pause_detector=self.pause_detector,
            now_s=self.env.now_s,
            timeout_s=config.limits.request_timeout_s,
        )
        self.server = NodeServer(
            Services(
                node_id=config.node.id,
                admission=self.admission,
                proposer=self.proposer,
                barrier=self.barrier,
                notifier=self.notifier,
                watched=self.watched,
                calls=Calls(self.store, self.sealing),
                begin_snapshot=self._begin_backup,
                worker_gone=self._on_worker_gone,
                logger=logger,
            )
        )
        self.node_machine.on_acknowledged = self._on_acknowledged if self.env.is_guest else self.server.acknowledged
        self.server.show(*machine.visible, self.storage.generation)
        self._publish_standing()

    def _make_engine(self, make_engine: EngineFactory | None) -> Consensus:
        config, registry = self.env.config, self.env.registry
        plugin = registry.consensus(config.consensus.name)
        settings = registry.settings(plugin, config.consensus.settings)
        factory: EngineFactory = make_engine or registry.load(plugin)
        with self.consensus_blame.refusing("__init__", sure=True):
            engine = factory(self._context(config), settings)
        check_engine(config.consensus.name, engine)
        return engine

    def _context(self, config: Config) -> ConsensusContext:
        env = self.env
        return ConsensusContext(
            directory=env.data.consensus,
            identity=Identity(
                node_id=config.node.id,
                cluster_name=config.cluster.name,
                cluster_id=env.data.identity.cluster_id,
                history_id=self.machine.history_id.hex(),
                directory_id=env.data.identity.directory_id,
            ),
            bind=config.node.raft_bind,
            advertise=config.node.raft_advertise or config.node.raft_bind,
            members=self.configured_members(config),
            open_log=self._open_log,
            clock=env.clock,
            random=env.random,
            network=env.network,
            spawn=self._spawn,
            logger=env.logger.bind(engine=config.consensus.name),
            propose=lambda command, timeout_s: self.store.propose(command, timeout_s=timeout_s),
            secret=read_secret(config.cluster.secret_file),
            insecure=config.node.raft_insecure,
            describe=lambda: describe(self.status.examined, env.logger),
            answer_member=lambda request: self.member_service.answer(request),  # noqa: PLW0108 - it is built later
            previous_secret=read_secret(config.cluster.previous_secret_file, "previous_secret_file"),
            notes=env.notes(env.data.consensus),
            syncs=config.log.sync,
        )

    def configured_members(self, config: Config | None = None) -> list[Member]:
        """Return the members that a configuration names, by default the one in use, including this node."""
        config = config or self.env.config
        members = {config.node.id: config.node.raft_advertise or config.node.raft_bind, **config.cluster.members}
        return [Member(node_id, address) for node_id, address in members.items()]

    def _open_log(self) -> DurableLog:
        assert self._log is None, "an engine may open the log only once"
        config, data = self.env.config, self.env.data
        if not self._begins_log:
            check_log_exists(self.env.log_disk, data.log, self.machine.visible)
        self._size_log()
        self._log = self._reserves.log = log = DurableLog(
            data.log,
            executor=self.env.log_executor(),
            disk=self.env.log_disk,
            on_failed=self._fail,
            sync=config.log.sync,
            segment_bytes=self._trimmer.segment_bytes,
            reserve_bytes=self._log_reserve_bytes,
            stall_s=config.log.stall_s,
            random_bytes=self.env.random_bytes,
        )
        for cut in log.cuts:
            self.env.logger.info("the log was cut after a crash", what=cut)
        if self.env.free_bytes(data.log) < config.limits.space_low_bytes:
            log.release_reserve()
        if self.triage.is_repairing:
            return log
        store, history_id = self.machine.visible, self.machine.history_id
        goes_on = not self._begins_log and check_core_log(log, data.log, store, history_id)
        self.machine.settle()
        if not goes_on:
            log.reset(store, history_id)  # becomes durable before any later append, which is enough
        return log

    def _size_log(self) -> None:
        if (env := self.env).is_guest:
            self._trimmer.fit(env.used_bytes(env.data.path))
            self._log_reserve_bytes = min(env.log_reserve_bytes, self._trimmer.segment_bytes // 2)
            if self._log is not None:
                self._log.resize(self._trimmer.segment_bytes, self._log_reserve_bytes)

    def _on_acknowledged(self, index: int) -> None:
        """Tell a guest's readers, and keep its log short."""
        self.store.acknowledged(index)
        if self._trimmer.needs_commit(index, is_storage_durable=self.storage_durable):
            self._spawn(self._make_durable(index), "shortening the log")

    async def _make_durable(self, index: int) -> None:
        with suppress(StorageError):  # the committer reports it
            await self.committer.make_durable(index)

    def _check_identity(self) -> None:
        known, stored = self.env.data.identity.cluster_id, self.machine.cluster_id.hex()
        if stored and known and stored != known:
            raise IdentityMismatch(
                f"the store in {self.env.data.storage} is of cluster {stored}, the data directory of {known}; "
                "put back the storage folder that belongs here, or replace this node"
            )

    def _make_senders(self, store_low_bytes: int) -> BeginSnapshot:
        """Backups and members each get their own number of senders, so that backups never keep a member waiting."""
        env, limits, limit_bytes = self.env, self.env.config.limits, self.storage.space().limit_bytes
        allowed = SenderLimits(
            spool_directory=env.data.streams,
            store_directory=env.data.storage,
            pin_max_s=limits.pin_max_s,
            keep_free_bytes=2 * limits.space_low_bytes,
            store_bytes_max=limit_bytes and limit_bytes - store_low_bytes,
            revision=lambda: self.machine.revision,
        )

        def begin(read: Callable[[], ReadTransaction]) -> Awaitable[Snapshot]:
            if self.triage.scans_crash:
                raise damaged_store()
            return env.begin_snapshot(read, allowed)

        return begin

    @property
    def log(self) -> DurableLog:
        assert self._log is not None, "the engine did not open it"
        return self._log

    # ---------------------------------------------------------------- callbacks between the parts

    def _read_index(self, level: Level, timeout_s: float) -> Awaitable[int]:
        self.digest_check.refuse()
        if level == "lease" and not self._lease_reads:
            raise InvalidRequest(
                f"consensus {self.env.config.consensus.name!r} has no lease reads; use level=linearizable",
                code="bad_parameter",
            )
        return self.engine.read_index(level, timeout_s)

    def _applied(self, index: int) -> Awaitable[None]:
        """Wait until `index` is applied. That takes a storage commit only if it is not applied yet."""
        return self.committer.visible(0 if self.machine.applied.index >= index else index)

    async def _begin_backup(self) -> Snapshot:
        self.digest_check.refuse()
        self.audit.write({"event": "backup"})
        return await self.node_machine.snapshot(self._begin_for_backup)

    async def _begin_copy(self) -> Snapshot:
        self.digest_check.refuse()
        return await self.node_machine.snapshot()

    def _on_faulty(self, reason: str) -> None:
        self.engine.refuse_to_lead(reason)
        self.scrubber.suspect()

    def _on_damage_state(self, why_faulty: str) -> None:
        self.digest_check.set_damaged(why_faulty)
        self._guard_writes()

    def _on_census(self) -> None:
        """Tell the readers of all processes which tables hide rows, and the next start that the store is damaged."""
        hiding, is_damaged, data = self.scrubber.census.hiding, bool(self.scrubber.damage), self.env.data
        is_new = hiding != {*self._reader.hiding}
        if is_damaged and (is_new or not self._was_damaged):
            data.write_running(data.hiding_file, " ".join(hiding).encode())
        elif self._was_damaged and not is_damaged:
            data.hiding_file.unlink(missing_ok=True)
        self._reader.hiding, self._was_damaged = hiding, is_damaged
        self._guard_writes()
        if is_new:
            self._reopenings += 1
            self._on_visible()

    def _guard_writes(self) -> None:
        """Lead writes through the gate while the store is damaged. A node that is always whole never builds one."""
        is_damaged = self.expirer.is_store_damaged = self._was_damaged or bool(self.scrubber.damage)
        if is_damaged and self._write_gate is None:
            self._write_gate = WriteGate(
                self.machine,
                self._can_read,
                others=lambda: self._askable_ids() if self.admission.write_gate else [],
                ask=partial(ask_rows, self.engine),
                clock=self.env.clock,
            )
            self._spawn(self._write_gate.pass_commands(), "writes to a damaged store")
            self._spawn(self._write_gate.poll_members(), "bad keys of members")
        self.admission.write_gate = self._write_gate if is_damaged else None

    def _can_read(self, rows: NamedRows) -> bool:
        return can_read(self._reader, self.machine.leases, rows, may_scan=not self.triage.scans_crash)

    def _propose_expiry(self, command: bytes, timeout_s: float, weight: int) -> asyncio.Future[Outcome]:
        if (gate := self.admission.write_gate) is None:
            return self.proposer.propose(command, timeout_s, weight)
        sink = FutureSink(asyncio.get_running_loop())
        batch = Batch(sink, 0, [command], self.env.clock.boottime() + timeout_s, [weight])
        gate.add(batch, decode_command(command), partial(self.proposer.add, batch, always=True))
        return sink.future

    def _users_confirmed_at(self) -> float | None:
        """A node that has not applied its own log, or whose data is faulty, cannot vouch for its users."""
        if self.started and self._replays and self.machine.applied >= self.node_machine.applied:
            self._has_replayed = True  # later backlogs hold only entries that `complete_at` allows for
        return self.lag_monitor.complete_at if self._has_replayed and not self.digest_check.faulty else None

    def _fail(self, reason: str) -> None:
        self.node_machine.fatal(reason)

    def _publish_standing(self) -> None:
        machine = self.machine
        term = max(self.node_machine.role[1], machine.applied.term)
        self.server.publish_standing(Standing(term, machine.history_id, machine.visible_compacted))

    def _on_watched(self, is_watched: bool) -> None:
        self.committer.watch(is_watched)
        self._tell_engine_of_watches()

    def _tell_engine_of_watches(self) -> None:
        self.engine.set_watched(self.notifier.watched or bool(self.watched.ranges))

    def _on_visible(self) -> None:
        self._publish_standing()
        is_other_store = self.server.show(*self.machine.visible, self.storage.generation + self._reopenings)
        self.notifier.announce(self.machine.visible_revision)
        self.watched.shown(
            self.machine.visible_revision, self.machine.visible_compacted, is_other_store=is_other_store
        )

    def _on_durable(self, durable: Position) -> None:
        may_trim = self.started and not (self.stopping or self.triage.is_repairing)
        if may_trim and (index := self._trimmer.next_trim(durable.index, self.committer.logged_bytes, self._log)):
            self.engine.trim(index)

    def _on_epoch(self, cluster_id: bytes, history_id: bytes) -> None:
        """Record an epoch that begins or is joined in the data directory and the log, before storage commits it."""
        self.env.data.adopt_cluster_id(cluster_id.hex())
        if self._log is not None:
            known = self._log.history_id
            if known and known != history_id:
                raise IdentityMismatch(
                    f"the log is of history {known.hex()}, the data of {history_id.hex()}; replace this node"
                )
            self._log.set_history(history_id)
        self.engine.set_history(history_id)
        self._publish_standing()
        self.env.logger.info("the store's history", cluster_id=cluster_id.hex(), history_id=history_id.hex())

    def _on_role(self, role: Role, term: int, leader: str | None) -> None:
        leads = term if role == "leader" else None
        self._publish_standing()
        self._leader_timer.on_role(role, leader)
        self.ticker.on_leadership(leads)
        self.timekeeper.on_leadership(leads is not None)
        self.token_expirer.leads = self.quota_monitor.leads = leads is not None
        self.space.on_leadership(leads is not None)
        self.expirer.on_leadership(leads is not None)
        self.genesis.on_leadership(leads)
        self.env.logger.info("role", role=role, term=term, leader=leader)

    def _publish_leader_state(self, state: LeaderState) -> None:
        self.store.leader_monitor().update(state)
        self.server.publish_leader_state(state)

    def _on_worker_gone(self) -> None:
        self.maintenance_due = True

    # ---------------------------------------------------------------- maintenance

    async def compare_digests(self) -> None:
        if self._replicated:
            await self.digest_check.compare_newest(
                self._askable_ids, partial(ask_digests, self.engine), self.env.clock
            )

    async def maintain(self) -> None:
        """Clean up after reader processes that died."""
        self.maintenance_due = False
        await self.committer.run_in_writer(self.storage.maintain)

    @property
    def full(self) -> bool:
        """Whether storage or the log failed because the disk is full."""
        return self.committer.full or (self._log is not None and self._log.full)

    def note_space(self) -> None:
        """Measure free space and adjust the reserves and the log's budget."""
        self._size_log()
        self.space.poll()
        self._reserves.follow(low=self.space.low)
        self._set_log_budget()

    def trim_after_start(self) -> None:
        """Drop the entries that the last process kept for receivers of snapshots. The budget comes first, as it keeps
        those that absent members need."""
        if self._replicated and self._log is not None:
            self._set_log_budget()
            self._on_durable(self.machine.durable)

    def _set_log_budget(self) -> None:
        if self._replicated and self.started and not self.stopping:
            env, config = self.env, self.env.config
            directory = env.data.consensus if self._log is None else env.data.log
            spare = env.used_bytes(directory) + env.free_bytes(directory) - 2 * config.limits.space_low_bytes
            self.engine.set_log_budget(log_budget(config.log, store_bytes=self.space.used_bytes, spare_bytes=spare))

    async def surviving_log(self) -> SurvivingLog | None:
        """Return the log that the node will replay, before the engine starts; None if the engine does not show it.

        Raises DataDirectoryError if the log does not continue the store. The core's own log was checked when it was
        opened.
        """
        log = await self.engine.surviving_log()
        if log is not None:
            name = f"the log of consensus {self.env.config.consensus.name!r}"
            if not self.triage.is_repairing:
                check_log(log, name, self.machine.applied, self.machine.history_id)
            self.machine.settle()
        elif self._log is not None:
            log = describe_log(self._log)
        self.timekeeper.replay_index = 0 if log is None else log.last.index
        self.triage.has_old_entries = self.timekeeper.replay_index > 1
        return log

    async def bootstrap_if_configured(self) -> None:
        """Bootstrap a cluster if the configuration asks for it, the store has no epoch, and the engine agrees."""
        if not self.env.config.node.bootstrap or not self.is_new:
            return
        members = self.configured_members()
        if await self.engine.ask_before_bootstrap(members):
            if not self.machine.revision and self.env.data.unrestored_file.exists():
                raise DataDirectoryError(
                    f"a restore into {self.env.data.path} was begun and not finished: run `raftkv restore` again, "
                    "or begin with an empty directory"
                )
            await self.engine.bootstrap(members, Position(0, 0))

    def _member_ids(self) -> list[str]:
        return [member.node_id for member in self.engine.members()]

    def _askable_ids(self) -> list[str]:
        """Return the other members that know all requests of `damage/copies.py`."""
        reports, members = self.machine.members, [] if self.stopping else self._member_ids()
        others = (each for each in members if each in reports and each != self.env.config.node.id)
        return [each for each in others if QUESTIONS_FORMAT in reports[each].formats]

    def _can_raise_format(self) -> bool:
        return can_raise_format(self.machine, self._member_ids, LEASE_RULES_FORM)

    def _member_statuses(self) -> Sequence[MemberStatus]:
        return self.engine.member_statuses()

    @property
    def is_new(self) -> bool:
        """Whether the node has never had data: no epoch, and nothing applied."""
        return not (self.machine.history_id or self.machine.applied.index or self.triage.is_repairing)

    def close_storage(self) -> None:
        """Close storage and the log. Call it after the engine has stopped and no commit is running."""
        self.machine.close()
        self._close_opened()
