"""Fast path for embedded stores: serves a plain get on the caller's thread if storage is up to date.

All other reads use the HTTP route.

The node's event loop keeps one read transaction (the view) open for this. Callers begin no transaction, so they hold
no lock that the node waits for: a signal handler or a finalizer may interrupt them and use the store.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import Final

from raftkv_transport_http_falcon.api.keyspace.leases import lease_id
from raftkv_transport_http_falcon.api.messages.responses import OCTETS, content_type_of, is_header_text

from raftkv_client.values import Entry
from raftkv_core.errors import RequestError, StorageError
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.interfaces.transport import InProcessTransport
from raftkv_core.limits import KEY_BYTES_MAX
from raftkv_core.values import Record
from raftkv_server.fsm.storage import reads
from raftkv_server.fsm.storage.meta import State, read_state
from raftkv_server.node.assembly import Assembly

__all__ = ["DirectReads"]

_RENEW_INTERVAL_S: Final = 0.1
"""How long an outdated view may keep storage from reusing its pages."""
_RETRY_INTERVAL_S: Final = 0.001
_BARRIER_TIMEOUT_S: Final = 5.0


class DirectReads(InProcessTransport):
    """Serves gets directly from storage.

    It is registered as a transport so that the node stops it before closing storage.
    """

    def __init__(self, parts: Assembly) -> None:
        self._machine, self._storage, self._barrier = parts.machine, parts.state.storage, parts.reads.barrier
        self._scrubber, self._digest_check = parts.damage.scrubber, parts.reads.digest_check
        self._loop = asyncio.get_running_loop()
        self._view: tuple[ReadTransaction, State] | None = None
        self._retired: ReadTransaction | None = None
        """The previous view, until its last reader has left."""
        self._view_lock = threading.RLock()
        """Serializes access to the read transaction. The event loop never blocks on this lock."""
        self._wanted = asyncio.Event()

    def get(self, key: bytes) -> tuple[Entry | None] | None:
        """Return the key's entry in a 1-tuple, or None if the caller must fall back to HTTP. Thread-safe."""
        if not 0 < len(key) <= KEY_BYTES_MAX or self._scrubber.census.unreadable_tables or self._digest_check.faulty:
            return None
        with self._view_lock:
            if (view := self._view) is not None and view[1].revision == self._machine.revision:
                try:
                    record = reads.get(view[0], key)
                except StorageError:  # the route meets the same error, and reports it
                    return None
                return (record and _to_entry(key, record),)
        with suppress(RuntimeError):  # the node has stopped
            self._loop.call_soon_threadsafe(self._wanted.set)
        return None

    async def start(self) -> None:
        self._task = self._loop.create_task(self._follow_storage())

    async def stop(self, deadline_s: float) -> None:  # noqa: ARG002 - a get takes microseconds
        self._task.cancel()
        await self._close_view()

    async def _follow_storage(self) -> None:
        while True:
            await self._wanted.wait()
            self._wanted.clear()
            await self._close_view()
            with suppress(RequestError, StorageError):  # the route reports them
                await self._barrier.reach("linearizable", _BARRIER_TIMEOUT_S)  # the log may not be replayed yet
                self._open_view()

    def _open_view(self) -> None:
        txn = self._storage.read()
        try:
            self._view = txn, read_state(txn)
        except StorageError:
            txn.close()
            raise
        self._renewal = self._loop.call_later(_RENEW_INTERVAL_S, self._renew_if_outdated, self._view[1])

    def _renew_if_outdated(self, state: State) -> None:
        if state.position == self._machine.visible:
            self._renewal = self._loop.call_later(_RENEW_INTERVAL_S, self._renew_if_outdated, state)
        else:
            self._wanted.set()

    async def _close_view(self) -> None:
        if self._view is not None:
            self._renewal.cancel()
            self._retired, self._view = self._view[0], None
        while self._retired is not None:
            if self._view_lock.acquire(blocking=False):
                self._view_lock.release()
                self._retired.close()
                self._retired = None
            else:
                await asyncio.sleep(_RETRY_INTERVAL_S)


def _to_entry(key: bytes, record: Record) -> Entry:
    """Convert a record to the same `Entry` that the client would build from the HTTP response."""
    content_type = writer = ""
    if record.attributes:
        content_type = content_type_of(record.attributes).strip()
        writer = record.writer.strip() if is_header_text(record.writer) else ""
    return Entry(
        key.decode("utf-8", "surrogateescape"),
        record.value,
        record.mod_revision,
        "" if content_type == OCTETS else content_type,
        None,
        None,
        lease_id(record.lease) if record.lease else None,
        writer,
    )
