"""Chooses between the store and the snapshot file before a node's parts are built (`node/DESIGN.md`).

A crash may tear a store that is not `durable`. But that capability can change between two starts, so the store may
also be the only copy of some writes. It is therefore replaced only if the file and the log can rebuild it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from errno import EINVAL, ENOENT
from typing import Final, Literal, TypeVar

from raftkv_core.commands.decode import parse_command
from raftkv_core.commands.entries import decode_entry, operation_of
from raftkv_core.commands.opcodes import NO_BASE, Base, Op
from raftkv_core.commands.typed.cluster import Genesis
from raftkv_core.config.checks import is_storage_durable
from raftkv_core.errors import ConfigError, StorageDamaged, StorageFull, StreamInvalid
from raftkv_core.interfaces.consensus import EntryKind, SurvivingLog
from raftkv_core.interfaces.storage import Storage
from raftkv_server.fsm.snapshots.snapshot import SnapshotHeader, SnapshotSource
from raftkv_server.fsm.storage.meta import Meta, read_meta
from raftkv_server.node.assembly.consensus import inspecting_log
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.plugin_errors import PluginErrorReporter
from raftkv_server.node.storage.non_durable_storage import FILE_NAME, SnapshotFile, make_storage

__all__ = ["select_store"]

_T = TypeVar("_T")
_Reach = Literal["complete", "short", "gap", "unknown"]
"""The log leads from the file to the store, ends before the store, does not reach the file, or gives no answer."""
_TORN_ERRNOS: Final = (None, ENOENT, EINVAL)
"""A torn store can cause these, by a missing file or a wrong offset."""
_REBUILDING: Final = "discarding the store, to rebuild it from the snapshot file and the log"


async def select_store(env: NodeEnvironment) -> None:
    """At startup, decide whether the store on disk or its snapshot file holds the node's data.

    A non-durable storage engine is reloaded from that file, but the engine's durability may have changed since the
    last start. Raises ConfigError, with nothing changed, if the file would replace the only copy of a write.
    """
    plugin = env.registry.storage(env.config.storage.name)
    is_durable = is_storage_durable(env.config, env.registry)
    will_be_replaced_by_repair = env.data.damaged.exists()
    if will_be_replaced_by_repair:
        return
    if is_durable and not (env.data.streams / FILE_NAME).exists():
        # Without a snapshot file, there is nothing to choose.
        return

    plugin_errors = PluginErrorReporter.of(plugin, env.registry, env.logger)
    storage, _file = make_storage(env.config, env.registry, env.data, env.logger)
    # A corrupt snapshot file (StreamInvalid) is reported later, when the node loads it.
    with closing(storage), plugin_errors.as_plugin_error("open"), suppress(StreamInvalid):
        await _reconcile_store_and_file(env, storage, is_durable=is_durable)


async def _reconcile_store_and_file(env: NodeEnvironment, storage: Storage, *, is_durable: bool) -> None:
    """Before the node starts, make sure that its newest data is where the storage engine will look for it.

    A durable engine reads its own store. Any other engine loads the snapshot file, and then replays the Raft log.
    An engine's capability `durable` may have changed since the last start, so both the store and the file may exist.
    """
    file = SnapshotFile(env.data.streams, storage)
    header = file.read_header()
    stored = _unless_corrupt(env, lambda: _read_meta(storage))
    if stored and stored.identity.cluster_id.hex() not in ("", env.data.identity.cluster_id):
        # Another cluster's store must not be saved to the file.
        return

    file_has_all_writes = stored is not None and _snapshot_covers_store(header, stored)
    if is_durable:
        reach = await _log_reach(env, header, stored)
        _remove_snapshot_file(env, file, reach, stored, is_covered=file_has_all_writes)
    elif not file_has_all_writes:
        reach = await _log_reach(env, header, stored)
        _keep_or_rebuild(env, storage, file, reach, stored)
    elif any(env.data.storage.glob("*")):
        # The engine keeps files of its own, which a crash could tear, so the next start needs a snapshot file.
        _ensure_file(storage, file)


def _remove_snapshot_file(
    env: NodeEnvironment, file: SnapshotFile, reach: _Reach, stored: Meta | None, *, is_covered: bool
) -> None:
    """Remove the snapshot file of a storage that has become durable. Load it first if that loses no write.

    `is_covered` says that the file has every write of the store.
    """
    can_rebuild_store = reach == "complete" or (reach != "gap" and is_covered)
    is_store_newer_than_file = stored is not None and not is_covered
    # If the file cannot be loaded, the store is used as it is.
    with suppress(StorageDamaged, StorageFull):
        if can_rebuild_store:
            env.logger.info(_REBUILDING, log=reach)
            file.load()
            file.remove()
        elif is_store_newer_than_file:
            file.remove()


def _keep_or_rebuild(
    env: NodeEnvironment, storage: Storage, file: SnapshotFile, reach: _Reach, stored: Meta | None
) -> None:
    """Save a non-durable store to its snapshot file, or leave it to be rebuilt from that file and the Raft log.

    `reach` says how far the log leads from the file to the store. `stored` is the store's metadata, or None if
    that is unreadable. Raises ConfigError if loading the file would lose writes.
    """
    header = file.read_header()
    file_belongs_to_a_log = bool(header.history_id)
    file_has_data = file_belongs_to_a_log or header.revision > 0
    log_starts_after_file = reach == "gap"
    if log_starts_after_file and file_belongs_to_a_log:
        raise _would_lose_writes(env)

    # Unless the log leads all the way from the file to the store, the store may have writes that exist nowhere else.
    may_be_only_copy = reach != "complete" and stored is not None
    if may_be_only_copy and _is_intact(env, storage):
        _save_store(file, has_data=file_has_data)
    elif log_starts_after_file:
        # The store is corrupt, but nothing else has its writes, so the file must not replace it.
        if file_has_data:
            raise _would_lose_writes(env)
        file.remove()
    elif reach != "unknown" or file.exists():
        # With neither a known log nor a file, there would be nothing to rebuild the store from.
        env.logger.info(_REBUILDING, log=reach)
        _ensure_file(storage, file)


def _is_intact(env: NodeEnvironment, storage: Storage) -> bool:
    return _unless_corrupt(env, lambda: _read_all(storage)) is not None


def _ensure_file(storage: Storage, file: SnapshotFile) -> None:
    """Without a file, empty the store and save that, so that no start trusts what a crash leaves."""
    if not file.exists():
        # On a full disk the node should still start, to serve stale reads.
        with suppress(StorageFull):
            storage.begin_restore().activate()
            file.write()


def _save_store(file: SnapshotFile, *, has_data: bool) -> None:
    """Write a store that may be the only copy to the file. `has_data` says whether the old file holds any."""
    try:
        file.write()
    except StorageFull:
        if has_data:
            raise
        # Without a file, the store is used as it is.
        file.remove()


def _unless_corrupt(env: NodeEnvironment, read: Callable[[], _T]) -> _T | None:
    """Return `read()`; None if it fails twice, which means that the store is corrupt.

    Errors that corruption does not cause, such as a lack of memory or disk space, are raised.
    """
    with suppress(Exception):
        return read()
    try:
        return read()
    except Exception as error:
        # An engine may raise any exception for a torn store.
        for each in (error, error.__cause__):
            if isinstance(each, (MemoryError, StorageFull)) or getattr(each, "errno", None) not in _TORN_ERRNOS:
                raise
        env.logger.warning("the store is torn or corrupt", directory=str(env.data.storage), reason=repr(error))
        return None


def _read_meta(storage: Storage) -> Meta:
    with storage.read() as txn:
        return read_meta(txn)


def _read_all(storage: Storage) -> int:
    """Verify the store by reading a snapshot of it. Returns the snapshot's length, which is never 0."""
    with storage.read() as txn:
        return sum(map(len, SnapshotSource(txn).chunks()))


