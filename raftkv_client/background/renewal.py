"""Renews leases on a thread: all those of `Client`, and the locks and semaphores of `AsyncClient`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv_client.connections.blocking_pool import BlockingPool, Stopped
from raftkv_client.connections.local import background_work
from raftkv_client.forks import start_daemon
from raftkv_client.latch import Latch
from raftkv_client.steps.keepalive import Renewer

__all__ = ["THREAD_LIFE_MIN_S", "renew_on_thread"]

THREAD_LIFE_MIN_S: Final = 0.05
"""Minimum lifetime of a renewal thread, so that consecutive short locks share it.

Starting a thread for each lock would take 40 % of the client's time.
"""


def renew_on_thread(pool: BlockingPool, renewer: Renewer) -> Callable[[], object]:
    """Start a thread that keeps leases alive, and return the function that stops it."""
    stop_requested = Latch()

    def pause(seconds: float) -> None:
        if stop_requested.wait(seconds):
            raise Stopped

    def keep() -> None:
        try:
            with background_work():
                pool.run(renewer.rounds(), pause)
        except Stopped:
            pass
        finally:
            renewer.end()

    start_daemon(keep)
    return stop_requested.set
