"""Encodes changes as server-sent events, each only once for all clients that watch it."""

from __future__ import annotations

from typing import Final

import msgspec

from raftkv_core.interfaces.transport import Change, ChangesPage
from raftkv_transport_http_falcon.api.answers import change_row

__all__ = ["Events", "event", "resume_point"]

KEPT_BYTES: Final = 4 << 20


def event(name: str, data: bytes) -> bytes:
    """Encode an event. JSON contains no line breaks, so one data line is enough."""
    return b"event: %b\ndata: %b\n\n" % (name.encode(), data)


def resume_point(page: ChangesPage) -> bytes:
    """A heartbeat that tells where to resume: an event without data only sets Last-Event-ID."""
    return b"id: %d\n\n" % page.revision


class Events:
    """Encodes changes, and caches the newest for other clients."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, int, bool], tuple[Change, bytes]] = {}
        self._bytes = 0
        self._newest: dict[bool, tuple[ChangesPage, bytes]] = {}
        """The last page, with and without previous values. Watches of one range get the same page one after another.
        """

    def of(self, page: ChangesPage, *, with_previous: bool) -> bytes:
        """Encode the changes of a page; b"" if it has none."""
        newest = self._newest.get(with_previous)
        if newest is not None and newest[0] is page:
            return newest[1]
        events = []
        changes = page.changes
        for number, change in enumerate(changes):
            if number + 1 == len(changes) or changes[number + 1].revision != change.revision:
                events.append(b"id: %d\n" % change.revision)
            events.append(self._event(change, with_previous))
        encoded = b"".join(events)
        if len(encoded) <= KEPT_BYTES:
            self._newest[with_previous] = page, encoded
        return encoded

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
        while self._bytes > KEPT_BYTES:
            self._forget(next(iter(self._known)))
        return encoded

    def _forget(self, place: tuple[int, int, bool]) -> None:
        if place in self._known:
            self._bytes -= len(self._known.pop(place)[1])
