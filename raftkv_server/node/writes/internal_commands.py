"""Proposes commands that the node makes itself. A failure needs no handling: a later poll proposes it again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv_core.values import Outcome

__all__ = ["TIMEOUT_S", "InternalCommands", "Propose"]

TIMEOUT_S: Final = 10.0

Propose = Callable[[bytes, float], asyncio.Future[Outcome]]
"""Takes a command and its timeout in seconds."""


class InternalCommands:
    """Proposes the internal commands of one background task, and counts those in flight."""

    def __init__(self, propose: Propose, timeout_s: float = TIMEOUT_S) -> None:
        self._propose = propose
        self._timeout_s = timeout_s
        self.in_flight = 0

    def send(
        self,
        command: bytes,
        on_applied: Callable[[Outcome], None] = lambda _outcome: None,
        *,
        timeout_s: float | None = None,
    ) -> None:
        """Propose a command, ignoring failures. `timeout_s` replaces the task's usual timeout.

        `on_applied` gets the outcome, which may be a rejection, once the command no longer counts as in flight.
        """

        def ended(outcome: asyncio.Future[Outcome]) -> None:
            self.in_flight -= 1
            if not outcome.cancelled() and outcome.exception() is None:
                on_applied(outcome.result())

        self.in_flight += 1
        self._propose(command, self._timeout_s if timeout_s is None else timeout_s).add_done_callback(ended)
