"""Shares a worker's connections among names, so that no name can shut the others out.

While there is room, a name may take it. A full worker closes a connection of the name that has the most, to admit a
new one. Admins are never closed or refused for their share.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sized
from enum import IntEnum
from itertools import islice
from typing import Final, Generic, Protocol, TypeVar

from raftkv_core.errors import Overloaded

__all__ = ["CROWDED", "Activity", "Shares"]

CROWDED: Final = 0.9
"""From this part of a limit on, the rest is kept for the names that hold little."""
HOLD_S: Final = 0.9
"""A watch is refused this late, or clients that retry at once would keep the worker busy."""
CANDIDATES_MAX: Final = 64
"""The connection to close is the least active of a name's newest ones."""


class Activity(IntEnum):
    """What a connection does, in the order in which connections are closed."""

    IDLE = 0
    READING = 1
    WRITING = 2


class _Connection(Protocol):
    @property
    def activity(self) -> Activity: ...

    def abort(self) -> None:
        """Close it, and take it out of the worker's connections and of the shares, all at once."""


ConnectionT = TypeVar("ConnectionT", bound=_Connection)


class Shares(Generic[ConnectionT]):
    """Knows whose each connection is, by its last request."""

    def __init__(self, connections: Sized) -> None:
        """`connections` are all of the worker's, also those without a request so far."""
        self._connections = connections
        self._owners: dict[ConnectionT, str] = {}
        self._held: dict[str, dict[ConnectionT, None]] = {}
        """The connections of each name that is no admin, oldest first."""

    def assign(self, connection: ConnectionT, share: str) -> None:
        """Note the `LimitedStore.share` of a request on an open connection."""
        if self._owners.get(connection) != share:
            self.release(connection)
            self._owners[connection] = share
            if share:
                self._held.setdefault(share, {})[connection] = None

    def release(self, connection: ConnectionT) -> None:
        if share := self._owners.pop(connection, ""):
            del self._held[share][connection]
            if not self._held[share]:
                del self._held[share]

    def make_room(self, opening: int) -> bool:
        """Close a connection of the name that has the most, unless strangers have as many. Returns whether it did.
        The `opening` connections, as in a TLS handshake, are strangers' too."""
        most = max(self._held.values(), key=len, default={})
        if len(most) <= max(1, opening + len(self._connections) - len(self._owners)):
            return False
        min(islice(reversed(most), CANDIDATES_MAX), key=lambda each: each.activity).abort()
        return True

    async def require_room_to_wait(self, connection: ConnectionT, connections_max: int) -> None:
        """Raise Overloaded in a crowded worker, if the connection's name has its equal part already. Its watches
        would otherwise displace each other without end."""
        if len(self._connections) > CROWDED * connections_max and (share := self._owners.get(connection)):
            own = len(self._held[share])
            if own > 1 and own * len(self._held) >= sum(map(len, self._held.values())):
                await asyncio.sleep(HOLD_S)
                raise _refusal(share, "connections_max")

    def require_room(
        self, connection: ConnectionT, setting: str, used: int, most: int, held_by: Callable[[ConnectionT], int]
    ) -> None:
        """Guard another limit of the worker. Raise Overloaded if it is nearly used up, and the connection's name
        holds more of it than is still free."""
        share = self._owners.get(connection) if used > CROWDED * most else ""
        if share and sum(map(held_by, self._held[share])) > most - used:
            raise _refusal(share, setting)


def _refusal(share: str, setting: str) -> Overloaded:
    return Overloaded(
        f"this worker is nearly full, and {share} has its share; retry later, or ask an admin to raise {setting}"
    )
