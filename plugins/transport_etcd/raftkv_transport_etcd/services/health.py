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
        """Run one of etcd's health checks, such as "linearizable_read", and return why it failed; "" if it passed.

        With `is_liveness`, the check passes while the node process is down, because the supervisor restarts that
        process. The supervisor's own health is checked instead.
        """
        if is_liveness:
            supervisor_failure = liveness_failure()
            if supervisor_failure:
                return supervisor_failure

        try:
            return await self._run_check(check, is_liveness=is_liveness)
        except RaftkvError as error:
            code = getattr(error, "code", "")
            # Restarting a node that is still waiting to join would not help.
            is_waiting_to_join = check == "serializable_read" and code == "no_data"
            is_node_restarting = is_liveness and code in ("node_away", "revision_not_reached")
            return "" if is_waiting_to_join or is_node_restarting else str(error)

    async def _run_check(self, check: str, *, is_liveness: bool) -> str:
        """Return why one of etcd's health checks failed, or "". A check that reads a key fails by raising instead."""
        store = self._node.store
        if check == "data_corruption":
            status = await store.status()
            has_diverged = status["figures"].get("digests", {}).get("faulty")
            return "this node's data differs from that of a majority; replace the node" if has_diverged else ""
        if check == "non_learner":
            status = await store.status()
            return "this node is a learner" if status["role"] == "learner" else ""

        if check == "linearizable_read":
            await store.get(FIRST_KEY)
        elif is_liveness:
            await store.get(FIRST_KEY, level="stale", timeout_s=LIVENESS_TIMEOUT_S)
        else:
            # Like a client's serializable read, this one must not be older than an earlier response.
            await store.get(FIRST_KEY, level="stale", min_revision=self._node.newest_sent)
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
        last_sent = None
        self._watches_left -= 1
        try:
            while True:
                if request.service:
                    # Only the server as a whole has a status. gRPC requires the watch to stay open all the same.
                    response = HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN)
                else:
                    response = await self.check(request, "")
                if response != last_sent:
                    last_sent = response
                    yield response.SerializeToString()
                await asyncio.sleep(WATCH_INTERVAL_S)
        finally:
            self._watches_left += 1
