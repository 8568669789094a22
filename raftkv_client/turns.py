"""Idempotency keys for any number of writes. The store remembers only one key per concurrent write.

A write takes a turn: a name that no other write is using, and the next number under it. Once the store has answered,
the next write reuses the name, and the store forgets the previous number. So a write can be retried without limit,
and is applied once.
"""

from __future__ import annotations

import os

from raftkv_client.errors import RequestError

__all__ = ["Turn", "Turns"]


class Turn:
    """A name, and the number of the write that is using it."""

    __slots__ = ("name", "number")

    def __init__(self) -> None:
        self.name = os.urandom(12).hex()
        self.number = 1

    @property
    def key(self) -> str:
        """The idempotency key."""
        return f"{self.name};turn={self.number}"

    @property
    def head(self) -> str:
        """The header line with the idempotency key."""
        return f"idempotency-key: {self.name};turn={self.number}\r\n"


class Turns:
    """The turns of one client, shared by its threads. A child process uses its own names."""

    def __init__(self) -> None:
        self._process = os.getpid()
        self._free: list[Turn] = []
        self.given_up: set[Turn] = set()
        """Turns of abandoned writes that may still be applied. Their names are not reused. A child process inherits
        them, because its writes too must wait until they are settled."""

    def take(self) -> Turn:
        if self._process != os.getpid():
            self._process, self._free = os.getpid(), []
        try:
            return self._free.pop()
        except IndexError:
            return Turn()

    def give_back(self, turn: Turn, error: RequestError | None = None) -> None:
        """End a write. The next one reuses the name, if the store knows it."""
        if error is not None:
            if error.outcome == "unknown":
                self.given_up.add(turn)
                return
            if error.code == "turn_passed" or (turn.number == 1 and error.code != "precondition_failed"):
                return
        turn.number += 1
        self._free.append(turn)
