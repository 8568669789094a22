"""A polling-based leader election for job schedulers.

Candidates do not queue: the queue entries of stopped processes would each delay a takeover by their time to live.
"""

from __future__ import annotations

import atexit
import logging
import os
from collections.abc import Callable, Iterable
from socket import gethostname
from typing import Final

from raftkv_client.client import Client, Lock
from raftkv_client.errors import ClientError
from raftkv_client.transactions import Operation
from raftkv_client.values import Seconds

__all__ = ["POLL_INTERVAL_S", "Leadership", "log"]

POLL_INTERVAL_S: Final = 1.0
"""How often a candidate checks whether the election has a leader."""

log: Final = logging.getLogger("raftkv_client")


class Leadership:
    """One scheduler's candidacy in a leader election. The election's name is `prefix` without its trailing slash."""

    def __init__(self, client: Client, prefix: str, ttl: Seconds) -> None:
        if not prefix.strip("/") or not prefix.endswith("/"):
            raise ValueError(f"the prefix must end with a slash, as in 'shop/jobs/', not {prefix!r}")
        self._client = client
        self._name = prefix.removesuffix("/")
        self._ttl = ttl
        self.leader: str | None = None
        """The name of the process that led when `poll` last checked, as a standby; None if there was none."""
        self.has_reached_store = False
        """Once this is true, the scheduler's requests count as background work, which creates no `file:` store."""
        self.term: Lock | None = None
        """The leadership that `poll` last found. Each term is a new object."""

    @property
    def candidate(self) -> str:
        """The name under which this process campaigns."""
        return f"{gethostname()}:{os.getpid()}"

    def poll(self, check: Callable[[], None] = lambda: None) -> Lock | None:
        """Return the election's lock if this process leads or can win now; otherwise None. Raises RequestError.

        check: raises if this process is not fit to lead; called before each try to win.
        """
        if self.term is not None and self.term.lost:
            log.warning("lost the election %r", self._name)
            self.resign()

        if self.term is None and self._is_vacant():
            check()
            term = self._client.elect(self._name, self.candidate, ttl=self._ttl)
            if term.acquire(blocking=False):
                self.term = term
                atexit.register(self.resign)
                log.info("won the election %r", self._name)

        return self.term

    def _is_vacant(self) -> bool:
        known = self.leader
        self.leader = self._client.leader(self._name)
        self.has_reached_store = True
        if self.leader not in (None, known):
            log.info("standing by: %r is the leader of the election %r", self.leader, self._name)
        return self.leader is None

    def write(self, changes: Iterable[Operation]) -> bool:
        """Apply the changes if this process still leads. Returns whether it did."""
        term = self.term
        return term is not None and not term.lost and self._client.txn([term.fence], changes).succeeded

    def resign(self) -> None:
        """Let another candidate take over at once, or as soon as the store is reachable."""
        term = self.term
        self.term = None
        atexit.unregister(self.resign)
        if term is not None:
            try:
                term.release()
            except ClientError as error:
                log.debug("left the election %r: %s", self._name, error)
