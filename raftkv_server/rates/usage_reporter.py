"""Collects the usage of one worker's callers and reports it to the node. An idle worker sends nothing."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from math import inf
from typing import Any, Final, cast
from weakref import WeakValueDictionary

from raftkv_core.errors import RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_server.rates.messages import Accountant
from raftkv_server.rates.metered_store import MeteredStore
from raftkv_server.rates.prefix_usage import UsageCounters
from raftkv_server.rates.top_response import ADDRESSES_MAX, shortened

__all__ = ["UsageReporter"]

REPORT_INTERVAL_S: Final = 0.5
REPEAT_INTERVAL_S: Final = 2.0
"""Interval between reports when the only usage is watches that remain open."""
URGENT_S: Final = 0.02
"""Delay before reporting that a user with a watch limit has closed a watch."""
SURVEY_KEEP_S: Final = 0.5
"""How long member statuses are cached for `top`, which any user may request."""


class UsageReporter:
    """Tracks a worker's per-caller usage and reports it to the node. Use it only on the event loop's thread."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._id = secrets.randbits(63)
        self._callers: WeakValueDictionary[tuple[str, str], MeteredStore] = WeakValueDictionary()
        self._active: set[UsageCounters] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._due = inf
        self._reports: set[asyncio.Task[None]] = set()
        self._survey: asyncio.Task[dict[str, dict[str, Any]]] | None = None
        self._survey_until = 0.0
        self._is_closed = False

    def of(self, name: str, address: str) -> MeteredStore:
        """Return the metered store of a user, or of the client address if the caller is anonymous."""
        caller = name, "" if name else address
        store = self._callers.get(caller)
        if store is None:
            store = self._callers[caller] = MeteredStore(self._store, UsageCounters(*caller, self._on_use), self._id)
        return store

    async def statuses(self) -> dict[str, dict[str, Any]]:
        """Return all members' statuses, cached for `SURVEY_KEEP_S`."""
        now = asyncio.get_running_loop().time()
        if self._survey is None or (self._survey.done() and now >= self._survey_until):
            self._survey = asyncio.ensure_future(self._store.statuses())
            self._survey_until = now + SURVEY_KEEP_S
        return await asyncio.shield(self._survey)

    async def close(self) -> None:
        """Stop reporting usage. The node then drops this worker's watch counts."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        others = [self._survey, *(caller.watches.ending for caller in self._callers.values())]
        tasks = [*self._reports, *filter(None, others)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _on_use(self, usage: UsageCounters, is_urgent: bool) -> None:
        self._active.add(usage)
        self._report_within(URGENT_S if is_urgent else REPORT_INTERVAL_S)

    def _report_within(self, delay_s: float) -> None:
        """Schedule a usage report in `delay_s`, unless an earlier one is scheduled."""
        if self._is_closed:
            return
        loop = asyncio.get_running_loop()
        due = loop.time() + delay_s
        if due < self._due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_at(due, self._begin_report)
            self._due = due

    def _begin_report(self) -> None:
        task = asyncio.ensure_future(self._report())
        self._reports.add(task)
        task.add_done_callback(self._reports.discard)

    async def _report(self) -> None:
        """Send the usage to the node. Collects and sends without yielding, so that watch counts arrive in order."""
        uses = [usage.take() for usage in [*self._active]]
        nameless = [use for use in uses if not use.name]
        if len(nameless) > ADDRESSES_MAX:
            # With too many addresses, building the response for `top` would stall the node.
            uses = [use for use in uses if use.name] + shortened(nameless)

        self._due = inf
        self._active = {usage for usage in self._active if usage.watches}
        if self._active:
            self._report_within(REPEAT_INTERVAL_S)
        # A plugin's own `Store` may lack this method.
        if hasattr(self._store, "tell_use"):
            # If the node is down, it loses its counts anyway.
            with suppress(RequestError):
                await cast(Accountant, self._store).tell_use(self._id, uses)
