"""The watchdog kills processes that hang, and no others. The processes and the table are real; the time is not."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from raftkv_server.process.children import is_stopped
from raftkv_server.process.cpu_io_activity import Activity, read_activity
from raftkv_server.process.heartbeat_table import HeartbeatTable, Kind
from raftkv_server.process.watchdog import PROGRESS_BYTES, Watchdog
from raftkv_testing.waiting import wait_for

TIMEOUT_S = 10
CHILD = """
import asyncio, sys
from raftkv_server.process.heartbeat import *

def wait_for_orders():
    for line in sys.stdin:
        exec(line, globals())
        print(flush=True)

wait_for_orders()
"""
WATCHED = "start_heartbeat('job'); beat()"


class Rig:
    def __init__(self, stack):
        self.stack, self.now, self.logged, self.children = stack, 0.0, [], {}
        self.activity = Activity(False, 0.0, 0)
        self.table = stack.enter_context(closing(HeartbeatTable.create(TIMEOUT_S, lambda: self.now)))
        self.watchdog = Watchdog(self.table, lambda *_, **fields: self.logged.append(fields), lambda _: self.activity)

    def start(self, order=WATCHED):
        pipe, environ = subprocess.PIPE, {**os.environ, **self.table.environ}
        self.child = subprocess.Popen([sys.executable, "-c", CHILD], stdin=pipe, stdout=pipe, env=environ, text=True)
        self.stack.enter_context(self.child)
        self.stack.callback(self.child.kill)
        self.tell(order)
        self.table.beat()

    def tell(self, order):
        print(order, file=self.child.stdin, flush=True)
        assert self.child.stdout.readline()

    def checks_until_kill(self, most=100, *, step_s=1.0, computed_s=None, moved_bytes=0, starting=None):
        """Return None if the child survives. With `computed_s`, it is runnable and computes so long in each step."""
        for count in range(1, most + 1):
            self.now += step_s
            processor_s, moved = self.activity.processor_s, self.activity.moved_bytes
            self.activity = Activity(computed_s is not None, processor_s + (computed_s or 0), moved + moved_bytes)
            self.table.beat()
            if self.watchdog.check(self.now, self.children, starting):
                assert self.child.wait() == -signal.SIGKILL
                return count
            if not is_stopped(self.child.pid):
                self.tell("pass")  # by now it has handled any signal
        return None


@pytest.fixture
def rig():
    with ExitStack() as stack:
        yield Rig(stack)


def test_a_hung_process_is_killed_and_its_stack_logged(rig):
    """It has one more second after the timeout, to write its stack."""
    rig.start()
    assert rig.checks_until_kill() == TIMEOUT_S + 1
    assert "in wait_for_orders" in rig.logged[0]["stack"]
    rig.table.beat()
    assert not rig.table.silent


def test_process_that_makes_progress_is_not_killed(rig):
    """Beats, moved data and the work of a start count as progress. An endless loop does not."""
    rig.start()
    for _ in range(3):
        assert rig.checks_until_kill(TIMEOUT_S) is None
        rig.tell("beat()")
    assert rig.checks_until_kill(moved_bytes=PROGRESS_BYTES // 4) is None
    assert rig.checks_until_kill(computed_s=1.0, starting=rig.child.pid) is None
    assert rig.checks_until_kill(computed_s=1.0, moved_bytes=100) == TIMEOUT_S + 1


@pytest.mark.parametrize(("computed_s", "is_killed"), [(0.0, True), (0.01, False)])
def test_memory_growth_is_progress_only_if_the_process_runs(rig, computed_s, is_killed):
    """A process grows as it reads a mapped file. But the kernel also enlarges a stopped one, to form huge pages."""
    rig.start()
    killed = []
    for count in range(1, TIMEOUT_S + 2):
        rig.now += 1.0
        rig.activity = Activity(False, count * computed_s, 0, resident_bytes=count * PROGRESS_BYTES)
        rig.table.beat()
        killed += rig.watchdog.check(rig.now, rig.children)
    assert bool(killed) == is_killed


def test_touching_new_memory_shows_as_page_faults(rig):
    """The watchdog needs them to recognize a load that takes almost no CPU time."""
    rig.start()
    before = read_activity(rig.child.pid)
    rig.tell("loaded = b'x' * (64 << 20)")
    assert read_activity(rig.child.pid).page_faults > before.page_faults


def test_cpu_starvation_and_suspension_are_not_hangs(rig):
    """Neither waiting for a processor nor a pause of the whole machine brings a process near its timeout."""
    rig.start()
    assert rig.checks_until_kill(1, step_s=86_400) is None
    assert rig.table.silence_s(Kind.OTHER) < 2
    assert rig.checks_until_kill(10 * TIMEOUT_S, computed_s=0.05) is None


@pytest.mark.long
def test_hang_timeout_doubles_after_each_kill_and_resets_when_healthy(rig):
    """Each successor gets twice the time, until one has been healthy for long."""
    counts = []
    for healthy_s in (0, 0, 0, 10 * TIMEOUT_S):
        rig.now += healthy_s
        rig.start("start_heartbeat('worker', is_worker=True); beat()")
        counts.append(rig.checks_until_kill() - 1)
    assert counts == [5, 10, 20, 5]


@pytest.mark.long
def test_child_that_sends_no_heartbeats_is_killed_only_if_suspended_by_sigstop(rig):
    """The first process of an outside transport may be any program."""
    rig.start("pass")
    rig.children[rig.child.pid] = "transport other"
    assert rig.checks_until_kill() is None
    rig.child.send_signal(signal.SIGSTOP)
    wait_for(lambda: is_stopped(rig.child.pid))
    assert rig.checks_until_kill() == TIMEOUT_S + 1


@pytest.mark.long
@pytest.mark.parametrize("then", ["pass", "task.cancel(); loop.run_until_complete(asyncio.wait([task]))"])
def test_plugin_with_a_stopped_event_loop_is_not_killed(rig, then):
    """A plugin's own program is not killed while its event loop does not run."""
    rig.start("loop = asyncio.new_event_loop(); task = loop.create_task(send_heartbeats())")
    rig.tell("loop.run_until_complete(asyncio.sleep(0))")
    assert rig.checks_until_kill(2) is None
    assert rig.child.pid in rig.table.silent
    rig.tell(then)
    assert rig.checks_until_kill() is None


