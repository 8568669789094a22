"""The manual's table of signals, for `raftkv lock`, `elect`, `lease` and `watch` as real processes."""

from __future__ import annotations

import os
import pty
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2
from types import SimpleNamespace

import pytest

from raftkv_client import Client
from raftkv_client.cli.locks import standby, terminal
from raftkv_testing.deployment import DEADLINE_S, wait_for
from tools.docs.check import ROOT

RECORDER = (sys.executable, "-I", "-S", str(Path(__file__).with_name("signal_recorder.py")))
SIGNALS = (SIGTERM, SIGINT, SIGQUIT, SIGHUP, SIGUSR1, SIGUSR2)
KEYS = {SIGINT: b"\x03", SIGQUIT: b"\x1c"}
WORDS = {
    "lock": ("lock", "job", "--ttl", "600"),
    "elect": ("elect", "job", "--ttl", "600"),
    "lease": ("lease", "job", "value", "--ttl", "600"),
    "watch": ("watch", "changes/", "--after", "0", "--limit", "1"),
}
# The default handlers are restored, because a test run in the background of a shell inherits ignored signals.
RAFTKV = f"""
import resource, runpy, signal
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for number in {[*map(int, SIGNALS)]}:
    signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
runpy.run_module("raftkv_client.cli", run_name="__main__")
"""
IN_GATE = {
    ("elect", "waits", SIGHUP, "sent at a terminal"),
    ("lock", "waits", SIGUSR1, "sent"),
    ("lock", "runs", SIGINT, "sent at a terminal"),
    ("watch", "runs", SIGQUIT, "typed"),
}


def documented_effect(kind, phase, number, way):
    """Return the cell of the manual's table for a case."""
    lines = (ROOT / "docs/reference/command-line.md").read_text().splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines if line.startswith(("| signal |", "| SIG"))]
    (row,) = [dict(zip(rows[0], each, strict=True)) for each in rows if number.name in each[0]]
    if phase == "waits":
        return row["`elect` waits" if kind == "elect" else "`lock`, `lease` or `watch` waits"]
    return row["the command runs" if way == "sent" else "the command runs at a terminal"]


def list_cases():
    for case in product(WORDS, ("waits", "runs"), SIGNALS, ("sent", "sent at a terminal", "typed")):
        kind, phase, number, way = case
        if way != "typed" or number in KEYS:
            marks = () if case in IN_GATE else pytest.mark.long
            yield pytest.param(*case, marks=marks, id=f"{kind} {phase}, {number.name} {way}")


class Session:
    """One `raftkv` in a session of its own, whose command records its signals."""

    def __init__(self, folder, port, undo):
        self._folder, self._port, self._undo = folder, port, undo
        self.db = undo.enter_context(Client(f"127.0.0.1:{port}"))

    def start(self, kind, *, has_terminal, wrapper=()):
        self.terminal, inner = pty.openpty()
        self._undo.callback(self.close_terminal)
        setsid = ["setsid", "--ctty"] if has_terminal else ["setsid"]
        words = [*WORDS[kind], "--url", f"127.0.0.1:{self._port}", "--", *wrapper, *RECORDER]
        self.process = subprocess.Popen(
            [*setsid, sys.executable, "-c", RAFTKV, *words], stdin=inner, cwd=self._folder
        )
        os.close(inner)
        self._undo.enter_context(self.process)
        self._undo.callback(self.process.kill)

    def start_running(self, kind, **options):
        self.db.put("changes/a", "1")
        self.start(kind, **options)
        self.wait_for_command()

    def start_waiting(self, kind, *, has_terminal):
        """Start a `raftkv` that waits for `self.rival`, for a store that does not respond, or for a change."""
        if kind in ("lock", "elect"):
            self.rival = self._undo.enter_context(ExitStack())
            self.rival.enter_context(self.db.lock("job") if kind == "lock" else self.db.elect("job", "rival"))
            self.start(kind, has_terminal=has_terminal)
            wait_for(lambda: self.is_queued(kind), "the second claim")
            return

        if kind == "lease":
            self._port = self._undo.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        self.start(kind, has_terminal=has_terminal)
        wait_for(self._has_socket, "a connection to the store")

    def _has_socket(self):
        with suppress(FileNotFoundError):
            links = [each.readlink() for each in Path(f"/proc/{self.process.pid}/fd").iterdir() if int(each.name) > 2]
            return any(str(link).startswith("socket:") for link in links)

    def is_queued(self, kind):
        return bool(self.db.line("job", kind="locks" if kind == "lock" else "elections").waiting)

    def wait_for_command(self):
        wait_for(lambda: all((self._folder / name).exists() for name in ("command", "worker")), "the command")

    def received(self, name):
        return (self._folder / name).read_text().split()

    def close_terminal(self):
        if self.terminal is not None:
            os.close(self.terminal)
            self.terminal = None

    def signal_command(self, number, way):
        """Signal `raftkv`, and wait until the command has the signal."""
        if way == "typed":
            # `raftkv` is paused, so that a wrongly forwarded signal cannot merge with that of the terminal.
            self.process.send_signal(signal.SIGSTOP)
            os.write(self.terminal, KEYS[number])
        else:
            self.process.send_signal(number)
        wait_for(lambda: number.name in self.received("command"), "the signal")
        self.process.send_signal(signal.SIGCONT)

    def finish(self, number):
        """End the command once all signals are forwarded. Return how often it and its worker have got `number`."""
        marker = SIGUSR2 if number == SIGUSR1 else SIGUSR1
        # The first marker can overtake a signal that `raftkv` has not forwarded yet.
        for count in (1, 2):
            self.process.send_signal(marker)
            wait_for(lambda count=count: self.received("command").count(marker.name) == count, "the marker")
        (self._folder / "end").touch()
        assert self.process.wait(DEADLINE_S) == 0
        return tuple(self.received(name).count(number.name) for name in ("command", "worker"))


