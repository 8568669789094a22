"""Streams etcd's events from a start revision, grouped by revision."""

from __future__ import annotations

import queue
import threading
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from typing import Final

import grpc

from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration.etcd_client import ALL_KEYS, Server

__all__ = ["Revision", "Revisions"]

Revision = tuple[int, list[pb.Event]]

_WAITING_MAX: Final = 64
"""The maximum number of buffered watch responses. etcd holds back the rest."""
_LARGE_BYTES: Final = 1 << 20
"""After a response larger than this, reading pauses until it is consumed."""


class Revisions:
    """A watch on all keys, which a thread reads. It does not resume: open another once `is_open` is False."""

    def __init__(self, etcd: Server, after: int, *, with_previous: bool = False) -> None:
        """Start watching after revision `after`. Raises CallFailed, also if that revision is compacted.

        etcd may have dropped the deletes of the compaction revision itself, so a watch must start above it.
        """
        etcd.range(key=b"\0", count_only=True, revision=after)
        self._closed = threading.Event()
        self._responses: queue.Queue[pb.WatchResponse | None] = queue.Queue(_WAITING_MAX)
        self.is_open = True
        create = pb.WatchCreateRequest(**ALL_KEYS, start_revision=after + 1, prev_kv=with_previous)
        self._call = etcd.repeat(lambda: etcd.stream("Watch/Watch", self._requests(create), pb.WatchResponse))
        threading.Thread(target=self._read, daemon=True).start()

    def take(self, wait_s: float) -> list[Revision]:
        """Return the next revisions, or an empty list if none arrives within `wait_s`."""
        taken: list[Revision] = []
        with suppress(queue.Empty):
            for count in range(_WAITING_MAX):
                response = self._responses.get(block=count == 0, timeout=wait_s)  # wait only for the first
                if response is None or response.canceled or response.compact_revision:
                    self.is_open = False
                    break
                revisions = groupby(response.events, lambda each: each.kv.mod_revision)
                taken += [(revision, [*events]) for revision, events in revisions]
        return taken

    def close(self) -> None:
        self.is_open = False
        self._closed.set()
        self._call.cancel()

    def _requests(self, create: pb.WatchCreateRequest) -> Iterator[pb.WatchRequest]:
        yield pb.WatchRequest(create_request=create)
        self._closed.wait()

    def _read(self) -> None:
        """Queue the watch's responses, then None when it ends. After a large response, wait until it is consumed."""
        with suppress(grpc.RpcError):  # the next watch reports a persistent failure
            for response in self._call:
                self._put(response)
                is_large = response.ByteSize() > _LARGE_BYTES
                while is_large and not (self._responses.empty() or self._closed.wait(0.05)):
                    pass
        self._put(None)

    def _put(self, response: pb.WatchResponse | None) -> None:
        while not self._closed.is_set():
            with suppress(queue.Full):
                self._responses.put(response, timeout=0.1)
                break
