"""Fast path for embedded stores: serves `get` and `get_many` on the caller's thread.

All other reads use the HTTP route.

The node's event loop keeps a view for this: one open read transaction, and a copy of the rows that whole entries have
changed since. Callers begin no transaction, so they hold no lock that the node waits for: a signal handler or a
finalizer may interrupt them and use the store.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, TypeVar

from raftkv_transport_http_falcon.api.keyspace.leases import lease_id
from raftkv_transport_http_falcon.api.messages.responses import OCTETS, content_type_of, is_header_text

from raftkv_client.values import Entry
from raftkv_core.commands.row_encoding import KEY_PREFIX, decode_record
from raftkv_core.errors import RequestError, StorageError
from raftkv_core.interfaces.consensus import Position
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.interfaces.transport import InProcessTransport
from raftkv_core.limits import KEY_BYTES_MAX
from raftkv_core.values import Record
from raftkv_server._util.store_threads import current_store
from raftkv_server.fsm.storage.buffer import MISSING
from raftkv_server.fsm.storage.checksums import get_or_verify_absence
from raftkv_server.fsm.storage.meta import read_state
from raftkv_server.node.assembly import Assembly

__all__ = ["DirectReads"]

_RENEW_INTERVAL_S: Final = 0.1
"""How long a view may keep storage from reusing its pages, and keep rows that storage has committed."""
_RETRY_INTERVAL_S: Final = 0.001
_BARRIER_TIMEOUT_S: Final = 5.0
_CHANGES_MAX: Final = 256
"""After more changes at once, the view is opened anew, which costs less than following each."""

KeysT = TypeVar("KeysT")
ResultT = TypeVar("ResultT")


@dataclass(slots=True)
class _View:
    txn: ReadTransaction
    rows: dict[bytes, bytes | None]
    """Rows of the table `kv` that may be newer than `txn`; None for a deleted key."""
    revision: int
    """The revision that both show together. It rises only after `rows` has all of its changes."""


class DirectReads(InProcessTransport):
    """Serves gets directly from storage and the applied changes.

    It is registered as a transport so that the node stops it before closing storage.
    """

    def __init__(self, parts: Assembly) -> None:
        self._machine = parts.machine
        self._storage = parts.state.storage
        self._watched = parts.state.watched
        self._buffered = parts.reads.buffered
        self._scrubber = parts.damage.scrubber
        self._digest_check = parts.reads.digest_check
        self._loop = asyncio.get_running_loop()
        self._view: _View | None = None
        self._retired: ReadTransaction | None = None
        """The previous view, until its last reader has left."""
        self._view_lock = threading.RLock()
        """Serializes access to the read transaction. The event loop never blocks on this lock."""
        self._renewal_wanted = asyncio.Event()
        parts.on_acknowledged = self._follow_changes

    def get(self, key: bytes) -> tuple[Entry | None] | None:
        """Read a key on the caller's thread, from a view of the storage that the node's event loop keeps current.

        Returns a 1-tuple with the entry, or with None if the key does not exist. A bare None means that the caller
        must send an ordinary request instead, which also reports any error.
        """
        if not 0 < len(key) <= KEY_BYTES_MAX:
            return None
        return self._read_view(_read_entry, key)

    def get_many(self, keys: Sequence[bytes]) -> list[Entry | None] | None:
        """Read keys as of one revision, like `get`. None means that the caller must send an ordinary request."""
        if not all(0 < len(key) <= KEY_BYTES_MAX for key in keys):
            return None
        revision = self._machine.revision
        found = self._read_view(_read_entries, keys)
        # The view follows the state machine's writes, so a write meanwhile may show in only some of the entries.
        return found[0] if found is not None and self._machine.revision == revision else None

    def _read_view(self, read: Callable[[_View, KeysT], ResultT], keys: KeysT) -> tuple[ResultT] | None:
        """Return the result of `read` in a 1-tuple, or None if there is no current view."""
        if self._scrubber.census.unreadable_tables or self._digest_check.faulty:
            # This node's data is corrupt.
            return None

        # Ctrl-C can strike after any call, so the lock is taken inside the `try` block. Otherwise it might stay held.
        lock = self._view_lock
        try:
            if not lock.acquire(False):
                if current_store() is not None:
                    # This is a finalizer on a store's thread. The lock's holder may be waiting for that thread.
                    return None
                lock.acquire()

            view = self._view
            if view is not None and view.revision == self._machine.revision:
                result = read(view, keys)
                # This makes later stale reads see at least what this get has seen.
                self._watched.is_floor_outdated = True
                return (result,)
        except StorageError:
            return None
        finally:
            try:  # noqa: SIM105 - `suppress` would be a call
                lock.release()
            except RuntimeError:
                # This thread did not get the lock.
                pass

        # The view is missing or behind. The call fails only if the node has stopped.
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._renew_if_behind)
        return None

    async def start(self) -> None:
        self._task = self._loop.create_task(self._follow_storage())

    async def stop(self, deadline_s: float) -> None:  # noqa: ARG002 - a get takes microseconds
        self._task.cancel()
        await self._close_view()

    def _follow_changes(self) -> None:
        """Copy the rows that were just changed into the view, before their writers get a response.

        If the write buffer does not list all changes since the view's revision, the view stays behind.
        """
        view = self._view
        if view is None or not self._buffered.is_buffer_readable:
            return

        changes = self._machine.changed_since(view.revision, _CHANGES_MAX + 1)
        if not 0 < len(changes) <= _CHANGES_MAX:
            return

        first_revision, _key = changes[0]
        if first_revision != view.revision + 1:
            return

        table_keys = [KEY_PREFIX + key for _revision, key in changes]
        view.rows.update(self._machine.buffer.pending_rows(table_keys))
        view.revision = self._machine.revision

    def _renew_if_behind(self) -> None:
        """Ask for a new view, unless it is current again, as it is after a get that met a half-applied entry."""
        if self._view is None or self._view.revision != self._machine.revision:
            self._renewal_wanted.set()

    def _renew_after_commit(self, position: Position) -> None:
        if position == self._machine.visible:
            self._renewal = self._loop.call_later(_RENEW_INTERVAL_S, self._renew_after_commit, position)
        else:
            self._renewal_wanted.set()

    async def _follow_storage(self) -> None:
        """Replace the view whenever a new one is wanted, after the node has applied its log."""
        while True:
            await self._renewal_wanted.wait()
            self._renewal_wanted.clear()
            await self._close_view()
            # Without a view, gets take the ordinary route, which reports these errors.
            with suppress(RequestError, StorageError):
                # After a start, the log may still have to be replayed.
                await self._buffered.barrier.reach("linearizable", _BARRIER_TIMEOUT_S)
                self._open_view()

    def _open_view(self) -> None:
        """Open a snapshot of the storage, overlaid with the changes that are applied but not yet committed to it."""
        txn = self._storage.read()
        try:
            stored = read_state(txn)
        except StorageError:
            txn.close()
            raise

        view = _View(txn, {}, stored.revision)
        if stored.revision < self._machine.revision and self._buffered.is_buffer_readable:
            view.rows = self._machine.buffer.all_pending_rows()
            view.revision = self._machine.revision

        self._view = view
        self._renewal = self._loop.call_later(_RENEW_INTERVAL_S, self._renew_after_commit, stored.position)

    async def _close_view(self) -> None:
        """Withdraw the view, and close its transaction once no caller is reading from it."""
        if self._view is not None:
            self._renewal.cancel()
            self._retired = self._view.txn
            self._view = None

        while self._retired is not None:
            if self._view_lock.acquire(blocking=False):
                self._view_lock.release()
                self._retired.close()
                self._retired = None
            else:
                await asyncio.sleep(_RETRY_INTERVAL_S)


def _read_entry(view: _View, key: bytes) -> Entry | None:
    table_key = KEY_PREFIX + key
    row = view.rows.get(table_key, MISSING)
    if row is MISSING:
        row = get_or_verify_absence(view.txn, "kv", table_key)
    return None if row is None else _to_entry(key, decode_record(row))


def _read_entries(view: _View, keys: Sequence[bytes]) -> list[Entry | None]:
    return [_read_entry(view, key) for key in keys]


def _to_entry(key: bytes, record: Record) -> Entry:
    """Convert a stored record to the same `Entry` that the client would build from an HTTP response's headers."""
    content_type = writer = ""
    if record.attributes:
        content_type = content_type_of(record.attributes).strip()
        writer = record.writer.strip() if is_header_text(record.writer) else ""

    # HTTP sends a value without a type as `OCTETS`, which the client reports as "".
    return Entry(
        key.decode("utf-8", "surrogateescape"),
        record.value,
        record.mod_revision,
        "" if content_type == OCTETS else content_type,
        record.create_revision,
        record.version,
        lease_id(record.lease) if record.lease else None,
        writer,
    )
