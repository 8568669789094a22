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
from raftkv_server.node.writes.internal_commands import InternalCommands, Propose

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
        self._commands = InternalCommands(propose)
        self._now_s = now_s
        self._audit = audit
        self._monotonic = monotonic
        self._steady_since_s = now_s()
        """The wall-clock time right after the last jump, or at the start."""
        self._offset_s = now_s() - monotonic()
        self._grace_ends = monotonic() + GRACE_S
        self.leads = False

    def poll(self) -> None:
        """As the leader, propose the removal of the next expired access token."""
        now_s = self._now_s()
        monotonic = self._monotonic()
        self._detect_clock_jump(now_s, monotonic)
        can_propose = self.leads and not self._commands.in_flight and self._machine.accepts_commands
        if not can_propose:
            return

        # Soon after a start or a jump of the wall clock, tokens may seem expired only because that clock is wrong.
        is_clock_suspect = monotonic < self._grace_ends
        # In that case, only tokens that have expired while the clock was running steadily are removed.
        skip_until_s = self._steady_since_s if is_clock_suspect else 0
        next_to_expire = self._machine.users.first_to_expire(skip_until_s)
        if next_to_expire is None:
            return

        name, token = next_to_expire
        if token.expires_s <= now_s:
            self._commands.send(commands.name_remove(name, token_id=token.id), partial(self._applied, name, token.id))

    def _detect_clock_jump(self, now_s: float, monotonic: float) -> None:
        """Start a grace period if the wall clock has jumped against the monotonic clock since the last poll."""
        offset_s = now_s - monotonic
        if abs(offset_s - self._offset_s) > JUMP_S:
            self._steady_since_s = now_s
            self._grace_ends = monotonic + GRACE_S
        self._offset_s = offset_s

    def _applied(self, name: str, token_id: bytes, outcome: Outcome) -> None:
        if not outcome.status:
            self._audit({"event": "token_expired", "target": name, "token_id": token_id.hex()})
            self.poll()
