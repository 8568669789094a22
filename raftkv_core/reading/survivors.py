"""Finds the surviving changes of the compacted revision, for watches that start exactly there.

`Store.watch` refuses such a start, because it promises every change. etcd's clients expect it to work, with the puts
of that revision but not its deletes:

    changes = await surviving_changes(store, compacted, start, end)
    async for page in store.watch(compacted, start=start, end=end): ...
"""

from __future__ import annotations

from typing import Final

from raftkv_core.interfaces.transport import Change, Store

__all__ = ["surviving_changes"]

PAGE_ROWS: Final = 48
"""This many records of the largest size fit into one answer of the node."""


async def surviving_changes(store: Store, revision: int, start: bytes, end: bytes | None) -> list[Change]:
    """Return the puts of `revision` in the range, ordered by key, without previous records. Raises Compacted if
    history has been compacted further."""
    changes: list[Change] = []
    while True:
        page = await store.range(start, end, level="stale", revision=revision, limit=PAGE_ROWS)
        for key, record in page.rows:
            if record.mod_revision == revision:
                changes.append(Change(revision, len(changes), key, record, None))
        if not page.more:
            return changes
        start = page.rows[-1][0] + b"\0"
