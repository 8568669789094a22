"""Lets a test decide how long a client has been silent, and when the renewals that wait for each other continue."""

from __future__ import annotations

import asyncio

import pytest

from raftkv_server.frontend import renewal_gathering

__all__ = ["HeldWindow"]


class HeldWindow:
    """Stops the clock of `renewal_gathering`, and holds every renewal that may wait until `release` is called."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 0.0
        self.wait_count = 0
        self._released = asyncio.Event()
        monkeypatch.setattr(renewal_gathering, "monotonic", lambda: self.now_s)
        monkeypatch.setattr(renewal_gathering.RenewalWindow, "wait", self._wait)

    async def _wait(self) -> None:
        self.wait_count += 1
        await self._released.wait()

    def advance_clock(self) -> None:
        """Advance the clock so far that every client's next renewal may wait.

        Call it on the server's event loop. A server records a client's activity just after it has sent the response,
        so another thread could advance the clock before that, and the client would count as active.
        """
        self.now_s += 200

    def release(self) -> None:
        """Let the waiting renewals continue, and all later ones. Call it on the server's event loop."""
        self._released.set()
