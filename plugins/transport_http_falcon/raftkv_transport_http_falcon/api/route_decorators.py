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


ERRORS: Final[tuple[tuple[tuple[int, ...], str], ...]] = (
    (
        (400,),
        "`bad_parameter`, `unknown_parameter`, `repeated_parameter`, `empty_key`, `key_too_long`, "
        "`empty_range`, `bad_precondition`, `whole_store`, `bad_content_type`, `bad_lease`, `bad_name`, "
        "`rewritten_read`, "
        "`malformed_body`, `partial_body`, `bad_last_event_id`, `bad_percent_encoding`, "
        "`future_revision`, …: the request itself is wrong; `malformed_request`, `bad_host`, "
        "`bad_target`: the request is not valid HTTP; "
        "`check_refused`: a [write check](../extend/plugins.md#a-write-check) "
        "refuses a value, and the idempotency key is used up",
    ),
    ((401,), "`unauthorized`: the token is missing, unknown or expired, or no user has the certificate's subject"),
    (
        (403,),
        "`forbidden`: the caller [lacks a permission](#users-and-permissions); "
        "`cross_origin`: a web page of another origin tried to change something",
    ),
    (
        (404,),
        "`key_not_found`, `not_found` (no such path), `lease_not_found`, `claim_not_found`, `no_such_name`, "
        "`no_such_role`, `no_such_quota`",
    ),
    ((405,), "`method_not_allowed`: `Allow` lists the methods of this path"),
    ((406,), "`not_acceptable`: the response is not available in a format that `Accept` allows"),
    ((415,), "`content_type`, `content_encoding`: the body's format is not supported"),
    ((408,), "`header_timeout`, `body_timeout`: the request did not arrive in time"),
    (
        (409,),
        "`sealed`: the store refuses writes until its [engine is changed](../run/clustering.md#change-the-engine); "
        "retries of writes applied before, with their idempotency key, still get their response. "
        "`moving`: the store [follows etcd](../use/from-etcd.md), and takes no writes yet. "
        "`held`: another client holds "
        "the lock; `not_a_number`; `lease_exists`; `foreign_key`: a key stored among the claims is not a claim; "
        "`quota_exceeded`: a [quota](../run/limits.md#quotas) is full; "
        "`check_failed`: a write check raised an exception; "
        "`check_missing`: some members lack the write check that a rule is for; "
        "`no_exchange`, `too_many_tokens`: the token cannot be exchanged; "
        "`not_granted`, `role_not_granted`: the permission, token or role to remove is not there; "
        "`last_admin`: no admin would be left; "
        "`turn_passed`: the client's [next write](#numbered-writes) came first; `upgrade_first`: some nodes run a "
        "release without this request; `no_times`: the cluster [does not record times](#history) yet",
    ),
    ((410,), "`compacted`: that revision is no longer kept"),
    ((412,), "`precondition_failed`"),
    (
        (413, 431),
        "`body_too_large`, `value_too_large`, `command_too_large`, `txn_too_large`, `line_too_large`, "
        "`too_large` (affects too many keys or bytes); `header_too_large`",
    ),
    (
        (417, 501, 505),
        "`expectation_failed`, `transfer_encoding`, `unsupported` (a command), `http_version`: not supported",
    ),
    ((421,), "`unknown_host`: this listener does not serve the host name in `Host`"),
    ((422,), "`idempotency_mismatch`: the idempotency key was used for another request"),
    (
        (429,),
        "`overloaded` (a queue is full, or long reads use all the capacity), `dedupe_full`; `rate_limited`, "
        "`too_many_watches`, `too_many_leases`: the caller is at [a limit](../run/limits.md#rates). Retry after "
        "`Retry-After`",
    ),
    ((500,), "`internal_error`, `storage_failed`: see the node's log"),
    (
        (503,),
        "`unavailable` and others: no leader, no quorum, the node process is starting; `node_away`: the "
        "node process is not running, or hangs; `stood_still`: the node was paused, and the write may be "
        "[an old one](../use/consistency.md#writes-that-arrive-late); "
        "`faulty`: [the node's data is corrupt](../run/damage.md), so use another node; "
        "`no_leader`: the node is [cut off](../use/consistency.md#watches), so wait at another node; "
        "`no_data`: the node is new or has lost its disk, so read at another; "
        "`superseded`: the node's epoch is in the request's `Raftkv-Refused-Epochs`; "
        "`names_unconfirmed`: the node has no leader to confirm [users](#users-and-permissions); "
        "`check_late`: a write check did not respond in time; "
        "`read_too_long`: read less at once, or allow more time; `too_far_behind`: the node cannot confirm "
        "that it is within `max_lag_ms`; `too_many_connections`, `overloaded`: retry after `Retry-After`",
    ),
    (
        (504,),
        "`outcome_unknown`: no result in time; `outcome_forgotten`: applied earlier, but the result is lost",
    ),
    ((507,), "`no_space`: a member is low on disk space; deletes and locks still work"),
)
"""The codes of problem documents by status, and their causes."""
