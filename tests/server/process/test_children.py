"""Children end with their parent, whatever ends it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from raftkv_server.process.children import PARENT_PID, READY_FD, Child, notify_ready
from raftkv_testing.waiting import wait_for

FOLLOWER = "import sys, time; from raftkv_server.process.children import follow_supervisor; follow_supervisor()\n"


@pytest.fixture
def started() -> Iterator[list[Child]]:
    """Children that are killed and reaped when the test is over."""
    children: list[Child] = []
    yield children
    for child in children:
        child.kill()
        while child.poll() is None:
            os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)


def gone(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


CONNECTED = """
import asyncio, time
from raftkv_core.errors import ConfigError
from raftkv_server.frontend.worker import connect
try:
    asyncio.run(connect("/nowhere"))
except ConfigError:
    pass
"""


@pytest.mark.parametrize("begins", [FOLLOWER, CONNECTED])
def test_a_child_does_not_outlive_a_killed_parent(begins: str) -> None:
    """kill -9 of the parent ends the child, even a transport's process that only connected to its node."""
    child = begins + "print('following', flush=True); time.sleep(60)"
    parent = (
        "import sys, time; from raftkv_server.process.children import Child; import os\n"
        f"print(Child([sys.executable, '-c', {child!r}], environ=os.environ).pid, flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", parent], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        first, second = sorted((process.stdout.readline(), process.stdout.readline()))  # parent and child print
        pid = int(first)
        assert second == "following\n"
        process.send_signal(signal.SIGKILL)
        process.wait()
        wait_for(lambda: gone(pid))


def test_sighup_does_not_terminate_a_child(started: list[Child]) -> None:
    """A tool that has renewed a certificate may send it to every process of a node. The parent still hears it."""
    code = "import signal, sys; signal.raise_signal(signal.SIGHUP); sys.exit(7)"
    started.append(Child([sys.executable, "-c", code], environ=os.environ))
    wait_for(lambda: started[0].poll() is not None)
    assert started[0].poll() == 7
    assert signal.SIGHUP not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_child_exits_immediately_if_its_parent_is_already_dead() -> None:
    """The child notices a parent that died before the child could ask the kernel."""
    environ = {**os.environ, PARENT_PID: "1" if os.getpid() != 1 else "2"}
    command = [sys.executable, "-c", FOLLOWER + "print('still here')"]
    ended = subprocess.run(command, check=False, env=environ, stdout=subprocess.PIPE)
    assert ended.returncode == -signal.SIGKILL
    assert ended.stdout == b""


def test_manually_started_process_outlives_its_parent() -> None:
    """Without a supervisor in the environment, the process outlives the shell that started it."""
    child = FOLLOWER + "import os; parent = int(sys.argv[1]); os.kill(parent, 9)\n"
    child += "while os.getppid() == parent: time.sleep(0.01)\nprint('still here')"
    environ = {name: value for name, value in os.environ.items() if name != PARENT_PID}
    shell = ["sh", "-c", '"$@" $$ & wait', "sh", sys.executable, "-c", child]
    ended = subprocess.run(shell, check=False, env=environ, stdout=subprocess.PIPE)
    assert ended.stdout == b"still here\n"


def test_grandchildren_exit_with_their_parent(started: list[Child], tmp_path: Path) -> None:
    """A dead master's workers end too, even those that did not ask for it."""
    grandchild = tmp_path / "grandchild"
    child = Child(["sh", "-c", f"sleep 60 & echo $! > {grandchild}.new; mv {grandchild}.new {grandchild}"],
                  environ=os.environ)  # fmt: skip
    started.append(child)
    assert wait_for(lambda: child.poll() is not None)
    assert child.poll() == 0
    wait_for(lambda: gone(int(grandchild.read_text())))


def test_child_exit_status_is_reported_unchanged(started: list[Child]) -> None:
    """An exit status is reported unchanged, and a signal as its negative number."""
    for command, code in (("exit 3", 3), ("kill -KILL $$", -signal.SIGKILL)):
        child = Child(["sh", "-c", command], environ=os.environ)
        started.append(child)
        wait_for(lambda child=child: child.poll() is not None)
        assert child.poll() == code
        child.terminate()
        child.kill()


def test_notify_ready_writes_one_line_and_closes_the_pipe() -> None:
    """The supervisor reads `ready` and the end of the pipe. A missing or dead supervisor is not an error."""
    read, write = os.pipe()
    notify_ready({READY_FD: str(write)})
    assert os.read(read, 64) == b"ready\n"
    assert os.read(read, 64) == b""
    os.close(read)
    notify_ready({})
    read, write = os.pipe()
    os.close(read)
    notify_ready({READY_FD: str(write)})
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.close(write)
