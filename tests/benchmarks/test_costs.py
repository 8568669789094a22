"""A cluster's memory and CPU time are measured although one of its processes or threads has just exited."""

import os
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from benchmarks.rig import costs
from benchmarks.rig.processes import EXITED, CpuMeter, count_wakeups, own_memory_mib, processes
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


def test_total_cpu_time_does_not_fall_when_a_process_exits():
    meter = CpuMeter()
    program = "print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        before_s = meter.read_s([child.pid])
        child.communicate(b"\n")
    assert meter.read_s([child.pid]) == before_s > 0


def test_memory_of_a_process_that_is_not_reaped_yet_counts_as_exited():
    with subprocess.Popen([sys.executable, "-c", ""]) as child:
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        with pytest.raises(EXITED):
            own_memory_mib(child.pid)


def test_descendants_of_a_process_are_found():
    with subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE) as child:
        assert child.pid in processes(os.getpid())


def test_exited_thread_does_not_hide_the_wakeups_of_the_others(monkeypatch):
    with subprocess.Popen([sys.executable, "-c", ""]) as exited:
        threads = [SimpleNamespace(id=exited.pid), *psutil.Process().threads()]
    monkeypatch.setattr(psutil.Process, "threads", lambda _process: threads)
    assert count_wakeups(os.getpid()) > 0
