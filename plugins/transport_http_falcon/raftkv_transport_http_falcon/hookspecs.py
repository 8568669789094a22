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


@dataclass(frozen=True, slots=True)
class HttpFiles:
    """Pages for browsers on the clients' listener. Everybody gets them without a token, and they reach no store: a
    page asks the API, with the token of its user.

    They may load scripts, styles, images and fonts from the listener, and nothing inline. No other page may frame
    them, and their scripts cannot turn text into markup (`innerHTML`).
    """

    path: str
    """`/guide/`. It shows `index.html`, and `/guide` leads to it."""
    folder: Path
    """Read when a worker starts, with its subfolders. Only files that end in `.html`, `.css`, `.js`, `.json`, `.svg`,
    `.png` or `.woff2` are served."""
    is_home: bool = False
    """Whether a browser that asks for `/` is led here. If several plugins ask for that, the first gets it."""

    def __post_init__(self) -> None:
        """Raises ValueError for an invalid path."""
        if not _FOLDER.fullmatch(self.path) or self.path.startswith("/v1/"):
            raise ValueError(f"expected a path like /name/, not {self.path!r}; /v1/ is reserved")


@hookspec
def raftkv_register_http_routes(register: Register) -> None:
    """Call register(HttpRoute(...)) or register(HttpFiles(...)) once per path."""
