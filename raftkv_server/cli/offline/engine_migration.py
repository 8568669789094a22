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

_REPLACE: Final = "replace this node (a new node id and an empty data directory) once the others run"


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
    """Switch a stopped node's data to the consensus engine `to`. Return False if it already uses that engine.

    `config_for` returns the node's configuration for an engine. `confirm` is called before anything changes, and
    raises an exception to refuse. It is not called again when this completes an interrupted change. The log always
    begins anew; with `erase` the store's files do too, so that no file holds a compacted value.

    Raises ConfigError, DataDirectoryError or StorageError.
    """
    new = config_for(to)
    identity = read_identity(Layout(new.node.data_dir))
    if identity is None:
        raise DataDirectoryError(f"{new.node.data_dir} holds no cluster data; there is nothing to migrate")

    old = config_for(identity.consensus)
    with DataDirectory.open(old, migrating=True) as data:
        migration = read_migration(data)
        if migration is not None and migration.to != to:
            raise ConfigError(
                f"a migration to {migration.to!r} was interrupted here; complete it with --to {migration.to}"
            )

        if migration is None:
            with progress("verifying the data"):
                found = asyncio.run(_inspect(old, registry, data, logger))
            if found is None:
                if identity.consensus == to:
                    return False
                raise _not_sealed(old)
            migration = _plan(found, new, to, registry)
            confirm(found)

        if erase:  # before the mark, so that a disk without space for the copy leaves a node that starts
            with progress("rewriting the store"):
                rewrite_store(old, registry, data)

        data.begin_migration(migration)
        with progress("changing the engine"):
            change_store(new, registry, data, partial(_continue_epoch, migration.history_id))
            data.clear_engine()
            members = [Member(*member) for member in migration.members]
            asyncio.run(begin_engine(NodeEnvironment(new, registry, data, logger), members, begins_log=True))

        data.end_migration(migration)
        logger.info("the consensus engine was changed", engine=to, history_id=migration.history_id)

    return True


async def _inspect(config: Config, registry: Registry, data: DataDirectory, logger: Any) -> SealedNode | None:
    """Verify the stopped node's store and summarize it; return None if `raftkv seal` has not sealed it."""
    if data.faulty:
        raise DataDirectoryError(f"cannot migrate this node: {data.faulty}; {_REPLACE}")
    env = NodeEnvironment(config, registry, data, logger)
    await select_store(env)
    opened = OfflineParts(env)
    try:
        machine = opened.parts.machine
        if not machine.is_sealed:
            return None

        with opened.parts.state.storage.read() as txn:
            wrong = find_damage(txn)
        if wrong:
            raise DataDirectoryError(f"cannot migrate this node: the store is inconsistent ({wrong}); {_REPLACE}")

        members = await opened.parts.engine.surviving_members(machine.engine_state)
        if opened.failure:
            raise DataDirectoryError(f"cannot migrate this node: {opened.failure}")

        return SealedNode(
            config.node.id,
            config.cluster.name,
            config.consensus.name,
            machine.state.sealed,
            machine.revision,
            machine.state.keys,
            f"{machine.digest:016x}",
            _configured(config, registry, data, opened) if members is None else members,
            machine.history_id.hex(),
            machine.next_history_id.hex(),
        )
    finally:
        await opened.close(durable=False)


def _configured(config: Config, registry: Registry, data: DataDirectory, opened: OfflineParts) -> Sequence[Member]:
    """Return the configured members, for a consensus engine that does not store membership.

    A single-node engine returns only this node, even if the configuration already lists later members. The directory
    id is kept, so that a lost disk is noticed after others join.
    """
    members = configured_members(opened.parts.env.config)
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
        f"others were migrated already, {_REPLACE}"
    )


def _plan(found: SealedNode, new: Config, to: str, registry: Registry) -> Migration:
    """Plan the change of consensus engine.

    Raises ConfigError or DataDirectoryError if the new engine could not start with this data.
    """
    load_selected(new, registry)
    check_machine(new, registry, prepare=True)
    if found.node_id not in [member.node_id for member in found.members]:
        raise DataDirectoryError(
            f"cannot migrate this node: {found.node_id} is not a member of the cluster; {_REPLACE}"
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
