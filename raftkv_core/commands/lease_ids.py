"""Generates ids for new leases. The client chooses them, not the state machine, so that it can send the same command
again."""

from __future__ import annotations

import hashlib
import secrets

__all__ = ["LeaseIdGenerator"]


class LeaseIdGenerator:
    """Generates the ids for the new leases of one request.

    If the request has an idempotency key, the ids are derived from that key, because a retry must be the same
    command.
    """

    def __init__(self, idempotency_key: bytes | None = None, name: str = "") -> None:
        """Create a generator for the request with `idempotency_key`.

        `name` is the calling user, so that two users with the same idempotency key get different lease ids.
        """
        self._key = idempotency_key
        self._name = name.encode()
        self._count = 0

    def __call__(self) -> int:
        self._count += 1
        if self._key is None:
            return secrets.randbits(63) or 1
        digest = hashlib.blake2b(self._key, digest_size=8, key=self._name, salt=b"%d" % self._count).digest()
        return int.from_bytes(digest, "big") >> 1 or 1
