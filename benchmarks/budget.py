"""Count the Python calls and bytecodes of one put and one get, and compare them with the budget.

    python -m benchmarks.budget
    python -m benchmarks.budget --tree ../before --functions
    python -m benchmarks.budget --record

A count covers the worker and all nodes, for a request to the leader on `lmdb`. They run in one thread with a stopped
clock, so the machine's load has no effect. Timers, storage commits and C code are not counted.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.rig.peers import python_path
from raftkv_server.process.python_build import this_python
from tools.go.programs import ROOT
from tools.testing.needs import missing

BUDGET_FILE: Final = Path(__file__).with_suffix(".json")
ENGINES: Final = ("solo", "pysyncobj")
GROWTH_MAX: Final = 0.02
TIMEOUT_S: Final = 120.0


class Cost(NamedTuple):
    """What one request runs: its calls in total, and its bytecodes by function."""

    calls: float
    functions: Mapping[str, float]

    @property
    def bytecodes(self) -> float:
        return sum(self.functions.values())

    def exceeds(self, budget: Cost) -> bool:
        return max(self.calls / budget.calls, self.bytecodes / budget.bytecodes) > 1 + GROWTH_MAX

    def __str__(self) -> str:
        return f"{self.calls:.0f} calls, {self.bytecodes:,.0f} bytecodes"


def measure_costs(engine: str, tree: Path = ROOT) -> dict[str, Cost]:
    """Count the requests with the code in `tree`. Raises RuntimeError if a node or a request fails."""
    with tempfile.TemporaryDirectory(prefix="raftkv-") as folder:
        Path(folder, "benchmarks").symlink_to(ROOT / "benchmarks")  # takes precedence over that of `tree`
        environ = {"PYTHONPATH": python_path(tree, Path(folder)), "PYTHONHASHSEED": "0", "XDG_RUNTIME_DIR": folder}
        result = subprocess.run(
            [sys.executable, "-m", "benchmarks.counting", engine],
            cwd=folder,
            env={**os.environ, **environ},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    if result.returncode:
        raise RuntimeError(f"counting failed on {engine}:\n{result.stderr}")
    return {title: Cost(*cost) for title, cost in json.loads(result.stdout).items()}


def read_budget() -> dict[str, Cost]:
    return {title: Cost(**cost) for title, cost in json.loads(BUDGET_FILE.read_text()).items()}


def describe_changes(cost: Cost, budget: Cost) -> str:
    """List the functions whose bytecodes differ from the budget, the largest growth first."""
    names = sorted({*cost.functions, *budget.functions})
    changes = {name: cost.functions.get(name, 0) - budget.functions.get(name, 0) for name in names}
    names.sort(key=lambda name: -changes[name])
    return "".join(f"{changes[name]:+9.1f} {name}\n" for name in names if changes[name])


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tree", type=Path, default=ROOT, help="count another copy of the repository, from 0.1.7 on")
    parser.add_argument("--functions", action="store_true", help="list the functions that differ from the budget")
    parser.add_argument("--record", action="store_true", help="make the counts the new budget")
    options = parser.parse_args()
    if reason := missing("budget_python"):
        parser.error(f"{reason}; `make check` creates such an environment in .tox")
    if not (options.tree / "raftkv_core").is_dir():
        parser.error(f"{options.tree} is not a copy of this repository; make one with `git worktree add`")
    return options


def main() -> None:
    options = parse_options()
    print(this_python(), flush=True)
    costs: dict[str, Cost] = {}
    for engine in ENGINES:
        costs |= measure_costs(engine, options.tree.resolve())
    if options.record:
        tables = {title: cost._asdict() for title, cost in costs.items()}
        BUDGET_FILE.write_text(json.dumps(tables, indent=1, sort_keys=True) + "\n")
    for title, budget in read_budget().items():
        print(f"{title:20}{costs[title]!s:30}{costs[title].bytecodes / budget.bytecodes:.3f} of the budget")
        if options.functions:
            print(describe_changes(costs[title], budget))


if __name__ == "__main__":
    main()
