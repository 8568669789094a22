"""Encodes changes as the events of watch responses, once for all watches of a process.

Serialized fields of a protobuf message may be joined in any order. A response is therefore a header, a watch's id and
a run (a serialized batch) of events, and only the id differs between watches.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftkv_core.values import Change, Record
from raftkv_server.frontend.requests import Pacer
from raftkv_transport_etcd.connections.headers import varint
from raftkv_transport_etcd.generated.etcd_pb2 import Event, KeyValue, WatchCreateRequest, WatchResponse
from raftkv_transport_etcd.services.range_options import key_value
from raftkv_transport_etcd.services.response_header import FIRST_KEY

__all__ = ["EventOptions", "Events"]

RUN_BYTES: Final = 1 << 20
"""The size at which a batch of events is split, because clients limit the size of a message."""
CACHE_BYTES_MAX: Final = 2 << 20
CACHE_OVERHEAD_BYTES: Final = 200
EVENT_COST: Final = 5
"""The work of encoding a small event, in the units of `Pacer`."""

_EVENT_TAG: Final = bytes([WatchResponse.EVENTS_FIELD_NUMBER << 3 | 2])
_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()


class EventOptions(NamedTuple):
    """The watch options that determine how events are filtered and encoded."""

    wants_puts: bool
    wants_deletes: bool
    wants_previous: bool
    takes_fragments: bool

    @classmethod
    def of(cls, request: WatchCreateRequest) -> EventOptions:
        filters = set(request.filters)
        puts = WatchCreateRequest.NOPUT not in filters
        deletes = WatchCreateRequest.NODELETE not in filters
        return cls(puts, deletes, request.prev_kv, request.fragment)


class Events:
    """Encodes watch events, and caches recent ones for watches on overlapping ranges."""

    def __init__(self) -> None:
        self._cache: dict[tuple[int, int, bytes, bool], bytes] = {}
        self._cache_bytes = 0

    async def runs(self, changes: Sequence[Change], options: EventOptions, pacer: Pacer) -> list[bytes]:
        """Encode changes as one event batch per response. A revision is split only if fragments are allowed."""
        runs: list[bytes] = []
        run = bytearray()
        revision = 0
        for change in _with_etcds_previous(changes) if options.wants_previous else changes:
            if pacer.is_due(EVENT_COST):
                await asyncio.sleep(0)
            # Skip the kinds of change that the watch filters out, and the internal key.
            if (
                not (options.wants_deletes if change.record is None else options.wants_puts)
                or change.key == FIRST_KEY
            ):
                continue

            event = self._event(change, wants_previous=options.wants_previous)
            is_same_revision = change.revision == revision
            if run and len(run) + len(event) > RUN_BYTES and (options.takes_fragments or not is_same_revision):
                runs.append(bytes(run) + (_FRAGMENT if is_same_revision else b""))
                run.clear()

            run += event
            revision = change.revision

        return [*runs, bytes(run)] if run else runs

    def _event(self, change: Change, *, wants_previous: bool) -> bytes:
        """Return a change as an encoded event. The result is cached, as many watches may need it."""
        revision, sub, key, record, previous = change
        cache_key = revision, sub, key, wants_previous and previous is not None
        encoded = self._cache.get(cache_key)
        if encoded is not None:
            return encoded

        serialized = Event(
            type=Event.DELETE if record is None else Event.PUT,
            kv=KeyValue(key=key, mod_revision=revision) if record is None else key_value(key, record),
            prev_kv=key_value(key, previous) if wants_previous and previous is not None else None,
        ).SerializeToString()
        if self._cache_bytes > CACHE_BYTES_MAX:
            self._cache = {}
            self._cache_bytes = 0

        encoded = self._cache[cache_key] = _EVENT_TAG + varint(len(serialized)) + serialized
        self._cache_bytes += len(encoded) + CACHE_OVERHEAD_BYTES
        return encoded


def _with_etcds_previous(changes: Sequence[Change]) -> Iterator[Change]:
    """Yield the changes with etcd's `prev_kv`: a key put and then deleted in one revision reports its prior state."""
    before: dict[tuple[int, bytes], Record | None] = {}
    for change in changes:
        first = before.setdefault((change.revision, change.key), change.previous)
        yield change if change.previous is None or change.previous is first else change._replace(previous=first)
