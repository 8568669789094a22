"""Storage engines: an ordered map of bytes to bytes in a few named tables, with transactions.

The state machine is the only writer. An engine does not know what the tables mean; it keeps bytes in order, commits
atomically, and reports truthfully when data is durable. A complete engine implements `Storage`, `ReadTransaction`,
`WriteTransaction` and `Restore`; all methods that are not abstract have working defaults.

Threads: one writer thread at a time, and any number of reader threads. Only the thread that began a transaction uses
it. All calls are synchronous, and none may touch an event loop. The node calls

- in its writer thread, one after the other: write transactions, `sync`, `maintain`, `release_reserve`,
  `exceed_limit`. The last four are never called while a write transaction of the storage is open, but a restore may
  be in progress;
- in the thread of its event loop, so they must be fast, and at any time, even during a commit: `space` (which
  the writer thread calls too), `figures`, `restore_reserve`;
- in a separate thread, while the writer thread keeps committing: `begin_restore`, everything that fills the restore,
  and `discard`, which the loop's thread may also call;
- in another thread, while the writer thread is idle and the restore has no open transaction: `activate`. Readers
  continue meanwhile;
- in any thread, at any time: `read`, `generation`.

Before the first and after the last of these calls, a single thread opens the engine, loads data and closes it.

Snapshots: the node always holds a read transaction open, even while it is idle. After each commit it begins a new
one, and only then closes the previous one. Backups, and snapshots for other members, hold older ones for minutes. An
engine must therefore reclaim space while snapshots are open. If it waits until it has no readers, it fills the disk.

Errors: `StorageFull` if there is no space, `StorageError` for every other failure. A commit that raises `StorageFull`
did not happen, and a `sync` that raises it lost nothing: the node releases the engine's reserve, if it has one, and
writes the same data once more. After any other failure of `commit` or `sync`, the node only closes the engine,
stops, and replays its log at the next start.

Wrapping another engine: `Registry.discover().storage("lmdb")` returns its descriptor, and `Registry.load` imports its
class. Copy the fields `capabilities` and `check` from that descriptor to your own.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal

from raftkv_core.limits import ROW_BYTES_MAX, TABLE_KEY_BYTES_MAX

__all__ = [
    "TABLES",
    "ReadTransaction",
    "Restore",
    "Space",
    "Storage",
    "StorageCapability",
    "StorageReader",
    "WriteTransaction",
]

TABLES: Final = (
    "kv",
    "changes",
    "next",
    "tombstones",
    "lease",
    "lease_keys",
    "lease_expiry",
    "members",
    "dedupe",
    "dedupe_expiry",
    "meta",
)
"""The tables that an engine must provide. It may create them at construction. Any other name raises KeyError."""

StorageCapability = Literal["durable", "shared_readers"]
"""durable: `sync` survives a power loss. shared_readers: `open_reader` works from other processes.

An engine that is not durable must still open after a crash, but its content does not matter: the node refills it.

Capabilities may depend on the engine's settings, and so may change between two starts. The node then rebuilds the
store from its log, and from the file in which it saves the data of an engine that is not durable. If it cannot, it
keeps the existing store, or refuses to start and names the options to change back.

If the consensus engine's log is trimmed, or the node cannot read it directly, such a change needs disk space for a
second saved file. In that case, a store that fails two reads is discarded with a warning.
"""


@dataclass(frozen=True, slots=True)
class Space:
    """A storage engine's disk usage in bytes.

    `free_bytes` counts free pages in the engine's file, plus the amount by which the file can grow: up to its own
    limit or the file system's free space, whichever is less.
    """

    used_bytes: int
    free_bytes: int
    reserve_bytes: int = 0
    """Space that the engine holds back until `release_reserve`."""
    limit_bytes: int = 0
    """Maximum size of the store in the engine's own settings; 0 if there is none."""
    file_bytes: int = 0
    """Size of the engine's files, with free pages and any write-ahead log; 0 if it is at most `used_bytes`."""
    page_bytes: int = 4_096
    """How much the engine copies to change one small row. The node estimates the space for deletes from it."""


_COUNT_KEYS_MIN: Final = 64
_COUNT_KEYS_MAX: Final = 2_048
"""Batch sizes double up to this limit, because an engine may read a whole batch before it checks the range's end."""


