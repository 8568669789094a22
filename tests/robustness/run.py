"""One run: a cluster, clients, faults, and the checks at the end.

outcome = run(folder, engine="pysyncobj", schedule=lambda run: run.do("kill the leader"))
print(outcome)
assert outcome.faults == []
"""

from __future__ import annotations

import statistics
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from raftkv_testing.deployment import Deployment, wait_for
from tests.robustness.checker import Verdict, check
from tests.robustness.cluster import PATIENCE_S, Cluster
from tests.robustness.failure_findings import assert_failure_findings_end
from tests.robustness.faults import Run
from tests.robustness.history import History
from tests.robustness.holders import Holders
from tests.robustness.overload import describe_overload, sampling, was_overloaded
from tests.robustness.python_client import reaching
from tests.robustness.stalls import Turn, longest_turns, probed, stalls
from tests.robustness.tenants import Tenants
from tests.robustness.workload import FINAL_S, Workload
from tests.robustness.writers import Writers

__all__ = ["Outcome", "run", "slow_restarts"]

LEVELS = {"linearizable_reads": "linearizable", "lease_reads": "lease"}
"""Read levels, by the capability that promises them."""
GIVEN_UP_S = 10.0
"""Limit for every wait after a run has ended early, so that its report comes soon."""
RESTART_S = 5.0
"""Restarting one node should pause writes for half a second at most. A slow machine cannot explain ten times that."""
TURNS_SHOWN = 8
ResultT = TypeVar("ResultT")


@dataclass
class Outcome:
    """The result of a run. `str()` gives the report."""

    seconds: float
    operations: Counter[str]
    unknown: int
    refused: Counter[tuple[int, str]]
    happened: Counter[str]
    pauses_s: Mapping[str, list[float]]
    recoveries_s: list[float]
    """Time until every node served again, after each fault and restart."""
    lost: list[str] | None
    """None if the check could not run. The same goes for the next two."""
    unkept: list[str] | None
    """Broken guarantees of locks, leases and counters."""
    returned: list[str] | None
    """Older values that undid newer ones of the same client."""
    breaches: list[str] | None
    """Reads and writes beyond a name's rights."""
    etcd_faults: list[str] | None
    """Faults of watches, and kinds of work that etcd's client never did."""
    differences: list[str] | None
    duplicate_leaders: list[str]
    verdict: Verdict
    held: Counter[str]
    """Counts of the lock holders' outcomes."""
    written: Counter[str]
    tried: Counter[str]
    """Counts of the outcomes of requests with names."""
    through_etcd: Counter[str]
    through_python: Counter[str]
    compactions: Counter[str]
    turns: list[Turn] | None
    """The longest turns of event loops; None if they were not measured."""
    history: Path
    overload: list[str] = field(default_factory=list)
    """When the machine was too busy. It excuses no violation, but says whether to repeat the run."""
    quiet_failure: str = ""
    """The fault during which the run ended early, if the machine was not overloaded then."""
    slow: list[str] = field(default_factory=list)
    """Pauses in writes that the caller has found too long."""
    unexplained: Counter[str] = field(default_factory=Counter)
    """See `Run`."""
    notes: list[str] = field(default_factory=list)
    broken_off: list[str] = field(default_factory=list)
    """The reason why the run ended early, and the checks that could not run then."""
    interrupted: bool = False

    @property
    def faults(self) -> list[str]:
        """All violations, one sentence each."""
        verdict = [] if self.verdict.is_linearizable else [f"{self.verdict}; see {self.history.parent}"]
        return [
            *self.broken_off,
            *(self.lost or ()),
            *(self.unkept or ()),
            *(self.returned or ()),
            *(self.breaches or ()),
            *(self.etcd_faults or ()),
            *(self.differences or ()),
            *self.duplicate_leaders,
            *self.slow,
            *(() if self.turns is None else stalls(self.turns)),
            *verdict,
        ]

    def __str__(self) -> str:
        verdict = self.verdict
        refused = ", ".join(f"{times} x {status} {code}" for (status, code), times in self.refused.most_common())
        lines = [
            f"{sum(self.operations.values())} operations in {self.seconds:.0f} s: {_counted(self.operations)}",
            f"unknown outcomes: {self.unknown}; refusals: {refused or 'none'}",
            f"faults: {_counted(self.happened) or 'none'}",
            *(f"  {_times(name, times)}" for name, times in self.pauses_s.items()),
            *([f"all nodes serve again after {_seconds(self.recoveries_s)}"] if self.recoveries_s else []),
            f"acknowledged and lost: {_found(self.lost)}",
            f"locks, leases and counters: {_counted(self.held)}; promises not kept: {_found(self.unkept)}",
            f"the Python client: {_counted(self.written)}; older values that came back: {_found(self.returned)}",
            f"names: {_counted(self.tried) or 'none'}; requests beyond their rights: {_found(self.breaches)}",
            f"through etcd's client: {_counted(self.through_etcd) or 'nothing'}",
            f"watches of the Python client: {_counted(self.through_python) or 'none'}",
            f"compactions: {_counted(self.compactions) or 'none'}; faults of watches: {_found(self.etcd_faults)}",
            *(f"long turn of an event loop: {turn}" for turn in (self.turns or [])[:TURNS_SHOWN] if turn.seconds),
            f"differences between the nodes: {_found(self.differences)}",
            f"terms with two leaders: {_found(self.duplicate_leaders)}",
            f"leader changes that no fault explains: {_counted(self.unexplained) or 'none'}",
            f"verdict: {verdict} ({verdict.keys} keys, at most {verdict.longest} operations each)",
            *(f"overload: {span}" for span in self.overload or ["none"]),
            *(f"too slow: {pause}" for pause in self.slow),
            *self.notes,
            *self.broken_off,
            *([f"FAILED: {self._blame()}"] if self.faults and not self.interrupted else []),
        ]
        return "\n".join(lines)

    def _blame(self) -> str:
        if any((self.lost, self.returned, self.unkept, self.breaches, self.duplicate_leaders, self.verdict.illegal)):
            return "data, locks, rights or leadership are wrong, which no overload explains"
        if self.quiet_failure:
            return f"no overload during {self.quiet_failure!r}, so this is a fault of the store or of the rig"
        if self.overload:
            return "overload can explain a missed deadline, but no wrong answer; repeat the run on a quiet machine"
        return "the machine was not overloaded, so this is a fault of the store or of the rig"


