"""Fences off the old cluster after a disaster recovery, so that clients do not reconnect to it.

A recovery starts a Raft log with a new id (epoch). The recovered cluster names the old epoch in each response. A
client that has seen such a response sends the old epoch with each request, and nodes that are still in that epoch
refuse the request.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftkv_core.errors import RequestError, Unavailable
from raftkv_core.interfaces.transport import Store
from raftkv_transport_http_falcon.connections.worker_state import WorkerState

__all__ = ["REFUSED_EPOCHS", "announce", "check_epoch"]

REFUSED_EPOCHS: Final = b"raftkv-refused-epochs"
POLL_INTERVAL_S: Final = 1.0


async def announce(store: Store, shared: WorkerState) -> None:
    """Keep the response headers `Raftkv-Succeeds` and `Raftkv-Impaired` up to date, until cancelled.

    They tell clients which cluster (epoch) this one has replaced in a recovery, and whether this member is degraded.
    """
    announced_epoch = b""
    while True:
        shared.set_header("raftkv-impaired", store.leader_monitor().impairment)
        epoch = store.standing().history_id
        if epoch != announced_epoch:
            with suppress(RequestError):  # the next iteration retries
                former = (await store.status()).get("succeeds")
                if former:
                    shared.set_header("raftkv-succeeds", former)
                announced_epoch = epoch
        await asyncio.sleep(POLL_INTERVAL_S)


def check_epoch(store: Store, refused: bytes) -> None:
    """Raise Unavailable if the client's `Raftkv-Refused-Epochs` header marks this cluster as superseded."""
    epoch = store.standing().history_id
    if epoch and epoch.hex().encode() in refused:
        raise Unavailable(
            "this node belongs to a cluster that was superseded: the client has already used the cluster recovered "
            "from it. Stop this node; or restart the client, if that recovery was a mistake",
            code="superseded",
        )
