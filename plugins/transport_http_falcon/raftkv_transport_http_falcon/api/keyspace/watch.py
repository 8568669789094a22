"""Changes as they happen: `/v1/watch` as server-sent events, `/v1/changes` page by page.

Both resume after a revision. If changes after it have been compacted, the status is 410, never a silent gap. A node
that is partitioned from its peers sends the error `no_leader` instead of waiting, so that the client fails over to
another node.

    id: 8
    event: put
    data: {"type":"put","revision":8,"key":"a","value":"x","create_revision":8,"mod_revision":8,"version":1}

Only the last change of a revision has an `id`, so that a client that resumes with Last-Event-ID gets all changes of
a transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial
from typing import Final

from falcon.asgi import Response

from raftkv_core.errors import InvalidRequest, NotApplied, RequestError
from raftkv_core.interfaces.transport import ChangesPage, LeaderMonitor, Store
from raftkv_server.auth import LimitedStore
from raftkv_transport_http_falcon.api.failure_counts import count_watch_error
from raftkv_transport_http_falcon.api.handler_context import Resource, Service
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.large_responses import STEP_BYTES, respond_with
from raftkv_transport_http_falcon.api.messages.parameters import RANGE
from raftkv_transport_http_falcon.api.messages.ranges import read_range
from raftkv_transport_http_falcon.api.messages.requests import REVISION_MAX, Request
from raftkv_transport_http_falcon.api.messages.responses import EVENTS, change_row, wants_msgpack
from raftkv_transport_http_falcon.api.messages.server_sent_events import Events, event, resume_point
from raftkv_transport_http_falcon.api.route_decorators import Answer, document, reads
from raftkv_transport_http_falcon.connections.exchange import CONNECTION, WATCHING
from raftkv_transport_http_falcon.problems import Problem, from_error

__all__ = ["ChangesResource", "WatchResource"]

_CHANGES_LIMIT: Final = 100
_SEARCH_S: Final = 1.0
"""How long to search a long history for the next change. The client continues from there with its next request."""
_RECONNECT_DELAY_FIELD: Final = b"retry: 1000\n\n"


class WatchResource(Resource):
    """GET `/v1/watch`: an endless stream of events."""

    def __init__(self, service: Service) -> None:
        super().__init__(service)
        self._events = Events()

    @reads(
        "[watch changes](#changes) as server-sent events",
        Answer(200, {EVENTS: None}),
        *(*RANGE, "after.revision", "previous", "Last-Event-ID"),
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        """Start the stream of events. For an EventSource, report a temporary error as an event, not a status."""
        try:
            await self._start_stream(req, resp)
        except NotApplied as error:
            if EVENTS not in req.text_field(b"accept"):
                raise
            count_watch_error(self._service.node, req, error)
            # A browser's EventSource only reconnects after a stream that ends, not after an error status.
            resp.content_type = EVENTS
            resp.data = _RECONNECT_DELAY_FIELD + event("error", from_error(error).body())

    async def _start_stream(self, req: Request, resp: Response) -> None:
        """Respond with a stream of server-sent events for the changes of a key range, by default from now on.

        Whatever can fail is tried first, because an error can only become an HTTP status before the stream starts.
        """
        query = req.query()
        start, end = read_range(query)
        after_revision = query.number("after")
        last_event_id = req.text_field(b"last-event-id")
        if last_event_id:
            # An EventSource reconnects with its original URL, so the header overrides the parameter.
            after_revision = _parse_last_event_id(last_event_id)

        store = req.store
        await req.scope[CONNECTION].require_room_to_wait()
        if after_revision is None:
            after_revision = await _current_revision(store, start, end)
        if store.is_limited:
            await _check_watch_limit(store)

        first_page = await store.changes(after_revision, start=start, end=end, limit=_CHANGES_LIMIT, is_early=True)
        if first_page.revision <= after_revision:
            # There may only seem to be nothing new, because this node is partitioned from its cluster.
            store.leader_monitor().raise_if_cut_off()
        await _reject_future_revision(store, start, end, after_revision, first_page)

        resp.content_type = EVENTS
        # Without this header, nginx buffers the events.
        resp.set_header("x-accel-buffering", "no")
        resp.stream = _events(
            first_page,
            self._events,
            store.watch(first_page.revision, start=start, end=end, heartbeat_s=self._service.settings.heartbeat_s),
            store.leader_monitor(),
            partial(count_watch_error, self._service.node, req),
            with_previous=query.flag("previous"),
        )


class ChangesResource(Resource):
    """GET `/v1/changes`: one page of changes, at once or as soon as there are some."""

    @reads(
        "list changes page by page, or wait for the next ones",
        document(schemas.Changes, "Raftkv-Revision", "Raftkv-Epoch"),
        *(*RANGE, "after.revision", "previous", "limit.some", "wait_s"),
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        """Respond with the next page of changes after a revision; with `wait_s`, wait until there are some."""
        query = req.query()
        start, end = read_range(query)
        limit = query.number("limit") or _CHANGES_LIMIT
        wait_s = query.seconds("wait_s")
        after_revision = query.number("after")
        store = req.store
        if wait_s is not None:
            # While this mark is set, a shutdown cancels the request instead of waiting for it.
            req.scope[WATCHING] = True
            await req.scope[CONNECTION].require_room_to_wait()
            if store.is_limited:
                # An excess watch is refused now, before its reads force an early storage commit.
                await _check_watch_limit(store)

        if after_revision is None:
            after_revision = await _current_revision(store, start, end)
        page = await _search_history(store, start, end, after_revision, limit=limit, will_wait=wait_s is not None)
        if wait_s is not None and not page.changes:
            later_pages = store.watch(page.revision, start=start, end=end, is_patient=False, heartbeat_s=wait_s)
            with store.leader_monitor().guard():
                page = _truncate(await _wait_for_changes(page, later_pages, wait_s), limit)
        req.scope.pop(WATCHING, None)

        binary = wants_msgpack(req)
        with_previous = query.flag("previous")
        rows = (change_row(change, binary=binary, with_previous=with_previous) for change in page.changes)
        resp.set_header("raftkv-revision", str(page.revision))
        resp.set_header("raftkv-epoch", store.standing().history_id.hex())
        await respond_with(req, resp, page, lambda: {"revision": page.revision, "changes": [*rows]})


async def _search_history(
    store: Store, start: bytes, end: bytes | None, after: int, *, limit: int, will_wait: bool
) -> ChangesPage:
    """Return the first stored changes of a key range after the revision `after`, searching for up to `_SEARCH_S`.

    `will_wait` means that the caller continues with a watch if the page is empty.
    """
    page = await store.changes(after, start=start, end=end, limit=limit, is_early=will_wait)
    if will_wait and page.revision <= after:
        # There may only seem to be nothing new, because this node is partitioned from its cluster.
        store.leader_monitor().raise_if_cut_off()
    await _reject_future_revision(store, start, end, after, page)

    clock = asyncio.get_running_loop().time
    deadline = clock() + _SEARCH_S
    # An empty page that advances the revision has only passed changes of other keys, so more may follow.
    while not page.changes and page.revision > after and clock() < deadline:
        after = page.revision
        page = await store.changes(after, start=start, end=end, limit=limit, is_early=will_wait)
    return page


async def _check_watch_limit(store: LimitedStore) -> None:
    """Raise if the caller may not open another watch, by opening one and closing it at once."""
    close = await store.open_watch()
    close()


def _truncate(page: ChangesPage, limit: int) -> ChangesPage:
    """Truncate a page to about `limit` changes, without splitting a revision."""
    if len(page.changes) <= limit:
        return page
    last = page.changes[limit - 1].revision
    return ChangesPage([change for change in page.changes if change.revision <= last], last)


def _parse_last_event_id(last: str) -> int:
    """Parse Last-Event-ID. Raises Problem 400 if it is invalid, because ignoring it would lose changes silently."""
    is_number = last.isascii() and last.isdigit()
    if not is_number or len(last) > len(str(REVISION_MAX)) or int(last) > REVISION_MAX:
        raise Problem(400, "bad_last_event_id", "Last-Event-ID must be the id of an event, which is a revision")
    return int(last)


async def _reject_future_revision(
    store: Store, start: bytes, end: bytes | None, after: int, page: ChangesPage
) -> None:
    """Raise InvalidRequest if the revision `after`, from which a watch starts, does not exist yet in the cluster.

    `page` holds this node's changes after that revision. A node that is merely behind raises nothing.
    """
    if page.revision > after:
        return
    try:
        is_applied_on_this_node = await store.raise_floor(after) >= after
        if is_applied_on_this_node:
            return
        cluster_revision = await _current_revision(store, start, end)
    except NotApplied:
        # The cluster's revision cannot be read now, so let the watch wait for `after`.
        return

    if after > cluster_revision:
        raise InvalidRequest(
            f"revision {after} is in the future; the store is at {cluster_revision}. "
            "Read the keys again and watch from there",
            code="future_revision",
        )


async def _current_revision(store: Store, start: bytes, end: bytes | None) -> int:
    """Return the store's current revision. Reads the watched range, because the caller may have no other access."""
    page = await store.range(start, end, limit=1, keys_only=True)
    return page.info.revision


