"""Encodes changes as server-sent events, each only once for all clients that watch it."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from raftkv_core.interfaces.transport import Change, ChangesPage
from raftkv_server.frontend.requests import is_small
from raftkv_transport_http_falcon.api.messages.large_responses import in_parts
from raftkv_transport_http_falcon.api.messages.responses import change_row

__all__ = ["Events", "event", "resume_point"]

CACHE_BYTES_MAX: Final = 19 << 20
"""Size of the event cache. It fits the largest event: a value and its predecessor at six JSON characters per byte."""
CACHE_EVENTS_MAX: Final = 20_000


def event(name: str, data: bytes) -> bytes:
    """Encode an event. JSON contains no line breaks, so one data line is enough."""
    return b"event: %b\ndata: %b\n\n" % (name.encode(), data)


def resume_point(page: ChangesPage) -> bytes:
    """Encode a heartbeat: a server-sent event without data, which only updates the client's Last-Event-ID."""
    return b"id: %d\n\n" % page.revision


class Events:
    """Encodes changes as server-sent events, and caches the newest so that watchers share the work."""

    def __init__(self) -> None:
        self._cache: OrderedDict[tuple[int, int, bool], tuple[Change, bytes]] = OrderedDict()
        self._bytes = 0
        self._last_encoded: dict[bool, tuple[ChangesPage, Sequence[bytes]]] = {}
        """The last page, with and without previous values. Watches of one range get the same page one after another.
        """
        self._encoding_tasks: dict[tuple[int, bool], asyncio.Task[Sequence[bytes]]] = {}
        """Large pages that are being encoded, by their identity."""
        self._yield_lock = asyncio.Lock()

    async def of(self, page: ChangesPage, *, with_previous: bool) -> Sequence[bytes]:
        """Encode a page's changes as chunks of server-sent events; a heartbeat if it has no changes.

        Watchers of the same range get the same page object, so it is encoded only once for all of them.
        """
        if not page.changes:
            return [resume_point(page)]
        last_page, last_chunks = self._last_encoded.get(with_previous, (None, ()))
        if last_page is page:
            return last_chunks

        task_key = id(page), with_previous
        if task_key not in self._encoding_tasks:
            if is_small(page):
                return self._cache_page(page, with_previous, [b"".join(self._pieces(page, with_previous))])
            self._encoding_tasks[task_key] = asyncio.ensure_future(self._encode_large(page, with_previous))
        # A watcher that disconnects must not cancel the task that other watchers are waiting for.
        return await asyncio.shield(self._encoding_tasks[task_key])

    async def pause(self) -> None:
        """Yield to the event loop, letting only one watch do expensive work per loop iteration."""
        async with self._yield_lock:
            await asyncio.sleep(0)

    async def _encode_large(self, page: ChangesPage, with_previous: bool) -> Sequence[bytes]:
        try:
            parts = [part async for part in in_parts(self._pieces(page, with_previous), self.pause)]
            return self._cache_page(page, with_previous, parts)
        finally:
            del self._encoding_tasks[id(page), with_previous]

    def _cache_page(self, page: ChangesPage, with_previous: bool, parts: Sequence[bytes]) -> Sequence[bytes]:
        if sum(map(len, parts)) <= CACHE_BYTES_MAX:
            self._last_encoded[with_previous] = page, parts
        return parts

    def _pieces(self, page: ChangesPage, with_previous: bool) -> Iterator[bytes]:
        changes = page.changes
        for number, change in enumerate(changes):
            if number + 1 == len(changes) or changes[number + 1].revision != change.revision:
                yield b"id: %d\n" % change.revision
            yield self._event(change, with_previous)

    def _event(self, change: Change, with_previous: bool) -> bytes:
        """Encode one change as an event, through a cache that evicts its oldest entries."""
        cache_key = change.revision, change.sub, with_previous
        cached = self._cache.get(cache_key)
        # After a restore, the same revision may hold a different change.
        if cached is not None and cached[0] == change:
            return cached[1]

        row = change_row(change, binary=False, with_previous=with_previous)
        encoded = event(row["type"], msgspec.json.encode(row))
        self._evict(cache_key)
        self._cache[cache_key] = change, encoded
        self._bytes += len(encoded)
        while self._bytes > CACHE_BYTES_MAX or len(self._cache) > CACHE_EVENTS_MAX:
            self._evict(next(iter(self._cache)))
        return encoded

    def _evict(self, cache_key: tuple[int, int, bool]) -> None:
        if cache_key in self._cache:
            self._bytes -= len(self._cache.pop(cache_key)[1])
