"""Extracts the readable keys from a corrupt store, and records those that are lost."""

from __future__ import annotations

import multiprocessing
import os
import resource
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from raftkv_core.commands.row_encoding import KEY_PREFIX, KEYS_END, decode_record, row_hash, user_key
from raftkv_core.errors import StorageDamaged, StorageError
from raftkv_core.interfaces.storage import StorageReader
from raftkv_core.values import Record
from raftkv_server.backups.meta_rows import meta_from
from raftkv_server.fsm.snapshots.snapshot import read_rows
from raftkv_server.fsm.storage.checksums import CheckedRead, has_checksum, verify_row
from raftkv_server.fsm.storage.meta import DIGEST_MASK, STATE_KEY, State, read_state
from raftkv_server.fsm.storage.scrub import UNREADABLE
from raftkv_server.node.storage.non_durable_storage import chunks_of

__all__ = ["Salvage"]

PROBES: Final = 256
"""Number of positions to probe for readable rows between two corrupt pages."""

ItemT = TypeVar("ItemT")
_Range = tuple[bytes, bytes | None]
_Open = Callable[[], StorageReader]
_Records = Iterator[tuple[bytes, Record]]


class Salvage:
    """Recovers keys from a corrupt store.

    Iterate over `from_storage` or `from_file` once, then read the attributes.
    """

    def __init__(self) -> None:
        self.state: State | None = None
        """The store's state row; None if it cannot be read."""
        self.keys = 0
        self.bad_keys: list[bytes] = []
        self.gaps: list[tuple[bytes, bytes]] = []
        """The keys before and after each part that cannot be read; b"" for an end of the store."""
        self._unchecked = 0
        self._digest = 0

    @property
    def is_complete(self) -> bool:
        """Whether the recovered keys match the store's hash, which proves that none is missing."""
        return self.state is not None and self.state.kv_digest == self._digest & DIGEST_MASK

    @property
    def doubtful_keys(self) -> int:
        """The number of recovered keys that neither a row checksum nor the store's hash verifies."""
        return 0 if self.is_complete else self._unchecked

    def from_storage(self, open_engine: _Open) -> _Records:
        """Yield the readable keys of a corrupt store, and record the unreadable key ranges in `gaps`.

        A range is scanned from both ends up to the corruption. If a probe finds a readable row in the remainder, the
        remainder is split at that row, and each half is treated in the same way.
        """
        # Reads run in a child process, because a corrupt page may crash the storage engine.
        with suppress(StorageError):
            (self.state,) = _in_child(open_engine, _read_state)
        whole_store = (b"", None)
        unread_ranges: list[_Range] = [whole_store]
        while unread_ranges:
            remainder = yield from self._scan_from_both_ends(open_engine, *unread_ranges.pop())
            if remainder is None:
                continue
            start, end = remainder
            readable_key = _find_readable(open_engine, start, end)
            if readable_key:
                unread_ranges += (readable_key, end), (start, readable_key)
            else:
                self.gaps.append(_keys_around(start, end))

    def _scan_from_both_ends(
        self, open_engine: _Open, start: bytes, end: bytes | None
    ) -> Generator[tuple[bytes, Record], None, _Range | None]:
        """Yield a range's keys in order, and after a storage error, continue backwards from the range's end.

        Returns the part that neither scan has reached, or None if the whole range was read.
        """
        with suppress(StorageError):
            for key, record in self._read_range(open_engine, start, end, reverse=False):
                yield key, record
                start = KEY_PREFIX + key + b"\0"
            return None
        with suppress(StorageError):
            for key, record in self._read_range(open_engine, start, end, reverse=True):
                yield key, record
                end = KEY_PREFIX + key
            return None
        return start, end

    def _read_range(self, open_engine: _Open, start: bytes, end: bytes | None, *, reverse: bool) -> _Records:
        return self._decode(_in_child(open_engine, partial(_scan, start, end, reverse)))

    def from_file(self, path: Path) -> _Records:
        """Yield the keys of a snapshot file up to the first structural corruption, and record any loss in `gaps`."""
        last_key = b""
        try:
            for table, rows in read_rows(chunks_of(path)):
                if table == "kv":
                    for last_key, record in self._decode(rows):
                        yield last_key, record
                elif table == "meta":
                    self._load_state_if_readable(rows)
        except StorageError:
            # If the corruption lies behind the last key, no key is lost. The state row has the number of keys.
            has_seen_all_keys = self.state is not None and self.keys + len(self.bad_keys) >= self.state.keys
            if not has_seen_all_keys:
                end_of_store = b""
                self.gaps.append((last_key, end_of_store))

    def _load_state_if_readable(self, meta_rows: Iterable[tuple[bytes, bytes]]) -> None:
        state_row = dict(meta_rows).get(STATE_KEY)
        if state_row:
            with suppress(StorageError, *UNREADABLE):
                self.state = meta_from({STATE_KEY: state_row}).state

    def _decode(self, rows: Iterable[tuple[bytes, bytes]]) -> _Records:
        """Yield the rows that are intact as records, counting and hashing them. Record the others in `bad_keys`."""
        for tkey, stored in rows:
            key = user_key(tkey)
            try:
                row = verify_row("kv", tkey, stored)
                record = decode_record(row)
            except (StorageError, *UNREADABLE):
                self.bad_keys.append(key)
                continue

            self.keys += 1
            if not has_checksum(stored):
                self._unchecked += 1
            self._digest += row_hash(key, row)
            yield key, record


def _keys_around(start: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    """Return the user keys before and after an unreadable range of table keys; b"" for an end of the store."""
    # A scan continues at KEY_PREFIX, the last key that it has read, and a zero byte.
    return start[len(KEY_PREFIX) : -1], user_key(end or b"")


def _read_state(engine: StorageReader) -> Iterator[State]:
    with CheckedRead(engine.read()) as txn:
        yield read_state(txn)


def _scan(start: bytes, end: bytes | None, reverse: bool, engine: StorageReader) -> Iterator[tuple[bytes, bytes]]:
    with engine.read() as txn:
        yield from txn.scan("kv", start, end, reverse=reverse)


def _find_readable(open_engine: _Open, start: bytes, end: bytes | None) -> bytes | None:
    """Return the key of an intact row in a range, found by evenly spaced probes; None if there is none."""
    bounds = start or KEY_PREFIX, end or KEYS_END
    width = max(map(len, bounds)) + 2
    low, high = (int.from_bytes(bound.ljust(width, b"\0"), "big") for bound in bounds)
    for step in range(1, PROBES):
        probe = (low + (high - low) * step // PROBES).to_bytes(width, "big")
        with suppress(StorageError, *UNREADABLE):
            for key, stored in _in_child(open_engine, partial(_scan, probe, end, False)):
                decode_record(verify_row("kv", key, stored))
                return key
    return None


def _in_child(open_engine: _Open, read: Callable[[StorageReader], Iterator[ItemT]]) -> Iterator[ItemT]:
    """Yield the items that `read` produces from the store, running it in a child process.

    A corrupt page may crash the storage engine. Raises StorageDamaged if the child fails.
    """
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)

    def send_all() -> None:
        # The child's stderr is discarded, because the parent reports what is unreadable.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        for item in read(open_engine()):
            sender.send(item)
        sender.send(None)

    child = context.Process(target=send_all)
    child.start()
    sender.close()
    try:
        yield from iter(receiver.recv, None)
    except EOFError:
        raise StorageDamaged("the rest of the store is unreadable") from None
    finally:
        child.kill()
        child.join()
        receiver.close()
