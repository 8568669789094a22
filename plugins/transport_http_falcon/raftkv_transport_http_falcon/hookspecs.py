"""The hook with which other plugins add routes to the HTTP API.

    @hookimpl(optionalhook=True)
    def raftkv_register_http_routes(register):
        register(HttpRoute("/visits/{page}", "raftkv_visits:Visits"))

Like every plugin, the module needs an entry point in the group `raftkv.v1`, and takes `hookimpl` from
`raftkv_core.hookspecs`. The hook is optional because the core does not know it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Literal

from raftkv_core.hookspecs import Register, hookspec

__all__ = ["HttpRoute", "raftkv_register_http_routes"]

_PATH: Final = re.compile(r"(/[\w.~-]+)+|(/[\w.~-]+)+/\{[a-z_]+\}", re.ASCII)


@dataclass(frozen=True, slots=True)
class HttpRoute:
    """A path on the clients' listener. The same tokens and limits apply as to all others."""

    path: str
    """`/visits`, or `/visits/{page}`: then the rest of the path is passed as the argument `page`, as bytes."""
    load: str
    """`package.module:Class`: a Falcon resource, created with the `Store` once that is connected. Its methods
    `on_get`, `on_post` and so on answer requests. `/openapi.json` shows the first line of their docstrings."""
    right: Literal["admin", "metrics", "any"] = "admin"
    """The right that a caller needs; `any` admits every user. The resource's own `Store` checks no rights, so a route
    for other callers than admins should use `req.store`, which is limited to the caller's."""

    def __post_init__(self) -> None:
        """Raises ValueError for an invalid path or right."""
        if self.right not in ("admin", "metrics", "any"):
            raise ValueError(f"the right of a route is admin, metrics or any, not {self.right!r}")
        if not _PATH.fullmatch(self.path) or self.path.startswith("/v1/"):
            raise ValueError(
                f"expected a route like /name/… or /name/{{parameter}}, not {self.path!r}; /v1/ is reserved"
            )


@hookspec
def raftkv_register_http_routes(register: Register) -> None:
    """Call register(HttpRoute(...)) once per path."""
