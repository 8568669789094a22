"""Waits for a condition on an event loop. Code without a loop uses `raftkv_testing.waiting.wait_for`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv_testing.waiting import DEADLINE_S


async def until(condition: Callable[[], object]) -> None:
    """Return once the condition is true. Raise an AssertionError after the deadline."""
    loop = asyncio.get_running_loop()
    end = loop.time() + DEADLINE_S
    while not condition():
        assert loop.time() < end, f"still not true after {DEADLINE_S:.0f} s: {condition}"
        await asyncio.sleep(0.001)
