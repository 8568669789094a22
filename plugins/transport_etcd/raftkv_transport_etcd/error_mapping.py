"""Maps RaftKV errors to the gRPC statuses and messages that etcd clients expect.

Clients compare both the status and the text, so where etcd has the same error, they get exactly its text. RaftKV's
own error code, outcome and message are sent in the headers `raftkv-code`, `raftkv-outcome` and `raftkv-detail`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple
from urllib.parse import quote

from raftkv_core import errors
from raftkv_server.frontend import to_request_error
from raftkv_server.frontend.connections import SafeLogger

__all__ = ["Failure", "GrpcStatus", "failure_of", "printable"]

TEXT_CHARACTERS_MAX: Final = 600
"""Error messages are truncated to this length, because clients limit the size of headers."""

_logger = SafeLogger("raftkv.transport")


class GrpcStatus(IntEnum):
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


_TOO_LARGE: Final = GrpcStatus.INVALID_ARGUMENT, "etcdserver: request is too large"
_TOO_MANY: Final = GrpcStatus.RESOURCE_EXHAUSTED, "etcdserver: too many requests"
_NEVER_SENT: Final = GrpcStatus.UNAVAILABLE, "there is no connection available"
"""The error that makes Go's client retry a write on the next member. None of etcd's own errors does."""

_SMALLER_RANGES_ADVICE: Final = (
    "; take smaller ranges. To delete many keys, run `raftkv delete --prefix PREFIX`, and repeat this"
)

_BY_CODE: Final = {
    "empty_key": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: key is not provided"),
    "key_not_found": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: key not found"),
    "value_provided": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: value is provided"),
    "lease_provided": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: lease is provided"),
    "txn_too_large": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"),
    "duplicate_key": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"),
    "bad_sort": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: invalid sort option"),
    "rate_limited": _TOO_MANY,
    "too_many_leases": _TOO_MANY,
    "value_too_large": _TOO_LARGE,
    "command_too_large": _TOO_LARGE,
    "compacted": (GrpcStatus.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"),
    "future_revision": (GrpcStatus.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"),
    "lease_not_found": (GrpcStatus.NOT_FOUND, "etcdserver: requested lease not found"),
    "lease_exists": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: lease already exists"),
    "ttl_too_large": (GrpcStatus.OUT_OF_RANGE, "etcdserver: too large lease TTL"),
    "no_such_member": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: bad leader transferee"),
    "no_leader": (GrpcStatus.UNAVAILABLE, "etcdserver: no leader"),
    "no_token": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: user name is empty"),
    "unauthorized": (GrpcStatus.UNAUTHENTICATED, "etcdserver: invalid auth token"),
    "bad_password": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password"),
    "forbidden": (GrpcStatus.PERMISSION_DENIED, "etcdserver: permission denied"),
    "auth_off": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: authentication is not enabled"),
    "root_no_admin": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: root user does not have root role"),
    "empty_user": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: user name is empty"),
    "user_exists": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: user name already exists"),
    "no_such_name": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: user name not found"),
    "empty_role": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: role name is empty"),
    "role_exists": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: role name already exists"),
    "no_such_role": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: role name not found"),
    "role_not_granted": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: role is not granted to the user"),
    "not_granted": (GrpcStatus.FAILED_PRECONDITION, "etcdserver: permission is not granted to the role"),
    "no_permission": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: permission not given"),
    "empty_permission": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: invalid auth management"),
    "last_admin": (GrpcStatus.INVALID_ARGUMENT, "etcdserver: invalid auth management"),
    "password_too_long": (GrpcStatus.UNKNOWN, "bcrypt: password length exceeds 72 bytes"),
    "not_elected": (GrpcStatus.UNKNOWN, "election: not leader"),
    "nobody_elected": (GrpcStatus.UNKNOWN, "election: no leader"),
    "claim_lost": (GrpcStatus.UNKNOWN, "mutex: session is expired"),
    # etcd has nothing like these, so the text is ours.
    "too_large": (GrpcStatus.INVALID_ARGUMENT, ""),
    "quota_exceeded": (GrpcStatus.RESOURCE_EXHAUSTED, ""),
    "unimplemented": (GrpcStatus.UNIMPLEMENTED, ""),
    "no_such_route": (GrpcStatus.NOT_FOUND, ""),
    "foreign_origin": (GrpcStatus.PERMISSION_DENIED, ""),
    "internal_error": (GrpcStatus.UNKNOWN, ""),
}
_BY_KIND: Final[dict[type[Exception], tuple[GrpcStatus, str]]] = {
    errors.InvalidRequest: (GrpcStatus.INVALID_ARGUMENT, ""),
    errors.Overloaded: _TOO_MANY,
    errors.NoSpace: (GrpcStatus.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"),
    errors.Unavailable: (GrpcStatus.UNAVAILABLE, ""),
    errors.NotApplied: (GrpcStatus.UNAVAILABLE, ""),
    errors.OutcomeUnknown: (GrpcStatus.UNAVAILABLE, "etcdserver: request timed out"),
    errors.Compacted: _BY_CODE["compacted"],
}


class Failure(NamedTuple):
    status: GrpcStatus
    text: str
    headers: tuple[tuple[bytes, bytes], ...]
    """The headers with RaftKV's error code, outcome and message."""


def failure_of(error: Exception, *, is_write: bool = False) -> Failure:
    """Convert any exception to the gRPC status, text and headers that etcd's clients expect. Logs a bug.

    `is_write` says that the call changes the store with at most one command, as its last step that can fail.
    """
    # Corruption is no bug, and the storage reader has already reported it.
    if not isinstance(error, (errors.RequestError, errors.StorageDamaged)):
        _logger.error("internal error in an etcd API request", exc_info=error)
    request_error = to_request_error(error)
    detail = str(request_error)[:TEXT_CHARACTERS_MAX]
    touches_too_many_keys = request_error.code == "too_large" and "touches more than" in detail
    if touches_too_many_keys:
        detail += _SMALLER_RANGES_ADVICE

    status, etcd_text = _find_status_and_text(request_error, is_write=is_write)
    headers = (
        (b"raftkv-code", printable(request_error.code)),
        (b"raftkv-outcome", printable(request_error.outcome)),
        (b"raftkv-detail", printable(detail)),
    )
    return Failure(status, etcd_text or f"raftkv: {detail}", headers)


def _find_status_and_text(error: errors.RequestError, *, is_write: bool) -> tuple[GrpcStatus, str]:
    """Return the gRPC status for an error, with etcd's text for it, or "" if etcd has no such error.

    Only the code `no_leader` becomes etcd's "no leader", because clients give up a watch after that text.
    """
    if is_write and error.code == "node_away":
        # The write's only command never reached the node, so the client may safely repeat the whole call.
        return _NEVER_SENT
    fallback_status = GrpcStatus.UNAVAILABLE if error.retryable else GrpcStatus.FAILED_PRECONDITION
    return _BY_CODE.get(error.code) or _BY_KIND.get(type(error), (fallback_status, ""))


def printable(text: str) -> bytes:
    """Percent-encode text for a header value, as gRPC specifies."""
    return quote(text, safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}", errors="replace").encode()
