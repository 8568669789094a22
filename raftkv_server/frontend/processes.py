"""The processes of a transport: the first one binds the address and supervises workers, which serve clients.

    run(3, work)     # `work(number)` in three processes, until SIGTERM

A worker that was killed or stopped is replaced. If a worker exits with an error, all of them stop, and the first
process exits with the same status; the supervisor of the node then decides how to continue.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable
from multiprocessing import get_context
from multiprocessing.process import BaseProcess
from typing import Final

from raftkv_server.process.children import die_with_parent
from raftkv_server.process.heartbeat import beat
from raftkv_server.process.heartbeat_table import INTERVAL_S
from raftkv_server.process.signals import Signals

__all__ = ["run"]

STOP_SIGNALS: Final = {signal.SIGTERM, signal.SIGINT}
RESTART_DELAY_S: Final = 0.1
"""Backoff before a killed worker is replaced, because its successor may fail in the same way."""

_logger = logging.getLogger("raftkv.transport")


def run(
    count: int,
    work: Callable[[int], None],
    *,
    refresh: Callable[[], object],
    stopping: Callable[[], None],
    stop_s: float,
) -> int:
    """Run `work(number)` in `count` processes; return the exit status after all have exited.

    On shutdown, this function calls `stopping`, sends SIGTERM to the workers, and kills those that are still running
    after `stop_s`. It calls `refresh` every second, and before it replaces a worker.
    """
    with Signals() as signals:

        def start(number: int) -> BaseProcess:
            worker = get_context("fork").Process(target=_enter, args=(signals, os.getpid(), work, number))
            signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
            worker.start()
            signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
            return worker

        workers = [start(number) for number in range(count)]
        status = 0
        while not (signals.stops or status):
            signals.wait([worker.sentinel for worker in workers], until=time.monotonic() + INTERVAL_S)
            beat()
            refresh()
            for number, worker in enumerate(workers):
                status = max(status, worker.exitcode or 0)  # a killed worker has a negative code, and is replaced
                if worker.exitcode is not None and not (status or signals.stops):
                    _logger.error("a worker exited with status %d", worker.exitcode, extra={"check": "crashes"})
                    time.sleep(RESTART_DELAY_S)
                    workers[number] = start(number)

        stopping()
        deadline = time.monotonic() + stop_s
        for worker in workers:
            worker.terminate()

        for worker in workers:
            worker.join(max(0.0, deadline - time.monotonic()))
            worker.kill()
        return status


def _enter(signals: Signals, parent_pid: int, work: Callable[[int], None], number: int) -> None:
    signals.__exit__()  # inherited handlers would swallow an early SIGTERM
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    die_with_parent(parent_pid)
    work(number)
