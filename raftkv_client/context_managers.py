"""Pairs each `__exit__` call of a shared context manager with its `__enter__` call.

The protocol passes nothing from one to the other, and a block may end on another thread and in another context, as
FastAPI's dependencies do. But `with` and `ExitStack` both look up `__exit__` just before they call `__enter__`, from
the same frame, and keep the result. So each look-up returns a new function, with a `Block` that `__enter__` fills in.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType, MethodType
from typing import Any, Final
from weakref import WeakValueDictionary

from raftkv_client.lock_ownership import Acquisition

__all__ = ["Block", "PairedExit", "take_block"]

_LOOKUP_HELPERS: Final = ("_lookup_special", "_descriptor_get")
"""The functions through which `ExitStack` looks up `__exit__` from Python 3.15 on."""


class Block:
    """One execution of a `with` statement, and the lock acquisition that it made."""

    def __init__(self, frame: FrameType | None) -> None:
        self.frame = frame
        """Kept until the block is entered, so that no other frame gets the same `id`."""
        self.acquisition: Acquisition[Any] | None = None


_NOT_ENTERED: Final[WeakValueDictionary[int, Block]] = WeakValueDictionary()
"""The blocks whose `__exit__` was looked up but that are not yet entered.

Keyed by the frame's `id`, since the frame's variables may refer to the block.
"""


def take_block(frame: FrameType | None) -> Block | None:
    """Return the record of the `with` statement that `frame` is entering; None for a direct `__enter__` call."""
    block = _NOT_ENTERED.pop(id(frame), None) if frame else None
    if block:
        block.frame = None
    return block


class PairedExit:
    """A descriptor for `__exit__` or `__aexit__`. `make_exit` returns that method for one block."""

    def __init__(self, make_exit: Callable[[Block], Callable[..., Any]]) -> None:
        self._make_exit = make_exit
        # `unittest.mock` inspects this attribute to learn whether the method is awaited.
        self.__wrapped__ = make_exit(Block(None))

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Any]:
        frame = sys._getframe().f_back
        while frame and frame.f_code.co_name in _LOOKUP_HELPERS:
            frame = frame.f_back
        block = _NOT_ENTERED[id(frame)] = Block(frame)
        method = self._make_exit(block)
        return method if instance is None else MethodType(method, instance)
