"""Creates the middleware that `[middleware] use` selects. It may guard the API, so a failure stops the start."""

from __future__ import annotations

from falcon.app_helpers import prepare_middleware

from raftkv_core.config import Config
from raftkv_core.errors import PluginError
from raftkv_core.registry import Registry

__all__ = ["make_middleware"]


def make_middleware(config: Config, registry: Registry) -> dict[str, object]:
    """Instantiate the configured middleware, and return it by name, outermost first. Raises PluginError."""
    components = {}
    for plugin, settings in config.extensions_of("middleware", registry):
        factory = registry.load(plugin)
        try:
            component = factory(settings)
            prepare_middleware([component], asgi=True)  # refuses WSGI middleware, and objects without any hook
        except Exception as error:
            raise PluginError(
                f"middleware {plugin.name!r} cannot be used: {type(error).__name__}: {error}"
            ) from error
        components[plugin.name] = component

    return components
