"""Opens the storage engine and builds the state machine that writes to it ("storage" in docs/design.md)."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial

from raftkv_core.errors import IdentityMismatch, damaged_store
from raftkv_core.interfaces.consensus import (
    Snapshot,
)
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage.checksums import CheckedReader, CheckedStorage
from raftkv_server.node.assembly.dependencies import NodeEnvironment
from raftkv_server.node.audit import AuditLog
from raftkv_server.node.corruption.failure_triage import FailureTriage
from raftkv_server.node.fsm_adapter import BeginSnapshot
from raftkv_server.node.plugin_errors import PluginErrorReporter
from raftkv_server.node.reads.watch_fast_path import buffered_page
from raftkv_server.node.reads.watch_registry import WatchRegistry
from raftkv_server.node.storage.committer import Committer
from raftkv_server.node.storage.disk_reserves import START_RESERVE_BYTES, DiskReserves
from raftkv_server.node.storage.incoming_snapshot_monitor import IncomingSnapshotMonitor
from raftkv_server.node.storage.log_consistency import (
    check_limits,
)
from raftkv_server.node.storage.non_durable_storage import SnapshotFile, make_storage
from raftkv_server.node.storage.snapshot_sender import SenderLimits
from raftkv_server.node.storage.space import commit_bytes_max, low_bytes_of
from raftkv_server.node.storage.sync_times import log_slow_sync
from raftkv_server.reads.revision_notifier import RevisionNotifier
from raftkv_server.wal.reserve import Reserve

__all__ = ["StateParts"]


class StateParts:
    """Storage, the state machine, and the components for commits, change notification and snapshots."""

    def __init__(
        self, env: NodeEnvironment, triage: FailureTriage, opened: ExitStack, *, fail: Callable[[str], None]
    ) -> None:
        """Open storage, and register it with `opened` for closing. Raises DataDirectoryError or StorageError."""
        config = env.config
        data = env.data
        self.env = env
        self.triage = triage
        self.plugin_errors = PluginErrorReporter.of(
            env.registry.storage(config.storage.name), env.registry, env.logger
        )
        with self.plugin_errors.as_plugin_error("open"):
            self.storage, self.snapshot_file = self._open_storage(opened)

        self.is_durable = self.snapshot_file is None
        self.reader = CheckedReader(self.storage.engine, triage.note)
        """The reader for client requests. Unlike apply, these fail where corruption may hide a row."""
        with self.plugin_errors.as_plugin_error("read"):
            self.machine = machine = StateMachine(self.storage, storage_durable=self.is_durable, settled=False)

        if not self.is_durable:
            machine.mark_durable(machine.visible)
        self._check_identity()
        self.audit = AuditLog(config.security, machine, config.node.id, env.logger)
        self.low_bytes = low_bytes_of(self.storage, config.limits)
        self.committer = Committer(
            machine,
            self.storage,
            commit_delay_s=config.limits.commit_delay_ms / 1_000,
            buffer_bytes=commit_bytes_max(config.limits, self.low_bytes),
            fatal=fail,
            plugin_errors=self.plugin_errors,
            thread=env.thread,
            snapshot_file=self.snapshot_file,
            on_exceeding=self._warn_of_excess if self.low_bytes else None,
            on_sync_time=partial(log_slow_sync, env.logger, "storage"),
        )

        self.on_watches: Callable[[bool], None] = lambda _is_watched: None
        """Called with whether any watch exists, whenever that may have changed."""
        self.notifier = RevisionNotifier(
            machine.revision, on_watched=self._on_watched, on_awaited=self.committer.make_visible
        )
        self.watched = WatchRegistry(machine.revision, lambda: machine.revision, self.committer.commit_soon)
        self.watched.on_ranges = self._report_watch_state
        self.watched.read_buffered_page = partial(buffered_page, machine)

        has_start_reserve = env.log_reserve_bytes > 0 and not env.is_embedded
        start_reserve = Reserve(env.log_disk, data.run, START_RESERVE_BYTES) if has_start_reserve else None
        self.reserves = DiskReserves(self.storage, self.snapshot_file, env.free_bytes, start_reserve)
        copies_go_to = data.storage if self.is_durable else data.streams
        self.incoming = IncomingSnapshotMonitor(
            config.node.id,
            low_bytes=config.limits.space_low_bytes,
            free=partial(env.free_bytes, copies_go_to),
            used=partial(env.used_bytes, copies_go_to),
            now=env.clock.monotonic,
            logger=env.logger,
        )
        self._sender_limits: list[SenderLimits] = []
        self.begin_for_backup = self._make_senders()
        self.begin_for_member = self._make_senders()
        self.maintenance_due = False
        """A reader process exited, and may have left stale readers in storage."""

    def _open_storage(self, opened: ExitStack) -> tuple[CheckedStorage, SnapshotFile | None]:
        """Open the storage engine, and return it with its snapshot file, which is None if the engine is durable."""
        config = self.env.config
        self._forget_unreadable_tables()
        storage, snapshot_file = make_storage(config, self.env.registry, self.env.data, self.env.logger)
        opened.callback(storage.close)
        storage.on_damage = self.triage.note
        check_limits(config.storage.name, storage)
        if storage.space().free_bytes < config.limits.space_low_bytes:
            # Replaying the log may need the space that is reserved for a full disk.
            storage.release_reserve()
        if snapshot_file is not None:
            snapshot_file.load()
        return storage, snapshot_file

    def _forget_unreadable_tables(self) -> None:
        """Empty the file that lists the corrupt tables, because the store may have been replaced since.

        The file itself marks the store as corrupt, so only a repair removes it.
        """
        marker = self.env.data.unreadable_tables_file
        if self.triage.is_repairing:
            marker.unlink(missing_ok=True)
        if marker.exists():
            os.truncate(marker, 0)

    def _warn_of_excess(self) -> None:
        self.env.logger.warning(
            "the store's file grew past its size limit to keep acknowledged writes; run `raftkv shrink` to reduce it"
        )

    def _check_identity(self) -> None:
        """Raise IdentityMismatch if the store and the data directory belong to different clusters."""
        known = self.env.data.identity.cluster_id
        stored = self.machine.cluster_id.hex()
        if stored and known and stored != known:
            raise IdentityMismatch(
                f"the store in {self.env.data.storage} belongs to cluster {stored}, the data directory to {known}; "
                "restore this node's own storage directory, or replace this node"
            )

    def _make_senders(self) -> BeginSnapshot:
        """Return a snapshot factory with its own concurrency limit, so that backups never delay a member's
        snapshot.
        """
        env = self.env
        limits = self.env.config.limits
        limit_bytes = self.storage.space().limit_bytes
        allowed = SenderLimits(
            spool_directory=env.data.streams,
            store_directory=env.data.storage,
            pin_max_s=limits.pin_max_s,
            keep_free_bytes=2 * limits.space_low_bytes,
            store_bytes_max=limit_bytes and limit_bytes - self.low_bytes,
            revision=lambda: self.machine.revision,
        )
        self._sender_limits.append(allowed)

        def begin(read: Callable[[], ReadTransaction]) -> Awaitable[Snapshot]:
            if self.triage.scans_crash:
                raise damaged_store()
            return env.begin_snapshot(read, allowed)

        return begin

    def is_sending_snapshot(self) -> bool:
        return any(limits.senders for limits in self._sender_limits)

    def _on_watched(self, is_watched: bool) -> None:
        self.committer.watch(is_watched)
        self._report_watch_state()

    def _report_watch_state(self) -> None:
        self.on_watches(self.notifier.watched or bool(self.watched.ranges))

    def announce_visible(self, *, is_store_replaced: bool) -> None:
        """Notify watches and waiting reads of the revision now visible in storage."""
        machine = self.machine
        self.notifier.announce(machine.visible_revision)
        self.watched.notify_visible(
            machine.visible_revision, machine.visible_compacted, is_store_replaced=is_store_replaced
        )

    def on_worker_exit(self) -> None:
        self.maintenance_due = True

    async def maintain(self) -> None:
        """Clean up after reader processes that died."""
        self.maintenance_due = False
        await self.committer.run_in_writer(self.storage.maintain)
