"""Each benchmark program runs to its end and prints its figures, with the smallest sizes that it accepts."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
THIS_TREE = shlex.quote(str(ROOT))
TIMEOUT_S = 1_800


class Run(NamedTuple):
    command: str
    figure: str
    """A regular expression for a figure that the program prints."""
    needs: str = ""
    """A prerequisite from `tools/testing/needs.py`."""
    judges_speed: bool = False
    """Whether it exits with 1 if the machine was too slow or too fast for its measurement."""


RUNS = [
    Run("compare --rounds 1 --seconds 0.05 --engine sidecar", r"HTTP: export.*\d", "wrk"),
    Run(
        f"compare --before {THIS_TREE} --engine solo --only ^put$ --rounds 1 --seconds 0.05 --details", r"commits.*\d"
    ),
    Run("compare --feature quotas --together --rounds 1 --seconds 0.05 --chart chart.svg", r"64 callers.*\d"),
    Run("distance --round-trips 1 --rounds 1 --seconds 0.05", r"follower: event.*\d"),
    Run("distance --observers --rounds 1 --seconds 0.05", r"event.*\d"),
    Run("failover --kills 1 --engine pysyncobj", r"watch.*\d"),
    Run("failover --silent --kills 1 --engine pysyncobj", r"watch.*\d"),
    Run("failover --restart --kills 1 --engine pysyncobj", r"pysyncobj: median \d"),
    Run(f"fleet --before {THIS_TREE} --engine pysyncobj --leases 30 --rounds 1 --seconds 0.5", r"HTTP, before.*\d"),
    Run("growth --scale 0.01 --only toml|view|half", r"etcd's port, half give up.*\d MiB", judges_speed=True),
    Run("kubernetes --rounds 1 --idle-seconds 0.1 --configmaps 8", r"8 ConfigMaps", "kubernetes"),
    Run("large --gigabytes 0.005 --stores sidecar", r"slowest write.*\d", judges_speed=True),
    Run("latency --rates 200 --starts 1 --rounds 1 --seconds 0.2 --directories . . .", r"200/s.*\d"),
    Run("local --rounds 1 --steady", r"gets/s, four processes.*\d[^$]*etcd's rate: \d"),
    Run(f"local --before {THIS_TREE} --rounds 1", r"times as many"),
    Run("many_clients --clients 20 --every-s 1 --rounds 1 --seconds 1", r"memory: -?\d+ KiB", "wrk"),
    Run("observability --rounds 1 --requests 64", r"trac.*\d"),
    Run("python_clients --starts 1 --seconds 0.05", r"list.*\d"),
    Run("renewals --nodes 1 --streams 1 --seconds 0.2", r"RaftKV: \d+ µs"),
    Run("profilers.apply", r"put.*\d", "valgrind"),
    Run("catch_up --writes 1000", r"caught up with 1,000 writes", "wrk"),
    Run("count --keys 1000 --rounds 1", r"the first took \d+ ms"),
    Run("large_delete --keys 1000", r"keys left: 0"),
    Run("neighbour --rounds 1 --seconds 0.2", r"p99", "wrk", judges_speed=True),
    Run("scrub --megabytes 50 --rounds 1 --seconds 1", r"puts keep|a scrub ended", "wrk", judges_speed=True),
    Run("timeline --requests 10", r"µs"),
]


def as_parameter(run: Run):
    marks = [pytest.mark.needs(run.needs)] if run.needs else []
    return pytest.param(run, marks=marks, id=" ".join(run.command.split()[:2]))


def test_every_program_has_a_run():
    """`test_budget.py` runs the budget, which needs one version of Python."""
    files = [*ROOT.glob("benchmarks/*.py"), *ROOT.glob("benchmarks/profilers/*.py")]
    programs = {file.stem for file in files if '__name__ == "__main__"' in file.read_text("utf-8")}
    covered = {run.command.split()[0].removeprefix("profilers.") for run in RUNS}
    assert programs - {"budget"} == covered


@pytest.mark.long
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("run", [as_parameter(run) for run in RUNS])
def test_program_prints_its_figures(run, tmp_path):
    module, *arguments = shlex.split(run.command)
    done = subprocess.run(
        [sys.executable, "-m", f"benchmarks.{module}", *arguments],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )

    output = done.stdout + done.stderr
    assert "Traceback" not in output, output
    assert done.returncode in ((0, 1) if run.judges_speed else (0,)), output
    assert re.search(run.figure, output), output
