"""Faults that stop one process of a member for long, and check that watchers get each change in time meanwhile."""

from __future__ import annotations

import os
import signal
import time
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv_testing.deployment import ProcessKind, wait_for
from tests.robustness.cluster import PATIENCE_S
from tests.robustness.stalls import PLANTED
from tests.robustness.watching import QUIET, Plan

if TYPE_CHECKING:
    from tests.robustness.faults import Run

__all__ = ["ENGINE_HANGS", "HANGS", "SERVICE"]

STRETCHES: Final = 4
"""A hang lasts up to this many times as long as other faults: two minutes in a long run."""
TIMEOUT_S: Final = 60.0
"""The default of `node.hang_timeout_s`."""
LATE_S: Final = 20.0
"""A member has ten seconds to end its watches. The rest is for the client, on a busy machine."""
SERVICE: Final = {"RAFTKV_PLUGINS__FILES": str(PLANTED / "idle_service.py"), "RAFTKV_SERVICE__USE": "idle"}
"""The environment that gives each node a service."""


def hang(who: ProcessKind, run: Run) -> None:
    """Stop a process, until it is replaced or a random time is over."""
    node = run.choice.choice(run.cluster.of_this_release())
    pid = run.choice.choice(wait_for(lambda: node.pids(who), f"a {who}", PATIENCE_S))
    timeout_s = TIMEOUT_S * 2 ** run.replaced[node.process.pid, who] / (2 if who == "worker" else 1)
    run.workload.wait_for_watchers()
    began, lasts_s = time.monotonic(), STRETCHES * run.stretch_s * run.choice.random() ** 0.5
    written: deque[tuple[float, int]] = deque()
    os.kill(pid, signal.SIGSTOP)
    try:
        while pid in node.pids(who) and (now := time.monotonic()) < began + lasts_s:
            assert who == "supervisor" or now < began + timeout_s + LATE_S, f"the hung {who} was not replaced"
            written.append((now, run.workload.revision))
            while written[0][0] < now - LATE_S:
                late = run.workload.watchers_behind(written.popleft()[1], partial(_gets_by, who))
                assert not late, f"{late} lack a change after {LATE_S} s, while a {who} of {node.node_id} hangs"
            time.sleep(0.5)
        if pid not in node.pids(who):
            run.replaced[node.process.pid, who] += 1
            run.notes.append(f"a hung {who} was replaced after {time.monotonic() - began:.0f} s")
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    run.workload.wait_for_watchers()


def _gets_by(who: ProcessKind, plan: Plan) -> bool:
    """Return whether a watcher must go on without the process. The others may wait for its replacement."""
    if plan.prefix == QUIET or who == "worker":
        return False
    if who == "node":
        return plan.is_python or plan.fails_over
    return who != "engine" or plan.is_python or plan.needs_leader


HANGS: Final = {f"hang a {who}": partial(hang, who) for who in ("node", "worker", "master", "service", "supervisor")}
ENGINE_HANGS: Final = {"hang an engine": partial(hang, "engine")}
