"""Registry of the handler function for each state machine operation."""

from __future__ import annotations

from collections.abc import Callable
from inspect import isgeneratorfunction
from typing import Any, Final, TypeVar

from raftkv_core.commands.typed.base import TypedOperation

__all__ = ["HANDLERS", "PAUSING", "applies"]

HandlerT = TypeVar("HandlerT", bound=Callable[..., Any])

HANDLERS: Final[dict[int, Callable[..., Any]]] = {}
"""The handler of each operation, by opcode."""
PAUSING: Final[set[int]] = set()
"""Opcodes whose handler is a generator."""


def applies(*kinds: type[TypedOperation]) -> Callable[[HandlerT], HandlerT]:
    """Return a decorator that registers a handler for these operations.

    The handler takes an `ApplyContext` and an operation, and returns the outcome's payload.

    It may raise CommandRefused at any point, which undoes its writes. If it is a generator, apply may pause wherever
    it yields.
    """

    def register(handler: HandlerT) -> HandlerT:
        for kind in kinds:
            HANDLERS[kind.op] = handler
            if isgeneratorfunction(handler):
                PAUSING.add(kind.op)
        return handler

    return register
