"""Decorators that describe a route on its handler.

    @reads("list leases", document(schemas.Leases), "after.lease", "limit.some", "timeout_s")
    async def on_get(self, req, resp):
        limit = req.query().number("limit")

The description is the only source for the parameters that `req.query()` accepts, the permission that the router
requires, `/openapi.json`, and the table of routes in the built site. For a new route, write its handler and add its
path to `serving/routes.py` and to the overview in docs/reference/http-api.md; new parameters go into `parameters`,
new documents into `schemas`.

Texts are Markdown. Links are relative to docs/reference/http-api.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final, Literal, NamedTuple, TypeVar, cast

from raftkv_transport_http_falcon.api.messages.parameters import Limits, limits_of
from raftkv_transport_http_falcon.api.messages.responses import JSON, MSGPACK, TEXT

__all__ = [
    "ANY_REQUEST",
    "CONDITIONS",
    "ERRORS",
    "NO_CONTENT",
    "READ_HEADERS",
    "Answer",
    "Operation",
    "Responder",
    "Right",
    "document",
    "manages",
    "operation_of",
    "reads",
    "reports",
    "text",
    "with_description",
    "writes",
]

Responder = Callable[..., Awaitable[None]]
ResponderT = TypeVar("ResponderT", bound=Responder)

Right = Literal["open", "any", "metrics", "backup", "read", "write", "admin"]
"""The permission that a route requires.

`open`: not even a token; `any`: a valid token, whatever its permissions. For `read` and `write`, `req.store` checks
each key; the router checks the others.
"""


class Answer(NamedTuple):
    """One possible response of a route. `content` maps each media type to its schema, or to None for raw bytes."""

    status: int
    content: Mapping[str, Any]
    headers: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class Operation:
    """Decorator that declares a handler's summary, required permission, parameters and responses."""

    what: str
    right: Right
    answers: tuple[Answer, ...]
    parameters: tuple[str, ...] = ()
    """Names from `PARAMETERS`."""
    body: Mapping[str, Any] | None = None
    errors: frozenset[int] = frozenset()
    """The route's HTTP error statuses, in addition to `ANY_REQUEST`."""
    changes: bool = False
    """Whether the request may modify state, even if its method is GET."""

    def __call__(self, responder: ResponderT) -> ResponderT:
        vars(responder)["operation"] = self
        return responder

    @cached_property
    def limits(self) -> Limits:
        return limits_of(self.parameters)


def operation_of(responder: Responder) -> Operation:
    """Return the `Operation` that a handler was decorated with. Raises AttributeError if there is none."""
    return cast("Operation", cast("Any", responder).operation)


NO_CONTENT: Final = Answer(204, {})
READ_HEADERS: Final = ("Raftkv-Revision", "Raftkv-Level")
"""The response headers of a read."""
CONDITIONS: Final = ("If-Match", "If-None-Match")
ANY_REQUEST: Final = frozenset({400, 401, 403, 408, 413, 417, 421, 429, 431, 500, 501, 503, 505})
"""Statuses that any request may get, from the connection or the node."""
_READING: Final = frozenset({406, 410, 504})
_WRITING: Final = frozenset({404, 406, 409, 415, 422, 504, 507})


def document(shape: Any, *headers: str, status: int = 200) -> Answer:
    """Declare a JSON or msgpack response with the schema `shape`."""
    return Answer(status, {JSON: shape, MSGPACK: None}, headers)


def text(status: int = 200, *headers: str) -> Answer:
    """Declare a plain-text response."""
    return Answer(status, {TEXT: None}, headers)


def reads(
    what: str, answers: Answer | list[Answer], *parameters: str, errors: Iterable[int] = (), right: Right = "read"
) -> Operation:
    """Return the decorator for a handler that reads stored data. `errors` adds to the usual error statuses."""
    each = tuple(answers) if isinstance(answers, list) else (answers,)
    return Operation(what, right, each, parameters, errors=_READING.union(errors))


def writes(
    what: str,
    answer: Answer,
    *parameters: str,
    body: Mapping[str, Any] | None = None,
    errors: Iterable[int] = (),
    right: Right = "write",
) -> Operation:
    """Return the decorator for a handler that writes. `errors` adds to the usual error statuses."""
    return Operation(what, right, (answer,), parameters, body, _WRITING.union(errors), changes=True)


