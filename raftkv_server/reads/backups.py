"""Streams a backup file from a running node, for `raftkv backup` and for transports.

async with open_backup(store) as backup:
    async for chunk in backup.chunks():     # `backup.length_bytes` in all
        ...
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from functools import partial
from typing import Any, Final

from raftkv_core.errors import RequestError, Unavailable
from raftkv_core.interfaces.consensus import Snapshot
from raftkv_core.interfaces.transport import Store
from raftkv_server.fsm.snapshots.backup_timestamps import Label, LabelWriter
from raftkv_server.fsm.snapshots.snapshot import read_header

__all__ = ["BackupStream", "open_backup", "open_stream"]

CONFIRM_WITHIN_S: Final = 10.0
"""Timeout of the read barrier before a backup; longer than an election takes."""

_Barrier = Callable[..., Awaitable[object]]
"""A read barrier: takes `timeout_s`, and returns once all previously acknowledged writes are visible."""
_Status = Callable[[], Awaitable[dict[str, Any]]]


class BackupStream:
    """An open backup of known length, which is read in chunks."""

    def __init__(self, first: bytes, rest: AsyncIterator[bytes]) -> None:
        self._first = first
        self._rest = rest
        self.length_bytes = read_header(first).length_bytes

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the file's chunks, once. Raises RequestError if the node stops or the caller loses its permission."""
        yield self._first
        async for chunk in self._rest:
            yield chunk


def open_backup(store: Store, *, stale: bool = False) -> AbstractAsyncContextManager[BackupStream]:
    """Open a backup that includes all previously acknowledged writes, in the format of `raftkv restore`.

    Raises Unavailable if the node cannot confirm that with a quorum, or while an etcd migration is copying keys. With
    `stale`, the node sends its local data instead, and the backup records since when writes may be missing. A
    `LimitedStore` requires the `backup` permission, and audits the request.
    """
    return open_stream(partial(store.get_many, []), store.status, store.backup, stale=stale)


@asynccontextmanager
async def open_stream(
    barrier: _Barrier, status: _Status, begin: Callable[[], Awaitable[Snapshot]], *, stale: bool
) -> AsyncIterator[BackupStream]:
    """Open a backup stream like `open_backup`, from three functions instead of a whole `Store`.

    `barrier` waits for all acknowledged writes, `status` returns the node's status, and `begin` starts the snapshot.
    """
    label = await _confirm(barrier, status, stale=stale)
    migration = (await status()).get("move") or {}
    if migration.get("phase") == "copying":
        if not stale:
            raise Unavailable(
                "the store has only a part of etcd's keys, so no backup was made. Let `raftkv etcd move` finish its "
                "copy. If etcd is lost, pass --stale to `raftkv backup` to back up that part"
            )
        label = Label(label.made_s, None)

    snapshot = await begin()
    try:
        async with aclosing(_with_label(snapshot, label)) as chunks:
            yield BackupStream(await anext(chunks), chunks)
    finally:
        await snapshot.close()


async def _confirm(barrier: _Barrier, status: _Status, *, stale: bool) -> Label:
    """Pass a read barrier, and return the backup's timestamps.

    With `stale`, a failed barrier is tolerated, and the backup's timestamps record since when writes may be missing.
    """
    now_s = int(time.time())
    try:
        await barrier(timeout_s=CONFIRM_WITHIN_S)
    except RequestError as error:
        known = await status()
        if not stale:
            raise Unavailable(
                f"{known['node_id']} may lack acknowledged writes, so no backup was made ({error}). Back up a member "
                "that reaches a majority, or pass --stale to `raftkv backup` to back up what this one has"
            ) from error

        now_s = int(time.time())
        behind_s = known.get("behind_s")
        return Label(now_s, None if behind_s is None else int(now_s - behind_s))

    return Label(now_s, now_s)


async def _with_label(snapshot: Snapshot, label: Label) -> AsyncGenerator[bytes, None]:
    """Yield the snapshot's chunks with the backup's timestamps inserted. Raises Unavailable if it ends early."""
    writer = LabelWriter(label)
    done = 0
    async for chunk in snapshot.chunks():
        done += len(chunk)
        labelled = writer.feed(chunk)
        if labelled:
            yield labelled
    if done != snapshot.length_bytes:
        raise Unavailable(f"the node aborted the backup after {done} of {snapshot.length_bytes} bytes; retry")
    yield writer.finish()
