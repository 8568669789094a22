"""Builds the node's status from all its other parts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from raftkv_core.config.checks import config_warnings, insecure_listeners
from raftkv_server._util.failure_streaks import FailureStreaks
from raftkv_server.node.assembly.consensus import ConsensusParts
from raftkv_server.node.assembly.reads import ReadParts
from raftkv_server.node.assembly.state import StateParts
from raftkv_server.node.assembly.writes import WriteParts
from raftkv_server.node.catch_up_monitor import CatchUpMonitor
from raftkv_server.node.config_checksums import shared_options, unenforced_rules, write_checks
from raftkv_server.node.corruption.repair import Repair
from raftkv_server.node.engine_dependencies import SystemNetwork
from raftkv_server.node.health.symptoms import RepeatedElections
from raftkv_server.node.history_window_report import HistoryWindowReport
from raftkv_server.node.leadership_transfer import LeadershipTransfers
from raftkv_server.node.removal_detection import RemovalCheck
from raftkv_server.node.restart_check import RestartCheck
from raftkv_server.node.status import NodeStatus, exposed_listeners, needs_named_admin
from raftkv_server.node.writes.proposer import Proposer
from raftkv_server.process.heartbeat import shared_memory
from raftkv_server.rates.token_buckets import Ledger
from raftkv_server.tls.monitor import TlsMonitor

__all__ = ["make_status"]


def make_status(
    state: StateParts,
    consensus: ConsensusParts,
    proposer: Proposer,
    reads: ReadParts,
    writes: WriteParts,
    *,
    repair: Repair,
    leader_changes: Callable[[], int],
) -> NodeStatus:
    """Create the `NodeStatus`, with the monitors that only it uses, and connect it to the node's parts."""
    env = state.env
    machine = state.machine
    config = env.config
    logger = env.logger
    return NodeStatus(
        config=config,
        machine=machine,
        engine=consensus.engine,
        space=writes.space,
        digest_check=reads.digest_check,
        repair=repair,
        capabilities=sorted(consensus.capabilities),
        insecure_listeners=insecure_listeners(config, env.registry),
        exposed_listeners=exposed_listeners(config, env.registry),
        leadership=LeadershipTransfers(
            config.node,
            consensus.engine,
            env.clock,
            logger,
            env.data.transfer_file,
            now_s=env.now_s(),
        ),
        write_checks=write_checks(config, env.registry),
        shared_options=shared_options(config, env.registry),
        unenforced_rules=lambda: unenforced_rules(config, env.registry, machine),
        warnings=[*config_warnings(config, env.registry)],
        metrics={
            "proposer": proposer.metrics,
            "storage": lambda: {**state.storage.figures(), **state.committer.metrics()},
            "state": machine.metrics,
            "reads": reads.metrics,
            "digests": reads.digest_check.metrics,
            "audit": state.audit.metrics,
        },
        commit_metrics=state.committer.metrics,
        replaying=lambda: not consensus.started,
        lag_monitor=reads.lag_monitor,
        health=reads.health,
        hang_monitor=reads.hang_monitor,
        removal_check=RemovalCheck(config.node, consensus.engine, env.clock),
        incoming=state.incoming,
        catch_up=CatchUpMonitor(
            consensus.engine,
            env.clock,
            logged_bytes=lambda: state.committer.logged_bytes,
            store_format=lambda: machine.state.format_version,
        ),
        history=HistoryWindowReport(
            machine,
            state.storage,
            leads=lambda: writes.timekeeper.leads,
            members=consensus.member_ids,
            now_s=env.now_s,
        ),
        ledger=Ledger(machine, env.clock.boottime),
        tls=TlsMonitor(config, env.registry, env.now_s),
        restart_check=RestartCheck(
            config,
            env.registry,
            consensus.engine,
            # A restarted node would not have the cached DNS results.
            context_for=lambda changed: replace(consensus.context(changed), network=SystemNetwork()),
            is_new=lambda: consensus.is_new,
            logger=logger,
        ),
        needs_named_admin=partial(needs_named_admin, config, env.registry),
        now_s=env.now_s,
        leader_changes=leader_changes,
        elections=RepeatedElections(env.clock.monotonic),
        failure_streaks=FailureStreaks(None if env.is_embedded else shared_memory(), env.clock.boottime),
        is_leaderless=reads.is_leaderless,
    )
