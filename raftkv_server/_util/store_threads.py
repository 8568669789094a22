"""Records which threads an embedded store depends on, so that the store can refuse their calls.

The garbage collector runs a program's finalizers on any thread. If a finalizer on one of the store's threads sent a
request, that thread would wait for itself.

    node = call_for_store(store, start_node)    # each `StoreThread` that this starts belongs to `store`
    current_store() is store                    # true on those threads, and on the threads that they start
"""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import Thread, get_ident
from typing import Final, NamedTuple, TypeVar

__all__ = ["StoreThread", "call_for_store", "current_store"]

T = TypeVar("T")


class _Owner(NamedTuple):
    store: object
    process: int


_OWNERS: Final[dict[int, _Owner | None]] = {}
"""The owners by thread id. A `threading.local` would allocate at its first use, which can run finalizers."""


def current_store() -> object | None:
    """Return the embedded store that depends on the calling thread, or None."""
    owner = _OWNERS.get(get_ident())
    if owner is None or owner.process != os.getpid():
        # A forked child reuses the ids of its parent's threads.
        return None
    return owner.store


def call_for_store(store: object, function: Callable[[], T]) -> T:
    """Call a function that starts threads for `store`. The calling thread belongs to the store until it returns."""
    thread_id = get_ident()
    previous = _OWNERS.get(thread_id)
    try:
        _OWNERS[thread_id] = _Owner(store, os.getpid())
        return function()
    finally:
        _OWNERS[thread_id] = previous


class StoreThread(Thread):
    """A daemon thread that belongs to the same embedded store as the thread that creates it, if any."""

    def __init__(self, target: Callable[[], object], name: str) -> None:
        super().__init__(target=target, name=name, daemon=True)
        self._owner = _OWNERS.get(get_ident())

    def _bootstrap(self) -> None:
        """Record the owner as the thread's first step. Finalizers can run before `run`, while `start` still waits.

        Python 3.10 can even collect while it allocates this method's frame. A request then waits for its timeout.
        """
        _OWNERS[get_ident()] = self._owner
        try:
            super()._bootstrap()  # type: ignore[misc]
        finally:
            del _OWNERS[get_ident()]
