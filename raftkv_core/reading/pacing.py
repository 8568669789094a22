"""Divides long work on an event loop into steps of a few milliseconds. It counts work and reads no clock.

pacer = Pacer()
for change in changes:
    ...
    if pacer.is_due(cost=2):
        await asyncio.sleep(0)
"""

from __future__ import annotations

from typing import Final

__all__ = ["Pacer"]

STEP_COST: Final = 5_000


class Pacer:
    """Counts the work since the last pause."""

    __slots__ = ("_cost",)

    def __init__(self) -> None:
        self._cost = 0

    def is_due(self, cost: int) -> bool:
        """Add work of about `cost` microseconds. Returns whether the caller must let the event loop run now."""
        self._cost += cost
        if self._cost < STEP_COST:
            return False
        self._cost = 0
        return True
