"""Idempotency keys for any number of writes. The store remembers only one key per concurrent write.

A write takes a client id that no other write is using, and its next sequence number. Once the store has responded,
the next write reuses the id, and the store forgets the previous number. So a write can be retried without limit, and
is applied once.
"""

from __future__ import annotations

import math
import os

from raftkv_client.connections.credential import Credential
from raftkv_client.errors import RequestError

__all__ = ["SequenceNumber", "SequenceNumbers"]


class SequenceNumber:
    """The two parts of an idempotency key: a random client id, and the sequence number of its current write."""

    __slots__ = ("client_id", "credential", "number", "settling_since")

    def __init__(self) -> None:
        self.client_id = os.urandom(12).hex()
        self.number = 1
        self.credential: Credential | None = None
        """The access token of an abandoned write. Only the same user can fence that write off."""
        self.settling_since = -math.inf
        """When a caller started to fence off this key's abandoned write; -inf if no caller is doing that."""

    @property
    def key(self) -> str:
        """The idempotency key."""
        return f"{self.client_id};turn={self.number}"

    @property
    def head(self) -> str:
        """The header line with the idempotency key."""
        return f"idempotency-key: {self.client_id};turn={self.number}\r\n"


class SequenceNumbers:
    """The sequence numbers of one client, shared by its threads. A child process uses its own ids."""

    def __init__(self) -> None:
        self._process = os.getpid()
        self._free: list[SequenceNumber] = []
        self.abandoned: set[SequenceNumber] = set()
        """The sequence numbers of abandoned writes that may still be applied.

        Their ids are not reused. A child process inherits them, because its writes too must wait until they are
        settled.
        """

    def acquire(self) -> SequenceNumber:
        if self._process != os.getpid():
            self._free = []
            # This comes last, so that no other thread takes an id of the parent meanwhile.
            self._process = os.getpid()
        try:
            return self._free.pop()
        except IndexError:
            return SequenceNumber()

    def release(self, sequence: SequenceNumber, error: RequestError | None = None) -> None:
        """Return a finished write's client id to the pool, unless the outcome is unknown or the store does not
        know the id.
        """
        if error is not None:
            if error.outcome == "unknown":
                self.abandoned.add(sequence)
                return
            # The store has forgotten the id, or may never have recorded it because its first write was refused.
            if error.code == "turn_passed" or (sequence.number == 1 and error.code != "precondition_failed"):
                return
        sequence.number += 1
        self._free.append(sequence)
