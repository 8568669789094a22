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
from functools import partial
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
    """Run `work(number)` in `count` processes, until a stop signal or a worker's error; return the exit status.

    On shutdown, this function calls `stopping`, sends SIGTERM to the workers, and kills those that are still running
    after `stop_s`. It calls `refresh` every second, and before it replaces a worker.
    """
    with Signals() as signals:
        start_worker = partial(_start_worker, signals, work)
        workers = [start_worker(number) for number in range(count)]
        status = _supervise(workers, signals, start_worker, refresh)
        stopping()
        _stop_workers(workers, stop_s)
        return status


def _start_worker(signals: Signals, work: Callable[[int], None], number: int) -> BaseProcess:
    """Fork a worker. Stop signals stay blocked in it until it has removed the handlers that it inherits."""
    worker = get_context("fork").Process(target=_enter, args=(signals, os.getpid(), work, number))
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    worker.start()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    return worker


def _supervise(
    workers: list[BaseProcess],
    signals: Signals,
    start_worker: Callable[[int], BaseProcess],
    refresh: Callable[[], object],
) -> int:
    """Replace workers that were killed or exited cleanly, until a stop signal arrives or one exits with an error.

    Returns that worker's exit status, or 0 after a stop signal.
    """
    error_status = 0
    while not (signals.stops or error_status):
        signals.wait([worker.sentinel for worker in workers], until=time.monotonic() + INTERVAL_S)
        beat()
        refresh()
        for number, worker in enumerate(workers):
            # A running worker has the code None and a killed one a negative code, so neither counts as an error.
            error_status = max(error_status, worker.exitcode or 0)
            has_exited = worker.exitcode is not None
            if has_exited and not (signals.stops or error_status):
                _logger.error("a worker exited with status %d", worker.exitcode, extra={"check": "crashes"})
                time.sleep(RESTART_DELAY_S)
                workers[number] = start_worker(number)
    return error_status


def _stop_workers(workers: list[BaseProcess], timeout_s: float) -> None:
    """Send SIGTERM to the workers, and kill those that are still running after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    for worker in workers:
        worker.terminate()
    for worker in workers:
        worker.join(max(0.0, deadline - time.monotonic()))
        worker.kill()


def _enter(signals: Signals, parent_pid: int, work: Callable[[int], None], number: int) -> None:
    # The inherited signal handlers would swallow an early SIGTERM.
    signals.__exit__()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    die_with_parent(parent_pid)
    work(number)
