"""Moves the data of a stopped node to another consensus engine, after the cluster was sealed.

    migrate(config_for, "sidecar", registry, logger, confirm)      # on every node, before any is started

A *seal* is the log entry, written by `raftkv seal`, after which all writes are rejected. So every member that applied
the seal holds exactly the same data. On each member, the migration resets the applied position to that of the seal,
and starts the new engine at that position with the same members. The id of the new Raft log (epoch) comes from the
seal. Indexes, revisions and retained history continue.

Only the store can tell whether the seal was applied, never the log: an entry that is only in the log may not be
committed, and a node that migrated because of it would be on its own.

After a crash before the data directory is marked `migrating`, the node still uses the old engine. Once the directory
is marked, no node can start on it until `migrate` completes the change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from raftkv_core.config import Config
from raftkv_core.config.checks import capabilities, check_machine, load_selected
from raftkv_core.errors import ConfigError, DataDirectoryError
from raftkv_core.interfaces.consensus import Member, Position
from raftkv_core.interfaces.storage import WriteTransaction
from raftkv_core.registry import Registry
from raftkv_server.cli.offline.stopped_node import OfflineParts, begin_engine, change_store, rewrite_store
from raftkv_server.cli.terminal import progress
from raftkv_server.fsm.snapshots.new_epoch import continue_after_seal
from raftkv_server.fsm.storage.meta import read_meta
from raftkv_server.fsm.storage.scrub import find_damage
from raftkv_server.node.assembly.consensus import configured_members
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.assembly.store_selection import select_store
from raftkv_server.process.datadir import DataDirectory, Layout, Migration, read_identity, read_migration

__all__ = ["SealedNode", "migrate"]

_ADVICE_TO_REPLACE: Final = (
    "once the others run, move this data directory aside, and replace this node by one with a new id"
)


@dataclass(frozen=True)
class SealedNode:
    """Summary of a node's data after `raftkv seal` has stopped all writes for a change of engine.

    All fields but `node_id` are equal on every member.
    """

    node_id: str
    cluster_name: str
    engine: str
    """The old engine."""
    sealed: Position
    revision: int
    keys: int
    digest: str
    """The state hash, as 16 hex digits."""
    members: Sequence[Member]
    history_id: str
    next_history_id: str


def migrate(
    config_for: Callable[[str], Config],
    to: str,
    registry: Registry,
    logger: Any,
    confirm: Callable[[SealedNode], None],
    *,
    erase: bool = False,
) -> bool:
    """Switch a stopped node's data to the consensus engine `to`, or complete an interrupted switch.

    The store must be sealed, which means closed to writes by `raftkv seal`. Returns False if it is not, and already
    uses `to`. `config_for` returns the node's configuration for an engine. `confirm` is called before a new migration
    changes anything, and raises to refuse. The log always begins anew; `erase` rewrites the store too, so that no
    file holds a compacted value.

    Raises ConfigError, DataDirectoryError or StorageError.
    """
    new_config = config_for(to)
    identity = read_identity(Layout(new_config.node.data_dir))
    if identity is None:
        raise DataDirectoryError(f"{new_config.node.data_dir} holds no cluster data; there is nothing to migrate")

    old_config = config_for(identity.consensus)
    with DataDirectory.open(old_config, migrating=True) as data:
        migration = _interrupted_migration(data, to)
        if migration is None:
            with progress("verifying the data"):
                sealed_node = asyncio.run(_inspect(old_config, registry, data, logger))
            if sealed_node is None:
                if identity.consensus == to:
                    return False
                raise _not_sealed(old_config)
            _check_members_keep_tls(old_config, new_config, registry)
            migration = _plan(sealed_node, new_config, to, registry)
            confirm(sealed_node)

        if erase:
            # This precedes the migration, so that the node can still start if the disk has no space for the copy.
            with progress("rewriting the store"):
                rewrite_store(old_config, registry, data)

        _switch_engine(new_config, registry, data, logger, migration)
        logger.info("the consensus engine was changed", engine=to, history_id=migration.history_id)

    return True


def _interrupted_migration(data: DataDirectory, to: str) -> Migration | None:
    """Return the migration that an earlier run left unfinished, if any. Raises ConfigError unless it is to `to`."""
    migration = read_migration(data)
    if migration is not None and migration.to != to:
        raise ConfigError(
            f"a migration to {migration.to!r} was interrupted here; complete it with --to {migration.to}"
        )
    return migration


def _switch_engine(
    config: Config, registry: Registry, data: DataDirectory, logger: Any, migration: Migration
) -> None:
    """Replace the old engine's files with the new engine's. A marker keeps the node from starting in between."""
    data.begin_migration(migration)
    with progress("changing the engine"):
        change_store(config, registry, data, partial(_continue_epoch, migration.history_id))
        data.clear_engine()
        members = [Member(*member) for member in migration.members]
        asyncio.run(begin_engine(NodeEnvironment(config, registry, data, logger), members, begins_log=True))

    data.end_migration(migration)


async def _inspect(config: Config, registry: Registry, data: DataDirectory, logger: Any) -> SealedNode | None:
    """Verify a stopped node's store, and summarize it for a change of consensus engine.

    Returns None if the store is not sealed, which means that `raftkv seal` has not closed it to writes.
    """
    if data.faulty:
        raise DataDirectoryError(f"cannot migrate this node: {data.faulty}; {_ADVICE_TO_REPLACE}")
    env = NodeEnvironment(config, registry, data, logger)
    # Choose the store files to use, then open them together with the consensus engine, without starting the node.
    await select_store(env)
    node = OfflineParts(env)
    try:
        state_machine = node.parts.machine
        if not state_machine.is_sealed:
            return None

        with node.parts.state.storage.read() as txn:
            corruption = find_damage(txn)
        if corruption:
            raise DataDirectoryError(
                f"cannot migrate this node: the store is inconsistent ({corruption}); {_ADVICE_TO_REPLACE}"
            )

        members = await node.parts.engine.surviving_members(state_machine.engine_state)
        if node.failure:
            raise DataDirectoryError(f"cannot migrate this node: {node.failure}")

        if members is None:
            # This consensus engine does not store the membership.
            members = _members_from_config(config, registry, data, node)
        return SealedNode(
            node_id=config.node.id,
            cluster_name=config.cluster.name,
            engine=config.consensus.name,
            sealed=state_machine.state.sealed,
            revision=state_machine.revision,
            keys=state_machine.state.keys,
            digest=f"{state_machine.digest:016x}",
            members=members,
            history_id=state_machine.history_id.hex(),
            next_history_id=state_machine.next_history_id.hex(),
        )
    finally:
        await node.close(durable=False)


def _members_from_config(
    config: Config, registry: Registry, data: DataDirectory, node: OfflineParts
) -> Sequence[Member]:
    """Return the configured members, for a consensus engine that does not store membership.

    A single-node engine returns only this node, even if the configuration already lists later members. The directory
    id is kept, so that a lost disk is noticed after others join.
    """
    members = configured_members(node.parts.env.config)
    if "replicated" in capabilities(config, registry):
        return members
    me = config.node.id
    directory_id = data.identity.directory_id
    return [replace(member, directory_id=directory_id) for member in members if member.node_id == me]


def _not_sealed(config: Config) -> DataDirectoryError:
    return DataDirectoryError(
        f"cannot migrate this node: the store in {config.node.data_dir} is not sealed. Seal the cluster while it "
        "runs: raftkv seal. If you did, this node stopped before it received the seal: start it and the others again "
        f"under {config.consensus.name!r} until `raftkv status` of each says it is sealed, then stop them. If the "
        f"others were migrated already, {_ADVICE_TO_REPLACE}"
    )


def _check_members_keep_tls(old: Config, new: Config, registry: Registry) -> None:
    """Raise ConfigError if only the old engine's table has the options for TLS between the members."""
    had_tls = old.consensus.settings.get("tls_certificate_file")
    will_have_tls = new.consensus.settings.get("tls_certificate_file")
    if had_tls and not will_have_tls and "replicated" in capabilities(new, registry):
        raise ConfigError(
            f"the members would lose TLS, because [consensus.{new.consensus.name}] has no tls_certificate_file; "
            "nothing was changed. On every node, copy the options that begin with tls_ from "
            f"[consensus.{old.consensus.name}] to [consensus.{new.consensus.name}], and run this again"
        )


def _plan(found: SealedNode, new: Config, to: str, registry: Registry) -> Migration:
    """Plan the change of consensus engine.

    Raises ConfigError or DataDirectoryError if the new engine could not start with this data.
    """
    load_selected(new, registry)
    check_machine(new, registry, prepare=True)
    if found.node_id not in [member.node_id for member in found.members]:
        raise DataDirectoryError(
            f"cannot migrate this node: {found.node_id} is not a member of the cluster; {_ADVICE_TO_REPLACE}"
        )
    if len(found.members) > 1 and "replicated" not in capabilities(new, registry):
        raise ConfigError(
            f"consensus {to!r} supports one node, but the cluster has {len(found.members)} members; choose an engine "
            "that replicates"
        )

    members = tuple((member.node_id, member.address, member.directory_id) for member in found.members)
    return Migration(to=to, history_id=found.next_history_id, members=tuple(sorted(members)))


def _continue_epoch(history_id: str, txn: WriteTransaction) -> None:
    """Make the sealed (read-only) store writable again, under the new Raft log id `history_id`.

    Does nothing if an earlier attempt has done so.
    """
    if read_meta(txn).identity.history_id.hex() != history_id:
        continue_after_seal(txn)
