"""Opens a node's data directory, and manages its marker files for joins, restores, recoveries and migrations."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from raftkv_core._util.files import sync, write_file
from raftkv_core.config import Config
from raftkv_core.errors import DataDirectoryError, IdentityMismatch
from raftkv_server.process import socketdir
from raftkv_server.process.datadir.identity import (
    DirectoryIdentity,
    Migration,
    describe_mismatch,
    identify,
    read_identity,
    read_migration,
)
from raftkv_server.process.datadir.layout import Layout
from raftkv_server.process.datadir.lock import DirectoryLock
from raftkv_server.process.datadir.pid_files import note_pid

__all__ = ["DataDirectory"]


class DataDirectory(Layout):
    """A data directory that belongs to this node and that this process has locked."""

    def __init__(self, path: Path, lock: DirectoryLock, identity: DirectoryIdentity) -> None:
        super().__init__(path)
        self._lock: DirectoryLock | None = lock
        self._socket = ""
        """Path of the node socket, after `prepare_socket`."""
        self.identity = identity

    @classmethod
    def open(
        cls,
        config: Config,
        *,
        environ: Mapping[str, str] = os.environ,
        recovering: bool = False,
        migrating: bool = False,
        restoring: bool = False,
    ) -> DataDirectory:
        """Lock the data directory, check that it belongs to this node, and create its subdirectories.

        A child of the supervisor inherits the supervisor's lock through `environ`.

        `recovering` and `migrating` also open a directory in which that operation was interrupted. `restoring` marks
        a new directory as awaiting a restore (the file `unrestored`) before anything else is written.

        Raises DirectoryLocked, IdentityMismatch, or DataDirectoryError if the directory is unusable.
        """
        layout = Layout(config.node.data_dir)
        lock = DirectoryLock.inherit(layout, environ) or DirectoryLock.acquire(layout)
        if restoring and layout.holds_data():
            lock.close()
            raise DataDirectoryError(
                f"{layout.path} is no longer empty and was not changed; restore into an empty directory"
            )

        try:
            # This reads which cluster, node and engines the directory belongs to, and raises on a mismatch.
            identity = identify(layout, config)
            _refuse_if_blocked(layout, recovering=recovering, migrating=migrating)
            data = cls(layout.path, lock, identity)
            data._write_initial_files(restoring=restoring, auto_join=config.node.auto_join)
        except BaseException:
            if restoring:
                # Remove what was written, so that the restore can be repeated into an empty directory.
                layout.forget()
            lock.close()
            raise

        return data

    def _write_initial_files(self, *, restoring: bool, auto_join: bool) -> None:
        """Create the subdirectories, and write the markers, the identity and the pid of a node that starts."""
        for folder in (self.log, self.storage, self.consensus, self.streams, self.run):
            folder.mkdir(mode=0o700, exist_ok=True)
        # The markers precede the identity file, because the directory no longer counts as new once that exists.
        if restoring:
            self.mark_unrestored()
        if auto_join and not self.holds_data():
            self.begin_joining()
        if self.identity != read_identity(self):
            self.write_using_reserve(self.identity_file, self._write_identity)
        self.write_using_reserve(self.pid_file, lambda: note_pid(self.pid_file))

    def adopt_cluster_id(self, cluster_id: str) -> None:
        """Store the cluster's id (32 hex digits) durably. Once set, it can never change."""
        known = self.identity.cluster_id
        if known == cluster_id:
            return
        if known:
            raise IdentityMismatch(describe_mismatch(self, "cluster", known, cluster_id))
        self.identity.cluster_id = cluster_id
        self._write_identity()

    @property
    def faulty(self) -> str:
        """Why this node's data is marked as corrupt or diverged; "" if it is not."""
        return self.faulty_file.read_text(encoding="utf-8").strip() if self.faulty_file.exists() else ""

    def mark_faulty(self, reason: str) -> None:
        """Durably mark this node's data as untrustworthy. Only a repair clears the mark. Raises OSError."""
        write_file(self.faulty_file, f"{reason}\n".encode())

    def mark_unrestored(self) -> None:
        """Mark the directory as awaiting `raftkv restore`; no log entry can be applied before that.

        Raises OSError.
        """
        write_file(self.unrestored_file, b"raftkv restore\n")

    def begin_joining(self) -> None:
        """Write the marker that makes each start send a join request. Raises DirectoryFull or OSError."""
        if not self.joining_file.exists():
            self.write_running(self.joining_file, b"node.join_addr\n")

    def end_joining(self) -> None:
        """Remove the join marker of a new member, so that it does not rejoin if it is removed later."""
        if self.joining_file.exists():
            _remove(self.joining_file)

    def clear_bootstrap_request(self) -> None:
        """Remove the bootstrap marker written by `request_bootstrap`, so that it takes effect only once."""
        if self.bootstrap_request_file.exists():
            _remove(self.bootstrap_request_file)

    def mark_overtaken(self, address: str) -> None:
        """Record that this restored node found a running cluster at `address`; see `refuse_if_overtaken`.

        Raises DirectoryFull or OSError.
        """
        self.write_running(self.overtaken_file, f"{address}\n".encode())

    def begin_recovery(self) -> None:
        """Mark a recovery as begun. From now on, only a recovery can open this directory."""
        write_file(self.recovery_file, b"raftkv recover --force-new-cluster\n")

    def end_recovery(self) -> None:
        _remove(self.recovery_file)

    def begin_migration(self, migration: Migration) -> None:
        """Mark a change of engine as begun. From now on, only `raftkv migrate` can open this directory."""
        write_file(self.migration_file, _document(migration))

    def end_migration(self, migration: Migration) -> None:
        """Finish a change of consensus engine: record the new engine, and remove the migration marker."""
        self.identity.consensus = migration.to
        self._write_identity()
        _remove(self.migration_file)

    def clear_engine(self) -> None:
        """Remove the old engine's files and the log."""
        for folder in (self.log, self.consensus):
            shutil.rmtree(folder)
            folder.mkdir(mode=0o700)

    def prepare_socket(self) -> Path:
        """Return a free path for the node socket, short even if this directory's path is long, and record it in
        `run`.

        A node that replaces a dead one gets the same path, so its workers can reconnect.
        """
        recorded = socketdir.read_record(self.socket_file)
        socket = socketdir.reuse(recorded) or socketdir.create(self.run)
        self._socket = str(socket)
        if str(socket) != recorded:
            self.write_running(self.socket_file, os.fsencode(socket) + b"\n")
        return socket

    def close(self, *, for_children: bool = False) -> None:
        """Remove the socket and pid file, then release the lock. May be called twice."""
        if self._lock is None:
            return
        # A failed disk has been reported already, and the next start cleans up.
        with suppress(OSError):
            if self._socket:
                socketdir.remove(self._socket)
                self.socket_file.unlink(missing_ok=True)
            self.pid_file.unlink(missing_ok=True)
        # Forget the lock before closing it, because another thread may fork in between.
        lock, self._lock = self._lock, None
        lock.close(for_children=for_children)

    def leave_to_parent(self) -> None:
        """Close a forked child's copy of the directory lock, which would otherwise outlive the parent."""
        if self._lock is not None:
            self._lock.leave_to_parent()
            self._lock = None

    def __enter__(self) -> DataDirectory:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _write_identity(self) -> None:
        write_file(self.identity_file, _document(self.identity))


def _refuse_if_blocked(layout: Layout, *, recovering: bool, migrating: bool) -> None:
    """Raise DataDirectoryError if a marker file forbids opening the directory, except to complete its operation."""
    if layout.recovery_file.exists() and not recovering:
        raise DataDirectoryError(
            f"the recovery of data directory {layout.path} was interrupted; complete it with: raftkv "
            "recover --force-new-cluster --config CONFIG"
        )

    layout.refuse_if_overtaken()
    unfinished_migration = None if migrating else read_migration(layout)
    if unfinished_migration:
        raise DataDirectoryError(
            f"the engine migration in data directory {layout.path} was interrupted; complete it with: raftkv "
            f"migrate --config CONFIG --to {unfinished_migration.to}"
        )


def _document(content: msgspec.Struct) -> bytes:
    return msgspec.json.format(msgspec.json.encode(content), indent=2) + b"\n"


def _remove(mark: Path) -> None:
    mark.unlink()
    sync(mark.parent)
