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
from raftkv_core.errors import ConfigError, StorageDamaged, StorageFull, StreamInvalid
from raftkv_core.interfaces.consensus import EntryKind, SurvivingLog
from raftkv_core.interfaces.storage import Storage
from raftkv_server.fsm.snapshots.snapshot import SnapshotHeader
from raftkv_server.fsm.storage.meta import Meta, read_meta
from raftkv_server.node.assembly.consensus import inspecting_log
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.plugin_errors import Blame
from raftkv_server.node.storage.non_durable_storage import FILE_NAME, SnapshotFile, make_storage

__all__ = ["select_store"]


async def select_store(env: NodeEnvironment) -> None:
    """Make it safe to load the snapshot file of a non-durable storage, or to trust the store of a durable one.

    Raises ConfigError, with nothing changed, if the file would replace the only copy of a write.
    """
    plugin = env.registry.storage(env.config.storage.name)
    is_durable = "durable" in plugin.capabilities(env.registry.settings(plugin, env.config.storage.settings))
    if env.data.damaged.exists() or (is_durable and not (env.data.streams / FILE_NAME).exists()):
        return
    blame = Blame.of(plugin, env.registry, env.logger)
    storage, _file = make_storage(env.config, env.registry, env.data, env.logger)
    with closing(storage), blame.refusing("open"), suppress(StreamInvalid):  # `load` reports a corrupt file
        await _select(env, storage, SnapshotFile(env.data.streams, storage), is_durable=is_durable)


async def _select(env: NodeEnvironment, storage: Storage, file: SnapshotFile, *, is_durable: bool) -> None:
    header, stored = file.read_header(), None
    with suppress(Exception), storage.read() as txn:  # an engine may raise anything for a torn store
        stored = read_meta(txn)
    if stored and stored.identity.cluster_id.hex() not in ("", env.data.identity.cluster_id):
        return  # another cluster's store, which `StateParts` refuses
    is_covered = stored is not None and _covers(header, stored)
    can_replay = can_rebuild = has_log = False
    if is_durable or not is_covered:
        async with inspecting_log(env) as log:
            if log is not None:
                has_log, can_replay = True, await _continues(log, header, stored)
                can_rebuild = can_replay and (stored is None or stored.state.index <= log.last.index)
    if is_durable:
        with suppress(StorageDamaged, StorageFull):  # the store is used as it is
            if can_rebuild:
                file.load()
            if can_rebuild or (stored and not is_covered):
                file.remove()
        return
    if not (is_covered or can_rebuild):
        has_gap, has_data = has_log and not can_replay, bool(header.history_id or header.revision)
        if has_gap and header.history_id:
            raise _refusal(env)
        if stored and _save_store(file, has_data=has_data):
            return
        if has_gap:  # the store is corrupt, but nothing else has its writes
            if has_data:
                raise _refusal(env)
            file.remove()
    if not file.exists() and (can_replay or (is_covered and any(env.data.storage.iterdir()))):
        with suppress(StorageFull):  # the node can still serve stale reads
            storage.begin_restore().activate()
            file.write()  # of the empty store, so that no later start trusts what a crash leaves


def _save_store(file: SnapshotFile, *, has_data: bool) -> bool:
    """Write a store that may be the only copy to the file. Returns False if the store is torn or corrupt."""
    try:
        file.write()
    except (StorageFull, OSError):
        if has_data:
            raise
        file.remove()  # the store is used as it is
    except Exception:  # noqa: BLE001 - an engine may raise anything for a torn store
        return False
    return True


def _covers(header: SnapshotHeader, stored: Meta) -> bool:
    """Return whether the snapshot has every write of the store. Only revisions can be compared across epochs."""
    state = stored.state
    if header.history_id and header.history_id == stored.identity.history_id:
        return state.index <= header.position.index
    # Migration, recovery and restore keep the revision; the genesis after the latter two raises it.
    is_next_epoch = header.history_id == stored.next_history_id if header.history_id else header.revision > 0
    is_unused = not state.index and (state.base == NO_BASE or (header.length_bytes and not header.history_id))
    return state.revision <= header.revision if is_next_epoch or is_unused else state.revision < header.revision


async def _continues(log: SurvivingLog, header: SnapshotHeader, stored: Meta | None) -> bool:
    """Return whether the log can be replayed on the snapshot: it reaches back to it, and is of the same epoch."""
    base_index = max(log.first_index - 1, log.base.index if log.base else 0)
    if header.position.index < base_index:
        return False
    if header.history_id and log.history_id:
        return header.history_id == log.history_id
    async for entries in log.read(min(base_index, log.last.index) + 1):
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
