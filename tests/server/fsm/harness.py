"""Storages to run on, a machine driven by hand, and random commands."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest import mock

from raftkv_storage_memory.memory_storage import MemoryStorage

from raftkv_core import commands
from raftkv_core.commands import NO_BASE, Base, Outcome, entries
from raftkv_core.commands.cluster_settings import DEFAULTS
from raftkv_core.commands.entries import ProposalId
from raftkv_core.commands.typed import transactions
from raftkv_core.interfaces.consensus import Entry, EntryKind, Position
from raftkv_core.interfaces.storage import Storage
from raftkv_server.fsm import context, operations
from raftkv_server.fsm import idempotency as remembered_module
from raftkv_server.fsm import leases as leases_module
from raftkv_server.fsm import quotas as quotas_module
from raftkv_server.fsm import state as state_module
from raftkv_server.fsm.keys import bulk_put as together_module
from raftkv_server.fsm.keys import range_txn, writer
from raftkv_server.fsm.snapshots.snapshot import SnapshotSource, install
from raftkv_server.fsm.state import AppliedEntry, StateMachine
from raftkv_server.fsm.storage import buffer as buffer_module
from raftkv_server.fsm.storage.buffer import Layer
from raftkv_server.fsm.storage.recount import Recount

CLUSTER = b"cluster-id-16byt"
HISTORY = b"history-id-16byt"


class Storages:
    """Makes storages of one kind, each in a directory of its own."""

    def __init__(self, kind: str, root: Path) -> None:
        self.kind = kind
        self.root = root
        self._directories: dict[int, Path] = {}
        self._scratch: Storage | None = None

    def new(self) -> Storage:
        directory = Path(tempfile.mkdtemp(dir=self.root))
        return self._open(directory)

    def scratch(self) -> Storage:
        """Return a shared storage that stays empty."""
        if self._scratch is None:
            self._scratch = self.new()
        return self._scratch

    def close(self) -> None:
        if self._scratch is not None:
            self._scratch.close()

    def reopen(self, storage: Storage) -> Storage:
        """Reopen the storage as after a restart. A memory storage is returned as it is."""
        if self.kind == "memory":
            return storage
        directory = self._directories.pop(id(storage))
        storage.close()
        return self._open(directory)

    def _open(self, directory: Path) -> Storage:
        storage: Storage
        if self.kind == "memory":
            storage = MemoryStorage(directory, None)
        else:
            from raftkv_storage_lmdb.lmdb_storage import LmdbStorage
            from raftkv_storage_lmdb.plugin import LmdbSettings

            storage = LmdbStorage(directory, LmdbSettings(map_size=1 << 26, reserve_bytes=0))
        self._directories[id(storage)] = directory
        return storage


@contextlib.contextmanager
def small_bounds(*, keys: int = 6, size: int = 700, tick_removes: int = 2, trim_rows: int = 2) -> Iterator[None]:
    """Shrink the format's limits so that random commands reach them."""
    usual = {"COMMAND_KEYS_MAX": keys, "COMMAND_REPLACED_BYTES_MAX": size}
    wide = {"WIDE_KEYS_MAX": 8, "WIDE_BYTES_MAX": 1_200}
    with (
        mock.patch.multiple(writer, **usual, **wide),
        mock.patch.multiple(operations.leases, **usual, **wide),
        mock.patch.multiple(operations.keys, **usual),
        mock.patch.multiple(together_module, **usual),
        mock.patch.object(operations.transactions, "COMMAND_REPLACED_BYTES_MAX", size),
        mock.patch.object(range_txn, "WIDE_EXAMINED_ROWS_MAX", 14),
        mock.patch.object(context, "PAUSE_ROWS", 3),
        mock.patch.object(leases_module, "_PAGE_KEYS", 2),
        mock.patch.object(range_txn, "STEP_ROWS", 2),
        mock.patch.object(quotas_module, "STEP_KEYS", 2),
        mock.patch.object(quotas_module, "STEP_BYTES", 100),
        mock.patch.object(transactions, "BULK_OPERATIONS_MIN", 1),
        mock.patch.object(remembered_module, "EXPIRED_KEYS_MAX", tick_removes),
        mock.patch.object(state_module, "TRIM_ROWS_MIN", trim_rows),
        mock.patch.object(buffer_module, "GAP_ROWS_MIN", 1),
        mock.patch.object(buffer_module, "INSERTED_KEYS_MAX", 2),
    ):
        yield


