"""Lets a follower take its entries in batches while none of its clients waits for them.

The sidecar delivers one batch at a time. So the node only has to answer late, and the next batch has all that was
committed meanwhile. Entries are synced and acknowledged to the leader as ever; they are only applied later.
"""

from __future__ import annotations

import asyncio
from typing import Final

__all__ = ["Gathering"]

PAUSE_S: Final = 0.02


class Gathering:
    """Use it in a `with` around each request to the sidecar: there is no pause meanwhile."""

    def __init__(self) -> None:
        self._is_allowed = False
        self._requests = 0
        self._awaited_index = 0
        self._pausing: asyncio.Future[None] | None = None

    def allow(self, is_allowed: bool) -> None:
        """Say whether this node follows a leader and has no watches."""
        self._is_allowed = is_allowed
        self._end_pause()

    def __enter__(self) -> None:
        self._requests += 1
        self._end_pause()

    def __exit__(self, *_error: object) -> None:
        self._requests -= 1

    def hurry_to(self, index: int) -> None:
        """Make no pause before `index` is applied. Call this inside the `with`."""
        self._awaited_index = max(self._awaited_index, index)

    async def pause_after(self, index: int) -> None:
        """Return when the node should get the entries after `index`, which were not committed when it got that."""
        if not self._is_allowed or self._requests or index < self._awaited_index:
            return
        self._end_pause()  # of a call that the sidecar has given up
        loop = asyncio.get_running_loop()
        self._pausing = loop.create_future()
        timer = loop.call_later(PAUSE_S, self._end_pause)
        try:
            await self._pausing
        finally:
            timer.cancel()

    def _end_pause(self) -> None:
        if self._pausing is not None and not self._pausing.done():
            self._pausing.set_result(None)
