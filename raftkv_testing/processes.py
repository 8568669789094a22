"""Simulated processes within one: everything that a node starts on the loop ends with the node's process.

    own_tasks(loop)                             # once, before any process starts
    process = Process()
    task = process.start(work())                # this task, all tasks that it starts, and so on
    process.end()                               # kill -9: cancels all of them

A task belongs to the process of the task that started it. Timers and callbacks of a dead process may still run. They
must not reach anything outside, so its network, disk and storage must be dead too, as the simulated ones are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import ContextVar, copy_context
from typing import Any, Final, TypeVar

__all__ = ["Process", "own_tasks"]

T = TypeVar("T")

PRUNE_AT_MIN: Final = 64
"""Number of tasks above which finished ones are removed from the list."""

_current: ContextVar[Process | None] = ContextVar("process", default=None)


class Process:
    """One process of a simulated node."""

    def __init__(self) -> None:
        self.tasks: list[asyncio.Task[Any]] = []
        """Tasks in the order of their start. Some may be done, because a callback for the end of each would be
        slow."""
        self.ended = False
        self._prune_at = PRUNE_AT_MIN

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        context = copy_context()
        context.run(_current.set, self)
        return context.run(asyncio.get_running_loop().create_task, work)

    def end(self) -> None:
        """Cancel all tasks. Only their cleanup still runs."""
        self.ended = True
        current = asyncio.current_task() if self.tasks else None
        for task in list(self.tasks):
            if task is not current:
                task.cancel()

    def own(self, task: asyncio.Task[Any]) -> None:
        """Add a task to this process, and cancel it at once if the process has ended."""
        self.tasks.append(task)
        if len(self.tasks) > self._prune_at:
            self.tasks = [kept for kept in self.tasks if not kept.done()]
            self._prune_at = max(PRUNE_AT_MIN, 2 * len(self.tasks))
        if self.ended:
            task.cancel()


def own_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Assign each new task on this loop to its process."""

    def make(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.Task(work, loop=loop, **options)
        process = _current.get()
        if process is not None:
            process.own(task)
        return task

    loop.set_task_factory(make)
