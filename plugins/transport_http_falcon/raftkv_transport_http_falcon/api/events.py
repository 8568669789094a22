"""Encodes changes as server-sent events, each only once for all clients that watch it."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from raftkv_core.interfaces.transport import Change, ChangesPage
from raftkv_server.frontend.requests import is_small
from raftkv_transport_http_falcon.api.answers import change_row
from raftkv_transport_http_falcon.api.large import in_parts

__all__ = ["Events", "event", "resume_point"]

KEPT_BYTES: Final = 16 << 20
"""The longest event fits: a value and a previous one, in which JSON takes six characters for each byte."""
KEPT_EVENTS: Final = 20_000


def event(name: str, data: bytes) -> bytes:
    """Encode an event. JSON contains no line breaks, so one data line is enough."""
    return b"event: %b\ndata: %b\n\n" % (name.encode(), data)


def resume_point(page: ChangesPage) -> bytes:
    """A heartbeat that tells where to resume: an event without data only sets Last-Event-ID."""
    return b"id: %d\n\n" % page.revision


class Events:
    """Encodes changes, and caches the newest for other clients."""

    def __init__(self) -> None:
        self._known: OrderedDict[tuple[int, int, bool], tuple[Change, bytes]] = OrderedDict()
        self._bytes = 0
        self._newest: dict[bool, tuple[ChangesPage, Sequence[bytes]]] = {}
        """The last page, with and without previous values. Watches of one range get the same page one after another.
        """
        self._encoding: dict[tuple[int, bool], asyncio.Task[Sequence[bytes]]] = {}
        """Large pages that are being encoded, by their identity."""
        self._turn = asyncio.Lock()

    async def of(self, page: ChangesPage, *, with_previous: bool) -> Sequence[bytes]:
        """Encode the changes of a page, in one or more parts. Without changes, the result is the point to resume."""
        if not page.changes:
            return [resume_point(page)]
        newest = self._newest.get(with_previous)
        if newest is not None and newest[0] is page:
            return newest[1]
        place = id(page), with_previous
        if place not in self._encoding:
            if is_small(page):
                return self._keep(page, with_previous, [b"".join(self._pieces(page, with_previous))])
            self._encoding[place] = asyncio.ensure_future(self._encode_large(page, with_previous))
        return await asyncio.shield(self._encoding[place])

    async def pause(self) -> None:
        """Wait for a turn of the event loop that no other watch uses for long work."""
        async with self._turn:
            await asyncio.sleep(0)

    async def _encode_large(self, page: ChangesPage, with_previous: bool) -> Sequence[bytes]:
        try:
            parts = [part async for part in in_parts(self._pieces(page, with_previous), self.pause)]
            return self._keep(page, with_previous, parts)
        finally:
            del self._encoding[id(page), with_previous]

    def _keep(self, page: ChangesPage, with_previous: bool, parts: Sequence[bytes]) -> Sequence[bytes]:
        if sum(map(len, parts)) <= KEPT_BYTES:
            self._newest[with_previous] = page, parts
        return parts

    def _pieces(self, page: ChangesPage, with_previous: bool) -> Iterator[bytes]:
        changes = page.changes
        for number, change in enumerate(changes):
            if number + 1 == len(changes) or changes[number + 1].revision != change.revision:
                yield b"id: %d\n" % change.revision
            yield self._event(change, with_previous)

    def _event(self, change: Change, with_previous: bool) -> bytes:
        place = change.revision, change.sub, with_previous
        known = self._known.get(place)
        if known is not None and known[0] == change:  # it may be from before a restore
            return known[1]
        row = change_row(change, binary=False, with_previous=with_previous)
        encoded = event(row["type"], msgspec.json.encode(row))
        self._forget(place)
        self._known[place] = change, encoded
        self._bytes += len(encoded)
        while self._bytes > KEPT_BYTES or len(self._known) > KEPT_EVENTS:
            self._forget(next(iter(self._known)))
        return encoded

    def _forget(self, place: tuple[int, int, bool]) -> None:
        if place in self._known:
            self._bytes -= len(self._known.pop(place)[1])
