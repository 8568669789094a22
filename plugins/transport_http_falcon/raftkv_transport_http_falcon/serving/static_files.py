"""Serves a plugin's files (`HttpFiles`) to browsers. They need no token, so nothing here has a store.

The files are read once, when the worker starts. A request only looks a name up, and so cannot reach any other file.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from falcon.asgi import Response

from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["FilesResource", "RedirectResource"]

_INDEX: Final = b"index.html"
_TYPES: Final = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".json": "application/json",
    ".png": "image/png",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
}
"""Content types by file suffix. `mimetypes` is not used, because its results depend on the host."""
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
"""The Content-Security-Policy of static pages.

Stored values have the same origin, so `'self'` alone would admit them as scripts. Trusted types keep a page from
turning any text into markup or into the address of a script.
"""
_HEADERS: Final = {
    "content-security-policy": _POLICY,
    "x-frame-options": "DENY",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "same-origin",
}


class FilesResource:
    """GET and HEAD: serve a static file from a plugin's directory; `index.html` by default."""

    def __init__(self, folder: Path) -> None:
        """Load the directory's files into memory. Raises OSError, or ValueError if it has no `index.html`."""
        self._files = {
            bytes(path.relative_to(folder)): (_TYPES[path.suffix], path.read_bytes())
            for path in folder.rglob("*")
            if path.suffix in _TYPES and path.is_file()
        }
        if _INDEX not in self._files:
            raise ValueError(f"the static files directory {folder} has no index.html")

    async def on_get(self, _req: Request, resp: Response, file: bytes) -> None:
        found = self._files.get(file or _INDEX)
        if found is None:
            raise Problem(404, "not_found", "no static file exists at this URL path")
        resp.content_type, resp.data = found
        resp.set_headers(_HEADERS)

    on_head = on_get


class RedirectResource:
    """GET and HEAD: send the browser to `location`."""

    def __init__(self, location: str) -> None:
        self._location = location

    async def on_get(self, _req: Request, resp: Response) -> None:
        resp.status = 302
        resp.data = b""
        resp.set_header("location", self._location)

    on_head = on_get
