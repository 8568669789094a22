"""The calls that `raftkv_server`'s helpers make on a plugin's store. Authors of plugins use those helpers instead."""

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
    """Knows whether the node has a leader, without asking it. Use it only on the event loop's thread."""

    state: LeaderState
    impairment: str
    """Why the node is impaired, as a code such as `slow_disk`; "" if it is not."""

    def require_leader(self) -> None:
        """Raise Unavailable (`no_leader`) if the node has no leader at this moment, even during an election."""

    def raise_if_cut_off(self) -> None:
        """Raise Unavailable (`no_leader`) if the node has had no leader for longer than an election takes, or
        with `node_away` if its process or its storage hangs."""

    def guard(self) -> AbstractContextManager[None]:
        """Return a context that raises like `raise_if_cut_off`: on entry, on exit, and by interrupting its task."""


class PlumbingStore(ReportingStore, Protocol):
    """Serves watches, rights and the list of members. Coroutines may raise `Unavailable`."""

    async def history_room(self, revision: int, *, timeout_s: float | None = None) -> tuple[int, int]:
        """Return how many more revisions and bytes the history can take before `revision` is compacted. Raises
        Compacted."""

    async def progress(self) -> int:
        """Return the newest revision that this node has applied, once this process has queued the changes up to it
        for its watches. It needs no quorum. A watch has reached that revision when `quiet_until` says so."""

    def quiet_until(self, after: int, *, start: bytes = b"", end: bytes | None = None) -> int:
        """Return a revision up to which the range of a running watch has no change above `after`; `after` itself if
        none is known. It reads nothing, and never raises."""

    async def raise_floor(self, revision: int) -> int:
        """Make later stale reads on this node, in any process, wait for `revision`, or for the newest applied one if
        that is lower. Returns the revision that they now wait for. It needs no quorum and no storage commit."""

    def standing(self) -> Standing:
        """Return term, epoch id and compacted revision, as of the node's last answer or later. It costs no more
        than reading an attribute, and never raises. The exact revision for a `Compacted` is in that error."""

    def leader_monitor(self) -> LeaderMonitor:
        """Return the monitor that knows whether the node has a leader; always the same one. A watch on a node that is
        cut off from its peers stays silent, so wait inside the monitor's `guard` to send clients elsewhere."""

    async def advertise(self, transport: str, urls: Sequence[str]) -> None:
        """Publish the URLs at which clients reach this node's `transport`. Returns at once; the node proposes them
        as soon as all members can read them. After that, older releases cannot open the store. The node process
        forgets unpublished URLs when it restarts, so repeat the call now and then. Raises InvalidRequest."""

    async def client_urls(self, transport: str) -> Mapping[str, Sequence[str]]:
        """Return the advertised URLs by node id, as far as this node knows them, for current members only."""

    async def names(self, known: int = -1, *, follower: int = 0) -> NamesNews:
        """Return the users that this node has applied. This and the next method serve
        `raftkv_server.auth`, which transports use instead.

        If the number of their last change is `known`, wait up to a second for another. A `follower` is a random id;
        it confirms that its process enforces the change `known`.
        """

    async def names_unconfirmed(self, number: int, *, timeout_s: float) -> list[str]:
        """Wait until all members enforce a change of users. Returns those that do not after `timeout_s`."""

    async def close(self) -> None: ...
