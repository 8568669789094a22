"""Credits a task with the calls that it hands to a thread, as in `await asyncio.to_thread(LOCK.acquire)`.

A pooled thread works for many tasks, and nothing that it records in its context returns to the task. But the task
itself evaluates `LOCK.acquire` or `LOCK.release`, so the method that it gets can carry the task's record.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import TYPE_CHECKING, Any, Final, NamedTuple, ParamSpec, TypeVar

if TYPE_CHECKING:
    from raftkv_client.ownership import Acquisition, Ledger

__all__ = ["DELEGATION", "Delegation"]

P = ParamSpec("P")
R = TypeVar("R")


class Delegation(NamedTuple):
    """A task's record at one lock object."""

    ledger: Ledger[Any]
    attempts: list[Acquisition[Any]]
    """Those that threads have made for the task. Empty if it was cancelled before a thread began."""
    chosen: Acquisition[Any]
    """The task's claim or failed attempt at the time of the look-up."""

    def attach_to(self, method: Callable[P, R]) -> Callable[P, R]:
        """Return a function that sets `DELEGATION` while it calls `method`."""

        @wraps(method)
        def call(*arguments: P.args, **options: P.kwargs) -> R:
            previous = DELEGATION.set(self)
            try:
                return method(*arguments, **options)
            finally:
                DELEGATION.reset(previous)

        return call


DELEGATION: Final[ContextVar[Delegation | None]] = ContextVar("raftkv_delegation", default=None)
