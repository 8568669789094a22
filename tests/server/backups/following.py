"""A store for a `Follower` on a state machine that the test drives, and the comparison of backups."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from types import SimpleNamespace

from raftkv_core.commands.principal import user_of
from raftkv_server.backups import Follower
from raftkv_server.fsm.leases import decode_lease
from raftkv_server.fsm.snapshots.incremental_backup_pages import decode_request, read_page
from raftkv_server.fsm.snapshots.snapshot import read_rows
from raftkv_server.fsm.storage.meta import LABEL_KEY, STATE_KEY, TIMES_END, TIMES_START, read_state
from tests.server.fsm.harness import Node


class DrivenStore:
    """The part of `Store` that backups use. `meanwhile` runs before each read."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.meanwhile: Callable[[], object] = lambda: None
        self.last_cut: bytes | None = None
        """A snapshot from the last read that asked for a cut, unless it is None."""

    async def increment_page(self, request, *, timeout_s=None):
        self.meanwhile()
        self.node.commit()
        if decode_request(request).cut and self.last_cut is not None:
            self.last_cut = self.node.stream()
        with self.node.storage.read() as txn:
            return read_page(txn, decode_request(request))

    async def get_many(self, keys, *, timeout_s=None):
        """Stands for the barrier."""

    async def status(self):
        move = self.node.machine.identity.move
        return {"move": move and move._asdict()}

    async def backup(self):
        self.meanwhile()
        data = self.node.stream()

        async def chunks():
            for at in range(0, len(data), 300):
                yield data[at : at + 300]

        async def close():
            """Nothing is held."""

        return SimpleNamespace(length_bytes=len(data), chunks=chunks, close=close)


async def take_full(follower: Follower):
    """Return the position and the bytes of a full backup."""
    async with follower.open_backup() as full:
        data = b"".join([chunk async for chunk in full.chunks()])
    assert len(data) == full.length_bytes
    return full.position, data


async def take_increment(follower: Follower, interval_s: float = 0) -> bytes:
    return b"".join([chunk async for chunk in follower.increment(interval_s)])


def promised(backup: bytes) -> dict:
    """Return all of a backup except what a merged one may lack: history, idempotency keys, times, and how much time
    each lease has left."""
    tables: dict = defaultdict(dict)
    for table, rows in read_rows([backup]):
        if table not in ("changes", "dedupe"):
            tables[table].update(rows)
    meta = tables["meta"]
    state = read_state(SimpleNamespace(get=lambda _table, key: meta.get(key)))
    state.compacted = state.local_digest = state.aux_rows = state.aux_bytes = state.dedupe_keys = (
        state.dedupe_bytes
    ) = 0
    meta[STATE_KEY] = state
    tables["meta"] = {
        key: row for key, row in meta.items() if key != LABEL_KEY and not TIMES_START <= key < TIMES_END
    }
    for key, row in tables["lease"].items():
        lease = decode_lease(row)
        owner = user_of(lease.principal_id) if lease.own else lease.principal_id
        tables["lease"][key] = lease._replace(expiry_ms=bool(lease.expiry_ms), principal_id=owner)
    return dict(tables)
