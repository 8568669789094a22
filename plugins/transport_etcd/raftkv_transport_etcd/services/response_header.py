"""Node state that all services need: the header of responses, and the current revision."""

from __future__ import annotations

from typing import Final

import xxhash

from raftkv_core.interfaces.transport import Store
from raftkv_core.values import raise_for_status
from raftkv_server.frontend.requests import first_revision_command
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_transport_etcd.generated.etcd_pb2 import ResponseHeader

__all__ = ["FIRST_KEY", "Node", "id_of"]

FIRST_KEY: Final = b"\0etcd"
"""A key that is put and deleted in one transaction, to give an empty store its first revision."""


def id_of(node_id: str) -> int:
    """Return the numeric etcd member id for a node id."""
    return xxhash.xxh3_64_intdigest(node_id.encode())


class Node:
    """Provides response headers and the current revision, without permission checks."""

    def __init__(self, store: Store, node_id: str, metrics: SharedMetrics) -> None:
        self.store = store
        self.id = node_id
        self.member_id = id_of(node_id)
        self._metrics = metrics
        self._revision = metrics["_revision"]
        """The newest revision in this worker's responses."""
        self._epoch = b""
        self._cluster_id = 0

    @property
    def has_sent_revision(self) -> bool:
        """Whether any worker of this node has returned a revision, so the store has one."""
        return self._revision > 0 or self.newest_sent > 0

    @property
    def newest_sent(self) -> int:
        """The highest revision that any worker of this node has returned. Serializable reads are never older."""
        return self._metrics.highest("_revision")

    def header(self, revision: int) -> ResponseHeader:
        """Build a response header.

        The cluster id is derived from the id of the Raft log (epoch). Terms restart when a new log begins, as after a
        restore, and Patroni rejects a lower term from the same cluster id.
        """
        term, epoch, _compacted = self.store.standing()
        if epoch != self._epoch:
            self._epoch = epoch
            self._cluster_id = xxhash.xxh3_64_intdigest(epoch)
        if revision > self._revision:
            self._revision = self._metrics["_revision"] = revision
        return ResponseHeader(
            cluster_id=self._cluster_id, member_id=self.member_id, revision=revision, raft_term=term
        )

    async def revision(self) -> int:
        """Return the current revision, which is at least 1.

        An empty store has revision 0 and an empty etcd has 1. Clients take 0 for "none", and would miss changes when
        they watch from revision 0.
        """
        _record, info = await self.store.get(FIRST_KEY)
        if info.revision:
            return info.revision
        once = first_revision_command(FIRST_KEY, b"etcd: first revision")  # all workers may try
        return raise_for_status(await self.store.propose(once)).revision

    async def local_revision(self) -> int:
        """Return a recent revision, which needs no quorum."""
        _record, info = await self.store.get(FIRST_KEY, level="stale", min_revision=self.newest_sent)
        return info.revision or await self.revision()
