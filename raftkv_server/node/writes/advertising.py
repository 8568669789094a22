"""Publishes this node's client URLs through the log, so that any member can tell clients where the others are.

Nothing is published unless a transport asks for it, because the first such command raises the store's format.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Final

from raftkv_core import commands
from raftkv_core.commands.operations import Op, format_of
from raftkv_core.errors import RequestError
from raftkv_core.values import Outcome
from raftkv_server.fsm.state import StateMachine

__all__ = ["Advertiser"]

TIMEOUT_S: Final = 10.0


class Advertiser:
    """Call `poll` about once a second."""

    def __init__(
        self,
        machine: StateMachine,
        propose: Callable[[bytes, float], asyncio.Future[Outcome]],
        *,
        node_id: str,
        transports: Collection[str],
        members: Callable[[], Sequence[str]],
        check_format: Callable[[int], None],
    ) -> None:
        """`transports` are the configured ones; the URLs of any other are withdrawn."""
        self._machine = machine
        self._propose = propose
        self._node_id = node_id
        self._transports = transports
        self._members = members
        self._check_format = check_format
        self._wanted: dict[str, tuple[str, ...]] = {}
        self._is_proposing = False

    def advertise(self, transport: str, urls: Sequence[str]) -> None:
        """Implement `Store.advertise`."""
        commands.advertise(self._node_id, transport, urls)  # raises InvalidRequest now, while the caller can see it
        self._wanted[transport] = tuple(urls)
        self.poll()

    def client_urls(self, transport: str) -> dict[str, list[str]]:
        """Implement `Store.client_urls`."""
        reports = self._machine.members
        found = {member: reports[member].urls.get(transport, ()) for member in self._members() if member in reports}
        if transport in self._wanted:
            found[self._node_id] = self._wanted[transport]
        return {member: list(urls) for member, urls in found.items() if urls}

    def poll(self) -> None:
        """Propose the next difference between the wanted and the published URLs, if all members can read it."""
        report = self._machine.members.get(self._node_id)
        if report is None or not (self._wanted or report.urls) or self._is_proposing:
            return
        wanted = {**{name: () for name in report.urls if name not in self._transports}, **self._wanted}
        transport = next((name for name, urls in wanted.items() if report.urls.get(name, ()) != urls), None)
        if transport is None or not self._machine.accepts_commands:
            return
        try:
            self._check_format(format_of(Op.ADVERTISE))
        except RequestError:
            return  # a later poll tries again
        self._is_proposing = True
        command = commands.advertise(self._node_id, transport, wanted[transport])
        self._propose(command, TIMEOUT_S).add_done_callback(self._ended)

    def _ended(self, outcome: asyncio.Future[Outcome]) -> None:
        self._is_proposing = False
        if not outcome.cancelled():
            outcome.exception()  # a failure needs no handling, because the next poll proposes it again
