"""Opens a stopped node's components for offline commands: `raftkv recover`, `migrate` and `shrink`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftkv_core.config import Config
from raftkv_core.errors import DataDirectoryError, StorageDamaged, StorageFull, StreamInvalid
from raftkv_core.generations import free_bytes
from raftkv_core.interfaces.consensus import Member, Position
from raftkv_core.interfaces.storage import Restore, WriteTransaction
from raftkv_core.registry import Registry
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource, install
from raftkv_server.node.assembly import Assembly
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.corruption.failure_triage import FailureTriage
from raftkv_server.node.storage.non_durable_storage import make_storage
from raftkv_server.process.datadir import DataDirectory

__all__ = ["OfflineParts", "begin_engine", "change_store", "rewrite_store"]

STOP_S: Final = 5.0


def change_store(
    config: Config, registry: Registry, data: DataDirectory, change: Callable[[WriteTransaction], None]
) -> None:
    """Open a stopped node's storage, call `change` with a write transaction, and commit it durably.

    Use this before any consensus engine opens the store.
    """
    storage, snapshot_file = make_storage(config, registry, data)
    try:
        if snapshot_file is not None:
            snapshot_file.load()
        with storage.write() as txn:
            change(txn)
            txn.commit()
        storage.sync()
        if snapshot_file is not None:
            snapshot_file.write()
    finally:
        storage.close()


def rewrite_store(
    config: Config, registry: Registry, data: DataDirectory, progress: Callable[[int, int], None] | None = None
) -> None:
    """Copy the store into new files and remove the old ones, whose free pages still hold compacted values. After a
    crash or an error there is the old store or the new one.

    Raises StorageError, or DataDirectoryError if the disk has no space for the copy or the store is corrupt.
    """
    data.require_store()
    storage, snapshot_file = make_storage(config, registry, data)
    try:
        if snapshot_file is not None:
            snapshot_file.load()
            snapshot_file.write()
            return

        copy = storage.begin_restore()
        try:
            with storage.read() as txn:
                _copy(SnapshotSource(txn), copy, data, progress)
        except BaseException:
            copy.discard()
            raise

        copy.activate()
    finally:
        storage.close()


def _copy(
    source: SnapshotSource, copy: Restore, data: DataDirectory, progress: Callable[[int, int], None] | None
) -> None:
    """Copy the store into `copy`. Raises DataDirectoryError, with a remedy, for a full disk or corruption."""
    remedy = "nothing was changed. Free some space, or replace this node"
    missing = source.length_bytes - free_bytes(data.storage)
    if missing > 0:
        raise DataDirectoryError(f"{data.storage} lacks at least {missing:,} bytes for a copy of the store; {remedy}")

    try:
        install(source.chunks(), copy, progress)
    except StorageFull as error:
        raise DataDirectoryError(f"{data.storage} has no space for a copy of the store; {remedy}") from error
    except (StorageDamaged, StreamInvalid) as error:
        raise DataDirectoryError(
            f"the store in {data.storage} is damaged ({error}); nothing was changed. Start the node: it repairs "
            "itself if another member is intact, and `raftkv doctor` says what to do otherwise"
        ) from error


async def begin_engine(env: NodeEnvironment, members: Sequence[Member], *, begins_log: bool = False) -> None:
    """Bootstrap the consensus engine offline: at the store's applied position if `begins_log`, else from index 0.

    Raises DataDirectoryError.
    """
    opened = OfflineParts(env, begins_log=begins_log)
    try:
        base = opened.parts.machine.applied if begins_log else Position(0, 0)
        await opened.parts.engine.bootstrap(members, base)
        if opened.failure:
            raise DataDirectoryError(f"the new consensus engine did not start; run this again: {opened.failure}")
    finally:
        await opened.close(durable=False)


class OfflineParts:
    """A node's components, assembled but not started. `failure` holds the first fatal error."""

    def __init__(
        self, env: NodeEnvironment, *, begins_log: bool = False, triage: FailureTriage | None = None
    ) -> None:
        """Open the node's storage, log and engine. See `Assembly` for `begins_log` and `triage`."""
        self.failure = ""
        self._tasks: set[asyncio.Task[None]] = set()
        self.parts = Assembly(env, fatal=self._fatal, spawn=self._spawn, begins_log=begins_log, triage=triage)

    def _fatal(self, reason: str, error: BaseException | None = None) -> None:  # noqa: ARG002
        self.failure = self.failure or reason

    def _spawn(self, work: Any, name: str) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        return task

    async def close(self, *, durable: bool) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.parts.engine.stop(transfer=False, deadline_s=STOP_S)
        await self.parts.store.close()
        await self.parts.state.committer.close(durable=durable and not self.failure)
        self.parts.close_storage()
