"""Keeps the key of `raftkv lease` in the store, through outages and second instances, until a user deletes it.

Leases do not age while the store is down, so the key may still depend on a lease that counts as lost here. Such a
lease is revoked only after the key has moved to a new one.

The history does not say why a key was removed. A key whose lease outlived it must have been deleted by a user.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from enum import Enum, auto
from typing import Final

from raftkv_client.client import Client, Lease
from raftkv_client.connections.http_codec import Request
from raftkv_client.connections.local import background_work
from raftkv_client.connections.retry_loop import Call, attempts
from raftkv_client.errors import ClientError, Forbidden, Lost, RequestError
from raftkv_client.system import clock

__all__ = ["Registration"]

_POLL_INTERVAL_S: Final = 1.0
_CHECK_INTERVAL_MAX_S: Final = 30.0
_CHECK_TIMEOUT_S: Final = 2.0
_TAKEN_OVER_CHECKS: Final = 3
"""Checks per time to live while another instance has the key, to see a delete before its lease can expire."""


class _KeyState(Enum):
    UNWRITTEN = auto()
    """The key is not known to have been written with the newest lease."""
    WRITTEN = auto()
    TAKEN_OVER = auto()
    """Another client has written the key, with another lease or none."""
    EXPIRED = auto()
    """The key was removed together with its lease."""
    DELETED = auto()
    """A user has deleted the key. This state is final."""


class Registration:
    """Keeps a leased key in the store from a background thread."""

    def __init__(self, db: Client, key: bytes, value: bytes, ttl: float) -> None:
        self._db = db
        self._key = key
        self._value = value
        self._ttl = ttl
        self._leases: list[Lease] = []
        """The leases that the key may be attached to, oldest first."""
        self._state = _KeyState.UNWRITTEN
        self._revision = 0
        """The revision of the last registration."""
        self._checked_at = 0.0
        self._has_read_permission = True
        self._has_begun = threading.Event()
        self._is_over = threading.Event()
        self._error: ClientError | None = None
        self._thread = threading.Thread(target=self._keep_registered, daemon=True)

    def begin(self) -> None:
        """Return once the leased key has been written. Raises RequestError."""
        self._thread.start()
        self._has_begun.wait()
        if self._error is not None:
            raise self._error

    def end(self) -> None:
        """Remove the key, unless another instance has taken it over."""
        self._is_over.set()
        # If Ctrl-C has interrupted `begin`, the thread may not have started.
        if self._thread.is_alive():
            self._thread.join()

    def _keep_registered(self) -> None:
        """Run the thread: write the key, maintain it until `end` is called, and then remove it."""
        if self._is_over.is_set():
            # `end` may have returned without waiting for this thread, so nothing would remove the key.
            return

        try:
            self._register()
        except ClientError as error:
            self._error = error
            self._is_over.set()

        self._has_begun.set()

        with background_work():
            while not self._is_over.wait(_POLL_INTERVAL_S):
                # After a failure, the next poll tries again.
                with suppress(ClientError):
                    self._maintain()
            self._unregister()

    def _maintain(self) -> None:
        """Keep the leased key in the store: rewrite it if that failed or the lease is lost, else poll it when due."""
        if self._state is _KeyState.DELETED:
            # A user has deleted the key on purpose, so it must not come back.
            return
        if self._state is _KeyState.UNWRITTEN or self._leases[-1].lost:
            self._register()
            return

        if clock() - self._checked_at >= self._check_interval_s():
            observed_state = self._check_key()
            self._state = observed_state or self._state
            if observed_state is _KeyState.EXPIRED:
                # The key expired with the lease of an instance that took it over. Recreate it if it is still missing.
                self._db.put(self._key, self._value, lease=self._leases[-1], if_revision=0, timeout=_CHECK_TIMEOUT_S)

    def _check_interval_s(self) -> float:
        checks_per_ttl = _TAKEN_OVER_CHECKS if self._state is _KeyState.TAKEN_OVER else 1
        return min(self._ttl / checks_per_ttl, _CHECK_INTERVAL_MAX_S)

    def _register(self) -> None:
        """Write the key with a live lease, and then revoke the older leases. Raises ClientError."""
        self._state = _KeyState.UNWRITTEN
        if not self._leases or self._leases[-1].lost:
            self._leases.append(self._db.lease(self._ttl).acquire())

        if self._revision and self._check_key() is _KeyState.DELETED:
            self._state = _KeyState.DELETED
            return

        self._revision = self._db.put(self._key, self._value, lease=self._leases[-1])
        self._state = _KeyState.WRITTEN
        self._checked_at = clock()
        _revoke(self._leases[:-1])
        del self._leases[:-1]

    def _unregister(self) -> None:
        """Revoke all leases. After a delete, let the live one expire instead, so that other instances see that it
        outlived the key."""
        is_live = self._revision and not self._leases[-1].lost
        if is_live and (self._state is _KeyState.DELETED or self._check_key() is _KeyState.DELETED):
            # Without the lease's id, `release` only stops the renewals.
            self._leases[-1]._hold.lease = ""
        _revoke(self._leases)

    def _check_key(self) -> _KeyState | None:
        """Read the registered key, and return what has become of it, or None if that is unknown.

        The key is polled, because a watch would count against the user's limit on watches.
        """
        self._checked_at = clock()
        if not self._has_read_permission:
            return None

        try:
            entry = self._db.get(self._key, timeout=_CHECK_TIMEOUT_S)
            if entry is None:
                return self._find_how_key_was_removed()
        except Forbidden:
            self._has_read_permission = False
            return None
        except RequestError:
            return None

        newest_lease = self._leases[-1].lease
        is_still_ours = entry.lease == newest_lease
        return _KeyState.WRITTEN if is_still_ours else _KeyState.TAKEN_OVER

    def _find_how_key_was_removed(self) -> _KeyState | None:
        """Return how the key was removed since its registration, or None if the history has no such removal."""
        match self._db.history(self._key, limit=1, timeout=_CHECK_TIMEOUT_S):
            case [last] if last.value is None and last.revision > self._revision:
                removed = self._db.get(self._key, revision=last.revision - 1, timeout=_CHECK_TIMEOUT_S)
                if removed and removed.lease and not self._lease_exists(removed.lease):
                    return _KeyState.EXPIRED
                return _KeyState.DELETED
        return None

    def _lease_exists(self, lease: str) -> bool:
        """Query the store for whether a lease is still alive. Raises RequestError."""
        request = Request("GET", f"/v1/leases/{lease}")
        call = Call(request, lambda _answer: True, timeout=_CHECK_TIMEOUT_S, absent={"lease_not_found": False})
        try:
            return self._db._pool.run(attempts(self._db._operations.nodes, call, _CHECK_TIMEOUT_S))
        except Forbidden as error:
            if error.right != "lease":
                raise
            # The lease exists, but it belongs to another user.
            return True


def _revoke(leases: list[Lease]) -> None:
    for lease in leases:
        with suppress(Lost):
            lease.release()
