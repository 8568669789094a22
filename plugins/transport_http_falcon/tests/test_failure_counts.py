"""`raftkv_http_server_errors_total` counts failures on the server's side, with or without middleware."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import falcon
import pytest

from raftkv_core import errors
from raftkv_server.locks import Held


class Faulty:
    """Fails a request as its header `fault` says."""

    async def process_request(self, req: Any, resp: Any) -> None:
        if req.get_header("fault") == "raises":
            raise falcon.HTTPServiceUnavailable
        if req.get_header("fault") == "responds":
            resp.status = 502
            resp.complete = True
        if req.get_header("fault") == "limits":
            raise falcon.HTTPTooManyRequests

    async def process_response(self, req: Any, _resp: Any, _resource: Any, _succeeded: bool) -> None:
        if req.get_header("fault") == "raises afterwards":
            raise RuntimeError("a defect")


def server_errors(served: Any) -> int:
    lines = served.request("GET", "/metrics").body.decode().splitlines()
    [line] = [each for each in lines if each.startswith("raftkv_http_server_errors_total")]
    return int(float(line.split()[1]))


@pytest.mark.parametrize("middleware", [(), (Faulty(),)], ids=["alone", "with middleware"])
def test_errors_of_the_store_count_unless_the_caller_is_to_blame(serve: Callable[..., Any], middleware: Any) -> None:
    """The HTTP status does not decide: some 4xx count, and some 5xx do not."""
    served = serve(*middleware)
    cases = [
        (errors.Unavailable("down"), "", True),
        (errors.OutcomeUnknown("late"), "?timeout_s=4.5", True),
        (errors.OutcomeUnknown("late"), "?timeout_s=1", False),
        (errors.StorageError("unreadable"), "?timeout_s=1", True),
        (errors.Overloaded("a queue is full"), "", True),
        (errors.Overloaded("too fast", code="rate_limited"), "", False),
        (errors.Refused("the check raised", code="check_failed"), "", True),
        (errors.Refused("too many keys", code="quota_exceeded"), "", False),
        (errors.NoSpace("full"), "", False),
        (Held("another client has the lock", []), "", False),
    ]
    for error, query, counts in cases:

        async def fail(*_arguments: Any, error: Exception = error, **_options: Any) -> None:
            raise error

        served.store.get = fail
        before = server_errors(served)
        assert served.request("GET", f"/v1/kv/a{query}").status >= 400
        assert server_errors(served) - before == counts, repr(error)


def test_failures_of_middleware_count_once(serve: Callable[..., Any]) -> None:
    """Its rate limit does not count."""
    served = serve(Faulty())
    for fault, total in ("limits", 0), ("raises", 1), ("responds", 2), ("raises afterwards", 3):
        assert served.request("GET", "/v1/kv/a", headers={"fault": fault}).status >= 429
        assert server_errors(served) == total, fault
