"""Recovery from the loss of the majority: one node's data becomes a new cluster with that node as its only member.

    recover(config, registry, logger, confirm)     # on a stopped node; then start it

Recovery first verifies the store, because no other member will be left to repair it. It applies every entry of the
surviving log, committed or not, because acknowledged writes may be among them. Then the store begins a Raft log with
a new id (an epoch, see `fsm.snapshots.new_epoch`), so that no node of the old cluster can join and no revision is
reused. Finally, the engine is bootstrapped with this node alone. After a crash in between, no node can start on the
directory until `recover` has completed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftkv_core.config import Config
from raftkv_core.config.checks import capabilities
from raftkv_core.errors import ConfigError, DataDirectoryError, StorageDamaged
from raftkv_core.interfaces.consensus import Member, Position, SurvivingLog
from raftkv_core.interfaces.storage import WriteTransaction
from raftkv_core.registry import Registry
from raftkv_server.cli.offline.stopped_node import OfflineParts, begin_engine, change_store
from raftkv_server.cli.terminal import progress
from raftkv_server.fsm.snapshots.new_epoch import begin_new_epoch
from raftkv_server.fsm.storage.meta import read_meta
from raftkv_server.fsm.storage.scrub import find_damage
from raftkv_server.node.assembly import Assembly
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.assembly.store_selection import select_store
from raftkv_server.node.storage.restore_clock_check import check_revisions
from raftkv_server.process.datadir import DataDirectory

__all__ = ["Survivor", "recover"]

_WAYS_OUT: Final = (
    "Keep this directory. Recover another surviving node, restore a backup, or export the readable keys with "
    "`raftkv salvage`"
)


@dataclass(frozen=True)
class Survivor:
    """Summary of a surviving node's data and log, shown before a disaster recovery."""

    node_id: str
    cluster_name: str
    history_id: str
    revision: int
    keys: int
    applied: int
    last: Position
    """Position of the log's last entry."""


def recover(
    config: Config,
    registry: Registry,
    logger: Any,
    confirm: Callable[[Survivor], None],
    *,
    min_revision: int | None = None,
    short: bool = False,
    accept_damage: bool = False,
) -> Survivor | None:
    """Turn the stopped node of `config` into a new single-member cluster that keeps the node's data.

    `confirm` is called before anything changes, and aborts the recovery by raising. Returns a description of the
    recovered data, or None if the call only completed an interrupted recovery.

    New revisions start above `min_revision`. By default they are derived from the clock, which must not be behind the
    data. `short` keeps revisions below 10^14, for Lua clients. A store that is corrupt, or has diverged from the
    other members', is refused unless `accept_damage` is set.

    Raises ConfigError, DataDirectoryError or StorageError.
    """
    if "replicated" not in capabilities(config, registry):
        raise ConfigError(
            f"consensus {config.consensus.name!r} has a single node, so there is no majority to lose. Start the "
            "node, or restore a backup"
        )

    with DataDirectory.open(config, recovering=True) as data:
        env = NodeEnvironment(config, registry, data, logger)
        survivor: Survivor | None = None
        if not data.recovery_file.exists():
            survivor = asyncio.run(_apply_log(env, confirm, accept_damage=accept_damage))
            check_revisions(survivor.revision, min_revision=min_revision, short=short)
            data.begin_recovery()

        logger.warning("forcing a new cluster from this node's data; writes that it lacks are lost")
        with progress("starting a new epoch"):
            change_store(config, registry, data, partial(_begin_epoch, min_revision or 0, short=short))
            data.clear_engine()
            node = config.node
            asyncio.run(begin_engine(env, [Member(node.id, node.raft_advertise or node.raft_bind)]))

        # The other members are gone, so this node's data now counts as correct.
        data.faulty_file.unlink(missing_ok=True)
        data.end_joining()
        data.end_recovery()
        logger.warning("this node is the only member now; start it, and let new nodes join")
        return survivor


def _scan_store(parts: Assembly) -> str:
    """Read the whole store, and describe the first corruption in it; "" if it is intact."""
    with progress("verifying the data"), parts.state.storage.read() as txn:
        return find_damage(txn)


