"""Injects every fault that this machine allows, at random and partly overlapping, for a given time:

    make soak ARGS="--minutes 60"

Or only a given number of kills:

    make soak ARGS="--kills 100"

Without these options both are short, and show that the schedules work.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raftkv_testing.mounts import Mounts
from raftkv_testing.namespaces import Network
from tests.robustness.cluster import KEEP_ENTRIES
from tests.robustness.conftest import KILLS, MINUTES
from tests.robustness.engines import ALL, APART
from tests.robustness.faults import (
    COMPACTIONS,
    DISK,
    ENGINES,
    MEMBERS,
    NETWORK,
    OBSERVERS,
    PROCESSES,
    REJECTS,
    Run,
    set_role,
)
from tests.robustness.gray import GRAY, NEEDS, slow_recoveries
from tests.robustness.hangs import ENGINE_HANGS, HANGS, SERVICE
from tests.robustness.heavy import HEAVY
from tests.robustness.run import Outcome, run, slow_restarts
from tests.support.old_code import released
from tools.testing.needs import missing

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SHORT_MINUTES = 0.2
SHORT_KILLS = 3
OVERLAP = 0.3
ALL_AFTER = 5
"""Number of single-node kills before each kill of all nodes."""


def runs_alone(engine: str) -> bool:
    """Return whether the engine runs in its own process."""
    return engine in APART


@pytest.mark.parametrize("engine", ALL)
def test_invariants_hold_under_all_faults_combined(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None], pytestconfig: pytest.Config
) -> None:
    """Nothing acknowledged is lost, the history is linearizable, the nodes agree, rights hold, watchers
    get every change, and no event loop stalls.
    """
    minutes = pytestconfig.getoption(MINUTES)
    names = [*PROCESSES, *MEMBERS, *COMPACTIONS, *HEAVY, *HANGS]
    if runs_alone(engine):
        names += ENGINES | ENGINE_HANGS
    options: dict[str, Any] = {"environ": SERVICE | ({KEEP_ENTRIES[engine]: "100"} if minutes else {})}
    voters, observers = map(pytestconfig.getoption, ("--members", "--observers"))
    machines = options["machines"] = tuple(f"node{number + 1}" for number in range(voters + observers))
    names += [*OBSERVERS] * bool(observers)
    if pytestconfig.getoption("--mixed"):
        options["older"] = released(tmp_path / "released", engine)
    notes = []
    with ExitStack() as stack:
        for needs, faults, option, made in (
            (("root", "namespaces", "packet_filters"), NETWORK, "network", lambda: Network(machines)),
            (("root", "namespaces", "packet_filters", "nft"), REJECTS, "network", None),
            (NEEDS, GRAY, "network", None),
            (("root", "loop_devices", "mount"), DISK, "mounts", Mounts),
        ):
            if reasons := [reason for need in needs if (reason := missing(need))]:
                notes.append(f"left out, because the machine {', '.join(reasons)}: {', '.join(faults)}")
            else:
                names += faults
                options[option] = options.get(option) or stack.enter_context(made())

        def schedule(run: Run) -> None:
            for machine in machines[voters:]:
                set_role(run, machine, "observer")
            until = time.monotonic() + 60 * (minutes or SHORT_MINUTES)
            left: list[str] = []
            while time.monotonic() < until:
                left = left or run.choice.sample(names, len(names))  # each fault once, before any comes again
                run.do(left.pop())

        outcome = run(
            tmp_path,
            schedule,
            engine=engine,
            seed=pytestconfig.getoption("--seed"),
            stretch_s=30.0 if minutes else 2.0,
            overlap=OVERLAP,
            names=True,
            heavy=True,
            **options,
        )
    if minutes:  # never in a short run, which may meet one slow moment and no other
        outcome.slow = slow_restarts(outcome.pauses_s) + slow_recoveries(outcome.pauses_s)
        missed = [name for name in names if name not in outcome.happened]
        notes.append(f"faults that the run did not reach: {', '.join(missed) or 'none'}")
    outcome.notes += notes
    report(outcome)
    assert outcome.faults == []
    assert outcome.happened
    assert outcome.tried["read"]
    if minutes:
        assert outcome.compactions
        assert not outcome.unexplained


@pytest.mark.parametrize("engine", ALL)
def test_invariants_hold_under_repeated_kills(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None], pytestconfig: pytest.Config
) -> None:
    """Kill the leader under load, and all nodes. A separate engine process is killed too, alone and with its node."""
    kills = pytestconfig.getoption(KILLS) or SHORT_KILLS
    names = ["kill the leader"]
    if runs_alone(engine):
        names += ["kill an engine", "kill node and engine"]

    def schedule(run: Run) -> None:
        for number in range(kills):
            run.do(names[number % len(names)])
            if number % ALL_AFTER == ALL_AFTER - 1:
                run.do("kill all")

    outcome = run(tmp_path, schedule, engine=engine, seed=pytestconfig.getoption("--seed"))
    report(outcome)
    assert outcome.faults == []
