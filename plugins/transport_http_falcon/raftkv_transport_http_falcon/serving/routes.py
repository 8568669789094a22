"""The table of all routes, and the router that finds them by the raw path.

Falcon's own router uses the decoded path, which does not preserve the bytes of keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final, Literal, cast

from falcon.asgi import Response
from falcon.routing import map_http_methods, set_default_responders

from raftkv_core.errors import RequestError
from raftkv_server.auth import SignInPending
from raftkv_transport_http_falcon.api import failure_counts, openapi
from raftkv_transport_http_falcon.api.auth_and_origin_checks import AccessControl
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.api.keyspace import (
    bulk_import,
    counters,
    export,
    history,
    kv,
    leases,
    lock_lists,
    locks,
    quotas,
    range_list_and_delete,
    revert,
    search,
    transactions,
    watch,
)
from raftkv_transport_http_falcon.api.management import cluster, maintenance, monitoring, users
from raftkv_transport_http_falcon.api.messages.parameters import Limits
from raftkv_transport_http_falcon.api.messages.requests import Request, decode_key
from raftkv_transport_http_falcon.api.messages.responses import MSGPACK, wants_msgpack
from raftkv_transport_http_falcon.api.route_decorators import Operation, Responder, Right, operation_of
from raftkv_transport_http_falcon.connections.exchange import ROUTE, SAFE
from raftkv_transport_http_falcon.hookspecs import HttpFiles
from raftkv_transport_http_falcon.legacy import keys as legacy_keys
from raftkv_transport_http_falcon.legacy import management
from raftkv_transport_http_falcon.problems import Problem, from_error
from raftkv_transport_http_falcon.serving.old_cluster_fencing import REFUSED_EPOCHS, check_epoch
from raftkv_transport_http_falcon.serving.static_files import FilesResource, RedirectResource

__all__ = ["ROUTES", "Handler", "Route", "Router", "route_labels"]

_CONDITIONS: Final = (b"if-match", b"if-none-match")
_ORDER: Final = ("GET", "HEAD", "PUT", "POST", "PATCH", "DELETE")


@dataclass(frozen=True)
class Route:
    """A path of one listener. A final parameter such as `{key}` matches the whole rest of the path."""

    listener: Literal["http", "management"]
    path: str
    resource: type
    """The resource class, instantiated with the `Service`. It has a decorated responder for each HTTP method."""
    otherwise: Responder | None = None
    """The responder for other methods; None: problem 405."""

    @cached_property
    def methods(self) -> dict[str, Operation]:
        """The `Operation` of each HTTP method that the route supports."""
        found = cast("dict[str, Responder]", map_http_methods(self.resource))
        return {method: operation_of(found[method]) for method in dict.fromkeys((*_ORDER, *found)) if method in found}

    @property
    def is_open(self) -> bool:
        """Whether the route is served without authentication."""
        return all(operation.right == "open" for operation in self.methods.values())


ROUTES: Final = (
    Route("http", "/v1/kv/{key}", kv.KeyResource),
    Route("http", "/v1/kv", range_list_and_delete.RangeResource),
    Route("http", "/v1/search", search.SearchResource),
    Route("http", "/v1/export", export.ExportResource),
    Route("http", "/v1/import", bulk_import.ImportResource),
    Route("http", "/v1/counters/{key}", counters.CounterResource),
    Route("http", "/v1/leases", leases.LeasesResource),
    Route("http", "/v1/leases/keepalive", leases.KeepaliveResource),
    Route("http", "/v1/leases/{lease}", leases.LeaseResource),
    Route("http", "/v1/locks/{name}", locks.LockResource),
    Route("http", "/v1/elections/{name}", locks.ElectionResource),
    Route("http", "/v1/semaphores/{name}", locks.SemaphoreResource),
    Route("http", "/v1/locks", lock_lists.LocksResource),
    Route("http", "/v1/elections", lock_lists.ElectionsResource),
    Route("http", "/v1/semaphores", lock_lists.SemaphoresResource),
    Route("http", "/v1/txn", transactions.TransactionResource),
    Route("http", "/v1/check", transactions.CheckResource),
    Route("http", "/v1/watch", watch.WatchResource),
    Route("http", "/v1/changes", watch.ChangesResource),
    Route("http", "/v1/history/{key}", history.HistoryResource),
    Route("http", "/v1/revision", history.RevisionResource),
    Route("http", "/v1/revert", revert.RevertResource),
    Route("http", "/v1/quotas", quotas.QuotasResource),
    Route("http", "/v1/usage", quotas.UsageResource),
    Route("http", "/v1/status", monitoring.StatusResource),
    Route("http", "/v1/cluster", monitoring.ClusterResource),
    Route("http", "/v1/scrub", maintenance.ScrubResource),
    Route("http", "/v1/members", cluster.MembersResource),
    Route("http", "/v1/whoami", users.WhoamiResource),
    Route("http", "/v1/exchange", users.ExchangeResource),
    Route("http", "/v1/top", monitoring.TopResource),
    Route("http", "/v1/limits/{caller}", users.LimitsResource),
    Route("http", "/livez", monitoring.LiveResource),
    Route("http", "/readyz", monitoring.ReadyResource),
    Route("http", "/health", monitoring.HealthResource),
    Route("http", "/metrics", monitoring.MetricsResource),
    Route("http", "/version", monitoring.VersionResource),
    Route("http", "/openapi.json", openapi.OpenapiResource),
    Route("http", "/insert-val", legacy_keys.InsertResource, legacy_keys.not_found),
    Route("http", "/get-val", legacy_keys.GetResource, legacy_keys.not_found),
    Route("management", "/join", management.JoinResource, management.method_not_allowed),
    Route("management", "/remove", management.RemoveResource, management.method_not_allowed),
    Route("management", "/v1/members", cluster.MembersAdminResource),
    Route("management", "/v1/cluster", monitoring.ClusterResource),
    Route("management", "/v1/scrub", maintenance.ScrubResource),
    Route("management", "/v1/leader", cluster.LeaderResource),
    Route("management", "/v1/settings", cluster.SettingsResource),
    Route("management", "/v1/upgrade", cluster.UpgradeResource),
    Route("management", "/v1/backup", maintenance.BackupResource),
    Route("management", "/v1/compact", maintenance.CompactResource),
    Route("management", "/v1/names", users.UsersResource),
    Route("management", "/v1/names/{caller}", users.UserResource),
    Route("management", "/v1/limits/{caller}", users.LimitsResource),
    Route("management", "/v1/roles", users.RolesResource),
    Route("management", "/v1/roles/{role_name}", users.RoleResource),
    Route("management", "/v1/grants/{caller}", users.GrantsResource),
    Route("management", "/v1/tokens", users.TokensResource),
    Route("management", "/v1/can", users.CanResource),
    Route("management", "/openapi.json", openapi.ManagementOpenapiResource),
    Route("management", "/status", management.StatusResource, management.method_not_allowed),
    Route("management", "/health", management.HealthResource, management.method_not_allowed),
)


def route_labels(added: Iterable[str] = ()) -> list[str]:
    """Return the route labels of the request metrics.

    `added`: the paths of other plugins on the clients' listener.
    """
    return ["none", *(f"{route.listener}:{route.path}" for route in ROUTES), *(f"http:{path}" for path in added)]


@dataclass(frozen=True, slots=True)
class Handler:
    """The responder for one HTTP method of one path, with its required permission and metadata."""

    responder: Responder
    right: Right
    changes: bool
    limits: Limits
    number: int = 0
    """The route's number in the metrics."""
    template: str | None = None
    """The route's path, such as `/v1/kv/{key}`; None for an unknown path."""
    resource: object = None
    is_plugin: bool = False
    """Whether the responder is another plugin's, and needs Falcon's own request loop."""


