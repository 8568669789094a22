"""The client adapter that each plugin's author writes for the transport contract.

    class MyClient(Client):
        def __init__(self, address: Address) -> None:
            self._socket = open_socket(address)

        def put(self, key: bytes, value: bytes) -> int:
            return self._ask("put", key, value).revision
        ...

`put`, `get` and `close` are required. For each other feature of the protocol, override its method and claim it in the
contract class. One thread at a time uses a client, and no call may take longer than ANSWER_S.

To report a failure, raise the class of `raftkv_core.errors` that the protocol's response stands for: NotApplied,
Overloaded, NoSpace, Unavailable, InvalidRequest, OutcomeUnknown, Compacted, or Refused if the state machine refused.
If the connection ends without a response, raise OSError.
"""

from __future__ import annotations

import socket
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Final, Literal, NamedTuple

from raftkv_core.addresses import Address
from raftkv_core.interfaces.consensus import Level

__all__ = [
    "ANSWER_S",
    "DEADLINE_S",
    "OPERATIONS",
    "Client",
    "Event",
    "Got",
    "Operation",
    "TransportClaim",
    "accepts",
    "open_socket",
]

DEADLINE_S: Final = 100.0
"""Seconds before a test gives up waiting; no correct transport needs that long."""
ANSWER_S: Final = 20.0
"""Seconds to wait for one response, which is shorter because no process has to start."""

TransportClaim = Literal[
    "delete",
    "compare",
    "range",
    "watch",
    "levels",
    "revisions",
    "min_revision",
    "credentials",
]
"""Features that a protocol may offer beyond `put` and `get`. `credentials`: its listeners can be protected."""


class Got(NamedTuple):
    """The response to a read."""

    value: bytes | None
    """None if the key does not exist."""
    revision: int | None
    """The store's revision in the response; None if `tells_revisions` is False."""
    level: Level | None = None
    """None if the protocol does not report it."""
    index: int | None = None  # type: ignore[assignment]  # hides tuple.index
    """None if the protocol does not report it."""


class Event(NamedTuple):
    """One change in a watch. `value` is None for a deletion."""

    revision: int
    key: bytes
    value: bytes | None


class Client(ABC):
    """One client of the transport under test."""

    @abstractmethod
    def put(self, key: bytes, value: bytes) -> int | None:
        """Set a key. Return the revision in the response, or None if `tells_revisions` is False."""

    @abstractmethod
    def get(
        self, key: bytes, *, level: Level | None = None, revision: int | None = None, min_revision: int | None = None
    ) -> Got:
        """Read a key. The tests pass options only if `levels`, `revisions` or `min_revision` are claimed."""

    @abstractmethod
    def close(self) -> None:
        """Close the connection. May be called twice."""

    def delete(self, key: bytes) -> int | None:
        """For the `delete` feature: remove a key. Return a revision like `put`."""
        raise NotImplementedError

    def create(self, key: bytes, value: bytes) -> int | None:
        """For the `compare` feature: set a key that does not exist yet. Raises Refused if it exists."""
        raise NotImplementedError

    def range(self, start: bytes, end: bytes | None, limit: int) -> list[tuple[bytes, bytes]]:
        """For the `range` feature: return keys with start <= key < end and their values; `end` None means no upper
        bound.
        """
        raise NotImplementedError

    def watch(self, after: int) -> Iterator[Event]:
        """For the `watch` feature: yield all changes after a revision. Each `next` waits for one.

        If the server ends the watch, raise its error; the iteration must never just stop.
        """
        raise NotImplementedError


def open_socket(address: Address) -> socket.socket:
    """Connect to a TCP or UNIX address, with a timeout of ANSWER_S."""
    if address.port != -1:
        return socket.create_connection(address, timeout=ANSWER_S)
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(ANSWER_S)
        connection.connect(address.host.removeprefix("unix:"))
    except OSError:
        connection.close()
        raise
    return connection


def accepts(address: Address) -> bool:
    """Return whether a process accepts connections at `address`."""
    try:
        open_socket(address).close()
    except OSError:
        return False
    return True


class Operation(NamedTuple):
    """A client operation that the contract tests exercise. A write must propose exactly one command to the store."""

    name: str
    claim: TransportClaim | None
    """None for operations that every protocol has, and for those in `own_operations`."""
    is_write: bool
    run: Callable[[Client], object]


OPERATIONS: Final = (
    Operation("put", None, True, lambda client: client.put(b"k", b"v")),
    Operation("get", None, False, lambda client: client.get(b"k")),
    Operation("delete", "delete", True, lambda client: client.delete(b"k")),
    Operation("create", "compare", True, lambda client: client.create(b"new", b"v")),
    Operation("range", "range", False, lambda client: client.range(b"", None, 10)),
)
"""One operation of each kind, except `watch`."""
