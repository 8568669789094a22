"""This process's heartbeat. The supervisor's `Watchdog` replaces a process whose heartbeat has stopped.

    start_heartbeat("transport http")     # early in the process's life
    beat()                                # then every second, from the loop that does its work

A process that calls `frontend.worker.connect` needs neither: its store sends heartbeats while the event loop runs.
Without a supervisor, nothing here has an effect.
"""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import os
import signal
import threading
from collections.abc import Callable
from functools import cache
from typing import Final

from raftkv_core.values import Finding
from raftkv_server.process.heartbeat_table import HEARTBEATS, INTERVAL_S, STACK_SIGNAL, HeartbeatTable, Kind

__all__ = [
    "beat",
    "hang_findings",
    "liveness_failure",
    "send_heartbeats",
    "set_stuck",
    "shared_memory",
    "start_heartbeat",
]

NODE_SILENCE_S: Final = 4.5
"""Seconds without a heartbeat from the node process, after which workers make their clients fail over."""
FINDING_SILENCE_S: Final = 10.0
FINDING_START_S: Final = 30.0
"""Silence tolerated before a warning, for a process with at most one heartbeat, which may still be importing."""


def start_heartbeat(name: str, *, is_worker: bool = False, is_node: bool = False) -> None:
    """Register this process with the supervisor's watchdog until it exits.

    `name` is for logs and findings. A worker holds clients' connections but no state, so it is replaced in half the
    time.
    """
    table = _table(os.getpid())
    if table is not None and not table.has_joined:
        faulthandler.register(STACK_SIGNAL, table.descriptor)
        kind = Kind.WORKER if is_worker else Kind.OTHER
        table.join(Kind.NODE if is_node else kind, name)


def beat() -> None:
    """Send a heartbeat to show that this process's main loop is running. Never blocks."""
    table = _table(os.getpid())
    if table is not None:
        table.beat()


def set_stuck(is_stuck: bool) -> None:
    """Report whether an essential thread hangs. If so, the watchdog treats the process as hung despite heartbeats."""
    table = _table(os.getpid())
    if table is not None:
        table.is_stuck = is_stuck


async def send_heartbeats(
    set_node_silent: Callable[[bool], None] = lambda _is_silent: None,
    set_node_stuck: Callable[[bool], None] = lambda _is_stuck: None,
) -> None:
    """Send heartbeats to the supervisor's watchdog until cancelled, through a table that all processes share.

    After each one, the callbacks learn whether the node process has stopped its heartbeats, and whether its storage
    hangs. A process that has not registered with `start_heartbeat` is watched only while this coroutine runs.
    """
    table = _table(os.getpid())
    if table is None:
        # This process runs without a supervisor.
        return

    has_ended = threading.Event()
    is_registered_here = not table.has_joined
    if is_registered_here:
        _join_while_loop_runs(table, has_ended)

    try:
        while True:
            # The first beat precedes the sleep, because until then the watchdog mistakes a hang for a slow start.
            table.beat()
            set_node_silent(table.silence_s(Kind.NODE) > NODE_SILENCE_S)
            set_node_stuck(any(process.kind == Kind.NODE for process in table.stuck.values()))
            await asyncio.sleep(INTERVAL_S)
    finally:
        if is_registered_here:
            has_ended.set()
            table.leave()


def _join_while_loop_runs(table: HeartbeatTable, ended: threading.Event) -> None:
    """Register in the watchdog's heartbeat table, and deregister if the current event loop stops running.

    A plugin's program may run its loop only during requests, and must not be killed as hung in between. The watchdog
    sends STACK_SIGNAL before it kills, so the main thread deregisters in the signal's handler. Other threads cannot
    install a handler, so their loop is polled instead, until `ended` is set.
    """
    loop = asyncio.get_running_loop()
    is_main_thread = threading.current_thread() is threading.main_thread()

    def leave_if_idle(*_arguments: object) -> None:
        if not loop.is_running():
            table.leave()

    def poll() -> None:
        while table.has_joined and not ended.wait(INTERVAL_S):
            leave_if_idle()

    # faulthandler dumps the stack, and then chains to the handler that preceded it, so it must be installed last.
    faulthandler.unregister(STACK_SIGNAL)
    if is_main_thread:
        signal.signal(STACK_SIGNAL, leave_if_idle)

    faulthandler.register(STACK_SIGNAL, table.descriptor, chain=is_main_thread)
    table.join(Kind.WORKER, "worker of a plugin")
    if not is_main_thread:
        threading.Thread(target=poll, name="raftkv-heartbeat", daemon=True).start()


def liveness_failure() -> str:
    """Return why the whole node needs a restart from outside, or "". The supervisor replaces every process but
    itself."""
    table = _table(os.getpid())
    if table is not None and 0 < table.timeout_s / 2 < table.silence_s(Kind.SUPERVISOR):
        return "the supervisor hangs; restart the node"
    return ""


def hang_findings() -> list[Finding]:
    """Return a warning for each of the node's other processes that has stopped sending heartbeats."""
    table = _table(os.getpid())
    if table is None:
        return []

    return [
        Finding(
            "hung_process",
            "warning",
            f"its {each.name} (pid {each.pid}) has had no heartbeat for {each.seconds:.0f} s",
            _remedy(table, each.kind),
        )
        for each in table.silent.values()
        if each.seconds > (FINDING_SILENCE_S if each.beats > 1 else FINDING_START_S)
    ]


def _remedy(table: HeartbeatTable, kind: int) -> str:
    if kind == Kind.SUPERVISOR:
        return "Failed processes are not restarted meanwhile. Resume it with `kill -CONT`, or restart the node"
    if not table.timeout_s:
        return "It is not restarted, as node.hang_timeout_s is 0. Resume it, or end it with `kill -KILL`"
    return "It will be restarted unless it makes progress. If this lasts, check the machine's disk and load"


@cache
def shared_memory() -> memoryview | None:
    """Return the memory in which this node's processes share their `FailureStreaks`; None without a supervisor."""
    table = _table(os.getpid())
    return None if table is None else table.map_shared()


@cache
def _table(_pid: int) -> HeartbeatTable | None:
    """Open the shared heartbeat table, once per process id so that a fork opens its own."""
    variable = os.environ.get(HEARTBEATS)
    if variable:
        try:
            return HeartbeatTable.open(variable)
        except OSError as error:
            logging.getLogger("raftkv").warning("hang detection is off for this process: %s", error)
    return None