class _Methods(dict[str, Handler]):
    """The handlers of a path by method, with one for unknown methods."""

    otherwise: Handler

    def __missing__(self, _method: str) -> Handler:
        return self.otherwise


def _rejecting_etag_conditions(responder: Responder) -> Responder:
    """Wrap `responder` so that requests with If-Match or If-None-Match raise Problem 400."""

    async def respond(req: Request, resp: Response, **parameters: Any) -> None:
        if not req.fields.keys().isdisjoint(_CONDITIONS):
            detail = "If-Match and If-None-Match only work at /v1/kv/{key}; elsewhere use compare in /v1/txn"
            raise Problem(400, "bad_precondition", detail)
        await responder(req, resp, **parameters)

    return respond


def _checking_accept_first(responder: Responder) -> Responder:
    """Wrap a write's `responder` so that Problem 406, which means "not applied", is raised before the write."""

    async def respond(req: Request, resp: Response, **parameters: Any) -> None:
        wants_msgpack(req)
        await responder(req, resp, **parameters)

    return respond


def _with_header_checks(responder: Responder, write: Operation) -> Responder:
    """Wrap the responder of a write, so that headers that it cannot honour are refused before anything is written."""
    negotiates_content_type = any(MSGPACK in answer.content for answer in write.answers)
    if negotiates_content_type:
        responder = _checking_accept_first(responder)
    if "If-Match" not in write.parameters:
        responder = _rejecting_etag_conditions(responder)
    return responder


