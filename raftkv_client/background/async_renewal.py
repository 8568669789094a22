"""Renews the leases of an event loop, and notices when that loop is blocked.

A lock holder is still in its critical section during a blocking call, so a thread renews locks. An election or a
plain lease signals that the program is responsive, so a task renews it, and it expires if the loop hangs.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftkv_client.background.renewal import renew_on_thread
from raftkv_client.connections.async_pool import AsyncPool
from raftkv_client.connections.blocking_pool import BlockingPool
from raftkv_client.connections.local import background_work
from raftkv_client.steps.keepalive import Renewer
from raftkv_client.system import clock

__all__ = ["renew_beside_loop", "renew_on_loop"]

_BEATS_PER_TTL: Final = 20


def renew_on_loop(pool: AsyncPool, renewer: Renewer) -> Callable[[], object]:
    """Start a task that keeps leases alive, and return the function that stops it."""
    heartbeat = _Heartbeat(renewer)
    with background_work():
        task = asyncio.ensure_future(pool.run(renewer.rounds()))
    task.add_done_callback(lambda _task: renewer.end())
    task.add_done_callback(lambda _task: heartbeat.timer.cancel())
    renewer.check_home = heartbeat.check
    return task.cancel


def renew_beside_loop(pool: BlockingPool, loop_pool: AsyncPool, renewer: Renewer) -> Callable[[], object]:
    """Start renewing leases on a thread, or on the event loop if no thread can start. Return the stop function."""
    try:
        stop = renew_on_thread(pool, renewer)
    except RuntimeError:
        # No thread can start, for example in an `atexit` handler on Python 3.12.
        return renew_on_loop(loop_pool, renewer)
    renewer.check_home = _Heartbeat(renewer).check
    return stop


class _Heartbeat:
    """Detects a blocked event loop with a repeating timer, which runs until the renewer stops."""

    def __init__(self, renewer: Renewer) -> None:
        self._renewer = renewer
        self._loop = asyncio.get_running_loop()
        self._schedule()

    def _schedule(self) -> None:
        self._beat_at = clock()
        self._has_warned = False
        self.timer = self._loop.call_later(self._renewer.ttl / _BEATS_PER_TTL, self._beat)

    def _beat(self) -> None:
        self.check()
        if not self._renewer.has_ended:
            self._schedule()

    def check(self) -> None:
        """Record on each lease how long the loop has been blocked, and warn once if that exceeds the TTL.

        Thread-safe.
        """
        stall_s = clock() - self._beat_at
        ttl = self._renewer.ttl
        if stall_s < ttl / 2 or self._loop.is_closed():
            return

        holds = self._renewer.holds
        for hold in holds:
            hold.stall_s = stall_s

        if holds and stall_s > ttl and not self._has_warned:
            self._has_warned = True
            # On a thread of its own: the loop may be stuck in a log handler, whose mutex would stop the renewals.
            # No thread can start while the interpreter exits.
            with suppress(RuntimeError):
                threading.Thread(target=_warn, args=(holds[0].what, stall_s, ttl), daemon=False).start()


def _warn(what: str, stall_s: float, ttl: float) -> None:
    logging.getLogger("raftkv_client").warning(
        "the event loop that holds %s has been blocked for about %.1f s, longer than the ttl of %g s; move blocking "
        "calls to `asyncio.to_thread`",
        what,
        stall_s,
        ttl,
    )
