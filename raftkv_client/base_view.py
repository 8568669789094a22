"""Base class of `View` and `AsyncView`, the local caches of a prefix: mapping methods, staleness and callbacks."""

from __future__ import annotations

import os
import threading
from abc import abstractmethod
from collections.abc import Callable, ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextvars import ContextVar
from typing import Any, Final, TypeVar, cast
from weakref import WeakValueDictionary

from raftkv_client.connections.retry_loop import clock
from raftkv_client.errors import RequestError, Unavailable
from raftkv_client.forks import call_after_fork, is_uwsgi_master
from raftkv_client.snapshots import Snapshot
from raftkv_client.steps.view_sync import Follower, State, log

__all__ = ["VIEWS", "BaseView", "F"]

V = TypeVar("V")
F = TypeVar("F", bound=Callable[[frozenset[str]], object])

VIEWS: Final[WeakValueDictionary[int, BaseView[Any]]] = WeakValueDictionary()
_ANNOUNCING: Final[ContextVar[State | None]] = ContextVar("announcing", default=None)
"""The state whose callbacks this thread or task is running."""


def _after_fork() -> None:
    for view in list(VIEWS.values()):
        view._notice_fork()


call_after_fork(_after_fork)


class BaseView(Mapping[str, V]):
    """A read-only, thread-safe local cache of the keys with a prefix. Its keys do not include the prefix.

    Each read shows one revision, and so do iteration and `items()`. Two reads may show two revisions, and
    `dict(view)` and `**view` read key by key; take a `snapshot()` for values that belong together.
    """

    def __init__(self, follower: Follower[V]) -> None:
        self._follower = follower
        self._callbacks: tuple[Callable[[frozenset[str]], object], ...] = ()
        self._notified_state: State = follower.state
        """The last state whose callbacks have all returned."""
        self._is_closed = False
        self._process = 0 if is_uwsgi_master() else os.getpid()
        """The id of the process that keeps the view up to date; 0 in a uWSGI master, until a worker is forked."""
        self._fork_locks: dict[int, threading.Lock] = {}
        """A mutex for each child process, since an inherited mutex might stay locked forever."""
        VIEWS[id(self)] = self

    def __repr__(self) -> str:
        follower = self._follower
        return f"<{type(self).__name__} of {follower.prefix!r} at revision {follower.state.snapshot.revision}>"

    def snapshot(self) -> Snapshot[V]:
        """Return the keys as they are now, as a mapping that never changes. Nothing is copied."""
        self._resume()
        return cast("Snapshot[V]", self._follower.state.snapshot)

    def __getitem__(self, name: str) -> V:
        return self.snapshot()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    def keys(self) -> KeysView[str]:
        return self.snapshot().keys()

    def items(self) -> ItemsView[str, V]:
        return self.snapshot().items()

    def values(self) -> ValuesView[V]:
        return self.snapshot().values()

    @property
    def revision(self) -> int:
        """The store revision that the cached keys reflect."""
        return self.snapshot().revision

    @property
    def errors(self) -> Mapping[str, Exception]:
        """For each key whose stored value cannot be decoded, the exception that `decode` raised."""
        return self.snapshot().errors

    @property
    def age(self) -> float:
        """An upper bound on the view's staleness, in seconds: it contains every write acknowledged longer ago."""
        self._resume()
        return self._follower.age

    @property
    def connected(self) -> bool:
        """Whether the view is receiving updates.

        False at the latest when its age is five seconds above `interval`.
        """
        self._resume()
        return not self._is_closed and self._follower.is_connected

    @property
    def last_error(self) -> RequestError | None:
        """The error that interrupted the view's updates; None again once the view has caught up."""
        self._resume()
        return self._follower.error

    def on_change(self, callback: F) -> F:
        """Call `callback(names)` after keys were set or removed. Returns the callback, so this works as a decorator.

        One call may cover several revisions, but never a part of one. The view is not updated until the callback has
        returned. Its exceptions are logged.
        """
        if not callable(callback):
            raise TypeError(f"expected a function that takes the changed names, not {callback!r}")
        self._callbacks += (callback,)
        self._notice_fork()
        return callback

    def _notice_fork(self) -> None:
        """Reinitialize the view if this is the first use after a fork."""
        process = os.getpid()
        if self._process == process or is_uwsgi_master():
            return

        with self._fork_locks.setdefault(process, threading.Lock()):
            if self._process != process:
                state = self._follower.state
                if state is _ANNOUNCING.get():
                    # A callback has forked. If the child ran that callback again, it would fork without end.
                    self._notified_state = state
                self._after_fork()
                self._process = process

    @abstractmethod
    def _after_fork(self) -> None:
        """Replace the thread or task state inherited from the parent, without touching the parent's connections."""

    @abstractmethod
    def _resume(self) -> None:
        """Restart the background updates if a fork or a closed event loop has stopped them. Called on each read."""

    def _due_callbacks(self, state: State) -> Iterator[Callable[[frozenset[str]], object]]:
        if state is not self._notified_state and state.changed:
            _ANNOUNCING.set(state)
            yield from (callback for callback in self._callbacks if not self._is_closed)

    def _log_failure(self, callback: object, error: BaseException) -> None:
        log.error("callback %r of the view of %r failed", callback, self._follower.prefix, exc_info=error)

    def _make_catch_up_check(self, revision: int | None, *, is_in_callback: bool) -> Callable[[], bool]:
        """Return a predicate that is true once this cache has reached `revision`, and its callbacks have run.

        With None, the cache must contain every write that was acknowledged before this call.
        """
        # A bool passes as an int, but is probably the result of `delete`.
        if revision is not None and (isinstance(revision, bool) or not isinstance(revision, int)):
            raise TypeError(f"expected a revision, not {revision!r}; for a delete, pass return_revision=True")
        if is_in_callback:
            raise RuntimeError("a callback cannot wait for its view, which is not updated until the callback returns")

        called_at = clock()

        def is_reached() -> bool:
            state = self._notified_state
            has_caught_up = state.fresh_at >= called_at if revision is None else state.snapshot.revision >= revision
            if has_caught_up:
                return True
            if self._is_closed:
                raise RuntimeError("the view is closed; create a new one with the client's `view()`")
            return False

        return is_reached

    def _timeout_error(self, timeout: float) -> Unavailable:
        cause = f": {self.last_error}" if self.last_error else ""
        return Unavailable(
            f"the view of {self._follower.prefix!r} is still at revision {self.revision} after {timeout:g} s{cause}",
            code="view_behind",
            retryable=True,
        )
