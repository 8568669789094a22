"""Counts the writes of a plugin's route or middleware, so that a later failure is not reported as `not_applied`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, TypeVar, cast

from raftkv_core.errors import RequestError
from raftkv_core.values import Outcome, raise_for_status
from raftkv_transport_http_falcon.connections.exchange import WRITES, Scope

__all__ = ["CURRENT_SCOPE", "track_writes"]

CURRENT_SCOPE: Final[ContextVar[Scope]] = ContextVar("scope")
"""The request that this task serves. A resource's own store is shared by all requests."""

_WRITING_METHODS: Final = frozenset(
    {"propose", "add_member", "remove_member", "transfer_leadership", "claim", "release"}
)

StoreT = TypeVar("StoreT")


def track_writes(store: StoreT) -> StoreT:
    """Return a proxy of a store that counts writes in the current request's `scope[WRITES]`."""
    return cast("StoreT", _Tracked(store))


class _Tracked:
    def __init__(self, target: Any) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        if name == "claims":
            return lambda kind: _Tracked(found(kind))
        return partial(_begin_write, found) if name in _WRITING_METHODS else found


def _begin_write(method: Callable[..., Awaitable[Any]], /, *arguments: Any, **options: Any) -> Awaitable[Any]:
    """Call a write method of the store, and record at once that the current request may have changed data.

    Recording that when the write is awaited would be too late: the plugin may hand the write to a task, and fail
    before that task starts.
    """
    scope = CURRENT_SCOPE.get({WRITES: 0})
    write = method(*arguments, **options)
    scope[WRITES] += 1
    return _finish_write(write, scope)


async def _finish_write(write: Awaitable[Any], scope: Scope) -> Any:
    """Await a write, and take it off the request's count if it was certainly not applied."""
    try:
        result = await write
    except RequestError as error:
        if error.outcome == "not_applied":
            scope[WRITES] -= 1
        raise
    if isinstance(result, Outcome) and _is_refused(result):
        scope[WRITES] -= 1
    return result


def _is_refused(outcome: Outcome) -> bool:
    try:
        raise_for_status(outcome)
    except RequestError as error:
        return error.outcome == "not_applied"
    return False