def genesis(
    changes: dict[str, int] | None = None,
    *,
    history: bytes = HISTORY,
    base_revision: int = 0,
    base: Base = NO_BASE,
) -> bytes:
    return commands.genesis(
        CLUSTER,
        history,
        {**DEFAULTS, **(changes or {})},
        base_revision=base_revision,
        base=base,
    )


class Node:
    """One machine on one storage, with the log that was handed to it."""

    def __init__(self, storages: Storages, storage: Storage | None = None, *, storage_durable: bool = True) -> None:
        self.storages = storages
        self.storage = storages.new() if storage is None else storage
        self.machine = StateMachine(self.storage, storage_durable=storage_durable)
        self.log: list[Entry] = []
        self.layer: Layer | None = None
        self.written = False

    @property
    def next_index(self) -> int:
        return self.machine.applied.index + 1

    def entry(self, batch: Sequence[bytes], *, term: int = 1, history: bytes = HISTORY) -> Entry:
        data = entries.encode_entry(history, ProposalId("node", 1, self.next_index), batch)
        return Entry(self.next_index, term, EntryKind.COMMAND, data)

    def apply(self, entry: Entry) -> AppliedEntry:
        """Apply the next entry and record it in the log. A commit that has begun goes on in each pause."""
        machine = self.machine
        (applied,) = machine.apply(machine.applied.index, [entry], may_pause=True) or [None]
        while applied is None:
            self.end_commit()
            self.write_commit()
            applied = machine.resume()
        self.log.append(entry)
        return applied

    def do(self, *batch: bytes, term: int = 1, history: bytes = HISTORY) -> list[Outcome]:
        """Apply the commands as one entry."""
        return self.apply(self.entry(batch, term=term, history=history)).outcomes

    def begin(self, changes: dict[str, int] | None = None) -> None:
        (outcome,) = self.do(genesis(changes))
        assert outcome.status == 0, outcome

    # ---------------------------------------------------------------- commits, in any order of calls

    def begin_commit(self) -> None:
        if self.layer is None:
            self.layer = self.machine.begin_commit()
            self.written = False

    def write_commit(self, *, sync: bool = False) -> None:
        if self.layer is not None and not self.written:
            self.machine.write_commit(self.layer, sync=sync)
            self.written = True

    def end_commit(self, *, synced: bool = False) -> None:
        if self.layer is not None and self.written:
            self.machine.end_commit(self.layer, synced=synced)
            self.layer = None

    def commit(self, *, sync: bool = False) -> None:
        """Commit everything applied so far."""
        for _ in range(2):
            self.begin_commit()
            self.write_commit(sync=sync)
            self.end_commit(synced=sync)

    def step(self, name: str) -> None:
        """Run one of the steps above by its short name, or "nothing"."""
        if name != "nothing":
            {"begin": self.begin_commit, "write": self.write_commit, "end": self.end_commit, "commit": self.commit}[
                name
            ]()

    # ---------------------------------------------------------------- crashes and streams

    def restart(self, replay_from: int = 0) -> list[AppliedEntry]:
        """Drop uncommitted writes, and replay the log from an earlier index."""
        self.layer = None
        self.machine.close()
        self.storage = self.storages.reopen(self.storage)
        self.machine = StateMachine(self.storage)
        start = min(replay_from, self.machine.applied.index)
        return self.machine.apply(start, [entry for entry in self.log if entry.index > start])

    def stream(self) -> bytes:
        self.commit()
        with self.storage.read() as txn:
            source = SnapshotSource(txn)
            data = b"".join(source.chunks())
        assert len(data) == source.length_bytes
        return data

    def unchecked_stream(self) -> bytes:
        """Return the snapshot as release 0.1.4 sends it, even if its rows do not add up."""
        with mock.patch.object(Recount, "differences", return_value=iter(())):
            return self.stream()

    def install(self, data: bytes, piece: int = 1 << 16) -> None:
        """Replace the store by a stream's."""
        assert self.layer is None
        restore = self.storage.begin_restore()
        install((data[at : at + piece] for at in range(0, len(data), piece)), restore)
        restore.activate()
        self.machine.reload()

    def close(self) -> None:
        self.machine.close()
        self.storage.close()

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


def position(index: int, term: int = 1) -> Position:
    return Position(index, term)
