"""Removes expired tokens through the log, because apply reads no clock.

Listeners refuse a token by their own date anyway. The removal makes that final: a member whose clock is behind, or
is set back later, refuses the token too. So the removal can wait while the leader's own clock may be wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from raftkv_core import commands
from raftkv_core.values import Outcome
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.writes.internal_commands import OwnCommands, Propose

__all__ = ["TokenExpirer"]

JUMP_S: Final = 5.0
"""The wall clock has jumped if it gains or loses more than this between two polls."""
GRACE_S: Final = 3_600.0
"""How long after a jump or a start the tokens stay that had expired by then."""


class TokenExpirer:
    """Removes expired tokens on the leader; call `poll` about once a second, on followers too.

    It removes one token at a time, since each removal re-encodes all users.
    """

    def __init__(
        self,
        machine: StateMachine,
        propose: Propose,
        *,
        now_s: Callable[[], float],
        monotonic: Callable[[], float],
        audit: Callable[[Mapping[str, Any]], None],
    ) -> None:
        """Create the task that removes expired tokens.

        `now_s` returns the wall-clock time, by which tokens expire.
        """
        self._machine = machine
        self._commands = OwnCommands(propose)
        self._now_s = now_s
        self._audit = audit
        self._monotonic = monotonic
        self._steady_since_s = now_s()
        """The wall-clock time right after the last jump, or at the start."""
        self._offset_s = now_s() - monotonic()
        self._grace_ends = monotonic() + GRACE_S
        self.leads = False

    def poll(self) -> None:
        """Detect a jump of the wall clock and, as the leader, propose the removal of the next expired token."""
        now_s = self._now_s()
        monotonic = self._monotonic()
        if abs(now_s - monotonic - self._offset_s) > JUMP_S:
            self._steady_since_s = now_s
            self._grace_ends = monotonic + GRACE_S

        self._offset_s = now_s - monotonic
        if not self.leads or self._commands.in_flight or not self._machine.accepts_commands:
            return

        # During the grace period, skip the tokens that may seem expired only because the clock is wrong.
        after_s = self._steady_since_s if monotonic < self._grace_ends else 0
        first = self._machine.users.first_to_expire(after_s)
        if first is None:
            return

        name, token = first
        if token.expires_s <= now_s:
            self._commands.send(commands.name_remove(name, token_id=token.id), partial(self._applied, name, token.id))

    def _applied(self, name: str, token_id: bytes, outcome: Outcome) -> None:
        if not outcome.status:
            self._audit({"event": "token_expired", "target": name, "token_id": token_id.hex()})
            self.poll()
