"""Keeps a client's leases and locks alive. Those with the same TTL and token share a request, and a thread or task.

renewers = Renewers(operations, start)      # `start` drives `Renewer.rounds` and returns a function that stops it
renewer = renewers.keep(home, hold, lost)   # `home`: the process, or the event loop, that drives it
...
renewer.leave(hold)
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from raftkv_client.connections.retry_loop import Pause, Steps
from raftkv_client.connections.tracing import leave_trace
from raftkv_client.errors import RequestError
from raftkv_client.forks import is_uwsgi_master
from raftkv_client.steps.leases import Hold, LostFlag, clock, renew
from raftkv_client.steps.operations import Operations

__all__ = ["Renewer", "Renewers"]

RENEWALS: Final = 3
"""Number of renewals within one time to live."""


class Renewer:
    """Renews a group of leases with the same TTL in shared requests. Any thread may add a lease until it stops."""

    def __init__(
        self, operations: Operations, home: object, hold: Hold, lost: LostFlag[Any], life_min_s: float
    ) -> None:
        self._operations = operations
        self._owner = home
        self._holds = {hold: lost}
        self.ttl = hold.ttl
        self._credential = hold.credential
        self._interval_s = hold.ttl / RENEWALS
        self._next = clock() + self._interval_s
        self._linger_s = min(life_min_s, self._interval_s / 10)
        """While this is not 0, the renewer keeps running even without leases."""
        self.has_ended = False
        self._lock = threading.Lock()
        self.stop: Callable[[], object] = lambda: None
        self.check_home: Callable[[], None] = lambda: None
        """Checks for a blocked event loop. Called before each renewal round, and before a lease is removed."""

    @property
    def holds(self) -> list[Hold]:
        return list(self._holds.copy())

    def accept(self, home: object, hold: Hold, lost: LostFlag[Any]) -> bool:
        """Add a lease and return True, unless this renewer is unusable or its next renewal might be too late."""
        # This check comes before the mutex, which may stay locked after a fork. The renewal thread is gone then too.
        if self._owner != home:
            return False
        if hold.credential is not self._credential:
            # The token file has changed, so the lease may belong to another user.
            return False
        with self._lock:
            if self.has_ended or hold.until < self._next + self._interval_s:
                return False
            self._holds[hold] = lost
            return True

    def leave(self, hold: Hold) -> None:
        self.check_home()
        with self._lock:
            self._holds.pop(hold, None)
            if not self._holds and not self._linger_s:
                self.has_ended = True
                self.stop()

    def end(self) -> None:
        """Mark all leases of this renewer as lost, because it has stopped."""
        with self._lock:
            self.has_ended = True
            for hold, lost in self._holds.items():
                if not hold.is_inherited:
                    lost.set()

    def rounds(self) -> Steps[None]:
        """Renew periodically until no leases are left. Failed renewals are retried until the leases expire."""
        leave_trace()
        if self._linger_s:
            yield Pause(self._linger_s)
            self._linger_s = 0.0

        while holds := self._list_live_holds():
            first_expiry = min(hold.until for hold in holds)
            due = first_expiry - self.ttl + self._interval_s
            backoff_ends_at = clock() + self._interval_s / 10
            self._next = min(first_expiry, max(due, backoff_ends_at))
            yield Pause(max(0.0, self._next - clock()))
            holds = self._list_live_holds()
            # All leases may have ended during the pause, for example if the machine was suspended.
            if holds:
                with suppress(RequestError):
                    yield from renew(self._operations, holds)

    def _list_live_holds(self) -> list[Hold]:
        """Drop the leases that are lost or inherited through a fork (as under gevent), and return the others."""
        self.check_home()
        with self._lock:
            self._holds = {hold: lost for hold, lost in self._holds.items() if not (lost or hold.is_inherited)}
            self.has_ended = not self._holds
            return list(self._holds)


class Renewers:
    """Assigns each lease of a client to the `Renewer` for its TTL, starting a new one if needed."""

    def __init__(
        self, operations: Operations, start: Callable[[Renewer], Callable[[], object]], life_min_s: float = 0.0
    ) -> None:
        """Create the registry. A renewer stops with its last lease, but not before `life_min_s` after its start."""
        self._life_min_s = life_min_s
        self._operations = operations
        self._start = start
        self._latest: dict[float, Renewer] = {}

    def keep(self, home: object, hold: Hold, lost: LostFlag[Any]) -> Renewer:
        """Keep a lease alive until `Renewer.leave` is called. Sets `lost` if the lease is lost."""
        renewer = self._latest.get(hold.ttl)
        if renewer is None or not renewer.accept(home, hold, lost):
            renewer = Renewer(self._operations, home, hold, lost, 0.0 if is_uwsgi_master() else self._life_min_s)
            renewer.stop = self._start(renewer)
            self._latest = {ttl: each for ttl, each in self._latest.copy().items() if not each.has_ended}
            self._latest[hold.ttl] = renewer
        return renewer
