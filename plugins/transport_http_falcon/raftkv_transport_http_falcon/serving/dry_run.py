"""For `raftkv config check`: loads routes, middleware and gunicorn's file, without a store or a socket."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable, Iterator
from difflib import get_close_matches
from pkgutil import resolve_name
from typing import Final

import msgspec
from falcon.routing import map_http_methods

from raftkv_core import hookspecs
from raftkv_core.config import Config
from raftkv_core.registry import Registry
from raftkv_transport_http_falcon.api.handler_context import Service
from raftkv_transport_http_falcon.hookspecs import HttpRoute
from raftkv_transport_http_falcon.metrics import Counters
from raftkv_transport_http_falcon.plugin import HttpSettings
from raftkv_transport_http_falcon.serving.gunicorn_config import find_ignored_settings, read_gunicorn_config
from raftkv_transport_http_falcon.serving.middleware_loading import make_middleware
from raftkv_transport_http_falcon.serving.plugin_routes import (
    add_route,
    describe_failure,
    find_routes,
    usable_entry_points,
)
from raftkv_transport_http_falcon.serving.routes import Router, route_labels

__all__ = ["dry_run"]

_PLUGIN_HOOKS: Final = ("raftkv_register_http_routes", *(name for name in dir(hookspecs) if "_register_" in name))
_MIDDLEWARE_HOOKS: Final = (
    *(f"process_{step}{form}" for step in ("request", "resource", "response") for form in ("", "_async", "_ws")),
    "process_startup",
    "process_shutdown",
)
_SIMILARITY_MIN: Final = 0.86
"""Similarity from which a name counts as a misspelt hook.

Less similar names may be helpers or other plugins' hooks.
"""


def dry_run(config: Config, registry: Registry) -> list[str]:
    """Load the routes, middleware and gunicorn configuration without serving, and return warnings."""
    table = next(selected.settings for selected in config.transports if selected.name == "http")
    settings = msgspec.convert(table, HttpSettings)
    warnings = [
        *find_ignored_settings(read_gunicorn_config(settings.gunicorn_config_file)),
        *_check_routes(Service(config, settings, Counters(route_labels(), 1)), registry),
    ]
    for name, component in make_middleware(config, registry).items():
        warnings += _find_typos(f"middleware {name!r}", dir(component), _MIDDLEWARE_HOOKS)

    for entry in usable_entry_points(registry):
        names = [name for name in dir(entry.load()) if name.startswith("raft")]
        warnings += _find_typos(f"plugin {entry.label}", names, _PLUGIN_HOOKS)
    return warnings


def _check_routes(service: Service, registry: Registry) -> list[str]:
    """Add the plugins' routes to a router, and return a warning for each that would not work."""
    warnings: list[str] = []
    router = Router(service, "http")
    for entry, route in find_routes(registry, warnings.append):
        try:
            add_route(router, route, None, entry.distribution)
        except Exception as error:  # noqa: BLE001 - a plugin may raise anything
            warnings.append(describe_failure(entry, error))
            continue

        if isinstance(route, HttpRoute) and _lacks_async_responders(resolve_name(route.load)):
            warnings.append(f"the route {route.path} of {entry.label} needs responders like `async def on_get`")

    return warnings


def _lacks_async_responders(resource: object) -> bool:
    """Return whether a resource class has no responder, or a synchronous one. Only classes are checked."""
    if not inspect.isclass(resource):
        return False
    responders = map_http_methods(resource).values()
    return not responders or not all(map(inspect.iscoroutinefunction, responders))


def _find_typos(owner: str, names: Iterable[str], hooks: Collection[str]) -> Iterator[str]:
    for name in names:
        if name not in hooks and not name.startswith("_"):
            for hook in get_close_matches(name, hooks, n=1, cutoff=_SIMILARITY_MIN):
                yield f"{owner} has {name}, which is not a hook. Did you mean {hook}?"
