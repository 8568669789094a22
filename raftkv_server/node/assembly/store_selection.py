"""Chooses between the store and the snapshot file before a node's parts are built (`node/DESIGN.md`).

A crash may tear a store that is not `durable`. But that capability can change between two starts, so the store may
also be the only copy of some writes. It is therefore replaced only if the file and the log can rebuild it.
"""

from __future__ import annotations

from contextlib import closing, suppress

from raftkv_core.commands.decode import parse_command
from raftkv_core.commands.entries import decode_entry, operation_of
from raftkv_core.commands.opcodes import NO_BASE, Base, Op
from raftkv_core.commands.typed.cluster import Genesis
from raftkv_core.config.checks import capabilities
from raftkv_core.errors import ConfigError, StorageDamaged, StorageError, StorageFull, StreamInvalid
from raftkv_core.interfaces.consensus import EntryKind, SurvivingLog
from raftkv_core.interfaces.storage import Storage
from raftkv_server.fsm.snapshots.snapshot import SnapshotHeader
from raftkv_server.fsm.storage.meta import Meta, read_meta
from raftkv_server.fsm.storage.scrub import UNREADABLE
from raftkv_server.node.assembly.consensus import inspecting_log
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.plugin_errors import Blame
from raftkv_server.node.storage.non_durable_storage import FILE_NAME, SnapshotFile, make_storage

__all__ = ["select_store"]


async def select_store(env: NodeEnvironment) -> None:
    """Make it safe to load the snapshot file of a non-durable storage, or to trust the store of a durable one.

    Raises ConfigError, with nothing changed, if the file would replace the only copy of a write.
    """
    is_durable = "durable" in capabilities(env.config, env.registry)
    if env.data.damaged.exists() or (is_durable and not (env.data.streams / FILE_NAME).exists()):
        return
    blame = Blame.of(env.registry.storage(env.config.storage.name), env.registry, env.logger)
    storage, _file = make_storage(env.config, env.registry, env.data, env.logger)
    with closing(storage), blame.refusing("open"), suppress(StreamInvalid):  # `load` reports a corrupt file
        await _select(env, storage, SnapshotFile(env.data.streams, storage), is_durable=is_durable)


async def _select(env: NodeEnvironment, storage: Storage, file: SnapshotFile, *, is_durable: bool) -> None:
    header, stored = file.read_header(), None
    with suppress(StorageError, *UNREADABLE), storage.read() as txn:  # a crash may have torn these rows too
        stored = read_meta(txn)
    if stored and stored.identity.cluster_id.hex() not in ("", env.data.identity.cluster_id):
        return  # another cluster's store, which `StateParts` refuses
    is_covered = stored is not None and _covers(header, stored)
    can_rebuild = has_log = False
    if is_durable or not is_covered:
        async with inspecting_log(env) as log:
            has_log = log is not None
            can_rebuild = log is not None and await _continues(log, header, stored)
    if is_durable:
        with suppress(StorageDamaged, StorageFull):  # the store is used as it is
            if can_rebuild:
                file.load()
            if can_rebuild or (stored and not is_covered):
                file.remove()
    elif is_covered or can_rebuild:
        if not file.exists() and (can_rebuild or any(env.data.storage.iterdir())):
            with suppress(StorageFull):  # the node can still serve stale reads
                storage.begin_restore().activate()
                file.write()  # of the empty store, so that no later start trusts what a crash leaves
    elif has_log and header.history_id:
        raise _refusal(env)
    else:
        _save_store(env, file, has_data=bool(header.history_id or header.revision), has_log=has_log)


def _save_store(env: NodeEnvironment, file: SnapshotFile, *, has_data: bool, has_log: bool) -> None:
    """Write a store that may be the only copy to the file. If that fails, a file without data yields to the store."""
    try:
        file.write()
    except StorageFull:
        if has_data:
            raise
        file.remove()
    except (StorageError, *UNREADABLE) as error:  # with a hidden log, assume that a crash has torn the store
        if has_log and has_data:
            raise _refusal(env) from error
        if has_log:
            file.remove()


def _covers(header: SnapshotHeader, stored: Meta) -> bool:
    """Return whether the snapshot has every write of the store. Only revisions can be compared across epochs."""
    state = stored.state
    if header.history_id and header.history_id == stored.identity.history_id:
        return state.index <= header.position.index
    if not state.index and (state.base == NO_BASE or (header.length_bytes and not header.history_id)):
        return state.revision <= header.revision
    return state.revision < header.revision


async def _continues(log: SurvivingLog, header: SnapshotHeader, stored: Meta | None) -> bool:
    """Return whether the log can be replayed on the snapshot: it reaches back to it, and is of the same epoch."""
    index = header.position.index
    if index + 1 < log.first_index or (log.base and index < log.base.index):
        return False
    async for entries in log.read(min(index, log.last.index) + 1):
        for entry in (decode_entry(each.data) for each in entries if each.kind == EntryKind.COMMAND):
            if operation_of(entry.commands[0]) != Op.GENESIS:
                return entry.history_id == header.history_id
            if not header.history_id and entry.form > 1:  # no log has the data of a restore or recovery
                genesis, _key = parse_command(entry.commands[0])
                assert isinstance(genesis, Genesis)
                base = Base(*genesis.base)
                return base.revision == header.revision if header.revision else base == NO_BASE
    return bool(header.history_id) and (stored is None or stored.identity.history_id == header.history_id)


def _refusal(env: NodeEnvironment) -> ConfigError:
    name = env.config.storage.name
    return ConfigError(
        f"storage {name!r} is not `durable` now, but {env.data.storage} has writes that its snapshot file and the "
        f"log lack; nothing was changed. Restore the settings in [storage.{name}], or the plugin's version, with "
        "which it was durable. After one start with them, the change is safe"
    )