def manages(what: str, *parameters: str) -> Operation:
    """Return the decorator for an admin-only handler that changes membership or leadership."""
    return writes(what, NO_CONTENT, *parameters, "timeout_s.long", right="admin")


def reports(what: str, *answers: Answer, right: Right) -> Operation:
    """Return the decorator for a GET handler that returns information about the node or cluster."""
    return Operation(what, right, answers, errors=frozenset({406} if MSGPACK in answers[0].content else ()))


def with_description(responder: ResponderT, **changed: Any) -> ResponderT:
    """Wrap `responder` for reuse in a subclass, overriding the `changed` fields of its `Operation`."""

    async def respond(*arguments: Any, **parameters: Any) -> None:
        await responder(*arguments, **parameters)

    return replace(operation_of(responder), **changed)(cast("ResponderT", respond))


class ErrorCause(NamedTuple):
    """One cause of an error response, as the manual and the OpenAPI document describe it."""

    status: int
    codes: str
    """The values of `code` in the problem document, separated by spaces."""
    description: str

    @property
    def codes_as_markdown(self) -> str:
        """The codes in backticks, separated by commas."""
        return ", ".join(f"`{code}`" for code in self.codes.split())


ERRORS: Final = (
    ErrorCause(
        400,
        "bad_parameter unknown_parameter repeated_parameter empty_key key_too_long empty_range "
        "bad_precondition whole_store bad_content_type bad_lease bad_name rewritten_read malformed_body "
        "partial_body bad_last_event_id bad_percent_encoding future_revision",
        "The request is invalid, and `detail` says why. There are further codes of this kind.",
    ),
    ErrorCause(400, "malformed_request bad_host bad_target", "The request is not valid HTTP."),
    ErrorCause(
        400,
        "check_refused",
        "A [write check](../extend/plugins.md#a-write-check) refused a value. Use a new idempotency key for "
        "the corrected write.",
    ),
    ErrorCause(
        401, "unauthorized", "The token is missing, unknown or expired, or no user has the certificate's subject."
    ),
    ErrorCause(403, "forbidden", "You [lack a permission](#users-and-permissions)."),
    ErrorCause(
        403, "cross_origin", "A web page of another origin tried to change something, or a browser tried to with GET."
    ),
    ErrorCause(
        404,
        "key_not_found lease_not_found claim_not_found no_such_name no_such_role no_such_quota",
        "The key, lease, holder or waiter of a lock, user, role or quota does not exist.",
    ),
    ErrorCause(404, "not_found", "There is no route with this path."),
    ErrorCause(
        405,
        "method_not_allowed",
        "The path does not support this method. The header `Allow` lists those that it supports.",
    ),
    ErrorCause(406, "not_acceptable", "The response is not available in a format that your `Accept` header allows."),
    ErrorCause(408, "header_timeout body_timeout", "The request did not arrive in time."),
    ErrorCause(
        409,
        "sealed",
        "The store refuses writes until its [engine has been "
        "changed](../run/clustering.md#change-the-engine). A retry of an earlier write, with its idempotency "
        "key, still gets its response.",
    ),
    ErrorCause(
        409,
        "moving",
        "The store is still [copying the changes of etcd](../use/from-etcd.md), and accepts no writes yet.",
    ),
    ErrorCause(409, "held", "Another client holds the lock."),
    ErrorCause(
        409, "not_a_number", "The key that you want to add to does not hold an integer, or the sum is out of range."
    ),
    ErrorCause(409, "lease_exists", "A lease with this id exists already."),
    ErrorCause(409, "foreign_key", "An ordinary key is stored under the lock's prefix. Delete that key, and retry."),
    ErrorCause(409, "quota_exceeded", "The write would exceed a [quota](../run/limits.md#quotas)."),
    ErrorCause(409, "check_failed", "A write check raised an exception."),
    ErrorCause(
        409, "check_missing", "You tried to change the rules of a write check that does not run on every member."
    ),
    ErrorCause(
        409,
        "no_exchange too_many_tokens",
        "The token cannot be exchanged. It is not from a sign-in that allows that, or its user has too many tokens.",
    ),
    ErrorCause(
        409, "not_granted role_not_granted", "The permission, token or role that you want to remove is not there."
    ),
    ErrorCause(409, "last_admin", "The change would leave the cluster without an admin."),
    ErrorCause(409, "turn_passed", "A [later write of the same client](#numbered-writes) was applied first."),
    ErrorCause(409, "upgrade_first", "Some nodes run an older release that does not support this request."),
    ErrorCause(409, "no_times", "The cluster [does not record the times of changes](#history) yet."),
    ErrorCause(410, "compacted", "The history no longer has that revision."),
    ErrorCause(412, "precondition_failed", "The request's condition, such as `If-Match`, is not met."),
    ErrorCause(
        413,
        "body_too_large value_too_large command_too_large txn_too_large line_too_large",
        "The body, a value, the write as a whole, the transaction or a line of an import is too large.",
    ),
    ErrorCause(413, "too_large", "The request would affect too many keys or bytes."),
    ErrorCause(415, "content_type content_encoding", "The format or the encoding of the body is not supported."),
    ErrorCause(417, "expectation_failed", "The `Expect` header has a value other than `100-continue`."),
    ErrorCause(421, "unknown_host", "This listener does not serve the host name in the `Host` header."),
    ErrorCause(422, "idempotency_mismatch", "The idempotency key has already been used for a different request."),
    ErrorCause(
        429,
        "overloaded",
        "A queue is full, or long reads are using all the capacity. Retry after the time in `Retry-After`.",
    ),
    ErrorCause(
        429,
        "dedupe_full",
        "The store remembers as many idempotency keys as its settings allow. Retry after the time in `Retry-After`.",
    ),
    ErrorCause(
        429,
        "rate_limited too_many_watches too_many_leases",
        "You have reached [a limit](../run/limits.md#rates). Retry after the time in `Retry-After`.",
    ),
    ErrorCause(431, "header_too_large", "The request has too many headers, or they are too large."),
    ErrorCause(500, "internal_error storage_failed", "The node failed. Its log has the details."),
    ErrorCause(
        501, "transfer_encoding unsupported", "The `Transfer-Encoding` or the requested operation is not supported."
    ),
    ErrorCause(
        503,
        "unavailable",
        "There is no leader or no quorum, or the node is starting. There are further codes of this kind.",
    ),
    ErrorCause(503, "node_away", "The node's main process is not running, or hangs."),
    ErrorCause(
        503,
        "stood_still",
        "The node was paused, so the write may be [one that its client has given "
        "up](../use/consistency.md#writes-that-arrive-late).",
    ),
    ErrorCause(503, "faulty", "[The node's data is corrupt](../run/damage.md). Use another node."),
    ErrorCause(
        503,
        "no_leader",
        "The node is [cut off from the leader](../use/consistency.md#watches). Watch or wait at another node.",
    ),
    ErrorCause(503, "no_data", "The node is new, or has lost its disk. Read at another node."),
    ErrorCause(
        503,
        "superseded",
        "The node belongs to a cluster that your `Raftkv-Refused-Epochs` header lists as replaced by a recovery.",
    ),
    ErrorCause(
        503,
        "names_unconfirmed",
        "The node has no leader, so it cannot confirm that your [user](#users-and-permissions) is still valid.",
    ),
    ErrorCause(503, "check_late", "A write check did not respond in time."),
    ErrorCause(503, "read_too_long", "The read did not finish in time. Read less at once, or allow more time."),
    ErrorCause(503, "too_far_behind", "The node cannot confirm that its data is at most `max_lag_ms` old."),
    ErrorCause(
        503, "too_many_connections overloaded", "The node is at its limit. Retry after the time in `Retry-After`."
    ),
    ErrorCause(504, "outcome_unknown", "There was no result in time. The write may or may not have been applied."),
    ErrorCause(504, "outcome_forgotten", "The write was applied earlier, but its result is no longer known."),
    ErrorCause(505, "http_version", "The HTTP version is not supported. Use HTTP/1.1."),
    ErrorCause(507, "no_space", "A member is low on disk space. Deletes and locks still work."),
)
"""Every cause of an error response, in the order of the statuses."""
