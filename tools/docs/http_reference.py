"""Generate the tables of docs/reference/http-api.md from the routes' descriptions; see `tools/docs/generated.py`."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterable
from itertools import groupby
from operator import itemgetter

__all__ = ["DOCS", "errors", "reference"]

DOCS = "docs/reference/http-api.md"


_RIGHTS = """\
The column *permission* says what a caller needs if the listener requires [users](#users-and-permissions). A route
that is `open` needs no token, and one with `any` accepts any valid token."""


def errors() -> str | None:
    """Return the table of errors, a row for each cause; None if the transport is not installed."""
    if importlib.util.find_spec("raftkv_transport_http_falcon") is None:
        return None
    from raftkv_transport_http_falcon.api.route_decorators import ERRORS  # noqa: PLC0415 - a plugin's

    rows = [(str(cause.status), cause.codes_as_markdown, cause.description) for cause in ERRORS]
    return _table(("status", "codes", "meaning"), rows)


def reference() -> str:
    """Return the built site's table of routes."""
    from raftkv_transport_http_falcon.serving.routes import ROUTES  # noqa: PLC0415 - a plugin's

    routes = [
        (route.listener, ", ".join(method for method, _ in same), f"`{route.path}`", operation.right, operation.what)
        for route in ROUTES
        for operation, same in groupby(route.methods.items(), key=itemgetter(1))
    ]
    return f"{_table(('listener', 'method', 'path', 'permission', 'what it does'), routes)}\n\n{_RIGHTS}"


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, *rows)).replace("\n", f"\n{'|---' * len(head)}|\n", 1)
