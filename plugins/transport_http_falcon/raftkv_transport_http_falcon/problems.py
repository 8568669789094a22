"""Errors as RFC 9457 problem documents, which also say whether the change was applied.

    {"type": "about:blank", "title": "Precondition Failed", "status": 412, "code": "precondition_failed",
     "detail": "the key was changed since", "outcome": "not_applied", "retryable": false}

`outcome` is `not_applied` (a retry cannot apply it twice) or `unknown`. `retryable` says whether the same request may
succeed later.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from math import ceil
from typing import Final

import msgspec

from raftkv_core import errors
from raftkv_core.errors import RequestError, RequestOutcome
from raftkv_server.auth import Forbidden, RateLimited
from raftkv_server.frontend.connections import is_server_error
from raftkv_server.locks import Held

__all__ = ["CONTENT_TYPE", "Problem", "from_error", "title_of"]

CONTENT_TYPE: Final = "application/problem+json"

_RETRY_AFTER_S: Final = "1"
_UNSUPPORTED: Final = (501, 505)
"""Statuses of class 5xx that reject the request itself."""


class Problem(Exception):
    """An HTTP error, sent to the client as an RFC 9457 problem document."""

    def __init__(
        self,
        status: int,
        code: str,
        detail: str,
        *,
        outcome: RequestOutcome = "not_applied",
        retryable: bool = False,
        headers: Mapping[str, str] | None = None,
        members: Mapping[str, float | str] | None = None,
    ) -> None:
        """Create an error with an HTTP `status`, a machine-readable `code` and the message `detail`.

        `outcome` says whether the request may have been applied. `members` are additional fields of the JSON
        document.
        """
        super().__init__(detail)
        self.status = status
        self.code = code
        self.detail = detail
        self.outcome = outcome
        self.retryable = retryable
        self.headers = dict(headers or {})
        self.members = dict(members or {})
        self.is_server_error = status >= 500 and status not in _UNSUPPORTED
        """Whether the request failed on the server's side, and not by a caller's mistake or a limit."""
        if status == 401:
            self.headers.setdefault("www-authenticate", "Bearer")
        elif status in (429, 503):
            self.headers.setdefault("retry-after", _RETRY_AFTER_S)

    def body(self) -> bytes:
        return msgspec.json.encode(
            {
                "type": "about:blank",
                "title": title_of(self.status),
                "status": self.status,
                "code": self.code,
                "detail": self.detail,
                "outcome": self.outcome,
                "retryable": self.retryable,
                **self.members,
            }
        )


_TITLES: Final = {
    413: "Content Too Large",
    414: "URI Too Long",
    416: "Range Not Satisfiable",
    422: "Unprocessable Content",
}
"""Titles of RFC 9110. Before 3.13, Python had others, and responses must not depend on a node's Python version."""


def title_of(status: int) -> str:
    try:
        return _TITLES.get(status) or HTTPStatus(status).phrase
    except ValueError:
        return "Error"


_STATUS_OF_CODE: Final = {
    "value_too_large": 413,
    "command_too_large": 413,
    "attributes_too_large": 413,
    "txn_too_large": 413,
    "too_large": 413,
    "invalid": 400,
    "unsupported": 501,
    "compacted": 410,
    "future_revision": 400,
    "idempotency_mismatch": 422,
    "dedupe_full": 429,
    "too_many_leases": 429,
    "no_genesis": 503,
    "unauthorized": 401,
    "forbidden": 403,
    "lease_not_found": 404,
    "no_such_name": 404,
    "no_such_quota": 404,
    "no_such_role": 404,
    "rights_changed": 503,
    "turn_passed": 409,
}
_STATUS_OF: Final[tuple[tuple[type[RequestError], int], ...]] = (
    (Held, 409),
    (errors.Refused, 409),
    (errors.Overloaded, 429),
    (errors.NoSpace, 507),
    (errors.NotApplied, 503),
    (errors.OutcomeUnknown, 504),
    (errors.Compacted, 410),
    (errors.InvalidRequest, 400),
)
"""The statuses of errors whose code is not in `_STATUS_OF_CODE`."""


def from_error(error: RequestError) -> Problem:
    """Convert a store error to a `Problem` with the matching HTTP status."""
    status = _STATUS_OF_CODE.get(error.code) or next(
        (number for kind, number in _STATUS_OF if isinstance(error, kind)), 500
    )
    problem = Problem(status, error.code, str(error), outcome=error.outcome, retryable=error.retryable)
    problem.is_server_error = is_server_error(error)
    if isinstance(error, Forbidden):
        problem.members = {"name": error.name, "right": error.right, "rule": error.rule}
    elif isinstance(error, RateLimited):
        problem.members = {"retry_after_s": round(error.retry_after_s, 3)}
        problem.headers["retry-after"] = str(ceil(error.retry_after_s))

    return problem
