"""The hook with which other plugins add routes to the HTTP API.

    @hookimpl(optionalhook=True)
    def raftkv_register_http_routes(register):
        register(HttpRoute("/visits/{page}", "raftkv_visits:Visits"))
        register(HttpFiles("/guide/", Path(__file__).with_name("guide")))

Like every plugin, the module needs an entry point in the group `raftkv.v1`, and takes `hookimpl` from
`raftkv_core.hookspecs`. The hook is optional because the core does not know it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from raftkv_core.hookspecs import Register, hookspec

__all__ = ["HttpFiles", "HttpRoute", "raftkv_register_http_routes"]

_PATH: Final = re.compile(r"(/[\w.~-]+)+|(/[\w.~-]+)+/\{[a-z_]+\}", re.ASCII)
_FOLDER: Final = re.compile(r"(/[\w.~-]+)+/", re.ASCII)


@dataclass(frozen=True, slots=True)
class HttpRoute:
    """A route that a plugin adds to the client listener. The usual authentication and limits apply."""

    path: str
    """`/visits`, or `/visits/{page}`: then the rest of the path is passed as the argument `page`, as bytes."""
    load: str
    """`package.module:Class`: a Falcon resource, created with the `Store` once that is connected.

    Its methods `on_get`, `on_post` and so on handle requests. `/openapi.json` shows the first line of their
    docstrings.
    """
    right: Literal["admin", "metrics", "any"] = "admin"
    """The permission that a caller needs; `any` admits every user.

    The resource's own `Store` checks no permissions, so a route for other callers than admins should use `req.store`,
    which is limited to the caller's.
    """

    def __post_init__(self) -> None:
        """Raises ValueError for an invalid path or permission."""
        if self.right not in ("admin", "metrics", "any"):
            raise ValueError(f"a route's `right` (permission) must be admin, metrics or any, not {self.right!r}")
        if not _PATH.fullmatch(self.path) or self.path.startswith("/v1/"):
            raise ValueError(
                f"expected a route like /name/… or /name/{{parameter}}, not {self.path!r}; /v1/ is reserved"
            )


@dataclass(frozen=True, slots=True)
class HttpFiles:
    """Static web pages that a plugin serves on the client listener.

    They need no token and have no store access: a page calls the API with its user's token.

    They may load scripts, styles, images and fonts from the listener, and nothing inline. No other page may frame
    them, and their scripts cannot turn text into markup (`innerHTML`).
    """

    path: str
    """The URL path, such as `/guide/`, which serves `index.html`. `/guide` redirects to it."""
    folder: Path
    """The directory to serve, read recursively when a worker starts.

    Only files that end in `.html`, `.css`, `.js`, `.json`, `.svg`, `.png` or `.woff2` are served.
    """
    is_home: bool = False
    """Whether browsers are redirected here from `/`. If several plugins set this, the first wins."""

    def __post_init__(self) -> None:
        """Raises ValueError for an invalid path."""
        if not _FOLDER.fullmatch(self.path) or self.path.startswith("/v1/"):
            raise ValueError(f"expected a path like /name/, not {self.path!r}; /v1/ is reserved")


@hookspec
def raftkv_register_http_routes(register: Register) -> None:
    """Call register(HttpRoute(...)) or register(HttpFiles(...)) once per path."""
