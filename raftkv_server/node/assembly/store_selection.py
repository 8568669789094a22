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
from raftkv_server.node.plugin_errors import Blame
from raftkv_server.node.storage.non_durable_storage import FILE_NAME, SnapshotFile, make_storage

__all__ = ["select_store"]

_T = TypeVar("_T")
_Reach = Literal["complete", "short", "gap", "unknown"]
"""The log leads from the file to the store, ends before the store, does not reach the file, or gives no answer."""
_TORN_ERRNOS: Final = (None, ENOENT, EINVAL)
"""A torn store can cause these, by a missing file or a wrong offset."""
_REBUILDING: Final = "discarding the store, to rebuild it from the snapshot file and the log"


async def select_store(env: NodeEnvironment) -> None:
    """Make it safe to load the snapshot file of a non-durable storage, or to trust the store of a durable one.

    Raises ConfigError, with nothing changed, if the file would replace the only copy of a write.
    """
    plugin = env.registry.storage(env.config.storage.name)
    is_durable = is_storage_durable(env.config, env.registry)
    if env.data.damaged.exists():  # a repair replaces the store
        return
    if is_durable and not (env.data.streams / FILE_NAME).exists():  # there is only the store to choose
        return

    blame = Blame.of(plugin, env.registry, env.logger)
    storage, _file = make_storage(env.config, env.registry, env.data, env.logger)
    with closing(storage), blame.refusing("open"), suppress(StreamInvalid):  # `load` reports a corrupt file
        file = SnapshotFile(env.data.streams, storage)
        header = file.read_header()
        stored = _unless_corrupt(env, lambda: _read_meta(storage))
        if stored and stored.identity.cluster_id.hex() not in ("", env.data.identity.cluster_id):
            return  # another cluster's store must not be saved to the file

        is_covered = stored is not None and _covers(header, stored)
        if is_durable:
            reach = await _log_reach(env, header, stored)
            _retire_file(env, file, reach, stored, is_covered=is_covered)
        elif not is_covered:
            reach = await _log_reach(env, header, stored)
            _keep_or_rebuild(env, storage, file, reach, stored)
        elif any(env.data.storage.glob("*")):  # an engine without files cannot be torn
            _ensure_file(storage, file)


def _retire_file(
    env: NodeEnvironment, file: SnapshotFile, reach: _Reach, stored: Meta | None, *, is_covered: bool
) -> None:
    """Remove the file of a storage that has become durable. Load it first if that loses no write."""
    can_rebuild_store = reach == "complete" or (reach != "gap" and is_covered)
    with suppress(StorageDamaged, StorageFull):  # the store is used as it is
        if can_rebuild_store:
            env.logger.info(_REBUILDING, log=reach)
            file.load()
            file.remove()
        elif stored and not is_covered:  # the store is readable, and newer than the file
            file.remove()


def _keep_or_rebuild(
    env: NodeEnvironment, storage: Storage, file: SnapshotFile, reach: _Reach, stored: Meta | None
) -> None:
    """Handle a non-durable store that is unreadable, or has writes that the snapshot file lacks.

    An intact store that the log cannot rebuild is saved to the file. Any other is rebuilt from the file and the log,
    if they allow that. Raises ConfigError if the log does not reach back to the file, unless the file is empty, or
    has no epoch and the store is intact.
    """
    header = file.read_header()
    has_data = bool(header.history_id or header.revision)
    if reach == "gap" and header.history_id:
        raise _refusal(env)

    may_be_only_copy = reach != "complete" and stored is not None
    if may_be_only_copy and _unless_corrupt(env, lambda: _read_all(storage)) is not None:
        _save_store(file, has_data=has_data)
        return

    if reach == "gap":  # the store is corrupt, but nothing else has its writes
        if has_data:
            raise _refusal(env)
        file.remove()
    elif reach != "unknown" or file.exists():
        env.logger.info(_REBUILDING, log=reach)
        _ensure_file(storage, file)


def _ensure_file(storage: Storage, file: SnapshotFile) -> None:
    """Without a file, empty the store and save that, so that no start trusts what a crash leaves."""
    if not file.exists():
        with suppress(StorageFull):  # the node can still serve stale reads
            storage.begin_restore().activate()
            file.write()


def _save_store(file: SnapshotFile, *, has_data: bool) -> None:
    """Write a store that may be the only copy to the file."""
    try:
        file.write()
    except StorageFull:
        if has_data:
            raise
        file.remove()  # the store is used as it is


def _unless_corrupt(env: NodeEnvironment, read: Callable[[], _T]) -> _T | None:
    """Return `read()`; None if it fails twice, which means that the store is corrupt.

    Errors that corruption does not cause, such as a lack of memory or disk space, are raised.
    """
    with suppress(Exception):
        return read()
    try:
        return read()
    except Exception as error:  # an engine may raise anything for a torn store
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
    """Return how far a replay of the log leads from the snapshot file (`header`) towards the store (`stored`)."""
    async with inspecting_log(env) as log:
        if log is None:
            return "unknown"
        continues = await _continues(log, header, stored)
        if continues is None:
            return "unknown"
        if not continues:
            return "gap"
        return "short" if stored and stored.state.index > log.last.index else "complete"


def _covers(header: SnapshotHeader, stored: Meta) -> bool:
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


async def _continues(log: SurvivingLog, header: SnapshotHeader, stored: Meta | None) -> bool | None:
    """Return whether the log can be replayed on the snapshot: it reaches back to it, and is of the same epoch.

    Returns None if neither has an epoch yet, as after a recovery.
    """
    base_index = max(log.first_index - 1, log.base.index if log.base else 0)
    if header.position.index < base_index:
        return False
    if header.history_id and log.history_id:
        return header.history_id == log.history_id

    # One of them records no epoch, so let the log's first commands decide.
    async for entries in log.read(min(base_index, log.last.index) + 1):
        for entry in (decode_entry(each.data) for each in entries if each.kind == EntryKind.COMMAND):
            if operation_of(entry.commands[0]) != Op.GENESIS:
                return entry.history_id == header.history_id
            if not header.history_id and entry.form > 1:  # no log has the data of a restore or recovery
                genesis, _key = parse_command(entry.commands[0])
                assert isinstance(genesis, Genesis)
                base = Base(*genesis.base)
                return base.revision == header.revision if header.revision else base == NO_BASE

    if not header.history_id:
        return None
    return stored is None or stored.identity.history_id == header.history_id


def _refusal(env: NodeEnvironment) -> ConfigError:
    name = env.config.storage.name
    return ConfigError(
        f"storage {name!r} is not `durable` now, but {env.data.storage} has writes that its snapshot file and the "
        f"log lack; nothing was changed. Restore the settings in [storage.{name}], or the plugin's version, with "
        "which it was durable. After one start with them, the change is safe"
    )
