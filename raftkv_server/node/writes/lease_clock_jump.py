"""Advances the lease clock by a long time at once: for an embedded store that was closed, and for tests.

No request reaches this module. Only code in the node's own process can propose the ticks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from raftkv_core import commands
from raftkv_core.commands.cluster_settings import SETTINGS
from raftkv_core.interfaces.consensus import Clock
from raftkv_server.fsm.state import StateMachine
from raftkv_server.node.writes.batches import Batch, FutureSink
from raftkv_server.node.writes.proposer import Proposer
from raftkv_server.node.writes.txn_throttle import COST_MAX

__all__ = ["advance_lease_clock"]

TICKS_MAX: Final = 250
"""Ticks in one entry, which leaves room for two changes of `tick_ms`, and a few other commands."""
TIMEOUT_S: Final = 30.0
_TICK_MS: Final = SETTINGS["tick_ms"]


async def advance_lease_clock(
    machine: StateMachine, proposer: Proposer, clock: Clock, term: int, left_ms: int, *, then: Sequence[bytes] = ()
) -> bool:
    """Propose one log entry that advances the lease clock by up to `left_ms`; return whether the clock advanced.

    To cover a long interval, the entry raises the setting `tick_ms` and restores it.
    The commands `then` follow in the same entry. The batch has the maximum cost, which keeps other commands out of
    its entry, so it is never split.
    """
    usual_ms = machine.settings["tick_ms"]
    before_ms = machine.state.clock_ms
    step_ms = usual_ms if left_ms <= TICKS_MAX * usual_ms else _TICK_MS.maximum
    left_before_each_tick = range(left_ms, _TICK_MS.minimum - 1, -step_ms)[:TICKS_MAX]
    intervals = [min(step_ms, left) for left in left_before_each_tick]
    ticks = [commands.tick(term, each) for each in intervals]
    if not ticks:
        return False
    if step_ms != usual_ms:
        ticks = [commands.settings({"tick_ms": step_ms}), *ticks, commands.settings({"tick_ms": usual_ms})]

    sink = FutureSink(asyncio.get_running_loop())
    batch = Batch(sink, 0, [*ticks, *then], clock.boottime() + TIMEOUT_S)
    batch.cost = COST_MAX
    proposer.add(batch, always=True)
    await sink.future
    return machine.state.clock_ms > before_ms
