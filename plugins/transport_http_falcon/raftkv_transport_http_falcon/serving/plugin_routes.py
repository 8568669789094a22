"""Loads the routes that other plugins add (`hookspecs`). A route that fails is logged, and the others still work."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Iterator
from pkgutil import resolve_name

import pluggy
from falcon.routing import map_http_methods

from raftkv_core.interfaces.transport import Store
from raftkv_core.registry import PluginEntryPoint, Registry, reason_of
from raftkv_server.frontend.worker import node_registry
from raftkv_transport_http_falcon import hookspecs
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.api.route_decorators import Answer, Operation
from raftkv_transport_http_falcon.connections.exchange import SAFE
from raftkv_transport_http_falcon.hookspecs import HttpFiles, HttpRoute
from raftkv_transport_http_falcon.serving.plugin_write_outcome import track_writes
from raftkv_transport_http_falcon.serving.routes import Route, Router

__all__ = ["add_route", "add_routes", "describe_failure", "find_routes", "usable_entry_points"]

_logger = logging.getLogger("raftkv.http")


Report = Callable[[str], None]


def _log_failure(text: str) -> None:
    _logger.error("%s", text, extra={"check": "routes"})


def usable_entry_points(registry: Registry) -> list[PluginEntryPoint]:
    usable = {(row.distribution, row.entry_point) for row in registry.rows if row.status == "ok"}
    return [entry for entry in registry.entry_points if (entry.distribution, entry.name) in usable]


def find_routes(
    registry: Registry, report: Report = _log_failure
) -> Iterator[tuple[PluginEntryPoint, HttpRoute | HttpFiles]]:
    """Yield the routes of all usable plugins."""
    for entry in usable_entry_points(registry):
        found: list[HttpRoute | HttpFiles] = []
        manager = pluggy.PluginManager("raftkv")
        manager.add_hookspecs(hookspecs)
        try:
            manager.register(entry.load())
            manager.hook.raftkv_register_http_routes(register=found.append)
        except Exception as error:  # noqa: BLE001 - a plugin may raise anything
            report(describe_failure(entry, error))
        else:
            yield from ((entry, route) for route in found)


def add_routes(router: Router, service: Service) -> None:
    """Add the plugins' routes to the router and the OpenAPI description, once the store is connected."""
    for entry, route in find_routes(node_registry(service.config.disabled)):
        try:
            add_route(router, route, service.node, entry.distribution)
        except Exception as error:  # noqa: BLE001 - a plugin may raise anything
            _log_failure(describe_failure(entry, error))


def add_route(router: Router, route: HttpRoute | HttpFiles, store: Store | None, distribution: str) -> None:
    """Add one route. Without a store, its class is only inspected. Raises whatever the plugin's code raises."""
    if isinstance(route, HttpFiles):
        router.add_files(route)
        return

    factory = resolve_name(route.load)
    resource = factory if store is None else factory(track_writes(store))
    operations = {
        method: Operation(
            (inspect.getdoc(responder) or f"a route of {distribution}").partition("\n")[0],
            route.right,
            (Answer(200, {"*/*": None}),),
            changes=method not in SAFE,
        )
        for method, responder in map_http_methods(resource).items()
    }
    router.add(Route("http", route.path, type(resource)), resource, operations)


def describe_failure(entry: PluginEntryPoint, error: Exception) -> str:
    return f"a route of {entry.label} is not served: {reason_of(error, entry.distribution)}"
