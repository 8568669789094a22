"""Keeps long work from blocking an event loop, by yielding every few milliseconds or using a thread.

It reads no clock.

pacer = Pacer()
for change in changes:
    ...
    if pacer.is_due(cost=2):
        await asyncio.sleep(0)
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

from raftkv_core.values import Record

__all__ = ["Pacer", "build_from", "is_small"]

STEP_COST: Final = 5_000
_SMALL_BYTES: Final = 1 << 20
_ELEMENT_BYTES: Final = 50
"""Encoding an element of a list or tuple takes about as long as this many bytes of a value."""
_SEQUENCES: Final = (tuple, list)
_RECORD_BYTES: Final = _ELEMENT_BYTES * len(Record._fields)
_ROW_BYTES: Final = 2 * _ELEMENT_BYTES + _RECORD_BYTES

ResultT = TypeVar("ResultT")


class Pacer:
    """Estimates the work done since the caller last yielded to the event loop."""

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


def is_small(data: object, bytes_max: int | None = None) -> bool:
    """Return whether rows, changes or other nested lists and tuples are few enough to encode on the event loop.

    Each element counts as `_ELEMENT_BYTES`, plus the length of its bytes.
    """
    bytes_left = bytes_max or _SMALL_BYTES
    to_visit = [data]
    # The loop also visits the nested elements that it appends to the list.
    for each in to_visit:
        # A failing `isinstance` is slow, and this runs for each row of a list.
        if type(each) is tuple and len(each) == 2 and type(each[1]) is Record and type(each[0]) is bytes:
            key, record = each
            bytes_left -= _ROW_BYTES + len(key) + len(record.value)
        elif type(each) is bytes:
            bytes_left -= len(each)
        elif type(each) is Record:
            # A record is a tuple too, but this is quicker than visiting each field.
            bytes_left -= _RECORD_BYTES + len(each.value)
        elif isinstance(each, _SEQUENCES):
            bytes_left -= _ELEMENT_BYTES * len(each)
            if bytes_left < 0:
                break
            to_visit += each

    return bytes_left >= 0


async def build_from(data: object, build: Callable[[], ResultT]) -> ResultT:
    """Call `build` to make a response from `data`, in a thread if `data` is large."""
    return build() if is_small(data) else await asyncio.to_thread(build)
