"""Low-level store methods for watch progress, leader monitoring, the user list and members' client URLs.

The helpers in `raftkv_server` are built on them. Plugin authors use those helpers instead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from raftkv_core.interfaces.store import ReportingStore
from raftkv_core.values import (
    LeaderState,
    NamesNews,
    Standing,
)

__all__ = ["LeaderMonitor", "PlumbingStore"]


class LeaderMonitor(Protocol):
    """Tracks whether the node has a leader, without a request to the node. Use only on the event loop's thread."""

    state: LeaderState
    impairment: str
    """Why the node is impaired, as a code such as `slow_disk`; "" if it is not."""

    def require_leader(self) -> None:
        """Raise Unavailable (`no_leader`) if the node has no leader at this moment, even during an election."""

    def raise_if_cut_off(self) -> None:
        """Raise Unavailable (`no_leader`) if the node has had no leader for longer than an election takes, or
        with `node_away` if its process or its storage hangs."""

    def guard(self) -> AbstractContextManager[None]:
        """Return a context manager that fails with Unavailable if the node is partitioned or hangs.

        It checks like `raise_if_cut_off` on entry and on exit, and interrupts the task in between.
        """


class PlumbingStore(ReportingStore, Protocol):
    """Low-level store methods for watches, authorization and member URLs. Coroutines may raise `Unavailable`."""

    async def history_room(self, revision: int, *, timeout_s: float | None = None) -> tuple[int, int]:
        """Return how many more revisions and bytes can be written before `revision` is compacted.

        Raises Compacted if it already is.
        """

    async def progress(self) -> int:
        """Return the node's latest applied revision, for watch progress notifications.

        Waits until this process has queued all changes up to that revision for its watches. Needs no quorum.
        `quiet_until` reports whether a given watch has reached the revision.
        """

    def quiet_until(self, after: int, *, start: bytes = b"", end: bytes | None = None) -> int:
        """Return the revision up to which a watched range is known to be unchanged since `after`.

        Returns `after` if nothing is known. Does no I/O, and never raises.
        """

    async def raise_floor(self, revision: int) -> int:
        """Raise the minimum revision that stale reads on this node must see, in all processes.

        `revision` is capped at the latest applied revision. Returns the resulting minimum. Needs no quorum and no
        storage commit.
        """

    def standing(self) -> Standing:
        """Return the cached term, Raft log id (epoch) and compacted revision.

        The values are no older than the node's last response. The call costs no more than reading an attribute, and
        never raises. When handling a `Compacted` error, take the exact compacted revision from the error instead.
        """

    def leader_monitor(self) -> LeaderMonitor:
        """Return the shared monitor that tracks whether the node has a leader.

        A watch on a node that is partitioned from its peers stays silent, so wait inside the monitor's `guard` to
        send clients elsewhere.
        """

    async def advertise(self, transport: str, urls: Sequence[str]) -> None:
        """Publish the URLs at which clients reach this node's `transport`.

        Returns at once; the node proposes them as soon as all members support the command that publishes URLs. After
        that, older releases cannot open the store. The node process forgets unpublished URLs when it restarts, so
        repeat the call now and then. Raises InvalidRequest.
        """

    async def client_urls(self, transport: str) -> Mapping[str, Sequence[str]]:
        """Return the advertised URLs by node id, as far as this node knows them, for current members only."""

    async def names(self, known: int = -1, *, follower: int = 0) -> NamesNews:
        """Return the user list as applied on this node, long-polling for changes.

        If the list's version is still `known`, wait up to a second for a change. `follower` is a random id of the
        calling process, which thereby acknowledges that it enforces version `known`.

        This method and `names_unconfirmed` are for `raftkv_server.auth`, which transports use instead.
        """

    async def names_unconfirmed(self, number: int, *, timeout_s: float) -> list[str]:
        """Wait up to `timeout_s` until all members enforce version `number` of the user list.

        Returns the ids of the members that still do not.
        """

    async def close(self) -> None: ...
