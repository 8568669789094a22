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
        self._store_by_watch: dict[Watch, LimitedStore] = {}
        self._task: asyncio.Task[None]
        self._oldest_resume_revision = 0
        """A lower bound on the resume revisions of all watches."""
        self._last_safe_revision = 0
        """The store's revision at the last poll that found no watch close to being compacted."""
        self._polls_while_compacted = 0

    def add(self, watch: Watch, store: LimitedStore) -> None:
        """Start tracking a watch, unless its client cannot handle notifications. The first one starts polling."""
        if watch.call.user_agent.startswith(_EXEMPT_AGENT) and not watch.wants_progress:
            return
        if not self._store_by_watch:
            self._task = asyncio.ensure_future(self._run())
        if not self._store_by_watch or watch.resumes_after < self._oldest_resume_revision:
            self._oldest_resume_revision = watch.resumes_after
            self._last_safe_revision = 0
        self._store_by_watch[watch] = store

    def remove(self, watch: Watch) -> None:
        if self._store_by_watch.pop(watch, None) is not None and not self._store_by_watch:
            self._task.cancel()
            del self._task

    async def _run(self) -> None:
        while self._store_by_watch:
            await asyncio.sleep(POLL_INTERVAL_S)
            # If the node is down or corrupt, the watches themselves report that.
            with suppress(RequestError, StorageError):
                await self._poll()

    async def _poll(self) -> None:
        """Send a progress notification to idle watches whose resume revision will soon be compacted.

        A client that reconnects resumes its watch after the last revision that it received. If that revision has
        been compacted, the watch fails. A notification gives the client a newer revision.
        """
        store = self._node.store
        newest = await self._node.local_revision()
        is_oldest_compacted = self._oldest_resume_revision < store.standing().compacted
        # `_is_at_risk` uses this count, so that frequent early compactions do not cause a notification each.
        if is_oldest_compacted:
            self._polls_while_compacted += 1
        else:
            self._polls_while_compacted = 0

        are_all_up_to_date = newest <= self._oldest_resume_revision
        is_unchanged_since_safe = newest == self._last_safe_revision and not is_oldest_compacted
        if are_all_up_to_date or is_unchanged_since_safe:
            return

        # The room that the newest revision has left is the history's whole capacity, in revisions and in bytes.
        retention_limits = await store.history_room(newest)
        compacts_automatically = min(retention_limits) < _UNLIMITED
        checked_revision = self._oldest_resume_revision
        if compacts_automatically and await self._is_at_risk(checked_revision, retention_limits):
            await self._notify_before(await self._find_oldest_safe_revision(newest, retention_limits))
        elif checked_revision == self._oldest_resume_revision:
            # The result counts only if no older watch was added during the check.
            self._last_safe_revision = newest

    async def _is_at_risk(self, revision: int, limits: tuple[int, int]) -> bool:
        """Return whether `revision` has used up half of the history's `limits`, in revisions or in bytes."""
        store = self._node.store
        compacted = store.standing().compacted
        if revision < compacted and self._polls_while_compacted >= COMPACTED_POLLS:
            return True
        try:
            revisions_left, bytes_left = await store.history_room(max(revision, compacted))
        except Compacted:
            # A compaction has passed the revision since it was read above.
            return True
        revisions_left -= max(0, compacted - revision)
        return 2 * revisions_left <= limits[0] or 2 * bytes_left <= limits[1]

    async def _find_oldest_safe_revision(self, newest: int, limits: tuple[int, int]) -> int:
        """Bisect for the oldest revision not close to compaction: the first in the newer half of the history."""
        at_risk = self._oldest_resume_revision
        safe = newest
        while safe - at_risk > 1:
            middle = (at_risk + safe) // 2
            if await self._is_at_risk(middle, limits):
                at_risk = middle
            else:
                safe = middle
        return safe

    async def _notify_before(self, safe_revision: int) -> None:
        """Send a progress notification to each watch whose client would resume before `safe_revision`."""
        # This updates the revision up to which the store knows that a key range has not changed.
        await self._node.store.progress()
        pacer = Pacer()
        for watch, store in [*self._store_by_watch.items()]:
            is_at_risk = watch.resumes_after < safe_revision
            if is_at_risk:
                self._notify(watch, store)
            work = SEND_COST if is_at_risk else 1
            if pacer.is_due(work):
                await asyncio.sleep(0)
        self._oldest_resume_revision = min(
            (watch.resumes_after for watch in self._store_by_watch), default=safe_revision
        )
        self._polls_while_compacted = 0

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
