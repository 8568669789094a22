"""The table of the functions that apply operations."""

from __future__ import annotations

from collections.abc import Callable
from inspect import isgeneratorfunction
from typing import Any, Final, TypeVar

from raftkv_core.commands.typed.base import TypedOperation

__all__ = ["HANDLERS", "PAUSING", "applies"]

HandlerT = TypeVar("HandlerT", bound=Callable[..., Any])

HANDLERS: Final[dict[int, Callable[..., Any]]] = {}
"""The function for each operation, by its number."""
PAUSING: Final[set[int]] = set()
"""The operations whose function is a generator."""


def applies(*kinds: type[TypedOperation]) -> Callable[[HandlerT], HandlerT]:
    """Mark the function that executes these operations. It takes an `ApplyContext` and an operation, and returns the
    outcome's payload.

    It may raise CommandRefused at any point, which undoes its rows. If it is a generator, apply may pause wherever it
    yields.
    """

    def register(handler: HandlerT) -> HandlerT:
        for kind in kinds:
            HANDLERS[kind.op] = handler
            if isgeneratorfunction(handler):
                PAUSING.add(kind.op)
        return handler

    return register
