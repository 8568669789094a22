"""Announces new revisions to reads that wait for one. Watches use `Feed` instead.

notifier.announce(7)                    # storage shows revision 7 now
await notifier.reached(8)               # returns when it shows 8 or later
stop = notifier.subscribe(callback)     # called with each new revision

While an *eager* listener exists, the node commits every change to storage promptly. Listeners are eager by default. A
read that waits for an applied revision needs only one commit, and passes `eager=False`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

__all__ = ["RevisionNotifier"]

LINGER_S: Final = 1.0
"""How long `watched` stays true after the last eager listener, for clients that read one revision after another."""


class RevisionNotifier:
    """Tracks the newest revision visible in storage, and notifies listeners that wait for newer revisions."""

    def __init__(
        self,
        revision: int = 0,
        *,
        on_watched: Callable[[bool], None] = lambda _watched: None,
        on_awaited: Callable[[int], None] = lambda _revision: None,
        check: Callable[[], object] = lambda: None,
    ) -> None:
        """Create a notifier that starts at `revision`.

        `on_watched` is called with True for the first eager listener, and with False when there has been none for a
        while. `on_awaited` is called with the revision that a read begins to wait for, once for reads that follow
        each other. `check` raises Unavailable while no announcements can arrive.
        """
        self.revision = revision
        self._on_watched = on_watched
        self.on_awaited = on_awaited
        self._raise_if_unavailable = check
        self._callbacks: list[Callable[[int], None]] = []
        self._waiters: dict[asyncio.Future[None], int] = {}
        self._eager_listeners: set[object] = set()
        """The eager ones among the callbacks and waiters."""
        self.watched = False
        self._unwatch_timer: asyncio.TimerHandle | None = None

    def announce(self, revision: int) -> None:
        """Publish the revision now visible in storage: call the subscribers, and wake the reads that wait for it.

        The revision may be lower than the previous one, if the store was replaced.
        """
        if revision == self.revision:
            return
        self.revision = revision
        for callback in list(self._callbacks):
            callback(revision)

        if not self._waiters:
            return
        satisfied = [waiter for waiter, awaited_revision in self._waiters.items() if awaited_revision <= revision]
        for waiter in satisfied:
            del self._waiters[waiter]
            self._eager_listeners.discard(waiter)
            if not waiter.done():
                waiter.set_result(None)

        # If the last listener has left, the node may stop committing every change to storage at once.
        self._update_prompt_commits()

    def subscribe(self, callback: Callable[[int], None], *, eager: bool = True) -> Callable[[], None]:
        """Call `callback(revision)` for each new revision. Returns a function that ends the subscription."""
        self._callbacks.append(callback)
        if eager:
            self._eager_listeners.add(callback)

        self._update_prompt_commits()

        def stop() -> None:
            if callback in self._callbacks:
                self._callbacks.remove(callback)
                self._eager_listeners.discard(callback)
                self._update_prompt_commits()

        return stop

    def hurry(self) -> None:
        """Request that applied changes be committed to storage promptly for the next `LINGER_S` seconds.

        The effect is the same as if a listener had just unsubscribed.
        """
        self.subscribe(lambda _revision: None)()

    async def reached(
        self, revision: int, limit: Callable[[asyncio.Future[None]], None] = lambda _wait: None, *, eager: bool = True
    ) -> None:
        """Wait until `revision` is visible in storage. `limit` receives the future, and may fail it on a timeout.

        While an `eager` waiter exists, the node commits every change to storage promptly.
        """
        if self.revision >= revision:
            return
        self._raise_if_unavailable()
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        differs_from_last_waiter = revision != next(reversed(self._waiters.values()), None)
        self._waiters[waiter] = revision
        if eager:
            self._eager_listeners.add(waiter)

        limit(waiter)
        self._update_prompt_commits()
        if differs_from_last_waiter:
            # Ask the node to commit this revision to storage. Once is enough for consecutive waiters that want it.
            self.on_awaited(revision)

        try:
            await waiter
        finally:
            # A waiter is still registered only if it was cancelled or has timed out.
            if self._waiters.pop(waiter, None) is not None:
                self._eager_listeners.discard(waiter)
                self._update_prompt_commits()

    def fail(self, error: Exception) -> None:
        """Fail all waiters with `error`."""
        waiters = self._waiters
        self._waiters = {}
        self._eager_listeners.difference_update(waiters)
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(error)
        self._update_prompt_commits()

    def _update_prompt_commits(self) -> None:
        """Set `watched` while any listener wants prompt storage commits, and clear it `LINGER_S` after the last.

        The delay keeps the flag from flapping for a client that waits for one revision after another.
        """
        if self._eager_listeners:
            if self._unwatch_timer is not None:
                self._unwatch_timer.cancel()
                self._unwatch_timer = None
            if not self.watched:
                self.watched = True
                self._on_watched(True)
        elif self.watched and self._unwatch_timer is None:
            self._unwatch_timer = asyncio.get_running_loop().call_later(LINGER_S, self._unwatch)

    def _unwatch(self) -> None:
        self._unwatch_timer = None
        self.watched = False
        self._on_watched(False)
