"""Shares a worker's connections fairly among users, so that no user can lock the others out.

While there is capacity, any user may take it. A full worker admits a new connection by closing a connection of the
user who has the most. Admins are never disconnected or refused for their share.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sized
from enum import IntEnum
from itertools import islice
from typing import Final, Generic, Protocol, TypeVar

from raftkv_server._util.failure_streaks import ShareExceeded

__all__ = ["CROWDED", "Activity", "Shares"]

CROWDED: Final = 0.9
"""Fraction of a limit above which the remainder is reserved for users who hold little."""
HOLD_S: Final = 0.9
"""Delay before rejecting a watch, so that clients that retry at once do not keep the worker busy."""
CANDIDATES_MAX: Final = 64
"""How many of a user's newest connections are searched for the least active one to close."""


class Activity(IntEnum):
    """What a connection is doing. A full worker closes connections with lower values first."""

    IDLE = 0
    READING = 1
    WRITING = 2


class _Connection(Protocol):
    @property
    def activity(self) -> Activity: ...

    def abort(self) -> None:
        """Close the connection, and synchronously remove it from the worker's connections and from `Shares`."""


ConnectionT = TypeVar("ConnectionT", bound=_Connection)


class Shares(Generic[ConnectionT]):
    """Divides a worker's connection limit fairly among users.

    A connection counts for the user who sent its last request.
    """

    def __init__(self, connections: Sized) -> None:
        """Start tracking, with no connection attributed to a user yet.

        `connections` holds all the worker's connections, including those that have not sent a request yet.
        """
        self._connections = connections
        self._owners: dict[ConnectionT, str] = {}
        self._held: dict[str, dict[ConnectionT, None]] = {}
        """The connections of each non-admin user, oldest first."""

    def assign(self, connection: ConnectionT, share: str) -> None:
        """Attribute an open connection to the user `share` (`LimitedStore.share`)."""
        if self._owners.get(connection) != share:
            self.release(connection)
            self._owners[connection] = share
            if share:
                self._held.setdefault(share, {})[connection] = None

    def release(self, connection: ConnectionT) -> None:
        share = self._owners.pop(connection, "")
        if share:
            del self._held[share][connection]
            if not self._held[share]:
                del self._held[share]

    def make_room(self, opening: int) -> bool:
        """Evict a connection of the user who has the most; return whether one was closed.

        Nothing is closed if there are at least as many unauthenticated connections as that user has. These include
        the `opening` connections that are still being set up, for example in a TLS handshake.
        """
        largest_share = max(self._held.values(), key=len, default={})
        unauthenticated = opening + len(self._connections) - len(self._owners)
        if len(largest_share) <= max(1, unauthenticated):
            return False

        newest = islice(reversed(largest_share), CANDIDATES_MAX)
        least_active = min(newest, key=lambda each: each.activity)
        least_active.abort()
        return True

    async def require_room_to_wait(self, connection: ConnectionT, connections_max: int) -> None:
        """Raise Overloaded for a watch or wait if the worker is nearly full and the user has its fair share.

        The user's watches would otherwise evict each other endlessly.
        """
        is_crowded = len(self._connections) > CROWDED * connections_max
        share = self._owners.get(connection) if is_crowded else None
        if not share:
            return

        own = len(self._held[share])
        total = sum(map(len, self._held.values()))
        has_average_or_more = own * len(self._held) >= total
        if own > 1 and has_average_or_more:
            await asyncio.sleep(HOLD_S)
            raise _refusal(share, "connections_max")

    def require_room(
        self, connection: ConnectionT, setting: str, used: int, most: int, held_by: Callable[[ConnectionT], int]
    ) -> None:
        """Keep one user from exhausting a per-worker limit: the option `setting`, of which `used` of `most` is taken.

        Raises Overloaded if the limit is nearly reached, and the user of `connection` holds more than is still free.
        `held_by` returns how much one connection holds.
        """
        share = self._owners.get(connection) if used > CROWDED * most else ""
        if share and sum(map(held_by, self._held[share])) > most - used:
            raise _refusal(share, setting)


def _refusal(share: str, setting: str) -> ShareExceeded:
    return ShareExceeded(
        f"this worker is nearly full, and {share} has its fair share; retry later, or ask an admin to raise {setting}"
    )
