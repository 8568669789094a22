"""Quota upkeep (see `fsm/quotas.py`): the leader computes the usage of new quotas, and each node warns of full
ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Final

from raftkv_core import commands
from raftkv_core.values import Finding
from raftkv_server.fsm.quotas import WARNING_PERCENT, describe_prefix
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.writes.internal_commands import InternalCommands, Propose

__all__ = ["QuotaMonitor"]

NAMED_MAX: Final = 3


class QuotaMonitor:
    """Drives the initial usage count of new quotas, and warns of nearly full ones.

    Call `poll` after entries that changed more than keys, and about once a second.
    """

    def __init__(self, machine: StateMachine, propose: Propose) -> None:
        self._machine = machine
        self._commands = InternalCommands(propose)
        self._round_robin = count()
        self.leads = False

    def poll(self) -> None:
        """Propose the next step of counting a new quota's usage, round-robin across quotas.

        Only one step is in flight, so writes wait for at most one. Progress is stored, so a new leader or a repeated
        step does no harm.
        """
        quotas = self._machine.quotas
        must_count = self.leads and quotas.uncounted
        if must_count and not self._commands.in_flight and self._machine.accepts_commands:
            prefixes = quotas.uncounted_prefixes()
            step = commands.quota_count(prefixes[next(self._round_robin) % len(prefixes)])
            self._commands.send(step, lambda _outcome: self.poll())

    def findings(self) -> Iterator[Finding]:
        """Warn of nearly full quotas.

        Exact usage is omitted, so that `raftkv doctor` can merge the members' reports.
        """
        prefixes = self._machine.quotas.nearly_full()
        if prefixes:
            named = ", ".join(map(describe_prefix, prefixes[:NAMED_MAX]))
            more = f" and {len(prefixes) - NAMED_MAX:,} more" if len(prefixes) > NAMED_MAX else ""
            quotas = "quotas" if len(prefixes) > 1 else "quota"
            yield Finding(
                "quota",
                "warning",
                f"{WARNING_PERCENT} % or more is used of the {quotas} on {named}{more}",
                "Writes beyond a quota are refused. Delete keys there, or raise it with `raftkv quota set`",
                "raftkv quota list",
            )
