"""Loads the routes that other plugins add (`hookspecs`). A route that fails is logged, and the others still work."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Collection, Iterator
from pkgutil import resolve_name
from typing import Any

import pluggy
from falcon.routing import map_http_methods

from raftkv_core.registry import PluginEntryPoint, reason_of
from raftkv_server.frontend.worker import node_registry
from raftkv_transport_http_falcon import hookspecs
from raftkv_transport_http_falcon.api.description import Answer, Operation
from raftkv_transport_http_falcon.api.service import Service
from raftkv_transport_http_falcon.connections.exchange import SAFE
from raftkv_transport_http_falcon.hookspecs import HttpFiles, HttpRoute
from raftkv_transport_http_falcon.serving.routes import Route, Router

__all__ = ["add_routes", "find_routes"]

_logger = logging.getLogger("raftkv.http")


def find_routes(disabled: Collection[str]) -> Iterator[tuple[PluginEntryPoint, HttpRoute | HttpFiles]]:
    """Yield the routes of all usable plugins."""
    registry = node_registry(disabled)
    usable = {(row.distribution, row.entry_point) for row in registry.rows if row.status == "ok"}
    for entry in registry.entry_points:
        if (entry.distribution, entry.name) not in usable:
            continue
        found: list[HttpRoute | HttpFiles] = []
        manager = pluggy.PluginManager("raftkv")
        manager.add_hookspecs(hookspecs)
        try:
            manager.register(entry.load())
            manager.hook.raftkv_register_http_routes(register=found.append)
        except Exception as error:  # noqa: BLE001 - a plugin may raise anything
            _log_failure(entry, error)
        else:
            yield from ((entry, route) for route in found)


def add_routes(router: Router, service: Service) -> None:
    """Add the plugins' routes to the router and the OpenAPI description, once the store is connected."""
    for entry, route in find_routes(service.config.disabled):
        try:
            if isinstance(route, HttpFiles):
                router.add_files(route)
                continue
            resource = resolve_name(route.load)(service.node)
            operations = {
                method: Operation(
                    (inspect.getdoc(responder) or f"a route of {entry.distribution}").partition("\n")[0],
                    route.right,
                    (Answer(200, {"*/*": None}),),
                    changes=method not in SAFE,
                )
                for method, responder in map_http_methods(resource).items()
            }
            router.add(Route("http", route.path, type(resource)), resource, operations)
        except Exception as error:  # noqa: BLE001
            _log_failure(entry, error)


def _log_failure(entry: PluginEntryPoint, error: Any) -> None:
    _logger.error(
        "a route of %s is not served: %s",
        entry.label,
        reason_of(error, entry.distribution),
        extra={"check": "routes"},
    )
