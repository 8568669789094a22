"""`raftkv lock`, `elect` and `lease`: the command that they run, and how they end."""

from __future__ import annotations

import json
import math
import os
import pty
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from plugins.transport_http_falcon.tests.conftest import Run
from raftkv_client.cli.locks import child_process, reaper, registration
from raftkv_client.cli.locks import terminal as terminals
from raftkv_client.client import Client, Flag
from raftkv_client.errors import Lost
from raftkv_client.steps import keepalive
from raftkv_client.steps.leases import Hold, clock
from raftkv_server.cli.errors import ExitCode
from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.support.commands import RAFTKV

WAITING = "touch $0; while [ ! -e $0.end ]; do sleep 0.01; done"
"""A command that says by a file that it runs, and waits for another one."""


@contextmanager
def meanwhile(action: Callable[[], object]) -> Iterator[None]:
    """Run this in a thread, because commands run in the main thread, the only one that gets signals in Python."""
    with ThreadPoolExecutor() as pool:
        acted = pool.submit(action)
        yield
        acted.result()


@pytest.fixture
def started(tmp_path: Path) -> Path:
    return tmp_path / "started"


@pytest.fixture
def ttl(monkeypatch: pytest.MonkeyPatch) -> str:
    """A TTL that outlasts the test, with a renewal every 0.1 s, so that a revoked lease is noticed quickly."""
    monkeypatch.setattr(keepalive, "RENEWALS", 6_000)
    return "600"


def test_lock_runs_the_command_and_returns_its_exit_status(run: Run, tmp_path: Path) -> None:
    """The command gets the token, its exit status is passed on, and then the lock is free."""
    out = tmp_path / "out"
    result = run("lock", "job", "--", "sh", "-c", f"echo $RAFTKV_LOCK_TOKEN >{out}; exit 3")
    assert (result.returncode, result.stderr) == (3, b"")
    assert int(out.read_text()) > 0
    assert run("lock", "job", "--wait", "0", "--", "sh", "-c", "kill -9 $$").returncode == 128 + signal.SIGKILL
    assert run("lock", "job", "--", "no-such-command").returncode == ExitCode.CONFIGURATION
    assert run("lock", "job").returncode == ExitCode.ERROR, "nobody has it"


def test_shared_lock_admits_other_shared_holders_but_no_exclusive_holder(run: Run, served: Any) -> None:
    """While a reader holds it, only commands with --shared run."""
    with Client(f"http://127.0.0.1:{served.port}") as db, db.lock("job", shared=True):
        assert run("lock", "job", "--wait", "0", "--shared", "--", "true").returncode == 0
        assert run("lock", "job", "--wait", "0", "--", "true").returncode == ExitCode.HELD


@pytest.mark.long
def test_documented_cron_line_works_without_a_shell_profile(served: Any, tmp_path: Path) -> None:
    """It runs with cron's PATH and the crontab's variables, once its programs are at the paths that it names."""
    page = (Path(__file__).parents[3] / "docs/reference/command-line.md").read_text()
    ((variable, line),) = re.findall(r"^(RAFTKV_URL)=.*\n0 2 \* \* \* +(.*)", page, re.MULTILINE)
    assert "%" not in line, "cron would end the line there"
    line = line.replace("/opt/raftkv/bin", str(Path(sys.executable).parent))
    line = line.replace("/usr/local/bin/make-backup", f"touch {tmp_path}/ran")
    environ = {"PATH": "/usr/bin:/bin", variable: f"http://127.0.0.1:{served.port}"}
    done = subprocess.run(["/bin/sh", "-c", line], env=environ, capture_output=True, check=False)
    assert (done.returncode, done.stdout + done.stderr, (tmp_path / "ran").exists()) == (0, b"", True)


def test_cron_job_runs_only_once_across_machines(run: Run, tmp_path: Path) -> None:
    """Latecomers do not run the job again. All others end quietly, with their own exit code."""
    line = ("lock", "job", "--wait", "0", "--keep", "--ttl", "60", "--", "sh", "-c", f"echo ran >>{tmp_path}/out")
    assert [run(*line).returncode for _machine in range(3)] == [0, ExitCode.HELD, ExitCode.HELD]
    assert run(*line).stderr == b""
    assert (tmp_path / "out").read_text() == "ran\n"