class ReadTransaction(ABC):
    """A consistent snapshot, which never sees a later commit. Use it as a context manager.

    After the transaction was committed or closed, or its storage was closed, every call but `close` raises
    StorageError.
    """

    @abstractmethod
    def get(self, table: str, key: bytes) -> bytes | None:
        """Return the value of `key`, or None. Keys have 1 to `Storage.key_bytes_max` bytes; for others, return None
        or raise StorageError."""

    @abstractmethod
    def scan(
        self,
        table: str,
        start: bytes = b"",
        end: bytes | None = None,
        *,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield rows with start <= key < end, in ascending byte order (descending if `reverse`), at most `limit`.

        `start` b"" means the first row; `end` None means no upper bound. Both may be longer than any key. An empty or
        inverted range yields nothing. The iterator is valid while the transaction is open; in a write transaction,
        only until the next write. Read the rows on demand, as a caller without a `limit` may stop early.
        """

    def scan_keys(self, table: str, start: bytes, end: bytes, limit: int) -> list[bytes]:
        """Return the keys that an ascending `scan` would yield. `count_keys` calls this with limits of up to a few
        thousand; override it if the engine can leave the values unread."""
        return [key for key, _row in self.scan(table, start, end, limit=limit)]

    def count_keys(self, table: str, start: bytes, end: bytes) -> Iterator[int]:
        """Count the keys in [start, end) incrementally, yielding partial counts for the caller to sum.

        Each step should take under a millisecond, because a read can be interrupted only between steps. Override this
        if the engine can count without visiting each key.
        """
        limit = _COUNT_KEYS_MIN
        while True:
            keys = self.scan_keys(table, start, end, limit)
            yield len(keys)
            if len(keys) != limit:
                return

            start = keys[-1] + b"\0"
            limit = min(2 * limit, _COUNT_KEYS_MAX)

    def scan_heads(
        self,
        table: str,
        start: bytes,
        end: bytes,
        head_bytes: int,  # noqa: ARG002
        *,
        reverse: bool = False,
    ) -> Iterator[tuple[bytes, bytes]]:
        """Like `scan`, but each value may be truncated anywhere after its first `head_bytes`.

        Keys-only reads call this; override it if the engine can leave the rest unread.
        """
        return self.scan(table, start, end, reverse=reverse)

    def scan_sizes(self, table: str, start: bytes, end: bytes, _head: int, /) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield (key, possibly truncated value, full value length) for a range, in ascending order.

        Values may be truncated as in `scan_heads`. Used by `raftkv du`, and to estimate the cost of a transaction's
        range. The estimate stops after a few hundred rows, so read them on demand.
        """
        return ((key, row, len(row)) for key, row in self.scan(table, start, end))

    def get_many(self, table: str, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the rows that exist, by key. Override this if the engine has a faster way."""
        rows = ((key, self.get(table, key)) for key in keys)
        return {key: row for key, row in rows if row is not None}

    def neighbors(self, table: str, key: bytes) -> Sequence[tuple[bytes, bytes]]:  # noqa: ARG002
        """Return the rows at which a search for `key` ends: the last one below it, and the first one at or above it.

        A corrupt key can mislead a search, which then ends beside it. So the node verifies the checksums of these
        rows when a get finds nothing, and at both ends of a range. Leave out a row that does not exist, and raise
        StorageDamaged if the keys around `key` are out of order. `key` may be longer than any stored key.

        The default returns no rows, which is right for an engine that has checksums of its own, or no files.
        """
        return ()

    @abstractmethod
    def close(self) -> None:
        """End the transaction and discard uncommitted writes. May be called twice."""

    def __enter__(self) -> Any:  # typing.Self needs Python 3.11
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class WriteTransaction(ReadTransaction):
    """An atomic write transaction. It reads its own writes, and has no effect unless committed.

    For a library without transactions, subclass `raftkv_core.BufferedWrite`.
    """

    @abstractmethod
    def put(self, table: str, key: bytes, value: bytes) -> None:
        """Set a row. Keys have 1 to `Storage.key_bytes_max` bytes, values 0 to `Storage.value_bytes_max`. Raises
        StorageError at once, and stores nothing, for other sizes."""

    @abstractmethod
    def delete(self, table: str, key: bytes) -> bool:
        """Remove a row; return whether it existed."""

    @abstractmethod
    def commit(self) -> None:
        """Make all writes visible to transactions that begin later, in all processes, and end the transaction."""

    def put_many(self, table: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Put each row, in order. Override this if the engine has a faster way."""
        for key, value in rows:
            self.put(table, key, value)

    def delete_many(self, table: str, keys: Iterable[bytes]) -> None:
        """Delete each key. Override this if the engine has a faster way."""
        for key in keys:
            self.delete(table, key)


class StorageReader(ABC):
    """Read access to a store, from another process or through a `Storage`."""

    @abstractmethod
    def read(self) -> ReadTransaction:
        """Begin a read transaction at the latest commit."""

    @abstractmethod
    def close(self) -> None:
        """Release everything and invalidate open transactions. May be called twice."""


class Storage(StorageReader):
    """A storage engine, opened by the node's process with `Engine(directory, settings)`.

    It creates missing files in `directory`. After a crash at any step, `activate()` included, it leaves exactly one
    valid generation (`raftkv_core.generations` does this for engines with files). `close` keeps committed data if the
    engine is `durable`, and discards an unfinished restore.
    """

    commits_at_risk: int | None = None
    """How many of the newest commits a power loss may lose if `sync` is never called: 0 if every commit is durable, 1
    if all but the newest are, and so on; None if only `sync` makes commits durable. In any case, complete commits up
    to some point survive."""

    key_bytes_max: int = TABLE_KEY_BYTES_MAX
    value_bytes_max: int = ROW_BYTES_MAX
    """The engine's size limits; the defaults are the minimum that a node accepts.

    Exactly `limits.LONG_TABLE_KEY_BYTES_MAX` declares support for keys of 4 KiB, and exactly
    `limits.LARGE_ROW_BYTES_MAX` for values of 1.5 MiB. Never lower a limit in a later version.
    """

    @abstractmethod
    def __init__(self, directory: Path, settings: Any) -> None: ...

    @classmethod
    def open_reader(cls, directory: Path, settings: Any) -> StorageReader:
        """Open the current store read-only from another process (capability `shared_readers`).

        A process may have several readers open, of the same or different generations. A reader sees every commit to
        its generation. After `activate()` it keeps serving the old generation until it is closed. While a `Storage`
        is open, a reader must not create, remove or enlarge any file in `directory`.

        Raises StorageError, and creates nothing, if the store does not exist yet.
        """
        raise NotImplementedError(f"{cls.__name__} does not declare the capability shared_readers")

    @property
    @abstractmethod
    def generation(self) -> int:
        """Version number of the store's files, incremented each time a restore is activated.

        The node then opens a new reader, because an existing reader never moves to the new generation.
        """

    @abstractmethod
    def write(self) -> WriteTransaction:
        """Begin the write transaction. If one is already open, raise StorageError at once instead of waiting."""

    @abstractmethod
    def sync(self) -> None:
        """Return when every earlier commit survives a power loss, including commits of an earlier process that may
        have failed to sync. No write transaction is open."""

    @abstractmethod
    def begin_restore(self) -> Restore:
        """Create an empty store next to the live one, which stays in use, by other threads too. Discards an older
        unfinished restore."""

    @abstractmethod
    def space(self) -> Space:
        """Return the current disk usage.

        Must be fast: called every second in the loop's thread, even while another thread writes. Committed data that
        is still in memory counts as used.
        """

    def release_reserve(self) -> None:
        """Release the reserved disk space, so that acknowledged writes can be stored.

        Called by the writer thread, after a StorageFull or right after opening, without an open write transaction.
        Default: does nothing.
        """

    def exceed_limit(self) -> None:
        """Let the next write transaction exceed `Space.limit_bytes` as far as it must. Called by the writer thread as
        the last resort, when acknowledged writes do not fit even without the reserve. Default: does nothing."""

    def restore_reserve(self) -> None:
        """Re-allocate the reserved disk space if there is enough space.

        Called every second in the loop's thread, even while the reserve is held and while another thread writes.
        Default: does nothing.
        """

    def maintain(self) -> None:
        """Free resources that dead reader processes left behind. Called periodically, and after a reader process
        died, by the writer thread, without an open write transaction; snapshots may be open. Must not change any row
        or `generation`. Default: does nothing."""

    def figures(self) -> dict[str, int | float]:
        """Return the engine's metrics (`pages_free`, `readers`, …), by snake_case name.

        Called at any time in the loop's thread. Default: none.
        """
        return {}


class Restore(ABC):
    """A new store that is being filled from a snapshot or backup.

    Use any number of write transactions, then `activate` or `discard`.

    After it was discarded or replaced by a newer restore, `write` and `activate` raise StorageError.
    """

    @abstractmethod
    def write(self) -> WriteTransaction:
        """Begin a write transaction on the new store; see `Storage.write`."""

    @abstractmethod
    def read(self) -> ReadTransaction:
        """Begin a read transaction on the new store; see `Storage.read`."""

    @abstractmethod
    def activate(self) -> None:
        """Sync the new store and switch the `Storage` to it, atomically and durably.

        No write transaction is open, neither on the storage nor on the restore. Open read transactions on the old
        store stay valid until closed. A crash before this returns leaves either the old store or the new one, never a
        mixture.
        """

    @abstractmethod
    def discard(self) -> None:
        """Remove the new store. Does nothing after `activate`."""
