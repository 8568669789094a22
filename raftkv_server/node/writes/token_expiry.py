"""Removes expired tokens through the log, because apply reads no clock.

Listeners refuse a token by their own date anyway. The removal makes that final: a member whose clock is behind, or
is set back later, refuses the token too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from raftkv_core import commands
from raftkv_core.values import Outcome
from raftkv_server.fsm.state import StateMachine

__all__ = ["TokenExpirer"]

TIMEOUT_S: Final = 10.0


class TokenExpirer:
    """Call `poll` about once a second. It removes one token at a time, since each removal encodes all users again."""

    def __init__(
        self,
        machine: StateMachine,
        propose: Callable[[bytes, float], asyncio.Future[Outcome]],
        *,
        now_s: Callable[[], float],
        audit: Callable[[Mapping[str, Any]], None],
    ) -> None:
        """`now_s` is the time of day."""
        self._machine = machine
        self._propose = propose
        self._now_s = now_s
        self._audit = audit
        self._in_flight = False
        self.leads = False

    def poll(self) -> None:
        if not self.leads or self._in_flight or not self._machine.accepts_commands:
            return
        if (first := self._machine.users.first_to_expire()) is None:
            return
        name, token = first
        if token.expires_s <= self._now_s():
            self._in_flight = True
            removed = self._propose(commands.name_remove(name, token_id=token.id), TIMEOUT_S)
            removed.add_done_callback(partial(self._ended, name, token.id))

    def _ended(self, name: str, token_id: bytes, outcome: asyncio.Future[Outcome]) -> None:
        """After a failure, the next poll tries again."""
        self._in_flight = False
        if not outcome.cancelled() and outcome.exception() is None and not outcome.result().status:
            self._audit({"event": "token_expired", "target": name, "token_id": token_id.hex()})
            self.poll()
