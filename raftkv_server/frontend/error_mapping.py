"""Converts errors for clients: eight kinds, each with a code, an outcome and one line of text."""

from __future__ import annotations

from typing import Final

from raftkv_core import errors
from raftkv_core.errors import OutcomeUnknown, RequestError, StorageError, Unavailable

__all__ = ["to_request_error"]

KINDS: Final[tuple[type[RequestError], ...]] = (
    errors.Overloaded,
    errors.NoSpace,
    errors.Unavailable,
    errors.NotApplied,
    errors.InvalidRequest,
    errors.OutcomeUnknown,
    errors.Refused,
    errors.Compacted,
)


def to_request_error(error: Exception) -> RequestError:
    """Convert any exception to one of the error classes in `KINDS`, so that a protocol can map them to its own codes.

    The text has no line breaks, so it fits into a line or a header. After an unexpected exception, the outcome of a
    write is unknown.
    """
    if isinstance(error, errors.StorageDamaged):
        error = errors.damaged_store()
    elif isinstance(error, StorageError):  # in a worker only reads touch storage
        error = Unavailable("storage could not be read; see the node's log", code="storage_failed")
    elif not isinstance(error, RequestError):
        error = OutcomeUnknown("the request failed unexpectedly; see the node's log", code="internal_error")
    kind = next((kind for kind in KINDS if isinstance(error, kind)), RequestError)
    return kind(" ".join(str(error).split()), code=error.code, retryable=error.retryable)
