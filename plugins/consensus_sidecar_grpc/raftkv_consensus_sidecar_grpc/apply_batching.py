"""Lets a follower apply entries in larger batches while no local client waits for them.

The sidecar delivers one batch at a time. So the node only has to delay its response, and the next batch contains
everything committed meanwhile. Entries are synced and acknowledged to the leader as usual; only apply is delayed.
"""

from __future__ import annotations

import asyncio
from typing import Final

__all__ = ["ApplyBatcher"]

PAUSE_S: Final = 0.02


class ApplyBatcher:
    """Delays apply on an idle follower to build larger batches.

    Use it as a context manager around each request to the sidecar, which suspends the delay.
    """

    def __init__(self) -> None:
        self._is_allowed = False
        self._requests = 0
        self._awaited_index = 0
        self._pausing: asyncio.Future[None] | None = None

    def allow(self, is_allowed: bool) -> None:
        """Enable or disable the batching delay. It is allowed while this node follows a leader and has no watches."""
        self._is_allowed = is_allowed
        self._end_pause()

    def __enter__(self) -> None:
        self._requests += 1
        self._end_pause()

    def __exit__(self, *_error: object) -> None:
        self._requests -= 1

    def skip_pauses_until(self, index: int) -> None:
        """Suspend the batching delay until `index` is applied. Call this inside the `with` block."""
        self._awaited_index = max(self._awaited_index, index)

    async def pause_after(self, index: int) -> None:
        """Wait briefly after applying `index`, the last committed entry, unless a client needs newer entries."""
        if not self._is_allowed or self._requests or index < self._awaited_index:
            return
        self._end_pause()  # an abandoned request may still be waiting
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
