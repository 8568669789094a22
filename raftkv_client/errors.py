"""Errors of the client. A RequestError also says whether the requested change was applied.

The tree:

    ClientError
    ├── RequestError            a call failed: `code`, `outcome`, `retryable`
    │   ├── InvalidRequest      the request itself is wrong
    │   │   ├── Unauthorized    the token is missing or unknown
    │   │   └── Forbidden       the caller lacks a permission: `name`, `right`, `key`
    │   ├── PreconditionFailed  the key is not at the expected revision
    │   ├── Held                the lock did not become free within the time to wait
    │   ├── Conflict            the stored data does not allow it: not a number, no such lease, a sealed store, …
    │   │   └── LimitExceeded   the sum of an `add` would be beyond `at_most` or `at_least`: `value`
    │   ├── QuotaExceeded       the write would take a prefix beyond its quota
    │   ├── Compacted           that revision is no longer kept
    │   ├── Unavailable         no node responded, or none can serve the request now
    │   │   ├── Overloaded      too many requests at once
    │   │   └── NoSpace         a member is low on disk space
    │   └── OutcomeUnknown      the change may have been applied, or may still be
    └── Lost                    a lock or a lease ended while it was in use
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, Literal

__all__ = [
    "ClientError",
    "Compacted",
    "Conflict",
    "Forbidden",
    "Held",
    "InvalidRequest",
    "LimitExceeded",
    "Lost",
    "NoSpace",
    "Outcome",
    "OutcomeUnknown",
    "Overloaded",
    "PreconditionFailed",
    "QuotaExceeded",
    "RequestError",
    "Unauthorized",
    "Unavailable",
    "error_of",
]

Outcome = Literal["not_applied", "unknown"]


class ClientError(Exception):
    """Base class of this package's errors."""


class Lost(ClientError):
    """The lock, leadership or lease expired or was revoked while the `with` block ran: others may have held it
    since.
    """


class RequestError(ClientError):
    """A call failed.

    code: the server's error code, which is stable (`key_too_long`, `held`, …).
    outcome: `not_applied`: the change was certainly not made; `unknown`: it may have been made, or may still be.
    retryable: whether the same call may succeed later. The client has already retried until the timeout.
    details: the server's whole problem document; empty if no node responded.
    """

    def __init__(
        self, message: str, *, code: str = "error", outcome: Outcome = "not_applied", retryable: bool = False
    ) -> None:
        super().__init__(message)
        self.code = code
        self.outcome: Outcome = outcome
        self.retryable = retryable
        self.details: Mapping[str, Any] = {}


class InvalidRequest(RequestError):
    """The request itself is wrong; sending it again does not help."""


class Unauthorized(InvalidRequest):
    """The server requires a token, and the request had none or an unknown one."""


class Forbidden(InvalidRequest):
    """The caller is authenticated, but lacks a permission."""

    @property
    def name(self) -> str:
        """The user that the caller's token or certificate belongs to."""
        return str(self.details.get("name", ""))

    @property
    def right(self) -> str:
        """The missing permission: `read`, `write`, `admin`, `metrics` or `backup`; `lease` for another user's
        lease.
        """
        return str(self.details.get("right", ""))

    @property
    def key(self) -> str:
        """The key or `prefix*` pattern that needs the permission. Empty if no single pattern would suffice."""
        return str(self.details.get("rule", ""))


class PreconditionFailed(RequestError):
    """The key is not at the expected revision, or exists although it should not."""


class Held(RequestError):
    """Another client holds the lock, and did not release it within the time to wait."""


class Conflict(RequestError):
    """The stored data does not allow the request, for example adding to a value that is not a number."""


class LimitExceeded(Conflict):
    """The sum of an `add` would be above `at_most` or below `at_least`, so the counter was not changed."""

    @property
    def value(self) -> int:
        """The counter's current value; 0 if its key does not exist."""
        return int(self.details["value"])


class QuotaExceeded(RequestError):
    """The write would take a prefix beyond its quota. Deletes, and writes that do not grow, still work."""


class Compacted(RequestError):
    """The revision is no longer kept."""


class Unavailable(RequestError):
    """No node responded, or none can serve the request now."""


class Overloaded(Unavailable):
    """The server gets too many requests at once."""


class NoSpace(Unavailable):
    """A member is low on disk space. Deletes still work."""


class OutcomeUnknown(RequestError):
    """The change may have been applied, or may still be, even after a read that does not show it."""


_BY_CODE: Final[Mapping[str, type[RequestError]]] = {
    "unauthorized": Unauthorized,
    "forbidden": Forbidden,
    "precondition_failed": PreconditionFailed,
    "held": Held,
    "quota_exceeded": QuotaExceeded,
    "no_such_quota": Conflict,
    "compacted": Compacted,
    "no_space": NoSpace,
    "lease_not_found": Conflict,
    "claim_not_found": Conflict,
}
_BY_STATUS: Final[Mapping[int, type[RequestError]]] = {
    408: Unavailable,
    409: Conflict,
    410: Compacted,
    412: PreconditionFailed,
    422: Conflict,
    429: Overloaded,
    502: Unavailable,
    503: Unavailable,
    504: OutcomeUnknown,
    507: NoSpace,
}


def error_of(status: int, body: bytes) -> RequestError:
    """Convert an HTTP error response, with its JSON problem details, to the matching exception."""
    try:
        problem: Any = json.loads(body)
        code = str(problem["code"])
        detail = str(problem["detail"])
        outcome: Outcome = "unknown" if problem["outcome"] == "unknown" else "not_applied"
        retryable = bool(problem["retryable"])
    except (ValueError, KeyError, TypeError):
        # The body is no RaftKV problem document, so it is probably a proxy's error page.
        return _proxy_error(status)

    kind = OutcomeUnknown if outcome == "unknown" else _BY_CODE.get(code) or _BY_STATUS.get(status, InvalidRequest)
    error = kind(detail, code=code, outcome=outcome, retryable=retryable)
    error.details = problem
    return error


def _proxy_error(status: int) -> RequestError:
    """Return the exception for an error page from a proxy or another server. The node may have got the request."""
    is_transient = status in (408, 429, 502, 503, 504)
    message = f"the server does not answer like a RaftKV node (HTTP {status}); check the URL and any proxy in between"
    # With 501, 505 and 511, the proxy itself refuses the request, so no node has received it.
    if is_transient or (status >= 500 and status not in (501, 505, 511)):
        return OutcomeUnknown(message, code="foreign_answer", outcome="unknown", retryable=is_transient)
    return InvalidRequest(message, code="foreign_answer")