async def _wait_for_changes(page: ChangesPage, pages: AsyncIterator[ChangesPage], wait_s: float) -> ChangesPage:
    """Return the first page with changes, or an empty one after `wait_s`."""
    clock = asyncio.get_running_loop().time
    # An empty page in the first half of the wait is no heartbeat: it only reports changes of other keys.
    until = clock() + wait_s / 2
    try:
        while not page.changes and clock() < until:
            page = await anext(pages)
    finally:
        await _close(pages)
    return page


async def _close(pages: AsyncIterator[ChangesPage]) -> None:
    close = getattr(pages, "aclose", None)
    if close is not None:
        await close()


async def _events(
    page: ChangesPage,
    encoder: Events,
    later_pages: AsyncIterator[ChangesPage],
    leader: LeaderMonitor,
    count_error: Callable[[Exception], None],
    *,
    with_previous: bool,
) -> AsyncGenerator[bytes, None]:
    """Yield the server-sent events of a watch: `page`, then `later_pages`.

    A RequestError, such as a revoked permission or a lost leader, is sent as the last event. Each page is deleted
    once it is encoded, because a slow client would keep it in memory for long.
    """
    try:
        unsent = [_RECONNECT_DELAY_FIELD]
        if page.changes:
            unsent += await encoder.of(page, with_previous=with_previous)
        unsent.append(resume_point(page))
        del page

        raise_if_cut_off = leader.guard()
        while True:
            while unsent:
                if len(unsent[0]) >= STEP_BYTES:
                    # Otherwise, all watchers of a large event would write it in the same event loop iteration.
                    await encoder.pause()
                yield unsent.pop(0)

            with raise_if_cut_off:
                page = await anext(later_pages)
            unsent += await encoder.of(page, with_previous=with_previous)
            del page
    except Exception as error:
        count_error(error)
        if not isinstance(error, RequestError):
            raise
        yield event("error", from_error(error).body())
    finally:
        await _close(later_pages)
