"""Removes expired tokens through the log, because apply reads no clock.

Listeners refuse a token by their own date anyway. The removal makes that final: a member whose clock is behind, or
is set back later, refuses the token too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from raftkv_core import commands
from raftkv_core.values import Outcome
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.writes.own_commands import OwnCommands, Propose

__all__ = ["TokenExpirer"]


class TokenExpirer:
    """Removes expired tokens on the leader; call `poll` about once a second.

    It removes one token at a time, since each removal re-encodes all users.
    """

    def __init__(
        self,
        machine: StateMachine,
        propose: Propose,
        *,
        now_s: Callable[[], float],
        audit: Callable[[Mapping[str, Any]], None],
    ) -> None:
        """Create the task that removes expired tokens.

        `now_s` returns the wall-clock time, by which tokens expire.
        """
        self._machine = machine
        self._commands = OwnCommands(propose)
        self._now_s = now_s
        self._audit = audit
        self.leads = False

    def poll(self) -> None:
        if not self.leads or self._commands.in_flight or not self._machine.accepts_commands:
            return
        if (first := self._machine.users.first_to_expire()) is None:
            return
        name, token = first
        if token.expires_s <= self._now_s():
            self._commands.send(commands.name_remove(name, token_id=token.id), partial(self._applied, name, token.id))

    def _applied(self, name: str, token_id: bytes, outcome: Outcome) -> None:
        if not outcome.status:
            self._audit({"event": "token_expired", "target": name, "token_id": token_id.hex()})
            self.poll()