async def _log_reach(env: NodeEnvironment, header: SnapshotHeader, stored: Meta | None) -> _Reach:
    """Return how far a replay of the Raft log leads from the snapshot file (`header`) towards the store.

    The result is "gap" if the log cannot be replayed on the file, and "short" if it ends before the store.
    `stored` is the store's metadata, or None if that is unreadable.
    """
    async with inspecting_log(env) as log:
        if log is None:
            return "unknown"
        can_replay = await _log_continues_snapshot(log, header, stored)
        if can_replay is None:
            return "unknown"
        if not can_replay:
            return "gap"
        ends_before_store = stored is not None and log.last.index < stored.state.index
        return "short" if ends_before_store else "complete"


def _snapshot_covers_store(header: SnapshotHeader, stored: Meta) -> bool:
    """Return whether the snapshot has every write of the store. Only revisions can be compared across epochs."""
    state = stored.state
    if header.history_id and header.history_id == stored.identity.history_id:
        return state.index <= header.position.index
    # Migration, recovery and restore keep the revision; the genesis after the latter two raises it.
    is_next_epoch = header.history_id == stored.next_history_id if header.history_id else header.revision > 0
    has_file_without_epoch = header.length_bytes and not header.history_id
    is_store_unused = not state.index and (state.base == NO_BASE or has_file_without_epoch)
    if is_next_epoch or is_store_unused:
        return state.revision <= header.revision
    return state.revision < header.revision


