"""Encodes changes as the events of watch responses, once for all watches of a process.

Serialized fields of a protobuf message may be joined in any order. A response is therefore a header, a watch's id and
a serialized batch of events, and only the id differs between watches.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftkv_core.values import Change, Record
from raftkv_server.frontend.requests import Pacer
from raftkv_transport_etcd.connections.headers import varint
from raftkv_transport_etcd.generated.etcd_pb2 import Event, KeyValue, WatchCreateRequest, WatchResponse
from raftkv_transport_etcd.services.response_header import FIRST_KEY

__all__ = ["EventOptions", "Events"]

BATCH_BYTES: Final = 1 << 20
"""The size at which a batch of events is split, because clients limit the size of a message."""
CACHE_BYTES_MAX: Final = 2 << 20
CACHE_OVERHEAD_BYTES: Final = 200
EVENT_COST: Final = 5
"""The work of encoding a small event, in the units of `Pacer`."""

_EVENT_TAG: Final = bytes([WatchResponse.EVENTS_FIELD_NUMBER << 3 | 2])
_FRAGMENT_FLAG: Final = WatchResponse(fragment=True).SerializeToString()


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

    async def encode_batches(self, changes: Sequence[Change], options: EventOptions, pacer: Pacer) -> list[bytes]:
        """Encode changes as etcd watch events, in batches of about `BATCH_BYTES`, one for each WatchResponse."""
        batches: list[bytes] = []
        batch = bytearray()
        previous_revision = 0
        for change in _with_etcd_prev_kv(changes) if options.wants_previous else changes:
            if pacer.is_due(EVENT_COST):
                await asyncio.sleep(0)
            is_wanted = options.wants_deletes if change.record is None else options.wants_puts
            # `FIRST_KEY` is internal: RaftKV writes it so that an empty store has revision 1, like etcd.
            if not is_wanted or change.key == FIRST_KEY:
                continue

            event = self._encode_event(change, wants_previous=options.wants_previous)
            is_batch_full = batch and len(batch) + len(event) > BATCH_BYTES
            is_mid_revision = change.revision == previous_revision
            # An etcd client expects a whole revision in one response, unless the client accepts fragments.
            if is_batch_full and (options.takes_fragments or not is_mid_revision):
                if is_mid_revision:
                    batch += _FRAGMENT_FLAG
                batches.append(bytes(batch))
                batch.clear()

            batch += event
            previous_revision = change.revision

        if batch:
            batches.append(bytes(batch))
        return batches

    def _encode_event(self, change: Change, *, wants_previous: bool) -> bytes:
        """Return a change as the serialized field `events` of a WatchResponse. It is cached for other watches."""
        revision, sub_revision, key, record, previous = change
        if not wants_previous:
            previous = None
        cache_key = revision, sub_revision, key, previous is not None
        encoded = self._cache.get(cache_key)
        if encoded is not None:
            return encoded

        # Filling the nested messages in place is quicker than building them and having them copied.
        event = Event()
        if record is None:
            event.type = Event.DELETE
            event.kv.key = key
            event.kv.mod_revision = revision
        else:
            _fill_key_value(event.kv, key, record)
        if previous is not None:
            _fill_key_value(event.prev_kv, key, previous)
        serialized = event.SerializeToString()
        encoded = _EVENT_TAG + varint(len(serialized)) + serialized

        if self._cache_bytes > CACHE_BYTES_MAX:
            self._cache = {}
            self._cache_bytes = 0
        self._cache[cache_key] = encoded
        self._cache_bytes += len(encoded) + CACHE_OVERHEAD_BYTES
        return encoded


def _fill_key_value(message: KeyValue, key: bytes, record: Record) -> None:
    message.key = key
    message.create_revision, message.mod_revision, message.version, message.lease, message.value, _attributes = record


def _with_etcd_prev_kv(changes: Sequence[Change]) -> Iterator[Change]:
    """Yield the changes with etcd's `prev_kv`: a key put and then deleted in one revision reports its prior state."""
    before: dict[tuple[int, bytes], Record | None] = {}
    for change in changes:
        first = before.setdefault((change.revision, change.key), change.previous)
        yield change if change.previous is None or change.previous is first else change._replace(previous=first)
