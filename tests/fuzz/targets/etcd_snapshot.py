"""etcd's snapshots. An input is a member's file, whose checksums cover only its first two pages."""

from __future__ import annotations

import io
import lzma
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from raftkv_transport_etcd.moving.bolt import Bolt
from raftkv_transport_etcd.moving.snapshot import Snapshot
from raftkv_transport_etcd.moving.users import plan_names

from raftkv_core.errors import StreamInvalid

EXPECTED = {"read", "refused"}
_SNAPSHOTS = Path(__file__).parents[3] / "plugins/transport_etcd/tests/snapshots"


def run(data: bytes) -> str:
    with closing(sqlite3.connect(":memory:")) as index:
        try:
            snapshot = Snapshot(Bolt(io.BytesIO(data), "the input"), index)
            assert all(0 < key.mod_revision <= snapshot.revision for key in snapshot.keys())  # noqa: SIM118
            plan_names(snapshot, lambda _difference: True, with_subjects=True)
            [*snapshot.leases()]
        except StreamInvalid:
            return "refused"
    return "read"


def seeds() -> Iterator[bytes]:
    for path in sorted(_SNAPSHOTS.iterdir()):
        yield (member := lzma.decompress(path.read_bytes())[:-32])
        yield member[: len(member) // 2]
