"""Keeps pauses short in processes that answer requests: those of the garbage collector, and those for large answers.

A full collection visits every object of the process. With all the modules of a worker, that takes tens of
milliseconds, during which no request is answered. It caused most of the slowest hundredth of requests (p99 of reads
with 64 connections on two cores: 50 ms with it, 20 ms without).

    limit_pauses()      # once, after all long-lived objects exist
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from typing import Final, TypeVar

__all__ = ["build_from", "is_small", "limit_pauses"]

_YOUNG_OBJECTS: Final = 10_000
"""A pending request has about twenty objects; the default of 700 would start a collection every few dozen
requests."""
_SMALL_BYTES: Final = 1 << 20
_ELEMENT_BYTES: Final = 50
"""Encoding an element of a list or tuple takes about as long as this many bytes of a value."""

ResultT = TypeVar("ResultT")


def limit_pauses() -> None:
    """Collect garbage once, exclude all existing objects from later collections, and make those less frequent.

    This does not leak memory: new objects are collected as usual.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS, *gc.get_threshold()[1:])


def is_small(data: object) -> bool:
    """Return whether rows, changes or other nested lists and tuples are few enough to encode on the event loop."""
    left, found = _SMALL_BYTES, [data]
    for each in found:
        if isinstance(each, bytes):
            left -= len(each)
        elif isinstance(each, (tuple, list)):
            left -= _ELEMENT_BYTES * len(each)
            if left < 0:
                break
            found += each
    return left >= 0


async def build_from(data: object, build: Callable[[], ResultT]) -> ResultT:
    """Call `build`, which makes an answer of `data`: in a thread if that is large."""
    return build() if is_small(data) else await asyncio.to_thread(build)
