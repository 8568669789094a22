"""Aborts watches and waits when they lose their permission or leader, because silence would look like "no change"."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from types import TracebackType

from raftkv_core.errors import RequestError

__all__ = ["Guard"]


class Guard:
    """A context manager that interrupts its task when a condition stops holding.

    It runs `check` on entry, on exit, and at each `review` in between. The `with` block raises the check's error.
    """

    __slots__ = ("_check", "_entered", "_error", "_task")

    def __init__(self, check: Callable[[], None], entered: set[Guard]) -> None:
        """Create a guard for the condition `check`, which raises RequestError once the condition fails.

        The guard adds itself to the set `entered` while a task is inside its `with` block.
        """
        self._check = check
        self._entered = entered
        self._error: RequestError | None = None
        self._task: asyncio.Task[object] | None = None
        """The guarded task, set only inside the `with` block.

        A cancelled task keeps the frames that keep this guard, which would be a cycle.
        """

    def __enter__(self) -> None:
        self._check()
        self._task = asyncio.current_task()
        self._entered.add(self)

    def review(self) -> None:
        """Run the guard's check again, and interrupt the guarded task if the check raises RequestError."""
        try:
            self._check()
        except RequestError as error:
            self._error = error
            self._entered.discard(self)
            assert self._task is not None
            self._task.cancel()

    def __exit__(
        self, kind: type[BaseException] | None, _error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        """Raise the check's error in place of the cancellation that `review` caused; otherwise check once more."""
        self._entered.discard(self)
        error = self._error
        self._error = None
        task = self._task
        self._task = None
        if error is not None:
            assert task is not None
            is_cancelled_by_others = sys.version_info >= (3, 11) and task.uncancel() > 0
            if not is_cancelled_by_others:
                raise error from None
        elif kind is None or issubclass(kind, Exception):
            # An error may reveal data too, so the check also runs after one.
            self._check()
