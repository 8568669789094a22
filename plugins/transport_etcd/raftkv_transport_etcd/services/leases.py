"""The Lease service. etcd's TTLs are whole seconds."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftkv_core import commands
from raftkv_core.commands import LeaseIdGenerator
from raftkv_core.errors import InvalidRequest, Refused
from raftkv_core.interfaces.transport import Store
from raftkv_core.limits import LEASE_TTL_MS_MAX
from raftkv_core.values import raise_for_status
from raftkv_server.auth import LimitedStore, RateLimited
from raftkv_server.frontend.requests import ClientRenewals, RenewalWindow
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.keepalive_batching import RenewalBatcher
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.rpc_types import Call

__all__ = ["Leases"]

TTL_S_MIN: Final = 2
"""The minimum TTL, as in etcd with its default election timeout."""
TTL_S_REFUSED: Final = 9_000_000_000
"""etcd's maximum TTL. A smaller TTL that exceeds RaftKV's limit is capped, as the response shows."""
PAGE_LEASES: Final = 2_000
WAITING_MAX: Final = 500
"""The most keep-alives per stream that may wait for a rate limit. With the next batch, they fit in one command."""
ID_MAX: Final = (1 << 63) - 1


class Leases:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._batcher = RenewalBatcher()
        self._renewal_window = RenewalWindow()

    async def grant(self, store: Store, request: pb.LeaseGrantRequest) -> pb.LeaseGrantResponse:
        if request.TTL > TTL_S_REFUSED:
            raise InvalidRequest(f"a lease's TTL must be at most {LEASE_TTL_MS_MAX // 1_000} s", code="ttl_too_large")
        lease = request.ID or LeaseIdGenerator()()
        ttl_s = min(max(TTL_S_MIN, request.TTL), LEASE_TTL_MS_MAX // 1_000)
        outcome = raise_for_status(await store.propose(commands.lease_grant(lease, ttl_s * 1_000)))
        return pb.LeaseGrantResponse(header=self._node.header(outcome.revision), ID=lease, TTL=ttl_s)

    async def revoke(self, store: Store, request: pb.LeaseRevokeRequest) -> pb.LeaseRevokeResponse:
        if request.ID <= 0:
            raise Refused(f"no lease has the id {request.ID}", code="lease_not_found")
        outcome = raise_for_status(await store.propose(commands.lease_revoke(request.ID)))
        return pb.LeaseRevokeResponse(header=self._node.header(outcome.revision))

    async def keep_alive(self, store: LimitedStore, call: Call[pb.LeaseKeepAliveRequest]) -> None:
        """Serve etcd's LeaseKeepAlive stream: renew the lease of each request, and respond with its TTL.

        Requests that arrive together share one command, because Go's client renews all its leases on one stream.
        """
        stream_renewals = ClientRenewals(self._renewal_window)
        requests = await call.receive()
        while requests:
            try:
                revision, ttls_ms = await self._renew(store, requests, stream_renewals)
            except RateLimited as refusal:
                if len(requests) > WAITING_MAX:
                    raise
                # An error would close the stream, although its next renewals may be exempt from the rate limit. So
                # wait, and then retry together with the requests that have arrived meanwhile.
                requests += await _wait_and_receive(call, refusal.retry_after_s)
                continue

            self._send_ttls(call, requests, ttls_ms, revision)
            # Free the requests, because the stream may now be idle for a long time.
            requests.clear()
            await call.drained()
            requests = await call.receive()

    async def _renew(
        self, store: LimitedStore, requests: list[pb.LeaseKeepAliveRequest], stream_renewals: ClientRenewals
    ) -> tuple[int, dict[int, int]]:
        """Renew the requested leases. Returns the store's revision, and the TTL of each lease in milliseconds.

        A renewal that is in no hurry first waits a moment, so that it can share a log entry with other streams'.
        """
        leases = [*{request.ID for request in requests if request.ID > 0}]
        if not leases:
            # No id is valid, so each response just reports an expired lease.
            return await self._node.local_revision(), {}

        await stream_renewals.wait_for_others(leases)
        revision, ttls_ms = await self._batcher.renew(store, leases)
        stream_renewals.record(leases, (ttls_ms[lease] for lease in leases))
        return revision, ttls_ms

    def _send_ttls(
        self,
        call: Call[pb.LeaseKeepAliveRequest],
        requests: list[pb.LeaseKeepAliveRequest],
        ttls_ms: dict[int, int],
        revision: int,
    ) -> None:
        """Respond to each keep-alive with its lease's TTL, or with 0 if there is no such lease."""
        response = pb.LeaseKeepAliveResponse(header=self._node.header(revision))
        for request in requests:
            response.ID = request.ID
            response.TTL = _whole_seconds(ttls_ms.get(request.ID, 0))
            call.send(response.SerializeToString())

    async def time_to_live(self, store: Store, request: pb.LeaseTimeToLiveRequest) -> pb.LeaseTimeToLiveResponse:
        """Serve LeaseTimeToLive. As in etcd, an unknown lease is no error, but has the TTL -1."""
        if request.ID > 0:
            lease, info = await store.lease(request.ID)
            revision = info.revision
        else:
            lease = None
            revision = await self._node.local_revision()

        header = self._node.header(revision)
        if lease is None:
            return pb.LeaseTimeToLiveResponse(header=header, ID=request.ID, TTL=-1)

        return pb.LeaseTimeToLiveResponse(
            header=header,
            ID=request.ID,
            # Some time has always passed, even before the first tick of the lease clock.
            TTL=min(lease.left_ms, lease.ttl_ms - 1) // 1_000,
            grantedTTL=_whole_seconds(lease.ttl_ms),
            keys=lease.keys if request.keys else [],
        )

    async def leases(self, store: Store, _request: pb.LeaseLeasesRequest) -> pb.LeaseLeasesResponse:
        found: list[pb.LeaseStatus] = []
        while True:
            page, info = await store.leases(found[-1].ID + 1 if found else 1, limit=PAGE_LEASES)
            found += [pb.LeaseStatus(ID=each.lease) for each in page]
            if len(page) < PAGE_LEASES or found[-1].ID == ID_MAX:
                return pb.LeaseLeasesResponse(header=self._node.header(info.revision), leases=found)


async def _wait_and_receive(call: Call[pb.LeaseKeepAliveRequest], wait_s: float) -> list[pb.LeaseKeepAliveRequest]:
    """Sleep for `wait_s`, and return the requests that arrive on the stream by the end of another such wait."""
    await asyncio.sleep(wait_s)
    with suppress(asyncio.TimeoutError):
        return await asyncio.wait_for(call.receive(), wait_s)
    return []


def _whole_seconds(ttl_ms: int) -> int:
    """Round a TTL down to seconds, but not to 0, which means expired. Other transports allow fractional TTLs."""
    return max(1, ttl_ms // 1_000) if ttl_ms else 0