class Router:
    """Routes the requests of one listener to their handlers, and enforces access control."""

    access_control: AccessControl
    """Set once the store is connected, before the first request."""

    def __init__(self, service: Service, listener: str) -> None:
        self._service = service
        self._metric_labels = service.counters.routes
        self._paths = service.paths[listener] = {}
        self._by_path: dict[bytes, _Methods] = {}
        self._by_prefix: dict[bytes, tuple[str, _Methods]] = {}
        """Routes with a parameter, by the path before it. `/v1/kv/` comes first, because it gets nearly all
        requests."""
        self._unknown = _Methods(
            {method: Handler(self._respond_not_found, "any", changes=False, limits={}) for method in SAFE}
        )
        self._unknown.otherwise = replace(self._unknown["GET"], changes=True)
        self._home = self._unknown
        """The page that a browser gets at `/`."""
        for route in ROUTES:
            if route.listener == listener:
                self.add(route, route.resource(service), route.methods)

    def add(self, route: Route, resource: object, operations: Mapping[str, Operation]) -> None:
        """Add a route, with the description of each HTTP method. Raises ValueError if its path is taken.

        A path that ends with a parameter, such as `/v1/kv/{key}`, matches every path with the prefix before it.
        """
        prefix, has_parameter, parameter = route.path.partition("{")
        if prefix.encode() in (self._by_prefix if has_parameter else self._by_path):
            raise ValueError(f"the URL path {route.path} is already used by another route")

        methods = self._build_handlers(route, resource, operations)
        self._paths[route.path] = operations
        if has_parameter:
            parameter_name = parameter[: -len("}")]
            self._by_prefix[prefix.encode()] = (parameter_name, methods)
        else:
            self._by_path[prefix.encode()] = methods

    def _build_handlers(self, route: Route, resource: object, operations: Mapping[str, Operation]) -> _Methods:
        """Return a route's handler for every HTTP method, including those that it does not declare."""
        route_fields = self._metrics_index(f"{route.listener}:{route.path}"), route.path, resource
        responders = cast("dict[str, Responder]", map_http_methods(resource))
        set_default_responders(responders, asgi=True)  # type: ignore[arg-type]

        # No resource supports CONNECT, so Falcon's default responder for it is the one that returns 405.
        refuse = route.otherwise or responders["CONNECT"]
        options = route.otherwise or responders["OPTIONS"]
        needs_no_credential = all(operation.right == "open" for operation in operations.values())
        right: Right = "open" if needs_no_credential else "any"
        methods = _Methods({method: Handler(refuse, right, False, {}, *route_fields) for method in SAFE})
        methods.otherwise = replace(methods["GET"], changes=True)
        methods["OPTIONS"] = replace(methods["GET"], responder=options)

        is_plugin = route not in ROUTES
        for method, operation in operations.items():
            responder = responders[method]
            if operation.changes and not is_plugin:
                responder = _with_header_checks(responder, operation)
            methods[method] = Handler(
                responder, operation.right, operation.changes, operation.limits, *route_fields, is_plugin=is_plugin
            )
        return methods

    def add_files(self, files: HttpFiles) -> None:
        """Serve a plugin's files, and the redirects to them. Raises OSError, or ValueError if their path is taken."""
        path = files.path.encode()
        taken = (*self._by_path, *self._by_prefix)
        would_hide_route = any((other + b"/").startswith(path) for other in taken)
        is_below_route = path.startswith((*self._by_prefix,))
        if would_hide_route or is_below_route:
            raise ValueError(f"the URL path {files.path} is already used by another route")

        number = self._metrics_index(f"http:{files.path}")

        def open_to_all(resource: FilesResource | RedirectResource) -> _Methods:
            handler = Handler(resource.on_get, "open", False, {}, number, files.path, resource)
            methods = _Methods({**self._unknown, "GET": handler, "HEAD": handler})
            methods.otherwise = self._unknown.otherwise
            return methods

        self._by_prefix[path] = ("file", open_to_all(FilesResource(files.folder)))
        # The locations are relative, so that they also work behind a proxy that adds a prefix.
        self._by_path[path[:-1]] = open_to_all(RedirectResource(files.path.split("/")[-2] + "/"))
        if files.is_home and self._home is self._unknown:
            self._home = open_to_all(RedirectResource(files.path[1:]))

    def _metrics_index(self, name: str) -> int:
        """Return the route's index in the metrics; 0 if its plugin was installed after startup."""
        return self._metric_labels.index(name) if name in self._metric_labels else 0

    def find(self, req: Request, raw_path: bytes) -> tuple[Handler, dict[str, Any]]:
        """Route and authorize a request; return its handler and path parameters, and set `req.store`.

        Raises Problem or RequestError if access is denied or the path cannot be decoded.
        """
        scope = req.scope
        parameters: dict[str, Any] = {}
        methods = self._by_path.get(raw_path)
        if methods is None:
            for prefix, (parameter, prefix_methods) in self._by_prefix.items():
                if raw_path.startswith(prefix):
                    methods = prefix_methods
                    parameters[parameter] = raw_path[len(prefix) :]
                    break
            else:
                is_browser_at_root = raw_path == b"/" and b"text/html" in req.fields.get(b"accept", b"")
                methods = self._home if is_browser_at_root else self._unknown

        handler = methods[req.method]
        req.limits = handler.limits
        req.uri_template = handler.template
        scope[ROUTE] = handler.number
        if REFUSED_EPOCHS in req.fields:
            # The client lists former incarnations of the cluster, whose outdated nodes must not serve it.
            check_epoch(self._service.node, req.fields[REFUSED_EPOCHS])

        store = self.access_control.admit(req.fields, scope, handler.right, handler.changes)
        # A route that needs no credential may get no store.
        if store is not None:
            req.store = store
        if b"%" in raw_path:
            parameters = {name: decode_key(raw) for name, raw in parameters.items()}
        return handler, parameters

    def count_failure(self, req: Request, problem: Problem, *, is_early: bool) -> None:
        """Count an error response. With `is_early`, a sign-in or middleware has caused it."""
        failure_counts.count_failure(self._service.node, req, problem, is_early=is_early)

    def admit(self, req: Request) -> bool:
        """Check a request before its body arrives. Returns whether the route reads the body. Raises Problem if
        `find` refuses it."""
        try:
            handler, _parameters = self.find(req, req.scope["raw_path"])
        except SignInPending:
            raise
        except RequestError as error:
            raise from_error(error) from None
        if isinstance(handler.resource, FilesResource | RedirectResource):
            return False
        return self._by_path.get(req.scope["raw_path"], self._unknown)[req.method].right != "open"

    async def _respond_not_found(self, req: Request, resp: Response, **_parameters: Any) -> None:
        """The responder for unknown paths, and for methods that files do not have."""
        if not req.path.startswith("/v1/"):
            await legacy_keys.not_found(req, resp)
            return
        other = next((route.listener for route in ROUTES if _matches(route.path, req.path)), None)
        if other:
            key = "bind" if other == "http" else "management_bind"
            hint = f"it is on the listener at [transport.http] {key}"
        else:
            hint = "known paths: " + ", ".join(self._paths)
        raise Problem(404, "not_found", f"unknown URL path; {hint}")


def _matches(route: str, path: str) -> bool:
    before, brace, _parameter = route.partition("{")
    return path.startswith(before) if brace else path == route
