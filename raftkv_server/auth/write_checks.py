"""The interface to the write-check plugins, the last step before a command is sent to the node.

Write checks are plugins that validate writes. A store creates its checks object in its constructor, and uses that
object's `propose` as its own. `LimitedStore` enforces permissions and rate limits before the checks run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol, runtime_checkable

from raftkv_core.interfaces.transport import Store
from raftkv_core.values import Outcome
from raftkv_server.fsm.parsed_command import Command

__all__ = ["Checks", "MakeChecks", "NoChecks", "Propose", "checks_of"]


class Propose(Protocol):
    def __call__(self, command: bytes, *, timeout_s: float | None = None) -> Coroutine[Any, Any, Outcome]:
        """Propose an encoded command and return its result, like `Store.propose`."""


@runtime_checkable
class Checks(Protocol):
    """Runs the write-check plugins on commands before proposing them. Implemented in `frontend/write_checks.py`."""

    @property
    def shown_rules(self) -> Sequence[str]:
        """The key prefixes under which validation plugins that set `WriteCheck.shows_rules` store their rules."""

    @property
    def propose(self) -> Propose:
        """The function that runs the write checks on an encoded command, and then proposes it."""

    def submit(self, command: Command, timeout_s: float | None) -> Awaitable[Outcome]:
        """Run the write checks on a parsed command, and then propose it."""

    async def preview(self, command: Command, timeout_s: float | None) -> list[str]:
        """Run the write checks on a command without proposing it. Returns the names of the enabled checks."""

    async def close(self) -> None:
        """Stop the background tasks of all write checks."""


MakeChecks = Callable[[Any, Propose], Checks]
"""Factory of `Checks`. Takes the (already readable) store and the function that proposes a command unchecked."""


class NoChecks:
    """The `Checks` implementation when no write check is enabled: proposes every command unchanged."""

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
    """Return the store's write checks, or else a pass-through to its `propose`, which a plugin may have wrapped."""
    checks = getattr(store, "checks", None)
    if checks is not None and not isinstance(checks, NoChecks) and isinstance(checks, Checks):
        return checks
    return NoChecks(store, lambda command, *, timeout_s=None: store.propose(command, timeout_s=timeout_s))
