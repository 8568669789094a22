"""Generate the tables of docs/http-api.md from the routes' descriptions; see `tools/generated_docs.py`."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterable
from itertools import groupby
from operator import itemgetter

__all__ = ["DOCS", "table"]

DOCS = "docs/http-api.md"


def table(name: str) -> str | None:
    """Return the table `routes` or `errors`; None if the transport is not installed."""
    if importlib.util.find_spec("raftkv_transport_http_falcon") is None:
        return None
    from raftkv_transport_http_falcon.api.description import ERRORS  # noqa: PLC0415 - a plugin's
    from raftkv_transport_http_falcon.serving.routes import ROUTES  # noqa: PLC0415

    if name == "routes":
        routes = [
            (
                route.listener,
                ", ".join(method for method, _ in same),
                f"`{route.path}`",
                operation.right,
                operation.what,
            )
            for route in ROUTES
            for operation, same in groupby(route.methods.items(), key=itemgetter(1))
        ]
        return _table(("listener", "method", "path", "right", "what it does"), routes)
    return _table(("status", "codes, and when"), ((", ".join(map(str, statuses)), text) for statuses, text in ERRORS))


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, *rows)).replace("\n", f"\n{'|---' * len(head)}|\n", 1)
