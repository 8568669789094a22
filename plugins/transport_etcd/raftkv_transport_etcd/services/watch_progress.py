"""Serves the progress requests of one watch stream, without a quorum and without reading history.

Clients resume all watches of a stream from the revision in the response, so every watch must be at exactly that
revision. The stream's events are therefore held back while the node is queried for its newest revision. Then the
events up to that revision are sent, then the response, then the rest.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Collection

from raftkv_server.auth import LimitedStore
from raftkv_server.frontend.requests import Pacer
from raftkv_transport_etcd.generated.etcd_pb2 import WatchRequest
from raftkv_transport_etcd.services.rpc_types import Call
from raftkv_transport_etcd.services.watch_groups import Watch, WatchGroups

__all__ = ["Progress"]

_ALL_REVISIONS = sys.maxsize
_ADVANCE_COST = 3
"""The work of advancing one watch, in the units of `Pacer`."""


class Progress:
    """Serves a stream's progress requests. Those that arrive while one is in flight share the next response."""

    def __init__(
        self,
        store: LimitedStore,
        groups: WatchGroups,
        call: Call[WatchRequest],
        watches: Collection[Watch],
        answer: Callable[[int], None],
    ) -> None:
        """Prepare to serve progress requests for `watches`, a live view of the stream's watches.

        `answer(revision)` sends the progress response to the client.
        """
        self._store = store
        self._groups = groups
        self._call = call
        self._watches = watches
        self._answer = answer
        self._is_requested = False
        self._pacer = Pacer()
        self.task: asyncio.Task[None] | None = None
        """The task that serves pending progress requests; None if there are none."""
        self.moved = asyncio.Event()
        """Set when a watch joins or leaves its group, is cancelled, or gets events while they are held back."""
        self.holding = asyncio.Lock()
        """Locked while events are held back. New watches wait for it, so that they cannot starve the response."""

    def request(self) -> None:
        self._is_requested = True
        if self.task is None:
            self.task = asyncio.ensure_future(self._serve())

    async def _serve(self) -> None:
        """Respond to progress requests until none is pending. An error fails the whole stream."""
        try:
            while self._is_requested:
                await self._call.drained()
                # This may take long, so it runs once without the lock, for which new watches wait.
                await self._wait_until_watches_are_live()
                async with self.holding:
                    await self._wait_until_watches_are_live()
                    await self._try_to_respond()
        except Exception as error:  # noqa: BLE001 - the node is down or access was revoked; the watches fail too
            self._call.fail(error)
        finally:
            self.task = None

    async def _wait_until_watches_are_live(self) -> None:
        for watch in [*self._watches]:
            while not watch.is_in_group and not watch.is_ended:
                await self._wait_for_watch_change()

    async def _try_to_respond(self) -> None:
        """Respond to a progress request with a revision at which all of the stream's watches are.

        Later events are held back until then. The request stays pending if a watch falls behind.
        """
        self._is_requested = False
        paused_watches = [watch for watch in self._watches if watch.is_in_group]
        for watch in paused_watches:
            # From now on, the watch's events are queued here instead of being sent.
            watch.held = deque()

        revision = await self._store.progress()
        for watch in paused_watches:
            await self._advance(watch, revision)

        are_all_at_revision = all(watch.after >= revision >= watch.sent for watch in self._watches)
        if not are_all_at_revision:
            self._is_requested = True
        elif not self._has_watch_starting_after(revision):
            # A watch that asked for a future revision must not be told to resume from an earlier one.
            self._answer(revision)

        for watch in paused_watches:
            await self._groups.replay(watch, _ALL_REVISIONS, self._pacer)
            watch.held = None

    def _has_watch_starting_after(self, revision: int) -> bool:
        """Return whether a watch starts in the future. Like etcd, we then drop the progress request."""
        return any(watch.skips > revision for watch in self._watches)

    async def _advance(self, watch: Watch, revision: int) -> None:
        """Send a paused watch its events up to `revision`.

        `watch.held` has the pages that were held back. It becomes None if the watch falls behind or is cancelled.
        """
        start, end = watch.span
        while watch.held is not None and watch.after < revision:
            if watch.held:
                await self._groups.replay(watch, revision, self._pacer)
                continue
            # If the watched range has not changed, no page will come, so skip the revisions known to be quiet.
            watch.after = self._store.quiet_until(watch.after, start=start, end=end)
            if watch.after < revision:
                await self._wait_for_watch_change()
        if self._pacer.is_due(_ADVANCE_COST):
            await asyncio.sleep(0)

    async def _wait_for_watch_change(self) -> None:
        self.moved.clear()
        await self.moved.wait()
