"""The last link in the chain of a write: the store's write checks, which send on what they accept.

A store makes its checks in its constructor, and takes their `propose` as its own. `LimitedStore` puts rights and
rates in front of them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol, runtime_checkable

from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Outcome
from raftkv_server.fsm.parts import Command

__all__ = ["Checks", "MakeChecks", "NoChecks", "Propose", "checks_of"]


class Propose(Protocol):
    def __call__(self, command: bytes, *, timeout_s: float | None = None) -> Coroutine[Any, Any, Outcome]:
        """Like `Store.propose`."""


@runtime_checkable
class Checks(Protocol):
    """`frontend/write_checks.py` implements this."""

    @property
    def shown_rules(self) -> Sequence[str]:
        """The folders of `WriteCheck.shows_rules`."""

    @property
    def propose(self) -> Propose:
        """Checks an encoded command, and sends it."""

    def submit(self, command: Command, timeout_s: float | None) -> Awaitable[Outcome]:
        """Check a parsed command, and send it."""

    async def preview(self, command: Command, timeout_s: float | None) -> list[str]:
        """Only check it. Returns the names of the selected checks."""

    async def close(self) -> None:
        """End the tasks of all checks."""


MakeChecks = Callable[[Any, Propose], Checks]
"""Takes the store, which can already be read, and the function that sends an unchecked command to its node."""


class NoChecks:
    """Passes every command on."""

    shown_rules: Sequence[str] = ()

    def __init__(self, _store: Store, send: Propose) -> None:
        self.propose = send

    def submit(self, command: Command, timeout_s: float | None) -> Awaitable[Outcome]:
        return self.propose(command.head + command.data, timeout_s=timeout_s)

    async def preview(self, command: Command, timeout_s: float | None) -> list[str]:  # noqa: ARG002 - of `Checks`
        return []

    async def close(self) -> None:
        pass


def checks_of(store: Store) -> Checks:
    """Without write checks, every command goes through the store's `propose`, which a plugin may have wrapped."""
    checks = getattr(store, "checks", None)
    if checks is not None and not isinstance(checks, NoChecks) and isinstance(checks, Checks):
        return checks
    return NoChecks(store, lambda command, *, timeout_s=None: store.propose(command, timeout_s=timeout_s))
