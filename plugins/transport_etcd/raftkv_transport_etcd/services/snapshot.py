"""The Maintenance Snapshot method: streams a RaftKV backup in the framing that etcdctl requires."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from hashlib import sha256
from typing import Final

from raftkv_server.auth import LimitedStore
from raftkv_server.frontend.requests import open_backup
from raftkv_transport_etcd.generated.etcd_pb2 import SnapshotRequest, SnapshotResponse
from raftkv_transport_etcd.services.cluster_and_maintenance import CLUSTER_VERSION

__all__ = ["snapshot"]

SECTOR_BYTES: Final = 512


async def snapshot(store: LimitedStore, _request: SnapshotRequest) -> AsyncGenerator[bytes, None]:
    """Stream a backup, padded to whole sectors and followed by its SHA-256.

    etcdctl discards any other file. `raftkv restore` accepts this trailer.
    """
    store.require("backup")
    checksum = sha256()
    async with open_backup(store) as backup:
        padding = bytes(-backup.length_bytes % SECTOR_BYTES)
        left = backup.length_bytes + len(padding)
        async for chunk in backup.chunks():
            checksum.update(chunk)
            left -= len(chunk)
            yield SnapshotResponse(remaining_bytes=left, blob=chunk, version=CLUSTER_VERSION).SerializeToString()

    checksum.update(padding)
    yield SnapshotResponse(blob=padding + checksum.digest(), version=CLUSTER_VERSION).SerializeToString()
