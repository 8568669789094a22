"""The checks behind `/livez`, `/readyz`, `/health` and the gRPC health service. None needs a token."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from raftkv_core.errors import InvalidRequest, Overloaded, RaftkvError
from raftkv_server.frontend.worker import liveness_failure
from raftkv_transport_etcd.generated.etcd_pb2 import HealthCheckRequest, HealthCheckResponse
from raftkv_transport_etcd.services.response_header import FIRST_KEY, Node

__all__ = ["LIVE_CHECKS", "READY_CHECKS", "Health"]

LIVE_CHECKS: Final = ("serializable_read",)
READY_CHECKS: Final = ("data_corruption", "serializable_read", "linearizable_read", "non_learner")
LIVENESS_TIMEOUT_S: Final = 0.5
"""The timeout of the liveness read. It is below Kubernetes' default probe timeout of one second."""
WATCH_INTERVAL_S: Final = 1.0


class Health:
    def __init__(self, node: Node, streams_max: int = 0) -> None:
        self._node = node
        self._watches_left = max(1, streams_max // 10)
        """How many more health watches are allowed.

        They never end, so anonymous clients could exhaust the streams.
        """

    async def failure_of(self, check: str, *, is_liveness: bool = False) -> str:
        """Run one of `READY_CHECKS`, and return why it failed; "" if it passed.

        With `is_liveness`, the check passes while the node process is down, because the supervisor restarts that
        process. The supervisor's own health is checked instead.
        """
        failure = liveness_failure() if is_liveness else ""
        if failure:
            return failure

        store = self._node.store
        try:
            match check:
                case "data_corruption":
                    if (await store.status())["figures"].get("digests", {}).get("faulty"):
                        return "this node's data differs from that of a majority; replace the node"
                case "non_learner":
                    if (await store.status())["role"] == "learner":
                        return "this node is a learner"
                case "linearizable_read":
                    await store.get(FIRST_KEY)
                case _ if is_liveness:
                    await store.get(FIRST_KEY, level="stale", timeout_s=LIVENESS_TIMEOUT_S)
                case _:  # like a client's serializable read: never older than an earlier response
                    await store.get(FIRST_KEY, level="stale", min_revision=self._node.newest_sent)
        except RaftkvError as error:
            code = getattr(error, "code", "")
            # not yet a member; a restart would not help
            is_waiting = check == "serializable_read" and code == "no_data"
            is_restarting = is_liveness and code in ("node_away", "revision_not_reached")
            return "" if is_waiting or is_restarting else str(error)

        return ""

    async def check(self, request: HealthCheckRequest, _address: str) -> HealthCheckResponse:
        """Serve the gRPC health `Check`: report SERVING if the node can serve serializable reads.

        As in etcd, only the server as a whole has a status.
        """
        if request.service:
            raise InvalidRequest("unknown service; use the empty name to check the server", code="no_such_route")
        is_down = await self.failure_of("serializable_read")
        return HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING if is_down else HealthCheckResponse.SERVING)

    async def watch(self, request: HealthCheckRequest) -> AsyncGenerator[bytes, None]:
        """Serve the gRPC health `Watch`: yield the serialized serving status now and whenever it changes."""
        if not self._watches_left:
            raise Overloaded("this worker has too many health watches; use Check, or retry later")
        sent = None
        response = HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
        self._watches_left -= 1
        try:
            while True:
                if not request.service:
                    response = await self.check(request, "")
                if response != sent:
                    sent = response
                    yield response.SerializeToString()
                await asyncio.sleep(WATCH_INTERVAL_S)
        finally:
            self._watches_left += 1