@pytest.fixture
def session(tmp_path, served):
    with ExitStack() as undo:
        yield Session(tmp_path, served.port, undo)


@pytest.mark.parametrize(("kind", "phase", "number", "way"), [*list_cases()])
def test_signal_has_the_effect_that_the_manual_states(session, kind, phase, number, way):
    """Each signal is tried while the command waits and while it runs, with and without a terminal."""
    effect = documented_effect(kind, phase, number, way)
    start = session.start_waiting if phase == "waits" else session.start_running
    start(kind, has_terminal=way != "sent")

    if phase == "waits" and way == "typed":
        os.write(session.terminal, KEYS[number])
    elif phase == "waits":
        session.process.send_signal(number)

    if effect == "exits":
        assert session.process.wait(DEADLINE_S) in (-number, 128 + number)
        return
    if effect == "keeps waiting":
        session.rival.close()
        session.wait_for_command()
        effect = documented_effect(kind, "runs", number, way)

    session.signal_command(number, way)
    assert session.finish(number) == {"to the command alone": (1, 0), "to the process group": (1, 1)}[effect]


@pytest.mark.long
@pytest.mark.parametrize(("number", "way"), [(SIGTERM, "sent"), (SIGINT, "sent at a terminal"), (SIGINT, "typed")])
def test_command_in_its_own_process_group_gets_the_signal(session, number, way):
    """Programs such as `timeout` leave the group that the terminal and `raftkv` signal."""
    leave_group = (sys.executable, "-c", "import os, sys; os.setpgid(0, 0); os.execv(sys.argv[1], sys.argv[1:])")
    session.start_running("lock", has_terminal=way != "sent", wrapper=leave_group)
    if way == "typed":
        os.write(session.terminal, KEYS[number])
    else:
        session.process.send_signal(number)
    wait_for(lambda: session.received("command"), "the signal")
    assert session.finish(number)[0] == 1


@pytest.mark.long
def test_signal_that_is_sent_after_a_typed_one_is_forwarded(session):
    """The command gets both."""
    session.start_running("lock", has_terminal=True)
    session.signal_command(SIGINT, "typed")
    for marker in (SIGHUP, SIGUSR2):
        session.signal_command(marker, "sent")
    session.process.send_signal(SIGINT)
    assert session.finish(SIGINT) == (2, 2)


@pytest.mark.long
@pytest.mark.parametrize("kind", WORDS)
def test_closed_terminal_ends_the_wait(session, kind):
    """A standby also withdraws its claim, so that it cannot be elected after its exit."""
    session.start_waiting(kind, has_terminal=True)
    session.close_terminal()
    assert session.process.wait(DEADLINE_S) in (-SIGHUP, 128 + SIGHUP)
    if kind == "elect":
        assert not session.is_queued(kind)


def test_standby_that_is_elected_while_its_terminal_closes_does_not_take_over(monkeypatch):
    """The closing terminal may have ended the leader too, just before the standby could notice it."""
    groups = [1]
    monkeypatch.setattr(terminal, "find_foreground_group", lambda: groups[0])
    monkeypatch.setattr(terminal, "_HANG_UP_EARLY_S", DEADLINE_S)
    monkeypatch.setattr(terminal, "_POLL_INTERVAL_S", DEADLINE_S)
    monkeypatch.setattr(terminal, "time", SimpleNamespace(sleep=lambda _seconds: groups.insert(0, None)))
    previous_handler = signal.signal(SIGHUP, signal.SIG_DFL)
    try:
        with standby.standing_by() as take_over:
            signal.getsignal(SIGHUP)(SIGHUP, None)
            with pytest.raises(SystemExit, match="129"):
                take_over()
    finally:
        signal.signal(SIGHUP, previous_handler)


def test_standby_leaves_ignored_signals_ignored():
    """The command of `nohup raftkv elect` inherits that."""
    previous_handler = signal.signal(SIGHUP, signal.SIG_IGN)
    try:
        with standby.standing_by():
            assert signal.getsignal(SIGHUP) == signal.SIG_IGN
    finally:
        signal.signal(SIGHUP, previous_handler)