def test_read_activity_reports_whether_a_process_is_runnable_and_its_io_bytes(rig):
    """A process that waits is not runnable, and what it reads counts as moved."""
    rig.start()
    wait_for(lambda: not read_activity(rig.child.pid).is_runnable)
    before = read_activity(rig.child.pid)
    rig.tell(f"kept = open('/dev/urandom', 'rb').read({16 * PROGRESS_BYTES})")
    assert read_activity(rig.child.pid).moved_bytes > before.moved_bytes + PROGRESS_BYTES
    assert read_activity(os.getpid()).is_runnable


def test_endless_loop_right_after_startup_is_killed(rig):
    """A service that loops as soon as its event loop has turned is killed."""
    rig.start(
        "start_heartbeat('service'); loop = asyncio.new_event_loop(); task = loop.create_task(send_heartbeats())"
    )
    rig.tell("loop.run_until_complete(asyncio.sleep(0))")
    assert rig.checks_until_kill(computed_s=1.0) is not None


def test_slow_reads_count_as_progress_even_after_the_process_frees_memory(rig):
    """A process that frees much memory and then reads slowly is not killed."""
    rig.watchdog = Watchdog(rig.table, lambda *_, **__: None)
    rig.start(f"{WATCHED}; kept = b'x' * (64 << 20); zeros = open('/dev/zero', 'rb')")
    for _ in range(3 * TIMEOUT_S):
        wait_for(lambda: not read_activity(rig.child.pid).is_runnable)
        assert rig.checks_until_kill(1) is None
        rig.tell(f"kept = zeros.read({PROGRESS_BYTES})")


def test_idle_threaded_plugin_is_not_killed(rig):
    """A threaded program that runs its event loop only during requests is not killed while it is idle."""
    rig.start("import threading; loop = asyncio.new_event_loop(); task = loop.create_task(send_heartbeats())")
    rig.tell("request = threading.Thread(target=loop.run_until_complete, args=[asyncio.sleep(0)])")
    rig.tell("request.start(); request.join()")
    rig.tell("for each in threading.enumerate()[1:]: each.join()")
    assert rig.checks_until_kill() is None


def test_busy_looping_worker_is_killed_despite_io(rig):
    """A worker may wait for a slow disk, but not compute for its whole timeout while it logs or fills memory."""
    rig.start("start_heartbeat('worker', is_worker=True); beat()")
    assert rig.checks_until_kill(moved_bytes=PROGRESS_BYTES) is None
    assert rig.checks_until_kill(computed_s=1.0, moved_bytes=PROGRESS_BYTES) == TIMEOUT_S / 2 + 1


def test_reloading_a_store_counts_as_progress(rig):
    """Loading counts as progress, also while the process has less memory than before."""
    sizes = iter([1 << 30, *range(0, 1 << 30, PROGRESS_BYTES)])
    loading = (Activity(False, 0.0, 0, size, page_faults) for page_faults, size in enumerate(sizes))
    rig.watchdog = Watchdog(rig.table, lambda *_, **__: None, lambda _: next(loading))
    rig.start()
    assert rig.checks_until_kill() is None


def test_process_with_a_stuck_thread_is_killed_despite_io(rig):
    """Its successor gets twice the time, as after any hang."""
    for factor in (1, 2):
        rig.start(f"{WATCHED}; from raftkv_server.process.heartbeat import set_stuck; set_stuck(True); beat()")
        assert rig.checks_until_kill(moved_bytes=1 << 30) == factor * TIMEOUT_S + 1


@pytest.mark.parametrize(
    ("io", "moved_bytes"), [("char: 1\nwchar: 2\nsyscr: 64\n", 3), ("wchar: n/a\nother\n", 0), (None, 0)]
)
@pytest.mark.parametrize("stat", ["", "7 (a name) S 1 7", "7 (a name) S" + " -" * 50])
def test_missing_proc_counters_count_as_zero(tmp_path, stat, io, moved_bytes) -> None:
    """A sandbox such as gVisor may omit or rename fields, and omit whole files."""
    (tmp_path / "7").mkdir()
    (tmp_path / "7/stat").write_text(stat)
    if io is not None:
        (tmp_path / "7/io").write_text(io)
    assert read_activity(7, tmp_path) == Activity(False, 0.0, moved_bytes, 0)
