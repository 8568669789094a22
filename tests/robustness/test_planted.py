"""Shows that the rig catches bugs planted in the processes of real nodes."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from raftkv_testing.deployment import wait_for
from raftkv_testing.mounts import Mounts
from tests.robustness.engines import ALL
from tests.robustness.faults import Run, cut_power
from tests.robustness.run import Outcome, run
from tests.robustness.stalls import BUDGET_S, PLANTED
from tools.go.programs import build
from tools.sidecar import PROGRAM

pytestmark = [pytest.mark.long, pytest.mark.timeout(300), pytest.mark.parametrize("engine", ALL)]
UNSYNCED = replace(PROGRAM, overlay={"internal/logstore/disk.go": PLANTED / "no_sync.go"})
"""The sidecar with its log's file replaced."""
ENOUGH_WRITES = 200
ENOUGH_WATCHES = 16
ENOUGH_READS = 200
LARGE_VALUE = bytes(1 << 20)
SEGMENTS_BYTES = 48 << 20
"""Three segments of a log on a small disk (cluster.py)."""
UNLIKE_S = 5.0
"""Time to wait for nodes that can never agree."""


def planted(bug: str) -> dict[str, str]:
    return {"PYTHONPATH": str(PLANTED), "PLANTED": bug}


def test_checker_catches_non_linearizable_local_reads(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None]
) -> None:
    """Reads served from local data are not linearizable, even without faults. The rig's comparison of the nodes
    proves nothing here, because it reads as the clients do.
    """

    def schedule(run: Run) -> None:
        run.workload.wait_for(ENOUGH_WRITES)

    outcome = run(tmp_path, schedule, engine=engine, environ=planted("local_reads"))
    report(outcome)
    assert outcome.verdict.illegal


def test_checker_detects_injected_stale_reads_and_lost_etcd_watch_events(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None]
) -> None:
    """The etcd transport's stale reads fit no order, and its resumed watches miss events."""

    def schedule(run: Run) -> None:
        run.workload.wait_for(ENOUGH_WRITES)
        wait_for(lambda: run.workload.through_etcd["watch"] >= ENOUGH_WATCHES, "resumed watches")
        wait_for(lambda: run.workload.through_etcd["read"] >= ENOUGH_READS, "reads through etcd's client")

    outcome = run(tmp_path, schedule, engine=engine, environ=planted("careless_etcd"))
    report(outcome)
    assert outcome.verdict.illegal
    assert any(fault.startswith("watcher all-moving: got") for fault in outcome.faults)


def test_checker_detects_injected_event_loop_stalls(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None]
) -> None:
    """A loop that computes for too long fails the run and is reported. One that was paused for longer does not."""

    def schedule(run: Run) -> None:
        wait_for(lambda: run.workload.through_etcd["compare-and-swap"], "a transaction through etcd's client")
        with mock.patch.object(run, "a_while", partial(time.sleep, 4 * BUDGET_S)):
            run.do("pause a machine")

    outcome = run(tmp_path, schedule, engine=engine, environ=planted("stalled_loops"), heavy=True)
    report(outcome)
    stalled = [turn for turn in outcome.turns if turn.seconds > BUDGET_S]
    assert {turn.process for turn in stalled} == {"node", "raftkv_transport_etcd"}
    assert all("sitecustomize.stalling" in turn.where for turn in stalled)
    assert outcome.faults == [f"an event loop stalled for {turn}" for turn in stalled]


def test_checker_detects_reads_with_a_revoked_token(tmp_path: Path, engine: str) -> None:
    """Writes with that token are still refused, by apply."""

    def schedule(run: Run) -> None:
        run.workload.wait_for(5 * ENOUGH_WRITES)

    outcome = run(tmp_path, schedule, engine=engine, environ=planted("rights_for_ever"), names=True)
    assert outcome.breaches, outcome
    assert all("too late" in breach and not breach.startswith(("a put", "a trans")) for breach in outcome.breaches)


@pytest.mark.needs("root", "loop_devices", "mount")
def test_checker_detects_acknowledgement_before_fsync(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None]
) -> None:
    """A power loss of all machines loses acknowledged writes. test_cluster.py shows that they survive with syncs."""

    def schedule(run: Run) -> None:
        run.workload.wait_for(ENOUGH_WRITES)
        run.happen("lose power")

    with Mounts() as mounts:
        outcome = run(
            tmp_path,
            schedule,
            engine=engine,
            options={"consensus.sidecar.program_file": build(UNSYNCED)} if engine == "sidecar" else {},
            environ=planted("no_sync"),
            mounts=mounts,
            patience_s=UNLIKE_S,
        )
    report(outcome)
    assert outcome.verdict.illegal


def test_checker_detects_a_vote_by_a_member_that_lost_its_disk(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None]
) -> None:
    """Two nodes have all writes. One goes down, and the other loses its disk and then votes for the third."""

    def schedule(run: Run) -> None:
        leader = run.cluster.leader()
        wiped, behind = run.cluster.followers()
        behind.kill_all()
        run.workload.wait_for(ENOUGH_WRITES)
        leader.kill_all()
        wiped.kill_all()
        shutil.rmtree(wiped.data)
        wiped.start(wait=False)
        behind.start(wait=False)
        run.workload.wait_for(1)
        leader.start(wait=False)

    outcome = run(tmp_path, schedule, engine=engine, environ=planted("same_disk"), patience_s=UNLIKE_S)
    report(outcome)
    assert outcome.lost


def test_checker_detects_a_partly_applied_entry(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None]
) -> None:
    """The nodes die with half a commit in storage, and restart from there."""

    def schedule(run: Run) -> None:
        run.workload.wait_for(ENOUGH_WRITES)
        wait_for(
            lambda: all((node.data / "run" / "halved").exists() for node in run.cluster.nodes.values()), "deaths"
        )
        run.cluster.wait_whole()

    environ = planted("half_an_entry")
    outcome = run(tmp_path, schedule, engine=engine, environ=environ, patience_s=UNLIKE_S, last_reads_s=UNLIKE_S)
    report(outcome)
    assert outcome.differences


@pytest.mark.needs("root", "loop_devices", "mount")
def test_checker_detects_a_log_trimmed_past_durable_storage(
    tmp_path: Path, engine: str, report: Callable[[Outcome], None]
) -> None:
    """After a power loss, storage ends before the log begins: each node waits for a whole member, and none serves.
    That ends the run early, and the report has everything recorded until then.
    """

    def schedule(run: Run) -> None:
        for number in range(SEGMENTS_BYTES // len(LARGE_VALUE)):
            run.one().served("PUT", f"/v1/kv/large{number % 8}", LARGE_VALUE)
        run.workload.wait_for(ENOUGH_WRITES)
        cut_power(run)
        nodes = run.cluster.nodes.values()
        for node in nodes:
            node.start(wait=False)
        wait_for(lambda: all("looking for an intact member" in node.output() for node in nodes), "lost stores")
        run.one().wait_ready(UNLIKE_S)

    with Mounts() as mounts:
        outcome = run(tmp_path, schedule, engine=engine, environ=planted("trimmed_too_far"), mounts=mounts)
    report(outcome)
    assert outcome.operations
    assert "readiness of the node" in outcome.faults[0]
