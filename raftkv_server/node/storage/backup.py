"""Backup and restore: copies a running node's data to a file, and a file into an empty data directory.

A backup file holds a snapshot (`raftkv_server.fsm.snapshots.snapshot`) with timestamps
(`raftkv_server.fsm.snapshots.backup_timestamps`). Restoring it begins a Raft log with a new id (an epoch, see
`raftkv_server.fsm.snapshots.new_epoch`), so nodes of the old epoch cannot join in, and no revision is used twice.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftkv_core._util.files import saving
from raftkv_core.config import Config
from raftkv_core.errors import DataDirectoryError, StreamInvalid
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
    """Return the header and timestamps of a backup.

    Raises OSError, or StreamInvalid if the file is not a complete backup.
    """
    with source.open("rb") as file:
        begin = file.read(LABEL_BYTES_MAX)
        if begin[16:20] == _BBOLT_MAGIC:
            raise StreamInvalid(f"{source} is a snapshot of etcd; make a backup of it with `raftkv etcd convert`")
        if begin.startswith(_ARCHIVE_MAGICS):
            raise StreamInvalid(
                f"{source} is in gzip or zip; unpack it, or use `raftkv etcd convert` if it is a snapshot of etcd"
            )
        header = read_header(begin)
        size = file.seek(0, os.SEEK_END)

    if size not in (header.length_bytes, _size_from_etcdctl(header.length_bytes)):
        raise StreamInvalid(f"{source} has {size} bytes but should have {header.length_bytes}: copy it again")
    if not header.history_id:
        raise StreamInvalid(f"the store in {source} was never bootstrapped: there is nothing to restore")
    return Backup(header, read_label(begin))


def read_members(source: Path) -> list[str]:
    """Return the ids of the members of the backup's cluster; before release 0.1.4, also of its former ones. Raises
    OSError or StreamInvalid."""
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
    """Fill the data directory of `config` from a backup and return its metadata. The next start of the node serves
    it.

    New revisions begin above `min_revision` and above those of the backup. Without `min_revision` they follow the
    clock; a clock that is behind the backup's is refused with ConfigError. `short` keeps them below 10^14.

    A directory that holds data is refused. Two kinds of used directory count as empty. The first is that of a member
    that was started before it was restored; it keeps its log and its identity, by which the other members know it.
    The second is that of a node with `auto_join` that has never received data; at its next start, that node
    bootstraps a single-node cluster. After any error (StreamInvalid, StorageError, OSError, or StorageTooSmall before
    any key is written) the directory is as it was before.
    """
    layout = Layout(config.node.data_dir)
    was_empty = not layout.holds_data()
    was_marked = layout.unrestored_file.exists()
    counts_as_empty = was_empty or was_marked or (config.node.auto_join and not layout.has_joined())
    if not counts_as_empty:
        raise _holds_data(layout)

    check_backup(source, min_revision, short=short)
    # `restoring` marks the directory, so that a node does not bootstrap from it if this process is killed.
    with DataDirectory.open(config, restoring=was_empty) as data:
        try:
            return _fill(data, config, registry, source, progress, min_revision=min_revision or 0, short=short)
        except BaseException:
            if was_empty:
                data.forget()
                if was_marked:
                    data.mark_unrestored()
            raise


def _fill(
    data: DataDirectory,
    config: Config,
    registry: Registry,
    source: Path,
    progress: Progress,
    *,
    min_revision: int,
    short: bool,
) -> Meta:
    """Install the backup `source` into an empty store, as the start of a new epoch."""
    storage, snapshot_file = make_storage(config, registry, data)
    try:
        if snapshot_file is not None:
            snapshot_file.load()
        with storage.read() as txn:
            if read_meta(txn).state.revision:
                raise _holds_data(data)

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
        if snapshot_file is not None:
            snapshot_file.write()
    finally:
        storage.close()

    if config.node.auto_join:
        data.clear_engine()  # a leader may have begun to admit it
        data.request_bootstrap()
        data.end_joining()

    data.unrestored_file.unlink(missing_ok=True)
    return meta


def _holds_data(layout: Layout) -> DataDirectoryError:
    return DataDirectoryError(
        f"{layout.path} holds data; restore into an empty directory (move this one away, or set node.data_dir)"
    )
