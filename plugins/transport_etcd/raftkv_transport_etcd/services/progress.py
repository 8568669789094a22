"""Answers the progress requests of one watch stream, without a quorum and without reading history.

Clients resume all watches of a stream from the revision in the answer. So every watch must have reached it, and none
may have passed it. The stream's events are therefore held back while the node is asked for its newest revision. Then
those up to that revision are sent, then the answer, then the rest.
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


class Progress:
    """Requests that arrive while another is being answered share the next answer."""

    def __init__(
        self,
        store: LimitedStore,
        groups: WatchGroups,
        call: Call[WatchRequest],
        watches: Collection[Watch],
        answer: Callable[[int], None],
    ) -> None:
        """`watches` is a view of the stream's watches. `answer(revision)` sends the response."""
        self._store = store
        self._groups = groups
        self._call = call
        self._watches = watches
        self._answer = answer
        self._is_requested = False
        self._pacer = Pacer()
        self.task: asyncio.Task[None] | None = None
        """Runs while a request is open."""
        self.moved = asyncio.Event()
        """Set when a watch joins or leaves its group, ends, or gets a page while it is held."""
        self.holding = asyncio.Lock()
        """Locked while events are held back. New watches wait for it, so that they cannot prevent the answer."""

    def request(self) -> None:
        self._is_requested = True
        if self.task is None:
            self.task = asyncio.ensure_future(self._serve())

    async def _serve(self) -> None:
        try:
            while self._is_requested:
                await self._call.drained()
                await self._catch_up()  # this may take long, so new watches need not wait for it
                async with self.holding:
                    await self._catch_up()
                    await self._try_to_answer()
        except Exception as error:  # noqa: BLE001 - the node is down or the credentials are gone, also for the watches
            self._call.fail(error)
        finally:
            self.task = None

    async def _catch_up(self) -> None:
        for watch in [*self._watches]:
            while not watch.is_in_group and not watch.is_ended:
                await self._wait_for_move()

    async def _try_to_answer(self) -> None:
        """Leaves the request open if a watch fell behind meanwhile."""
        self._is_requested = False
        held = [watch for watch in self._watches if watch.is_in_group]
        for watch in held:
            watch.held = deque()
        revision = await self._store.progress()
        for watch in held:
            await self._advance(watch, revision)
        if not all(watch.after >= revision >= watch.sent for watch in self._watches):
            self._is_requested = True
        elif all(watch.skips <= revision for watch in self._watches):  # like etcd: none for a start in the future
            self._answer(revision)
        for watch in held:
            await self._groups.replay(watch, sys.maxsize, self._pacer)
            watch.held = None

    async def _advance(self, watch: Watch, revision: int) -> None:
        """Send the watch its events up to `revision`, unless it leaves its group."""
        start, end = watch.span
        while watch.held is not None and watch.after < revision:
            if watch.held:
                await self._groups.replay(watch, revision, self._pacer)
                continue
            watch.after = self._store.quiet_until(watch.after, start=start, end=end)
            if watch.after < revision:
                await self._wait_for_move()
        if self._pacer.is_due(3):
            await asyncio.sleep(0)

    async def _wait_for_move(self) -> None:
        self.moved.clear()
        await self.moved.wait()
