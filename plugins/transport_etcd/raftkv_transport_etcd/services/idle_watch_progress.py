"""Keeps idle watches resumable under RaftKV's automatic compaction, which etcd lacks by default.

A client resumes after the last revision that it received. So a watch gets an unrequested progress notification once
that revision is halfway through the history, by revisions or by bytes. etcd sends none, so they must stay rare.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftkv_core.errors import Compacted, RequestError, StorageError
from raftkv_server.auth import LimitedStore
from raftkv_server.frontend.requests import Pacer
from raftkv_transport_etcd.generated.etcd_pb2 import WatchResponse
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.watch_groups import SEND_COST, Watch

__all__ = ["IdleWatches"]

POLL_INTERVAL_S: Final = 0.5
COMPACTED_POLLS: Final = 30
"""The polls to wait before notifying watches that an early compaction has passed.

A full disk or a client may compact ahead of the retention limits, even every second.
"""
_EXEMPT_AGENT: Final = b"grpc-python/"
"""The user agent that gets no unrequested notifications. python-etcd3 never resumes a watch, and its locks and
`watch_once` raise IndexError on an empty response.
"""
_UNLIMITED: Final = 1 << 61
"""Retention limits this high mean that compaction is left to the clients, as in etcd."""


class IdleWatches:
    """Sends progress notifications to a worker's watches before their resume revision is compacted."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._stores: dict[Watch, LimitedStore] = {}
        self._task: asyncio.Task[None]
        self._oldest = 0
        """A lower bound on the resume revisions of all watches."""
        self._safe_at = 0
        """The store's revision at the last poll that found no watch close to being compacted."""
        self._compacted_polls = 0

    def add(self, watch: Watch, store: LimitedStore) -> None:
        """Start tracking a watch, unless its client cannot handle notifications. The first one starts polling."""
        if watch.call.user_agent.startswith(_EXEMPT_AGENT) and not watch.wants_progress:
            return
        if not self._stores:
            self._task = asyncio.ensure_future(self._run())
        if not self._stores or watch.resumes_after < self._oldest:
            self._oldest = watch.resumes_after
            self._safe_at = 0
        self._stores[watch] = store

    def remove(self, watch: Watch) -> None:
        if self._stores.pop(watch, None) is not None and not self._stores:
            self._task.cancel()
            del self._task

    async def _run(self) -> None:
        while self._stores:
            await asyncio.sleep(POLL_INTERVAL_S)
            with suppress(RequestError, StorageError):  # the watches report a node that is down or corrupt
                await self._poll()

    async def _poll(self) -> None:
        """Check whether compaction threatens the oldest resume revision, and if so notify the watches at risk."""
        store = self._node.store
        newest = await self._node.local_revision()
        is_compacted = self._oldest < store.standing().compacted
        self._compacted_polls = self._compacted_polls + 1 if is_compacted else 0
        if newest <= self._oldest or (newest == self._safe_at and not is_compacted):
            return

        limits = await store.history_room(newest)
        oldest = self._oldest
        if min(limits) < _UNLIMITED and await self._is_at_risk(oldest, limits):
            await self._notify_before(await self._first_safe(newest, limits))
        elif oldest == self._oldest:  # no older watch was added meanwhile
            self._safe_at = newest

    async def _is_at_risk(self, revision: int, limits: tuple[int, int]) -> bool:
        """Return whether `revision` has used up half of the history's `limits`, in revisions or in bytes."""
        store = self._node.store
        compacted = store.standing().compacted
        if revision < compacted and self._compacted_polls >= COMPACTED_POLLS:
            return True
        try:
            revisions_left, bytes_left = await store.history_room(max(revision, compacted))
        except Compacted:  # a compaction has just happened
            return True
        revisions_left -= max(0, compacted - revision)
        return 2 * revisions_left <= limits[0] or 2 * bytes_left <= limits[1]

    async def _first_safe(self, newest: int, limits: tuple[int, int]) -> int:
        """Bisect for the oldest revision not close to compaction: the first in the newer half of the history."""
        at_risk = self._oldest
        safe = newest
        while safe - at_risk > 1:
            middle = (at_risk + safe) // 2
            if await self._is_at_risk(middle, limits):
                at_risk = middle
            else:
                safe = middle
        return safe

    async def _notify_before(self, safe: int) -> None:
        """Send progress to each watch that would resume before the revision `safe`, and update `_oldest`."""
        await self._node.store.progress()
        pacer = Pacer()
        for watch, store in [*self._stores.items()]:
            is_at_risk = watch.resumes_after < safe
            if is_at_risk:
                self._notify(watch, store)
            if pacer.is_due(SEND_COST if is_at_risk else 1):
                await asyncio.sleep(0)
        self._oldest = min((watch.resumes_after for watch in self._stores), default=safe)
        self._compacted_polls = 0

    def _notify(self, watch: Watch, store: LimitedStore) -> None:
        """Send a progress notification. A watch that is behind is skipped until a later poll."""
        is_behind = not watch.is_in_group or watch.held is not None
        if watch.is_ended or is_behind or watch.call.is_congested:
            return

        start, end = watch.span
        revision = store.quiet_until(watch.after, start=start, end=end)
        if revision > watch.resumes_after:
            watch.after = watch.sent = revision
            watch.call.send(WatchResponse(header=self._node.header(revision)).SerializeToString() + watch.encoded_id)