def run(
    folder: Path,
    schedule: Callable[[Run], object],
    *,
    engine: str,
    seed: int = 1,
    stretch_s: float = 3.0,
    overlap: float = 0.0,
    patience_s: float = PATIENCE_S,
    last_reads_s: float = FINAL_S,
    etcd: bool = True,
    heavy: bool = False,
    **options: Any,
) -> Outcome:
    """Run a cluster under the faults that `schedule` injects. `options` go to the cluster. At the end, the nodes have
    `patience_s` to agree, and each kind of client `last_reads_s` for its checks. With `etcd`, some clients and
    watchers use etcd's client. With `heavy`, the history is compacted all the time, the nodes keep an audit log, and
    their event loops are measured.

    However `schedule` ends, even by an interrupt, the run so far is checked and the outcome gives the reason.
    """
    began = time.monotonic()
    broken_off: list[str] = []
    interrupted = False
    failed_in = None

    def unless_broken(work: Callable[[], ResultT]) -> ResultT | None:
        try:
            return work()
        except Exception as error:  # noqa: BLE001 - the outcome has it
            broken_off.append(f"then: {error!r}" if broken_off else traceback.format_exc())
            return None

    turns_file = folder / "loop-turns.jsonl"
    if heavy:
        options["environ"] = {**options.get("environ", {}), **probed(turns_file)}
    cluster = Cluster(folder / "cluster", engine=engine, etcd=etcd, audited=heavy, **options)
    with (
        cluster.started(),
        reaching(cluster.nodes),
        History(folder / "history.jsonl") as history,
        sampling() as samples,
    ):
        if etcd:  # the transport's own write, which its watches do not show, must get revision 1
            node = next(iter(cluster.nodes.values()))
            wait_for(lambda: node.call_etcd("kv/range", {"key": "YQ=="})[0] == 200, "a first revision", PATIENCE_S)
        capabilities = cluster.capabilities()
        levels = ["stale", *(level for capability, level in LEVELS.items() if capability in capabilities)]
        # While members run released code, nobody can hold a lock.
        holders = None if options.get("enter") else Holders(cluster.nodes, folder / "holders", seed=seed)
        writers = None if options.get("enter") else Writers(cluster.nodes, seed=seed)
        tenants = Tenants(cluster.nodes, seed=seed) if options.get("names") else None
        with (
            Workload(cluster.nodes, history, seed=seed, levels=levels) as workload,
            holders or nullcontext(),
            writers or nullcontext(),
            tenants or nullcontext(),
        ):
            done = Run(cluster, workload, seed, stretch_s, overlap)
            try:
                with workload.compacting_behind(lambda: holders.reached) if heavy else nullcontext():
                    schedule(done)
            except BaseException as error:  # noqa: BLE001 - a timeout of pytest's is no Exception either
                broken_off.append(traceback.format_exc())
                interrupted = isinstance(error, KeyboardInterrupt)
                patience_s = last_reads_s = GIVEN_UP_S
                failed_in = done.periods[-1] if done.periods else None
            breaches = unless_broken(tenants.finish) if tenants else []
            unkept = unless_broken(lambda: holders.finish(last_reads_s)) if holders else []
            returned = unless_broken(lambda: writers.finish(last_reads_s)) if writers else []
            lost = unless_broken(lambda: workload.finish(last_reads_s))
            etcd_faults = None if lost is None else workload.etcd_faults()
        if not broken_off:
            unless_broken(lambda: assert_failure_findings_end(cluster))
        differences = unless_broken(lambda: cluster.differences(patience_s))
        if broken_off:  # it may not stop when it is asked to
            cluster.each(Deployment.kill_all)
        return Outcome(
            seconds=time.monotonic() - began,
            operations=history.operations,
            unknown=history.unknown,
            refused=workload.refused,
            happened=done.faults,
            pauses_s=done.pauses_s,
            recoveries_s=done.recoveries_s,
            lost=lost,
            unkept=unkept,
            returned=returned,
            breaches=breaches,
            tried=tenants.happened if tenants else Counter(),
            etcd_faults=etcd_faults,
            through_etcd=workload.through_etcd,
            through_python=workload.through_python,
            compactions=workload.compactions,
            turns=longest_turns(turns_file) if heavy else None,
            differences=differences,
            duplicate_leaders=cluster.duplicate_leaders(),
            verdict=check(history.path, drawing=folder / "not-linearizable.html"),
            held=holders.happened if holders else Counter(),
            written=writers.happened if writers else Counter(),
            history=history.path,
            overload=describe_overload(samples, done.periods),
            quiet_failure=failed_in.name if failed_in and not was_overloaded(samples, failed_in) else "",
            unexplained=done.unexplained,
            notes=done.notes,
            broken_off=broken_off,
            interrupted=interrupted,
        )


def slow_restarts(pauses_s: Mapping[str, list[float]]) -> list[str]:
    """Describe the rolling restarts whose median pause in writes was too long."""
    restarts = {name: times for name, times in pauses_s.items() if name.endswith("is restarted")}
    return [_times(name, times) for name, times in restarts.items() if statistics.median(times) > RESTART_S]


def _counted(counter: Counter[str]) -> str:
    return ", ".join(f"{times} x {name}" for name, times in counter.most_common())


def _times(name: str, times: list[float]) -> str:
    return f"{name}: {len(times)} x, writes away for {_seconds(times)}"


def _seconds(times: list[float]) -> str:
    return f"{statistics.median(times):.2f} s (median), {max(times):.2f} s (worst)"


def _found(sentences: list[str] | None) -> str:
    return "not known" if sentences is None else "; ".join(sentences) or "none"
