"""Endpoints for operators and their tools: status, health, metrics, version."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from falcon import HTTP_503
from falcon.asgi import Response

import raftkv_core
from raftkv_core.errors import RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_server.frontend.prometheus import quota_metrics
from raftkv_server.frontend.worker import liveness_failure
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.api.messages.responses import TEXT, respond
from raftkv_transport_http_falcon.api.route_decorators import Answer, Operation, document, reports, text
from raftkv_transport_http_falcon.metrics import exposition

__all__ = [
    "ClusterResource",
    "HealthResource",
    "LiveResource",
    "MetricsResource",
    "ReadyResource",
    "StatusResource",
    "TopResource",
    "VersionResource",
]


async def _readiness(store: Store) -> tuple[bool, list[str]]:
    """Return whether the node is ready, with its alarms, or the reasons why it is not."""
    try:
        status = await store.status()
    except RequestError as error:
        return False, [str(error)]
    ready = bool(status.get("ready"))
    return ready, [str(reason) for reason in status.get("alarms" if ready else "reasons", ())]


def _readiness_summary(ready: bool, reasons: list[str]) -> str:
    """Format the readiness as one line. For a ready node, `reasons` are its alarms."""
    why = "; ".join(reasons)
    if not ready:
        return f"not ready: {why or 'no reason given'}\n"
    return f"ok, but {why}\n" if why else "ok\n"


def _readiness_checklist(ready: bool, reasons: list[str]) -> str:
    """Format the readiness with one line per check: [+] passed, [-] failed, [!] an alarm of a ready node."""
    if ready:
        lines = ["[+]node ok", *(f"[!]{alarm}" for alarm in reasons), "readyz check passed"]
    else:
        lines = ["[-]node not ready", *(f"[-]{reason}" for reason in reasons), "readyz check failed"]
    return "\n".join(["[+]http ok", *lines]) + "\n"


class StatusResource(Resource):
    """GET `/v1/status`: the node's status."""

    @reports("[show the node's status](#status-health-metrics)", document(schemas.Status), right="any")
    async def on_get(self, req: Request, resp: Response) -> None:
        respond(req, resp, await req.store.status())

    on_head = on_get


class ClusterResource(Resource):
    """GET `/v1/cluster`: every member's state, and the findings of `raftkv doctor`."""

    @Operation(
        "[check the cluster's health](../run/health.md#over-http)",
        "metrics",
        (document(schemas.Cluster),),
        ("statuses",),
        errors=frozenset({406}),
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        # The import is local, because a node must start with any client version installed.
        from raftkv_client.health import Survey, report  # noqa: PLC0415

        with_statuses = req.query().flag("statuses")
        statuses, members = await asyncio.gather(req.store.statuses(), req.store.members())
        found = report(Survey(self._service.config.node.id, statuses, msgspec.to_builtins(list(members))))
        settings = self._service.settings
        if settings.management_bind and req.store.whoami()["admin"]:
            scheme = "https" if settings.tls_cert_file else "http"
            found["management_url"] = f"{scheme}://{settings.management_bind}"
        respond(req, resp, {**found, "statuses": statuses} if with_statuses else found)


class TopResource(Resource):
    """GET `/v1/top`: request rates and resource usage per user or address, summed over all members."""

    @reports("[show how much each user uses](../run/limits.md#who-uses-what)", document(schemas.Top), right="any")
    async def on_get(self, req: Request, resp: Response) -> None:
        req.query()
        respond(req, resp, await req.store.top())

    on_head = on_get


class LiveResource(Resource):
    """GET `/livez`: liveness probe. Checks only the supervisor process, which restarts the others itself."""

    @reports("check that the node is alive, and needs no restart", text(), text(503), right="open")
    async def on_get(self, _req: Request, resp: Response) -> None:
        resp.content_type = TEXT
        failure = liveness_failure()
        if failure:
            resp.status = HTTP_503
        resp.text = f"{failure or 'ok'}\n"

    on_head = on_get


class ReadyResource(Resource):
    """GET `/readyz`: whether the node is ready; with `?verbose`, one line per check."""

    @Operation("check that the node is ready for requests", "open", (text(), text(503)), ("verbose",))
    async def on_get(self, req: Request, resp: Response) -> None:
        """Respond to a readiness probe in plain text, with status 503 if the node is not ready."""
        verbose = req.query().flag("verbose")
        ready, reasons = await _readiness(self._service.node)
        resp.content_type = TEXT
        if not ready:
            resp.status = HTTP_503
        resp.text = _readiness_checklist(ready, reasons) if verbose else _readiness_summary(ready, reasons)

    on_head = on_get


class HealthResource(Resource):
    """GET `/health`: whether the node is ready, in etcd's format."""

    @reports(
        "check that the node is ready, with a response in etcd's format",
        document(schemas.Health),
        document(schemas.Health, status=503),
        right="open",
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        ready, reasons = await _readiness(self._service.node)
        answer: dict[str, Any] = {"health": "true" if ready else "false"}
        if not ready:
            resp.status = HTTP_503
            answer["reason"] = "; ".join(reasons)
        respond(req, resp, answer)

    on_head = on_get


class VersionResource(Resource):
    """GET `/version`: the versions of the release and the API."""

    @reports("show the versions of the release and the API", document(schemas.Version), right="any")
    async def on_get(self, req: Request, resp: Response) -> None:
        respond(req, resp, {"version": raftkv_core.__version__, "api": "v1"})


class MetricsResource(Resource):
    """GET `/metrics`: the counters of all workers and the node's metrics, for Prometheus."""

    @reports("get metrics for Prometheus", Answer(200, {"*/*": None}), right="metrics")
    async def on_get(self, req: Request, resp: Response) -> None:
        try:
            status = await req.store.status()
        except RequestError:
            status = None
        quotas = await quota_metrics(req.store) if status else []
        content_type, resp.data = exposition(self._service.counters, status, req.text_field(b"accept"), quotas)
        resp.content_type = content_type
