"""Counts the requests that fail on the server's side: all of them in a metric, and some for `raftkv doctor`.

The store counts its own reads and writes for the doctor. This module adds watches, and the requests that a sign-in or
middleware fails before they reach the store.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.errors import Unavailable
from raftkv_core.interfaces.transport import Store
from raftkv_server.frontend.connections import PATIENT_TIMEOUT_S, failures_of, is_server_error
from raftkv_transport_http_falcon.api.messages.requests import Request
from raftkv_transport_http_falcon.connections.exchange import CONNECTION, SAFE
from raftkv_transport_http_falcon.problems import Problem

__all__ = ["count_failure", "count_watch_error"]

_DATA_PATHS: Final = ("/v1/kv", "/v1/txn", "/v1/counters", "/v1/leases")
_WATCH_PATHS: Final = ("/v1/watch", "/v1/changes")
_PROBE_PATHS: Final = ("/livez", "/readyz", "/health")
"""Their status 503 is a report, not a failure."""


def count_failure(node: Store, req: Request, problem: Problem, *, is_early: bool) -> None:
    """Count a server-side error response in the metrics, and in the failure streaks that `raftkv doctor` reports.

    `is_early` means that authentication or middleware failed the request before the route's handler ran.
    """
    if not problem.is_server_error or req.path in _PROBE_PATHS:
        return
    caller_allowed_too_little_time = not is_early and problem.retryable and _has_short_timeout(req)
    if caller_allowed_too_little_time:
        return

    req.scope[CONNECTION].shared.metrics.count_server_error()

    streaks = failures_of(node)
    if req.path in _WATCH_PATHS:
        streaks.reads.add_watch_error(Unavailable(problem.detail))
    elif is_early and _is_linearizable_data_request(req):
        # The store counts the reads and writes that reach it, but it never saw this one.
        streak = streaks.reads if req.method in SAFE else streaks.writes
        streak.add(f"HTTP {problem.status} from authentication or middleware: {problem.detail}")


def _is_linearizable_data_request(req: Request) -> bool:
    return req.path.startswith(_DATA_PATHS) and req.params.get("level", "linearizable") == "linearizable"


def count_watch_error(node: Store, req: Request, error: Exception) -> None:
    """Count a watch that ends with `error` although its status is 200, unless its caller is to blame."""
    if is_server_error(error):
        req.scope[CONNECTION].shared.metrics.count_server_error()
        failures_of(node).reads.add_watch_error(error)


def _has_short_timeout(req: Request) -> bool:
    try:
        return float(req.params["timeout_s"]) < PATIENT_TIMEOUT_S  # type: ignore[arg-type]
    except (KeyError, TypeError, ValueError):
        return False