def test_elect_without_a_command_prints_the_leader(run: Run, served: Any, started: Path) -> None:
    """While the command runs, `raftkv elect` without a command prints the leader's name."""

    def look() -> None:
        wait_for(started.exists, "the command runs")
        assert served.get("/v1/elections/boss").json()["holders"][0]["holder"] == "me"
        started.with_suffix(".end").touch()

    with meanwhile(look):
        assert run("elect", "boss", "--as", "me", "--", "sh", "-c", WAITING, started).returncode == 0
    served.request("POST", "/v1/elections/boss?holder=somebody")
    assert run("elect", "boss").stdout == b"somebody\n"
    assert json.loads(run("elect", "boss", "--json").stdout)["waiting"] == []
    served.request("POST", "/v1/elections/evil?holder=%1b%5b31mred")
    assert run("elect", "evil").stdout == b"\\x1b[31mred\n"  # a name controls no terminal


@pytest.mark.parametrize("stubborn", [False, True])
def test_command_is_terminated_when_its_lock_is_lost(
    run: Run, served: Any, started: Path, ttl: str, stubborn: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command and its children get SIGTERM, and after a grace time SIGKILL."""
    monkeypatch.setattr(child_process, "_LOST_GRACE_S", 0.1 if stubborn else 60.0)
    trap = "trap '' TERM" if stubborn else f"trap 'touch {started}.term; exit 0' TERM"

    def take_away() -> None:
        wait_for(started.exists, "the command runs")
        assert served.request("DELETE", "/v1/kv?prefix=locks/job/").status == 200

    with meanwhile(take_away):
        result = run("lock", "job", "--ttl", ttl, "--", "sh", "-c", f"{trap}; {WAITING}", started)
    assert result.returncode == ExitCode.ERROR
    assert b"others may have held it" in result.stderr
    assert Path(f"{started}.term").exists() is not stubborn


def test_command_is_terminated_before_its_lock_can_expire(started: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If no node answers, the command is stopped while there is time left."""
    monkeypatch.setattr(child_process, "_LOST_GRACE_S", 2 * DEADLINE_S)
    no_node: Any = None
    hold = Hold(no_node, ttl=8 * DEADLINE_S)
    hold.until = clock() + DEADLINE_S
    lost = Flag(hold, threading.Event())
    with pytest.raises(Lost):
        child_process.run(["sh", "-c", WAITING, str(started)], {}, lost=lost, ttl=hold.ttl)
    assert not lost


def test_command_is_not_terminated_if_the_ttl_is_shorter_than_the_grace_time(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SIGTERM is due only in the last quarter of such a TTL."""
    monkeypatch.setattr(child_process, "_LOST_GRACE_S", 1_200.0)
    assert run("lock", "job", "--ttl", "600", "--", "true").returncode == 0


def test_lock_that_is_revoked_during_a_check_gives_the_usual_grace_time() -> None:
    """The command does not get the rest of the TTL to exit."""
    no_node: Any = None
    hold = Hold(no_node, ttl=600)
    hold.until = clock() + hold.ttl

    class RevokedAfterRead(Flag):
        @property
        def left(self) -> float:
            left_s, hold.until = super().left, -math.inf
            return left_s

    waits: list[Any] = []
    lost = RevokedAfterRead(hold, threading.Event())
    assert child_process._terminate_when_lost(lost, hold.ttl, waits.append, lambda: None, lambda: None)
    assert waits == [child_process._LOST_GRACE_S, 0.0]


WORKER = """
trap 'sleep 0.1; touch $1.cleaned; exit' TERM
echo $$ >$1.new; mv $1.new $1
while [ ! -e $1.end ]; do sleep 0.01; done
touch $1.done
"""


@pytest.fixture
def work(tmp_path: Path) -> str:
    """`WORK NAME`: a job that is done when there is NAME.end, and cleans up when it is stopped."""
    script = tmp_path / "work.sh"
    script.write_text(WORKER)
    return f"sh {script} {tmp_path}/"


def runs(file: Path) -> bool:
    """Whether the process runs that wrote its number there."""
    try:
        os.kill(int(file.read_text()), 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.parametrize("kind", ["lock", "elect", "lease", "watch"])
@pytest.mark.long
def test_stopped_command_leaves_no_processes(run: Run, tmp_path: Path, work: str, kind: str) -> None:
    """All its processes have cleaned up and ended before the next holder begins, even those in other sessions."""
    script = f"{work}0 & setsid {work}1 & (setsid {work}2 &); wait"
    run("put", "key", "value")
    words = {"lease": ("key", "value"), "watch": ("key", "--after", "0")}.get(kind, ("job",))

    def stop() -> None:
        wait_for(lambda: all((tmp_path / str(i)).exists() for i in range(3)), "all to work")
        os.kill(os.getpid(), signal.SIGTERM)

    with meanwhile(stop):
        assert run(kind, *words, "--", "sh", "-c", script).returncode == 128 + signal.SIGTERM
    assert all((tmp_path / f"{i}.cleaned").exists() for i in range(3))


def test_process_that_ignores_sigterm_is_killed(started: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that ignores SIGTERM delays the release of the lock only for a limited time."""
    monkeypatch.setattr(child_process, "_GRACE_S", 0.1)
    stubborn = "trap '' TERM; echo $$ >$0.new; mv $0.new $0; exec sleep 600"

    def stop() -> None:
        wait_for(started.exists, "it runs")
        os.kill(os.getpid(), signal.SIGTERM)

    with meanwhile(stop):
        child_process.run(["sh", "-c", 'setsid sh -c "$1" $0 & wait', str(started), stubborn], {})
    assert not runs(started)


def test_background_processes_of_the_command_keep_the_lock(run: Run, served: Any, tmp_path: Path, work: str) -> None:
    """A successful command may only leave daemons, in their own sessions. Other processes keep the lock."""
    job, daemon = tmp_path / "job", tmp_path / "daemon"

    def finish() -> None:
        wait_for(lambda: (tmp_path / "over").exists() and job.exists() and daemon.exists(), "the command to end")
        assert served.get("/v1/locks/a").json()["holders"]
        Path(f"{job}.end").touch()

    with meanwhile(finish):
        script = f"{work}job & setsid {work}daemon & touch {tmp_path}/over"
        assert run("lock", "a", "--", "sh", "-c", script).returncode == 0
    assert Path(f"{job}.done").exists()
    assert runs(daemon)
    Path(f"{daemon}.end").touch()
    wait_for(lambda: not runs(daemon), "the daemon to end")


def test_command_is_killed_when_raftkv_lock_is_killed(served: Any, tmp_path: Path, work: str) -> None:
    """If `raftkv lock` is killed, nothing renews the lock, so all processes of the command are killed."""
    words = ["lock", "a", "--url", f"http://127.0.0.1:{served.port}", "--", "sh", "-c", f"setsid {work}job & wait"]
    process = subprocess.Popen([*RAFTKV, *words])
    wait_for((tmp_path / "job").exists, "the command runs")
    process.kill()
    process.wait()
    wait_for(lambda: not runs(tmp_path / "job"), "the job to end")


def test_signals_are_forwarded_to_the_command(started: Path) -> None:
    """The command gets our signals, and we pass on its exit status, whichever thread receives the signal."""
    told = started.with_suffix(".told")

    def stop() -> None:
        wait_for(started.exists, "the command runs")
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)  # so that no system call of the main thread ends
        try:
            wait_for(told.exists, "the command hears of it")
        finally:
            started.with_suffix(".end").touch()

    with meanwhile(stop):
        script = f"trap 'touch {told}; exit 42' TERM; {WAITING}"
        assert child_process.run(["sh", "-c", script, str(started)], {}) == 42


RELOADING = [signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2]


@pytest.mark.parametrize("number", RELOADING)
def test_reload_signal_reaches_only_the_command(
    run: Run, served: Any, tmp_path: Path, work: str, ttl: str, number: signal.Signals, monkeypatch: Any
) -> None:
    """Its worker keeps running, and when the lock is lost later, both still get SIGTERM."""
    monkeypatch.setattr(child_process, "_LOST_GRACE_S", 2 * DEADLINE_S)
    traps = f"trap 'touch $0.reloaded' {number:d}; trap 'touch $0.term; exit' TERM"

    def reload_and_take_away() -> None:
        wait_for((tmp_path / "worker").exists, "the worker runs")
        os.kill(os.getpid(), number)
        wait_for((tmp_path / "server.reloaded").exists, "the reload")
        served.request("DELETE", "/v1/kv?prefix=locks/job/")

    with meanwhile(reload_and_take_away):
        script = f"{traps}; {work}worker & while :; do sleep 0.01; done"
        result = run("lock", "job", "--ttl", ttl, "--", "sh", "-c", script, tmp_path / "server")
    assert result.returncode == ExitCode.ERROR
    assert (tmp_path / "server.term").exists()
    assert (tmp_path / "worker.cleaned").exists()


@pytest.mark.parametrize("is_handled", [False, True])
@pytest.mark.parametrize("number", RELOADING[:2])
def test_command_that_exits_on_a_reload_signal_leaves_no_jobs(
    tmp_path: Path, work: str, number: signal.Signals, is_handled: bool
) -> None:
    """Its background job ends, whether the signal kills the command or makes it exit."""

    def send() -> None:
        wait_for((tmp_path / "worker").exists, "the worker runs")
        os.kill(os.getpid(), number)

    trap = f"trap 'exit 3' {number:d};" if is_handled else ""
    with meanwhile(send):
        status = child_process.run(["sh", "-c", f"{trap} {work}worker & wait"], {})
    assert status == (3 if is_handled else 128 + number)
    assert not runs(tmp_path / "worker")


@pytest.mark.long
def test_command_that_exits_slowly_on_sighup_leaves_no_jobs(tmp_path: Path, work: str) -> None:
    """A shell runs its trap only after its foreground step, which no longer gets the signal."""
    start = f"{work}worker & until [ -e {tmp_path}/worker ]; do sleep 0.01; done"
    script = f"trap 'exit 3' HUP; {start}; (kill -HUP {os.getpid()}; sleep 7)"
    assert child_process.run(["sh", "-c", script], {}) == 3
    assert (tmp_path / "worker.cleaned").exists()


def test_command_that_survived_sighup_may_leave_a_daemon(tmp_path: Path, work: str, monkeypatch: Any) -> None:
    """Its exit after the grace period is an ordinary one."""
    monkeypatch.setattr(child_process, "_GRACE_S", 0.0)
    reload = f"kill -HUP {os.getpid()}; until [ $reloaded ]; do sleep 0.01; done"
    start = f"setsid {work}daemon & until [ -e {tmp_path}/daemon ]; do sleep 0.01; done"
    script = f"trap reloaded=1 HUP; {start}; {reload}"
    assert child_process.run(["sh", "-c", script], {}) == 0
    assert runs(tmp_path / "daemon")
    (tmp_path / "daemon.end").touch()
    wait_for(lambda: not runs(tmp_path / "daemon"), "the daemon to end")


@pytest.mark.long
@pytest.mark.parametrize("job_control", ["", "set -m;"], ids=["foreground", "background"])
@pytest.mark.parametrize("kind", ["lock job", "watch '' --state"])
def test_closed_terminal_ends_all_processes(
    served: Any, tmp_path: Path, work: str, kind: str, job_control: str
) -> None:
    """The worker of a command that handles SIGHUP survives a reload, but not the SIGHUP of a closed terminal."""
    script = f"trap 'touch reloaded' HUP; (setsid {work}daemon &); {work}worker & until wait; do :; done"
    (tmp_path / "server.sh").write_text(script)
    line = f"{shlex.join(RAFTKV)} {kind} --url 127.0.0.1:{served.port} -- sh server.sh"
    # Like a login shell, this one passes on the SIGHUP of its terminal.
    shell = f"{job_control} {line} & echo $! >raftkv; trap 'kill -HUP $!; exit' HUP; wait"
    terminal, inner = pty.openpty()
    with subprocess.Popen(
        ["setsid", "--ctty", "sh", "-c", shell], stdin=inner, stderr=inner, cwd=tmp_path
    ) as process:
        os.close(inner)
        try:
            wait_for(lambda: (tmp_path / "worker").exists() and (tmp_path / "daemon").exists(), "both to run")
            os.kill(int((tmp_path / "raftkv").read_text()), signal.SIGHUP)
            wait_for((tmp_path / "reloaded").exists, "the reload")
            assert runs(tmp_path / "worker")
        finally:
            os.close(terminal)
        process.wait(DEADLINE_S)
    wait_for(lambda: not runs(tmp_path / "raftkv"), "raftkv to exit")
    assert not runs(tmp_path / "worker")
    assert (tmp_path / "daemon.cleaned").exists()


def test_second_sighup_does_not_interrupt_the_cleanup() -> None:
    """A closing terminal sends two, and the command may exit between them."""
    tree = reaper._ProcessTree(0, DEADLINE_S, math.inf, True)
    tree._note_exit(-signal.SIGHUP)
    tree.handle(signal.SIGHUP, is_typed=False)
    assert tree._kill_at == math.inf


def test_sighup_long_after_a_logout_is_a_reload(monkeypatch: Any) -> None:
    """A background job that has outlived its terminal does not take a later SIGHUP for that of the terminal."""
    groups = iter([1])
    monkeypatch.setattr(terminals, "find_foreground_group", lambda: next(groups, None))
    monkeypatch.setattr(terminals, "_HANG_UP_LATE_S", 0.0)
    with closing(terminals.Hangup(lambda: None)) as hangup:
        hangup._thread.join(DEADLINE_S)
        hangup.received_at = clock()
    assert not hangup.asks_to_exit(has_survived=True)


def test_sighup_just_before_the_terminal_closes_is_no_reload(monkeypatch: Any) -> None:
    """The terminal is checked once more, even if the command has exited before the shell that signalled it."""
    is_closed = threading.Event()
    monkeypatch.setattr(terminals, "find_foreground_group", lambda: None if is_closed.is_set() else 1)
    monkeypatch.setattr(terminals, "time", SimpleNamespace(sleep=lambda _seconds: is_closed.set()))
    monkeypatch.setattr(terminals, "_HANG_UP_EARLY_S", DEADLINE_S)
    with closing(terminals.Hangup(lambda: None)) as hangup:
        hangup.received_at = clock()
    assert hangup.asks_to_exit(has_survived=True)


def test_lock_is_released_without_waiting_for_the_terminal(monkeypatch: Any) -> None:
    """During such a wait, the second SIGHUP of a closing terminal would kill `raftkv` and leave the lock held."""
    has_returned, has_waited = threading.Event(), threading.Event()

    def sleep(_seconds: float) -> None:
        has_returned.wait(DEADLINE_S)
        has_waited.set()

    monkeypatch.setattr(terminals, "find_foreground_group", lambda: 1)
    monkeypatch.setattr(child_process, "find_foreground_group", lambda: 1)
    monkeypatch.setattr(terminals, "time", SimpleNamespace(sleep=sleep))
    script = f"trap exit HUP; kill -HUP {os.getpid()}; while :; do sleep 0.01; done"
    child_process.run(["sh", "-c", script], {})
    assert not has_waited.is_set()
    has_returned.set()


def test_sighup_does_not_interrupt_the_removal_of_a_leased_key(run: Run, monkeypatch: Any) -> None:
    """The second SIGHUP of a closing terminal may come after the command's exit, and would leave the key behind."""
    end = registration.Registration.end

    def hang_up_and_end(ending: registration.Registration) -> None:
        signal.raise_signal(signal.SIGHUP)
        end(ending)

    monkeypatch.setattr(registration.Registration, "end", hang_up_and_end)
    fatal: list[int] = []
    before = signal.signal(signal.SIGHUP, lambda number, _frame: fatal.append(number))
    try:
        assert run("lease", "service", "address", "--", "true").returncode == 0
        assert fatal == []
        signal.raise_signal(signal.SIGHUP)
        assert fatal == [signal.SIGHUP], "the handler is restored"
    finally:
        signal.signal(signal.SIGHUP, before)


def test_sighup_that_misses_the_command_asks_to_exit(monkeypatch: Any) -> None:
    """A signal that comes just after the reaper's exit still stops a busy `watch`."""
    read_all = child_process._read_all

    def read_and_hang_up(reaping: socket.socket) -> bytes:
        report = read_all(reaping)
        signal.getsignal(signal.SIGHUP)(signal.SIGHUP, None)
        return report

    monkeypatch.setattr(child_process, "_read_all", read_and_hang_up)
    signals: list[int] = []
    assert child_process.run(["true"], {}, on_stop=signals.append) == 0
    assert signals == [signal.SIGHUP]


def test_command_that_exited_before_sighup_has_not_survived_it() -> None:
    """It succeeded only because the signal came too late, before the reaper had seen its exit."""
    with subprocess.Popen(["true"]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        tree = reaper._ProcessTree(process.pid, DEADLINE_S, math.inf, True)
        tree.handle(signal.SIGHUP, is_typed=False)
    tree._note_exit(process.returncode)
    assert (tree.status, tree.has_survived_sighup) == (0, False)


def test_ignored_signals_stay_ignored(run: Run) -> None:
    """`nohup raftkv lock …` and its command keep running after a logout."""
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert run("lock", "job", "--", "sh", "-c", "kill -HUP $$; exit 6").returncode == 6
    finally:
        signal.signal(signal.SIGHUP, before)


def test_command_gets_ctrl_c_once_from_the_terminal(served: Any) -> None:
    """The command gets Ctrl-C once, and can read from the terminal."""
    terminal, inner = pty.openpty()
    traps = "n=0 m=0; trap 'n=$((n+1)); echo told' INT; trap 'm=$((m+1)); echo mark $m' USR1"
    script = f"{traps}; echo ready; until [ $m = 2 ]; do sleep 0.01; done; read x; echo got $n $x."
    url = f"http://127.0.0.1:{served.port}"
    words = ["raftkv", "lock", "job", "--ttl", "600", "--url", url, "--", "sh", "-c", script]
    code = f"import os, sys; os.open({os.ttyname(inner)!r}, os.O_RDWR); sys.argv = {words}\n"  # it controls us now
    process = subprocess.Popen(
        [sys.executable, "-c", f"{code}from raftkv_server.cli import main; sys.exit(main())"],
        stdin=inner,
        stdout=inner,
        stderr=inner,
        start_new_session=True,
    )
    os.close(inner)
    shown = b""

    def wait_to_see(text: bytes) -> None:
        nonlocal shown
        while text not in shown:
            shown += os.read(terminal, 1_000)

    try:
        wait_to_see(b"ready")
        # Pause raftkv, so that a wrongly forwarded SIGINT cannot merge with the terminal's SIGINT.
        process.send_signal(signal.SIGSTOP)
        os.write(terminal, b"\x03")
        wait_to_see(b"told")
        process.send_signal(signal.SIGCONT)
        for mark in (b"mark 1", b"mark 2"):  # the first SIGUSR1 can overtake a forwarded SIGINT
            process.send_signal(signal.SIGUSR1)
            wait_to_see(mark)
        os.write(terminal, b"input\n")
        wait_to_see(b".")
        assert process.wait() == 0, shown
    finally:
        process.kill()
        process.wait()
        os.close(terminal)
    assert b"got 1 input." in shown


def test_lease_command_keeps_its_key_registered_until_the_child_process_exits(
    run: Run, served: Any, started: Path, ttl: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The key is set again if its lease was lost. The command's exit status is passed on."""
    monkeypatch.setattr(registration, "_POLL_INTERVAL_S", 0.01)

    def lose() -> None:
        wait_for(started.exists, "the command runs")
        first = served.get("/v1/kv?prefix=web").json()["rows"][0]["lease"]
        assert served.request("DELETE", f"/v1/leases/{first}").status == 204
        wait_for(lambda: served.get("/v1/kv/web").status == 200, "the key is there again")
        started.with_suffix(".end").touch()

    with meanwhile(lose):
        words = ("web", "10.0.0.5:443", "--ttl", ttl, "--", "sh", "-c", f"{WAITING}; exit 5")
        assert run("lease", *words, started).returncode == 5
    assert served.get("/v1/kv/web").status == 404
    assert run("lease", "", "x", "--", "touch", f"{started}.never").returncode == ExitCode.CONFIGURATION
    assert not Path(f"{started}.never").exists()
