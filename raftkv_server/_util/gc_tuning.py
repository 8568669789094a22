"""Keeps the garbage collector's pauses short in processes that serve requests.

A full collection visits every object of the process. With all the modules of a worker, that takes tens of
milliseconds, during which no request is served. Full collections caused most of the slowest 1% of requests (p99 of
reads with 64 connections on two cores: 50 ms with them, 20 ms without).

    tune_gc()      # once, after all long-lived objects exist
"""

from __future__ import annotations

import gc
from typing import Final

__all__ = ["tune_gc"]

_YOUNG_OBJECTS: Final = 10_000
"""The threshold of the garbage collector's youngest generation.

A pending request has about twenty objects, so the default of 700 would start a collection every few dozen requests.
"""


def tune_gc() -> None:
    """Collect garbage once, exclude all existing objects from later collections, and make those less frequent.

    This does not leak memory: new objects are collected as usual.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS, *gc.get_threshold()[1:])
