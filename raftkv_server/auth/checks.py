"""The last link in the chain of a write: the worker's write checks, which send on what they accept."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Protocol, runtime_checkable

from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Outcome
from raftkv_server.fsm.parts import Command

__all__ = ["Checks", "checks_of"]


@runtime_checkable
class Checks(Protocol):
    """`frontend/write_checks.py` implements this."""

    shown_rules: Sequence[str]
    """The folders of `WriteCheck.shows_rules`."""

    def submit(self, command: Command, timeout_s: float | None) -> Awaitable[Outcome]:
        """Check a command, and propose it."""

    async def preview(self, command: Command, timeout_s: float | None) -> list[str]:
        """Only check it. Returns the names of the selected checks."""


class _NoChecks:
    shown_rules: Sequence[str] = ()

    def __init__(self, store: Store) -> None:
        self._store = store

    def submit(self, command: Command, timeout_s: float | None) -> Awaitable[Outcome]:
        return self._store.propose(command.head + command.data, timeout_s=timeout_s)

    async def preview(self, command: Command, timeout_s: float | None) -> list[str]:  # noqa: ARG002 - of `Checks`
        return []


def checks_of(store: Store) -> Checks:
    """Only a worker's store has `checks`."""
    checks = getattr(store, "checks", None)
    return checks if checks is not None and isinstance(checks, Checks) else _NoChecks(store)