async def _log_continues_snapshot(log: SurvivingLog, header: SnapshotHeader, stored: Meta | None) -> bool | None:
    """Return whether the Raft log can be replayed on the snapshot with this `header`; None if that is unknown.

    The log must reach back to the snapshot, and both must have the same `history_id`. That id names one Raft log,
    and is empty after a restore or recovery, until the new log's first command (`genesis`) is applied.
    """
    # The log's `base`, if it records one, is the position before its first entry.
    base_index = log.base.index if log.base else 0
    last_missing_index = max(log.first_index - 1, base_index)
    has_gap_after_snapshot = header.position.index < last_missing_index
    if has_gap_after_snapshot:
        return False

    are_both_ids_known = header.history_id and log.history_id
    if are_both_ids_known:
        return header.history_id == log.history_id

    # The entries may reveal the log's id. Reading must not start beyond the end of an empty log.
    first_readable_index = min(last_missing_index, log.last.index) + 1
    verdict = await _judge_by_first_commands(log, header, first_index=first_readable_index)
    if verdict is not None:
        return verdict
    return _judge_by_store(header, stored)


def _judge_by_store(header: SnapshotHeader, stored: Meta | None) -> bool | None:
    """Return whether a log that does not name its id belongs to the snapshot; None if the snapshot has no id either.

    The id in the store's metadata stands in for the log's. If that is unreadable, nothing contradicts the snapshot.
    """
    if not header.history_id:
        return None
    return stored is None or stored.identity.history_id == header.history_id


async def _judge_by_first_commands(log: SurvivingLog, header: SnapshotHeader, *, first_index: int) -> bool | None:
    """Return whether the log's first commands follow on from the snapshot; None if none of them tells.

    An ordinary entry names its log's id. A `genesis` command names the data that its log starts from.
    """
    async for entries in log.read(first_index):
        for entry in (decode_entry(each.data) for each in entries if each.kind == EntryKind.COMMAND):
            first_command = entry.commands[0]
            if operation_of(first_command) != Op.GENESIS:
                return entry.history_id == header.history_id
            # In entry format 1, `genesis` records only a digest of that data, and not its revision.
            has_complete_base = entry.form > 1
            snapshot_predates_log = not header.history_id
            if snapshot_predates_log and has_complete_base:
                return _genesis_starts_from(first_command, header)
    return None


def _genesis_starts_from(command: bytes, header: SnapshotHeader) -> bool:
    """Return whether a `genesis` command expects the snapshot's data: the restored revision, or an empty store."""
    genesis, _key = parse_command(command)
    assert isinstance(genesis, Genesis)
    base = Base(*genesis.base)
    return base.revision == header.revision if header.revision else base == NO_BASE


def _would_lose_writes(env: NodeEnvironment) -> ConfigError:
    name = env.config.storage.name
    return ConfigError(
        f"storage {name!r} is not `durable` now, but {env.data.storage} has writes that its snapshot file and the "
        f"log lack; nothing was changed. Restore the settings in [storage.{name}], or the plugin's version, with "
        "which it was durable. After one start with them, the change is safe"
    )