def _refuse_damage(data: DataDirectory, damage: str) -> None:
    """Raise DataDirectoryError, with the ways out, if `damage` describes a fault in this node's data."""
    if damage:
        raise DataDirectoryError(
            f"{data.path} cannot be recovered: {damage}. {_WAYS_OUT}. To go on with this node's damaged data anyway, "
            "pass --accept-damage; a corrupt store can neither be backed up nor copied to new members"
        )


def _raise_if_failed(opened: OfflineParts) -> None:
    if opened.failure:
        raise DataDirectoryError(
            f"this node cannot be recovered, and nothing was changed: {opened.failure}. {_WAYS_OUT}"
        )


async def _open_node(env: NodeEnvironment) -> OfflineParts:
    """Open the stopped node. Raises DataDirectoryError, with the ways out, if its store is too corrupt for that."""
    try:
        with progress("reading the data"):
            await select_store(env)
            return OfflineParts(env)
    except StorageDamaged as error:
        raise DataDirectoryError(f"{env.data.path} cannot be recovered: {error}. {_WAYS_OUT}") from error


async def _apply_log(env: NodeEnvironment, confirm: Callable[[Survivor], None], *, accept_damage: bool) -> Survivor:
    """For disaster recovery, apply a stopped node's whole Raft log to its store, including uncommitted entries.

    `confirm` first gets a summary of the node, and raises to refuse. Returns the summary of the resulting data.
    """
    node = await _open_node(env)
    has_applied_log = False
    try:
        log = await node.parts.surviving_log()
        if log is None:
            raise ConfigError(
                f"consensus {env.config.consensus.name!r} does not expose its log, so this node cannot be recovered"
            )

        is_already_recovered = _is_freshly_recovered(node.parts, log.last)
        belongs_to_cluster = node.parts.machine.history_id or log.begun or is_already_recovered
        if not belongs_to_cluster:
            raise DataDirectoryError(
                f"{env.data.path} holds no cluster data; there is nothing to recover. Start it as a new node"
            )

        if not accept_damage:
            _refuse_damage(env.data, env.data.faulty or _scan_store(node.parts))

        summary = _survivor(env, node.parts, log.last)
        confirm(summary)
        if is_already_recovered:
            return summary

        await _replay_durably(node, log)
        has_applied_log = True
        if not accept_damage:
            # Applying the log may have revealed that this node's data has diverged.
            _refuse_damage(env.data, env.data.faulty)
        return _survivor(env, node.parts, log.last)
    finally:
        await node.close(durable=has_applied_log)


def _is_freshly_recovered(parts: Assembly, last: Position) -> bool:
    """Return whether a recovery has completed, and the node has not started since.

    The store then has data but no applied entry, and the log's only entry names the members.
    """
    return bool(parts.machine.revision) and not parts.machine.applied.index and last.index == 1


async def _replay_durably(node: OfflineParts, log: SurvivingLog) -> None:
    """Apply the log entries that the store lacks, and sync the store."""
    parts = node.parts
    with progress("applying the log") as show_progress:
        async for entries in log.read(parts.machine.applied.index + 1):
            previous_index = entries[0].index - 1
            parts.node_machine.apply(previous_index, entries)
            await parts.node_machine.wait_for_room()
            _raise_if_failed(node)
            show_progress(f"applying the log: {parts.machine.applied.index:,} of {log.last.index:,}")

        if parts.machine.applied.index < log.last.index:
            raise DataDirectoryError(
                f"this node cannot be recovered: the log ends at {log.last.index}, but the store only reaches "
                f"{parts.machine.applied.index}; the store is an older copy than the log, so recover another node"
            )

        await parts.state.committer.make_durable(parts.machine.applied.index)

    _raise_if_failed(node)


def _survivor(env: NodeEnvironment, parts: Assembly, last: Position) -> Survivor:
    machine = parts.machine
    return Survivor(
        env.config.node.id,
        env.config.cluster.name,
        machine.history_id.hex(),
        machine.revision,
        machine.state.keys,
        machine.applied.index,
        last,
    )


def _begin_epoch(min_revision: int, txn: WriteTransaction, *, short: bool) -> None:
    if read_meta(txn).identity.history_id:
        begin_new_epoch(txn, min_revision, short=short, succeeds=True)
