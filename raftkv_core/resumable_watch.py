"""A resumable watch on a prefix for service plugins, with its checkpoint saved in the store.

async def run(store, settings):
    async for changes in follow(store, "webhook", b"app/"):
        await send(changes)
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Final, cast

from raftkv_core import commands
from raftkv_core.errors import Compacted, InvalidRequest, NotApplied, OutcomeUnknown
from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Change, ChangesPage, above_prefix, raise_for_status

__all__ = ["follow"]

POSITIONS: Final = "raftkv/positions/"
SAVE_INTERVAL_S: Final = 1.0


async def follow(
    store: Store, name: str, prefix: bytes, *, on_gap: Callable[[], Awaitable[None]] | None = None
) -> AsyncGenerator[list[Change], None]:
    """Yield the changes under `prefix` in order, each at least once, also across restarts and failovers.

    The first run starts at the current revision. Changes count as handled when the loop requests the next batch. The
    key `raftkv/positions/NAME` holds a checkpoint of that progress. It is updated at most once a second, so the next
    run may repeat the last changes.

    If the checkpoint has been compacted, changes may be missing. The generator then raises Compacted, unless `on_gap`
    is given: that callback should re-read the prefix, and the watch then resumes from just before the call.
    """
    checkpoint = _Checkpoint(store, POSITIONS + name)
    end = above_prefix(prefix)

    await checkpoint.load()
    while True:
        pages = store.watch(checkpoint.handled_revision, start=prefix, end=end, heartbeat_s=SAVE_INTERVAL_S)
        try:
            async with aclosing(cast("AsyncGenerator[ChangesPage, None]", pages)):
                async for page in pages:
                    # Saving a checkpoint is a change too, which would otherwise be reported without end.
                    changes = [each for each in page.changes if not each.key.startswith(POSITIONS.encode())]
                    if changes:
                        yield changes
                    await checkpoint.advance(page.revision, has_changes=bool(changes))
        except Compacted as error:
            if on_gap is None:
                error.args = (
                    f"{name} may have missed changes: it is at revision {checkpoint.handled_revision}, and the "
                    f"history is compacted to {error.compacted}. To skip them, delete the key {POSITIONS + name!r}",
                )
                raise

            revision_before_rereading = await _read_current_revision(store)
            await on_gap()
            await checkpoint.save(revision_before_rereading)


async def _read_current_revision(store: Store) -> int:
    _no_records, info = await store.get_many([])
    return info.revision


class _Checkpoint:
    """The checkpoint of `follow`: the last handled revision, saved in a key.

    Two nodes may save concurrently. Either value is correct, because its writer has handled all changes up to it.
    """

    def __init__(self, store: Store, key: str) -> None:
        self._store = store
        self._key = key
        self.handled_revision = self._saved_revision = 0
        self._needs_saving = False
        self._next_save_at = 0.0

    async def load(self) -> None:
        """Read the saved checkpoint; if there is none, save the current revision as the first one."""
        record, info = await self._store.get(self._key.encode())
        if record is None:
            await self.save(info.revision)
        elif record.value.isdigit() and int(record.value) < record.mod_revision:
            self._record_saved(int(record.value), record.mod_revision)
        else:
            raise InvalidRequest(f"checkpoint key {self._key!r} holds no valid revision; delete it to watch from now")

    async def advance(self, revision: int, *, has_changes: bool) -> None:
        """Advance the checkpoint to `revision`, and save it at most once per `SAVE_INTERVAL_S`.

        Without changes, it is saved only when the saved revision falls into the older half of the retained history.
        """
        self.handled_revision = max(self.handled_revision, revision)
        if (
            has_changes
            or self.handled_revision - self._saved_revision > self._saved_revision - self._store.standing().compacted
        ):
            self._needs_saving = True

        now = asyncio.get_running_loop().time()
        if self._needs_saving and now >= self._next_save_at:
            self._next_save_at = now + SAVE_INTERVAL_S
            # A save may fail, for example during an election. The next page retries it.
            with suppress(NotApplied, OutcomeUnknown):
                await self.save(self.handled_revision)

    async def save(self, revision: int) -> None:
        outcome = await self._store.propose(commands.put(self._key.encode(), b"%d" % revision))
        self._record_saved(revision, raise_for_status(outcome).revision)

    def _record_saved(self, revision: int, saved_at: int) -> None:
        """Record that the checkpoint `revision` was saved, by a write at the revision `saved_at`.

        If no other write came between the two, the checkpoint's own write counts as handled too.
        """
        self.handled_revision = self._saved_revision = saved_at if saved_at == revision + 1 else revision
        self._needs_saving = False
