"""A cluster's memory and CPU time are measured although one of its processes has just exited."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from benchmarks.rig import costs
from benchmarks.rig.work import Server

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@pytest.fixture
def server(monkeypatch):
    with subprocess.Popen([sys.executable, "-c", ""]) as exited:
        exited.wait()
    monkeypatch.setattr(costs, "processes", lambda root: [exited.pid, root])
    return Server("test", "", "", (os.getpid(),))


def test_memory_of_the_running_processes_is_measured(server):
    assert costs.measure_memory_mib(server) > 1


def test_cpu_time_of_the_running_processes_is_measured(server):
    def measure(_server, _seconds):
        sum(range(1_000_000))
        return SimpleNamespace(rate=1, p99_ms=1, operations=1)

    sample = costs.take_sample(SimpleNamespace(measure=measure), server, 1, with_details=False)
    assert sample.costs[costs.CPU_US] > 0
