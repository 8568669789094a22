"""Backup and restore: copies a running node's data to a file, and a file into an empty data directory.

A backup file holds a snapshot (`raftkv_server.fsm.snapshots.snapshot`) with timestamps
(`raftkv_server.fsm.snapshots.backup_timestamps`). Restoring it begins a Raft log with a new id (an epoch, see
`raftkv_server.fsm.snapshots.new_epoch`), so nodes of the old epoch cannot join in, and no revision is used twice.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftkv_core._util.files import saving
from raftkv_core.config import Config
from raftkv_core.errors import DataDirectoryError, StreamInvalid
from raftkv_core.interfaces.storage import Storage
from raftkv_core.registry import Registry
from raftkv_server._util.paced_writer import PacedWriter
from raftkv_server.fsm.size_limits import held_by
from raftkv_server.fsm.snapshots.backup_timestamps import LABEL_BYTES_MAX, Label, read_label
from raftkv_server.fsm.snapshots.new_epoch import begin_new_epoch
from raftkv_server.fsm.snapshots.snapshot import SnapshotHeader, install, keys_of_table, read_header
from raftkv_server.fsm.storage.meta import Meta, read_meta
from raftkv_server.ipc.calls import StatusCall
from raftkv_server.ipc.client import NodeClient
from raftkv_server.node.storage.non_durable_storage import chunks_of, make_storage
from raftkv_server.node.storage.restore_clock_check import check_revisions
from raftkv_server.process.datadir import DataDirectory, Layout
from raftkv_server.reads.backups import open_stream

__all__ = ["Backup", "Progress", "backup", "check_backup", "read_backup", "read_members", "restore", "snapshot_in"]

Progress = Callable[[int, int], None]
"""Called with the bytes done and the total."""

CONNECT_WITHIN_S: Final = 5.0
_ARCHIVE_MAGICS: Final = (b"\x1f\x8b", b"PK\x03\x04")
_BBOLT_MAGIC: Final = b"\xed\xda\x0c\xed"


class Backup(NamedTuple):
    """The snapshot header and the timestamps (`label`) of a backup file."""

    header: SnapshotHeader
    label: Label | None
    """None if an earlier release made the backup."""


async def backup(
    config: Config, to: Path, progress: Progress, *, stale: bool = False, replace: bool = True
) -> Backup:
    """Write the running node's data to `to`, completely and synced, or not at all.

    The backup contains every write acknowledged before the call. If the node cannot confirm that with a majority, it
    fails, or with `stale` backs up the data it has. The node keeps serving meanwhile. Raises Unavailable if no node
    is running, if it stops during the backup, and, without `stale`, if it may lack acknowledged writes. Without
    `replace`, raises FileExistsError if `to` exists when the backup is complete.
    """
    client = NodeClient(Layout(config.node.data_dir).node_socket, config.node.id, pending_max=1)
    await client.start(CONNECT_WITHIN_S)
    try:
        if not client.connected:
            raise client.unavailable()
        barrier = partial(client.barrier, "linearizable")
        status = partial(client.call, StatusCall(), CONNECT_WITHIN_S)
        async with open_stream(barrier, status, client.backup, stale=stale) as stream:
            with saving(to, replace=replace) as file:
                writer = PacedWriter(file)
                async for chunk in stream.chunks():
                    writer.write(chunk)
                    progress(file.tell(), stream.length_bytes)
                file.flush()
                return read_backup(Path(file.name))
    finally:
        await client.close()


def check_backup(source: Path, min_revision: int | None = None, *, short: bool = False) -> None:
    """Raise the errors that `restore` would raise before it reads the data: StreamInvalid, OSError or ConfigError."""
    header, label = read_backup(source)
    check_revisions(header.revision, 0 if label is None else label.made_s, min_revision=min_revision, short=short)


def read_backup(source: Path) -> Backup:
    """Return the header and timestamps of a backup. Raises OSError, or StreamInvalid if it is no complete backup."""
    is_standard_input = str(source) == "-" and not source.exists()
    if is_standard_input or source.is_fifo() or source.is_char_device():
        raise StreamInvalid(
            f"{source} is not a regular file, and a backup must be read twice; save it in a file, and pass that file"
        )

    with source.open("rb") as file:
        head = file.read(LABEL_BYTES_MAX)
        _refuse_foreign_format(source, head)
        header = read_header(head)
        size = file.seek(0, os.SEEK_END)

    # A backup that was downloaded with `etcdctl snapshot save` has padding and a hash at its end.
    if size not in (header.length_bytes, _size_from_etcdctl(header.length_bytes)):
        raise StreamInvalid(f"{source} has {size} bytes but should have {header.length_bytes}: copy it again")
    if not header.history_id:
        raise StreamInvalid(f"the store in {source} was never bootstrapped: there is nothing to restore")
    return Backup(header, read_label(head))


def _refuse_foreign_format(source: Path, head: bytes) -> None:
    """Raise StreamInvalid, with advice, if a file that begins with `head` is an etcd snapshot or an archive."""
    if head[16:20] == _BBOLT_MAGIC:
        raise StreamInvalid(f"{source} is a snapshot of etcd; make a backup of it with `raftkv etcd convert`")
    if head.startswith(_ARCHIVE_MAGICS):
        raise StreamInvalid(
            f"{source} is in gzip or zip; unpack it, or use `raftkv etcd convert` if it is a snapshot of etcd"
        )


def read_members(source: Path) -> list[str]:
    """Return the ids of the members of the backup's cluster. An old backup also names its former members.

    Raises OSError or StreamInvalid.
    """
    return [key.decode() for key in keys_of_table(snapshot_in(source), "members")]


def _size_from_etcdctl(length_bytes: int) -> int:
    """Return the size of a backup that `etcdctl snapshot save` wrote: whole sectors, and their SHA-256."""
    padding_bytes = -length_bytes % 512
    return length_bytes + padding_bytes + 32


def snapshot_in(source: Path) -> Iterator[bytes]:
    """Yield the backup's chunks without etcdctl's padding and hash trailer. The snapshot has its own checksum."""
    left = read_backup(source).header.length_bytes
    for chunk in chunks_of(source):
        if left > 0:
            yield chunk[:left]
        left -= len(chunk)


def restore(
    config: Config,
    registry: Registry,
    source: Path,
    progress: Progress,
    *,
    min_revision: int | None = None,
    short: bool = False,
) -> Meta:
    """Fill the empty data directory of `config` from the backup `source`, and return the backup's metadata.

    New revisions begin above `min_revision` and above those of the backup. Without `min_revision` they follow the
    clock; a clock that is behind the backup's is refused with ConfigError. `short` keeps them below 10^14.

    After any error (StreamInvalid, StorageError, OSError, StorageTooSmall) the directory is as it was before.
    """
    layout = Layout(config.node.data_dir)
    was_empty = not layout.holds_data()
    # A member that was started before it was restored has a log and an identity, which it keeps, but no keys.
    was_awaiting_restore = layout.unrestored_file.exists()
    counts_as_empty = was_empty or was_awaiting_restore or (config.node.auto_join and not layout.has_joined())
    if not counts_as_empty:
        raise _not_empty_error(layout)

    check_backup(source, min_revision, short=short)
    # `restoring` marks the directory, so that a node does not bootstrap from it if this process is killed.
    with DataDirectory.open(config, restoring=was_empty) as data:
        try:
            return _restore_into(
                data, config, registry, source, progress, min_revision=min_revision or 0, short=short
            )
        except BaseException:
            if was_empty:
                _undo_creation(data, was_awaiting_restore=was_awaiting_restore)
            raise


def _undo_creation(data: DataDirectory, *, was_awaiting_restore: bool) -> None:
    """Empty a data directory again after a failed restore, except for a marker that it had before."""
    data.forget()
    if was_awaiting_restore:
        data.mark_unrestored()


def _restore_into(
    data: DataDirectory,
    config: Config,
    registry: Registry,
    source: Path,
    progress: Progress,
    *,
    min_revision: int,
    short: bool,
) -> Meta:
    """Install the backup `source` into the empty store of `data`, and prepare the directory for the next start."""
    storage, snapshot_file = make_storage(config, registry, data)
    with closing(storage):
        # A non-durable engine keeps its data in the snapshot file, which is None for a durable one.
        if snapshot_file is not None:
            snapshot_file.load()
        with storage.read() as txn:
            if read_meta(txn).state.revision > 0:
                raise _not_empty_error(data)
        meta = _replace_store(storage, source, progress, min_revision=min_revision, short=short)
        if snapshot_file is not None:
            snapshot_file.write()

    if config.node.auto_join:
        # The node will bootstrap a cluster instead of joining one, although a leader may have begun to admit it.
        data.clear_engine()
        data.request_bootstrap()
        data.end_joining()

    data.unrestored_file.unlink(missing_ok=True)
    return meta


def _replace_store(storage: Storage, source: Path, progress: Progress, *, min_revision: int, short: bool) -> Meta:
    """Build a new store from the backup `source`, as the base of a new Raft log, and make it the active one."""
    target = storage.begin_restore()
    try:
        meta = install(snapshot_in(source), target, progress, with_changes=False, held_sizes=held_by(storage))
        with target.write() as txn:
            begin_new_epoch(txn, min_revision, short=short)
            txn.commit()
    except BaseException:
        target.discard()
        raise

    target.activate()
    return meta


def _not_empty_error(layout: Layout) -> DataDirectoryError:
    return DataDirectoryError(
        f"{layout.path} holds data; restore into an empty directory (move this one away, or set node.data_dir)"
    )
