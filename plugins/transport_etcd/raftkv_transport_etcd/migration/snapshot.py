"""The keys, leases and users in a snapshot of etcd 3.4 to 3.7.

etcd stores each revision of a key. A temporary database notes where the newest one is, so memory stays flat.
"""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cached_property
from itertools import groupby
from pathlib import Path
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message

from raftkv_core.commands import MovedKey
from raftkv_server.backups import scratch_folder
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration.archives import unpacked
from raftkv_transport_etcd.migration.bolt import Bolt, Row

__all__ = ["Snapshot", "moved_key", "open_snapshot"]

MessageT = TypeVar("MessageT", bound=Message)

_REVISION_KEY_BYTES: Final = 17
"""The length of a bbolt key: the revision, `_` and the sub-revision. An extra byte marks a tombstone."""


def moved_key(record: pb.KeyValue) -> MovedKey:
    return MovedKey(
        record.key, record.value, record.lease, record.create_revision, record.mod_revision, record.version
    )


@contextmanager
def open_snapshot(path: Path) -> Iterator[Snapshot]:
    """Open an etcd snapshot, compressed or not. This and its methods raise StreamInvalid or OSError."""
    with (
        unpacked(path) as plain,
        plain.open("rb") as file,
        scratch_folder() as folder,
        closing(sqlite3.connect(Path(folder, "keys"))) as index,
    ):
        try:
            yield Snapshot(Bolt(file, str(path)), index)
        except sqlite3.OperationalError as error:
            raise OSError(0, f"{error}; free some space there, or set TMPDIR", folder) from error


class Snapshot:
    def __init__(self, bolt: Bolt, index: sqlite3.Connection) -> None:
        """Read the snapshot's authentication state and compacted revision. `index` is an empty scratch database."""
        self._bolt = bolt
        self._index = index
        self.has_checksum = bolt.has_checksum
        """Whether the file ends with a SHA-256. False for a database taken from a member's data directory."""
        auth = {row.key: row.value for row in bolt.rows(b"auth")}
        self.has_auth = auth.get(b"authEnabled") == b"\1"
        self.auth_revision = int.from_bytes(auth.get(b"authRevision", b""), "big")
        marks = (row.value for row in bolt.rows(b"meta") if row.key.endswith(b"CompactRev"))
        self.compacted = max([1, *(int.from_bytes(mark[:8], "big") for mark in marks)])

    @cached_property
    def revision(self) -> int:
        """The revision at which `keys` reads; initially the newest. The first access builds the key index."""
        return self._index_keys(math.inf)

    def show_revision(self, revision: int) -> None:
        """Make `keys` return the state at `revision`, which must not be compacted."""
        self.revision = self._index_keys(revision)

    def changes(self, after: int) -> Iterator[tuple[int, Iterator[MovedKey]]]:
        """Yield each uncompacted revision above `after` with its ordered changes. Consume them before advancing."""
        for revision, rows in groupby(self._bolt.rows(b"key"), lambda row: int.from_bytes(row.key[:8], "big")):
            if revision > max(after, self.compacted):
                yield revision, map(self._read_change, rows)

    def _read_change(self, row: Row) -> MovedKey:
        record = self._parse(pb.KeyValue, row.value)
        return moved_key(record) if len(row.key) == _REVISION_KEY_BYTES else MovedKey(record.key)

    def _index_keys(self, until: float) -> int:
        """Index where each key's newest version up to revision `until` is. Return the last revision seen."""
        last_revision = self.compacted

        def locate_versions() -> Iterator[tuple[bytes, int, int]]:
            """Yield each version's key, file offset and length, oldest first. A length of 0 marks a deletion."""
            nonlocal last_revision
            for row in self._bolt.rows(b"key"):
                record = self._parse(pb.KeyValue, row.value)
                revision = int.from_bytes(row.key[:8], "big")
                if revision > until:
                    return
                last_revision = max(last_revision, revision)
                # `etcdutl snapshot restore --bump-revision` writes an empty row, which only raises the revision.
                if row.value:
                    yield record.key, row.offset, self._validated_length(row, record, revision)

        self._index.executescript(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -32000;"
            "CREATE TABLE IF NOT EXISTS places (key BLOB PRIMARY KEY, at INTEGER, length INTEGER) WITHOUT ROWID;"
            "DELETE FROM places"
        )
        self._index.executemany("REPLACE INTO places VALUES (?, ?, ?)", locate_versions())
        return last_revision

    def _validated_length(self, row: Row, record: pb.KeyValue, revision: int) -> int:
        """Validate one version of a key, and return the length of its record, or 0 if it is a deletion."""
        is_put = len(row.key) == _REVISION_KEY_BYTES
        has_consistent_revisions = 0 < record.create_revision <= record.mod_revision == revision
        if not record.key or (is_put and not has_consistent_revisions):
            raise self._bolt.damaged(f"the key at byte {row.offset} is empty or has inconsistent revisions")
        return len(row.value) if is_put else 0

    def keys(self) -> Iterator[MovedKey]:
        """Yield the keys that exist at `revision`, in order."""
        assert self.revision
        for offset, length in self._index.execute("SELECT at, length FROM places WHERE length ORDER BY key"):
            yield moved_key(self._parse(pb.KeyValue, self._bolt.read(offset, length)))

    def leases(self) -> Iterator[pb.StoredLease]:
        return self._read(b"lease", pb.StoredLease)

    def users(self) -> Iterator[pb.StoredUser]:
        return self._read(b"authUsers", pb.StoredUser)

    def roles(self) -> Iterator[pb.StoredRole]:
        return self._read(b"authRoles", pb.StoredRole)

    def _read(self, bucket: bytes, kind: type[MessageT]) -> Iterator[MessageT]:
        return (self._parse(kind, row.value) for row in self._bolt.rows(bucket))

    def _parse(self, kind: type[MessageT], data: bytes) -> MessageT:
        try:
            return kind.FromString(data)
        except DecodeError:
            raise self._bolt.damaged("a key-value record cannot be decoded") from None
