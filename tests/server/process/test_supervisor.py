"""The supervisor starts in order, replaces a dead node, gives up where it should, and stops in order."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from raftkv_server.process.launch_commands import Launch
from raftkv_server.process.supervisor import NodeSupervisor, Phase, Timeouts
from raftkv_testing.waiting import wait_for

FAKE = """
import os, signal, sys, time
from raftkv_server.process.children import follow_supervisor, notify_ready, wait_for_node

name, behaviour = sys.argv[1:]
follow_supervisor()

def note(event):
    with open(os.environ["NOTES"], "a") as file:
        file.write(f"{name} {event} {os.getpid()}\\n")

def on_term(*_):
    note("term")
    if behaviour != "deaf":
        sys.exit(7 if behaviour == "untidy" else 0)

if behaviour.startswith("imports"):
    note("import")
    if behaviour == "imports-exit2":
        sys.exit(2)
    wait_for_node()
signal.signal(signal.SIGTERM, on_term)
note("start")
if behaviour.startswith("exit"):
    sys.exit(int(behaviour[4:]))
if behaviour == "orphan":
    os.system('sh -c "echo \\$\\$ >> $NOTES.orphan" &')
while behaviour == "patient" and not os.path.exists(os.environ["NOTES"] + ".ready"):
    time.sleep(0.005)
if behaviour != "slow":
    notify_ready()
    note("ready")
if behaviour == "brief":
    os.kill(os.getpid(), signal.SIGKILL)
while True:
    time.sleep(1)
"""


class Fakes:
    """A fake node and transports, their notes, and the supervisor's log."""

    def __init__(self, folder: Path) -> None:
        self.script = folder / "fake.py"
        self.script.write_text(FAKE)
        self.notes_file = folder / "notes"
        self.notes_file.touch()
        self.said: list[str] = []
        self.time = 0.0
        self.made: list[NodeSupervisor] = []

    def launch(self, node: str = "good", *transports: str) -> Launch:
        """Transports may take 60 seconds to end."""
        return Launch(
            node=self.command("node", node),
            transports=[(f"t{n}", self.command(f"t{n}", each)) for n, each in enumerate(transports)],
            environ={**os.environ, "NOTES": str(self.notes_file)},
            waiting=[f"t{n}" for n, each in enumerate(transports) if each.startswith("imports")],
            transport_stop_s=60.0,
        )

    def start(
        self, node: str = "good", *transports: str, restart: bool = True, timeouts: Timeouts | None = None
    ) -> NodeSupervisor:
        """A supervised node whose clock stands still unless `time` is moved."""
        supervised = NodeSupervisor(
            self.launch(node, *transports),
            self.say,
            restart=restart,
            timeouts=timeouts or Timeouts(),
            clock=lambda: self.time,
        )
        self.made.append(supervised)
        supervised.start()
        return supervised

    def say(self, level: str, event: str, **fields: object) -> None:
        self.said.append(f"{level} {event} " + " ".join(f"{name}={value}" for name, value in fields.items()))

    def behave(self, supervised: NodeSupervisor, node: str) -> None:
        """Set the node's behaviour from its next start on."""
        supervised.launch = self.launch(node)

    def notes(self, *events: str) -> list[str]:
        """`node start` and the like, in order, without pids."""
        lines = [line.rsplit(" ", 1)[0] for line in self.notes_file.read_text().splitlines()]
        return [line for line in lines if not events or line.split()[1] in events]

    def pids(self, name: str) -> list[int]:
        return [int(p) for p in re.findall(rf"^{name} start (\d+)$", self.notes_file.read_text(), re.MULTILINE)]

    def reach(self, supervised: NodeSupervisor, state: Phase) -> None:
        def there() -> bool:
            supervised.step()
            return supervised.state is state

        wait_for(there)

    def lose_node(self, supervised: NodeSupervisor) -> None:
        """Return once the supervisor has seen the node end."""

        def gone() -> bool:
            supervised.step()
            return supervised.node_pid is None

        wait_for(gone)

    def lose_transport(self, supervised: NodeSupervisor) -> None:
        """Return once the supervisor has seen a transport end."""

        def gone() -> bool:
            supervised.step()
            return any(transport.child is None for transport in supervised._transports)

        wait_for(gone)

    def let_node_be_ready(self) -> None:
        """Let a `patient` node become ready."""
        Path(f"{self.notes_file}.ready").touch()

    def kill_node(self, supervised: NodeSupervisor) -> None:
        assert supervised.node_pid is not None
        os.kill(supervised.node_pid, signal.SIGKILL)

    def command(self, name: str, behaviour: str) -> list[str]:
        return [sys.executable, str(self.script), name, behaviour]


@pytest.fixture
def fakes(tmp_path: Path) -> Iterator[Fakes]:
    made = Fakes(tmp_path)
    yield made
    for supervised in made.made:
        supervised.force()
        made.reach(supervised, Phase.ENDED)


def test_transports_start_when_the_node_is_ready(fakes: Fakes) -> None:
    """Nothing listens before the node is ready."""
    supervised = fakes.start("slow", "good")
    wait_for(lambda: fakes.notes() == ["node start"])
    supervised.step()
    assert supervised.state is Phase.STARTING
    assert len(supervised.pids) == 1

    ready = fakes.start("good", "good", "good")
    fakes.reach(ready, Phase.RUNNING)
    wait_for(lambda: {"t0 start", "t1 start"} <= set(fakes.notes()))
    assert fakes.notes().index("node start") < fakes.notes().index("t0 start")
    assert f"info node ready pid={ready.node_pid}" in fakes.said


def test_transport_imports_its_modules_early_but_starts_only_once_the_node_is_ready(fakes: Fakes) -> None:
    """The transport starts sooner, serves nobody before the node is ready, and is logged like any other."""
    supervised = fakes.start("patient", "imports")
    wait_for(lambda: sorted(fakes.notes()) == ["node start", "t0 import"])
    supervised.step()
    assert (supervised.state, fakes.said) == (Phase.STARTING, [])
    fakes.let_node_be_ready()
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: fakes.notes("start") == ["node start", "t0 start"])
    assert [line.split(" pid=")[0] for line in fakes.said] == [
        "info node ready",
        "info transport started transport=t0",
    ]


def test_early_transport_failure_is_reported_once_the_node_is_ready(fakes: Fakes) -> None:
    """Until then the node may refuse too, and its status says more."""
    supervised = fakes.start("patient", "imports-exit2")
    [waiting] = [pid for pid in supervised.pids if pid != supervised.node_pid]
    wait_for(lambda: psutil.Process(waiting).status() == psutil.STATUS_ZOMBIE)
    supervised.step()
    assert supervised.state is Phase.STARTING
    fakes.let_node_be_ready()
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 2


def test_shutdown_stops_a_transport_that_has_not_started_serving(fakes: Fakes) -> None:
    """The transport never served, so the stop does not release it first."""
    supervised = fakes.start("slow", "imports")
    wait_for(lambda: sorted(fakes.notes()) == ["node start", "t0 import"])
    supervised.stop()
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 0
    assert fakes.notes("start", "term") == ["node start", "node term"]


def test_node_that_crashes_right_after_readiness_is_restarted(fakes: Fakes) -> None:
    """The node was ready, so its death is a crash to recover from, although both are seen at once."""
    supervised = fakes.start("brief", "good")
    node = psutil.Process(supervised.node_pid)
    wait_for(lambda: node.status() == psutil.STATUS_ZOMBIE)
    supervised.step()
    assert supervised.state is Phase.RESTARTING
    assert supervised.exit_code == 0
    fakes.behave(supervised, "good")
    fakes.time += 60.0
    fakes.reach(supervised, Phase.RUNNING)


def test_slow_node_start_is_logged(fakes: Fakes) -> None:
    """The log shows that a long replay is still running."""
    supervised = fakes.start("slow")
    for _ in range(2):
        assert supervised.wake_at == fakes.time + 10.0
        fakes.time += 10.0
        supervised.step()
    assert [line for line in fakes.said if "still starting" in line] == [
        f"info node is still starting pid={supervised.node_pid}"
    ] * 2


def test_transports_stop_before_the_node(fakes: Fakes) -> None:
    """Running requests finish while the node still answers. Then the node stops, and the exit is clean."""
    supervised = fakes.start("good", "good", "good")
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.notes("start")) == 3)
    supervised.stop()
    supervised.stop()
    fakes.reach(supervised, Phase.ENDED)
    assert sorted(fakes.notes("term")[:2]) == ["t0 term", "t1 term"]
    assert fakes.notes("term")[2:] == ["node term"]
    assert supervised.exit_code == 0
    assert supervised.wake_at is None
    assert supervised.pids == []


def test_process_that_exceeds_the_stop_timeout_is_killed(fakes: Fakes) -> None:
    """A hung transport delays the stop, but the node still stops cleanly. A hung node is reported separately."""
    supervised = fakes.start("deaf", "deaf")
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.notes("start")) == 2)
    supervised.stop()
    wait_for(lambda: fakes.notes("term") == ["t0 term"])
    supervised.step()
    assert supervised.state is Phase.DRAINING
    fakes.time += 59.0
    supervised.step()
    assert supervised.state is Phase.DRAINING, "as long as its plugin says that it may take"
    fakes.time += 1.0
    fakes.reach(supervised, Phase.STOPPING)
    wait_for(lambda: fakes.notes("term") == ["t0 term", "node term"])
    fakes.time += 15.0
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 1
    assert [line for line in fakes.said if line.startswith("warning")] == [
        "warning transport did not stop in time, killing it transport=t0",
        f"warning node did not stop in time, killing it pid={fakes.pids('node')[0]}",
    ]


def test_forced_stop_kills_all_processes(fakes: Fakes) -> None:
    """A second signal does not wait for anybody."""
    supervised = fakes.start("deaf", "deaf")
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.notes("start")) == 2)
    supervised.force()
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 1


def test_dead_node_is_restarted_while_transports_keep_running(fakes: Fakes) -> None:
    """kill -9 of the node starts a new one; the transport only notices the gap."""
    supervised = fakes.start("good", "good")
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.pids("t0")) == 1)
    first = supervised.node_pid
    fakes.kill_node(supervised)
    fakes.reach(supervised, Phase.RESTARTING)
    assert "error node exited, restarting it ended=SIGKILL delay_s=0.1" in fakes.said
    supervised.step()
    assert supervised.pids == fakes.pids("t0"), "it waits"
    fakes.time += 0.1
    fakes.reach(supervised, Phase.RUNNING)
    assert supervised.node_pid not in (None, first)
    assert len(fakes.pids("t0")) == 1
    assert fakes.notes("term") == []


@pytest.mark.long
def test_restart_backoff_grows_until_the_node_is_ready(fakes: Fakes) -> None:
    """A node that never gets ready is restarted less and less often; one that was ready is restarted at once."""
    supervised = fakes.start("good", timeouts=Timeouts(restart_first=1.0, restart_max=4.0))
    fakes.reach(supervised, Phase.RUNNING)
    fakes.kill_node(supervised)
    delays = []
    for behaviour in ("exit1", "exit1", "exit1", "good"):
        fakes.lose_node(supervised)
        assert supervised.wake_at is not None
        delays.append(supervised.wake_at - fakes.time)
        fakes.time = supervised.wake_at
        fakes.behave(supervised, behaviour)
        supervised.step()
    assert delays == pytest.approx([1.0, 2.0, 4.0, 4.0])
    fakes.reach(supervised, Phase.RUNNING)
    fakes.kill_node(supervised)
    fakes.reach(supervised, Phase.RESTARTING)
    assert supervised.wake_at == pytest.approx(fakes.time + 1.0)


@pytest.mark.parametrize("code", [2, *(pytest.param(code, marks=pytest.mark.long) for code in (3, 6))])
def test_node_that_refuses_to_start_is_not_restarted(fakes: Fakes, code: int) -> None:
    """Refusals and fatal faults would repeat, so the supervisor exits with the node's status."""
    supervised = fakes.start("good", "good")
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.notes("start")) == 2)
    fakes.behave(supervised, f"exit{code}")
    fakes.kill_node(supervised)
    fakes.reach(supervised, Phase.RESTARTING)
    fakes.time += 0.1
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == code
    assert fakes.notes("term") == ["t0 term"]


@pytest.mark.parametrize(
    ("behaviour", "code"),
    [
        ("exit2", 2),
        pytest.param("exit3", 3, marks=pytest.mark.long),
        pytest.param("exit6", 6, marks=pytest.mark.long),
        ("exit0", 1),
    ],
)
def test_failed_first_start_stops_the_supervisor(fakes: Fakes, behaviour: str, code: int) -> None:
    """A failed first start is reported to the user, instead of being retried forever."""
    supervised = fakes.start(behaviour, "good", "imports")
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == code
    assert fakes.notes("start", "term") == ["node start"]


def test_dead_node_stays_down_with_restarts_disabled(fakes: Fakes) -> None:
    """`raftkv up` shows a dead node as down: its transports end too, with a status that says so."""
    supervised = fakes.start("good", "good", restart=False)
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.notes("start")) == 2)
    fakes.kill_node(supervised)
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 1
    assert fakes.notes("term") == ["t0 term"]


def test_dead_transport_is_restarted_without_restarting_the_node(fakes: Fakes) -> None:
    """kill -9 of a transport starts a new one, later each time. The node and the other transport notice nothing."""
    supervised = fakes.start("good", "good", "good")
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.notes("start")) == 3)
    delays = []
    for times in range(1, 4):
        os.kill(fakes.pids("t0")[-1], signal.SIGKILL)
        fakes.lose_transport(supervised)
        assert supervised.wake_at is not None
        delays.append(supervised.wake_at - fakes.time)
        supervised.step()
        assert len(fakes.pids("t0")) == times, "it waits"
        fakes.time = supervised.wake_at
        supervised.step()
        wait_for(lambda times=times: len(fakes.pids("t0")) == times + 1)
    assert delays == pytest.approx([0.1, 0.2, 0.4])
    assert "error transport exited, restarting it transport=t0 ended=SIGKILL delay_s=0.1" in fakes.said
    assert (len(fakes.pids("node")), len(fakes.pids("t1")), fakes.notes("term")) == (1, 1, [])


@pytest.mark.parametrize("restart", [True, False])
def test_failing_service_is_restarted_with_backoff(fakes: Fakes, restart: bool) -> None:
    """Even an exit status that would stop everything for a transport leaves the node running."""
    launch = replace(fakes.launch(), services=[("job", ["sh", "-c", 'echo "job start $0" >> $NOTES; exit 2'])])
    supervised = NodeSupervisor(launch, fakes.say, restart=restart, clock=lambda: fakes.time)
    fakes.made.append(supervised)
    supervised.start()
    fakes.reach(supervised, Phase.RUNNING)
    for delay in (0.1, 0.2, 0.4):
        fakes.lose_transport(supervised)
        assert supervised.wake_at == pytest.approx(fakes.time + delay)
        fakes.time += delay
        supervised.step()
    assert (supervised.state, supervised.exit_code) == (Phase.RUNNING, 0)
    assert "error service exited, restarting it service=job ended=exit status 2 delay_s=0.1" in fakes.said
    assert "job start exit status 2" in fakes.notes_file.read_text()


def test_failed_restart_of_a_previously_running_transport_is_retried(fakes: Fakes) -> None:
    """The port may not be free yet, so the failure is not fatal. A long run resets the delay."""
    supervised = fakes.start("good", "good", timeouts=Timeouts(restart_first=1.0, restart_max=4.0))
    fakes.reach(supervised, Phase.RUNNING)
    [transport] = supervised._transports
    good = transport.command

    def ended_and_started_as(command: Sequence[str]) -> float:
        fakes.lose_transport(supervised)
        fakes.time = transport.start_at
        transport.command = command
        supervised.step()
        return transport.delay

    assert transport.child is not None
    transport.child.kill()
    assert ended_and_started_as(fakes.command("t0", "exit2")) == 1.0
    assert ended_and_started_as(good) == 2.0
    fakes.time += 4.0
    transport.child.kill()
    assert ended_and_started_as(good) == 1.0


def test_shutdown_is_clean_while_a_transport_is_down(fakes: Fakes) -> None:
    """The stop neither waits for the transport nor restarts it."""
    supervised = fakes.start("good", "good")
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.notes("start")) == 2)
    os.kill(fakes.pids("t0")[0], signal.SIGKILL)
    fakes.lose_transport(supervised)
    supervised.stop()
    fakes.time += 1.0
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 0
    assert len(fakes.pids("t0")) == 1


def test_dead_transport_stops_the_supervisor_with_restarts_disabled(fakes: Fakes) -> None:
    """The other transport and the node stop in order, and the status is not zero."""
    supervised = fakes.start("good", "good", "good", restart=False)
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: len(fakes.notes("start")) == 3)
    os.kill(fakes.pids("t0")[0], signal.SIGKILL)
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 1
    assert fakes.notes("term") == ["t1 term", "node term"]
    assert "error transport exited, stopping the node transport=t0 ended=SIGKILL" in fakes.said


def test_failed_node_spawn_is_retried(fakes: Fakes) -> None:
    """A machine without memory or processes to spare may have them later."""
    supervised = fakes.start("good")
    fakes.reach(supervised, Phase.RUNNING)
    good, missing = supervised.launch, Launch(["/no/such/command"], [], supervised.launch.environ)
    fakes.kill_node(supervised)
    fakes.reach(supervised, Phase.RESTARTING)
    supervised.launch = missing
    fakes.time += 0.1
    supervised.step()
    assert supervised.state is Phase.RESTARTING
    supervised.launch = good
    fakes.time += 0.2
    fakes.reach(supervised, Phase.RUNNING)


@pytest.mark.parametrize("who", ["node", "t0"])
def test_no_process_is_restarted_after_an_in_place_upgrade(
    fakes: Fakes, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, who: str
) -> None:
    """The node runs on until one dies; then all end, so that a service manager starts the new release as a whole."""
    supervised = fakes.start("good", "good")
    fakes.reach(supervised, Phase.RUNNING)
    wait_for(lambda: fakes.pids("t0"))
    monkeypatch.setattr("raftkv_server.process.package_change_detection.VERSION_FILE", str(tmp_path / "fake.py"))
    supervised.step()
    assert supervised.state is Phase.RUNNING
    os.kill(fakes.pids(who)[0], signal.SIGKILL)
    (fakes.lose_node if who == "node" else fakes.lose_transport)(supervised)
    fakes.time += 0.1
    fakes.reach(supervised, Phase.ENDED)
    assert (supervised.exit_code, len(fakes.pids(who))) == (1, 1)
    assert "error raftkv was upgraded while running, so the node stops; start it again " in fakes.said


def test_transport_config_error_sets_the_exit_status(fakes: Fakes) -> None:
    """If only the transport can detect a wrong configuration, the exit status is still that of a wrong one."""
    supervised = fakes.start("good", "exit2")
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 2


def test_missing_transport_command_stops_the_supervisor(fakes: Fakes) -> None:
    """A command that does not exist is named, and the node stops."""
    supervised = fakes.start("good", "good")
    supervised._transports[0].command = ["/no/such/command"]
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 1
    assert any("transport=t0" in line and "/no/such/command" in line for line in fakes.said)
    assert fakes.notes("term") == ["node term"]


def test_unclean_node_exit_is_reported(fakes: Fakes) -> None:
    """A requested stop succeeds only if the node exits cleanly."""
    supervised = fakes.start("untidy")
    fakes.reach(supervised, Phase.RUNNING)
    supervised.stop()
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 1
    assert "error node did not stop cleanly ended=exit status 7" in fakes.said


def test_shutdown_is_clean_while_the_node_is_down(fakes: Fakes) -> None:
    """Nothing is restarted after a stop was requested."""
    supervised = fakes.start("good")
    fakes.reach(supervised, Phase.RUNNING)
    fakes.kill_node(supervised)
    fakes.reach(supervised, Phase.RESTARTING)
    supervised.stop()
    fakes.time += 60
    fakes.reach(supervised, Phase.ENDED)
    assert supervised.exit_code == 0
    assert len(fakes.pids("node")) == 1


# `run`: the same in a separate process, with real signals

MAIN = """
import os, sys
from raftkv_core.config import LoggingSettings
from raftkv_server.process.launch_commands import Launch
from raftkv_server.process.structured_logging import supervisor_logger
from raftkv_server.process.supervisor import NodeSupervisor, run

script, node, *transports = sys.argv[1:]
launch = Launch(
    [sys.executable, script, "node", node],
    [(f"t{n}", [sys.executable, script, f"t{n}", each]) for n, each in enumerate(transports)],
    os.environ,
)
sys.exit(run(NodeSupervisor(launch, supervisor_logger(LoggingSettings()))))
"""


@pytest.fixture
def main(fakes: Fakes) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Starts a supervisor's process; it is killed when the test is over."""
    processes: list[subprocess.Popen[str]] = []

    def start(*behaviours: str, first: str = "") -> subprocess.Popen[str]:
        environ = {**os.environ, "NOTES": str(fakes.notes_file)}
        command = [sys.executable, "-c", first + MAIN, str(fakes.script), *behaviours]
        processes.append(subprocess.Popen(command, env=environ, stderr=subprocess.PIPE, text=True))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.communicate()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_causes_a_clean_shutdown(
    fakes: Fakes, main: Callable[..., subprocess.Popen[str]], number: signal.Signals
) -> None:
    """SIGTERM and Ctrl-C end in a clean stop with status 0."""
    process = main("good", "good")
    wait_for(lambda: len(fakes.notes("start")) == 2)
    process.send_signal(number)
    _, said = process.communicate(timeout=60)
    assert process.returncode == 0, said
    assert fakes.notes("term") == ["t0 term", "node term"]


@pytest.mark.long
def test_sighup_stops_the_supervisor_only_if_its_terminal_was_closed(
    fakes: Fakes, main: Callable[..., subprocess.Popen[str]]
) -> None:
    """A tool that has renewed a certificate sends SIGHUP, and so does a shell whose window is closed."""
    window, terminal = os.openpty()
    first = f"import os; os.dup2(os.open({os.ttyname(terminal)!r}, os.O_RDWR | os.O_NOCTTY), 0)"
    process = main("good", "good", first=first)
    wait_for(lambda: len(fakes.notes("start")) == 2)
    process.send_signal(signal.SIGHUP)
    assert process.stderr is not None
    assert any("SIGHUP: new connections" in line for line in process.stderr)
    assert fakes.notes("term") == []
    os.close(terminal)
    os.close(window)
    process.send_signal(signal.SIGHUP)
    _, said = process.communicate(timeout=60)
    assert process.returncode == 0, said
    assert fakes.notes("term") == ["t0 term", "node term"]


@pytest.mark.long
def test_second_signal_forces_shutdown(fakes: Fakes, main: Callable[..., subprocess.Popen[str]]) -> None:
    """A second signal stops everything without waiting."""
    process = main("good", "deaf")
    wait_for(lambda: len(fakes.notes("start")) == 2)
    process.send_signal(signal.SIGTERM)
    wait_for(lambda: fakes.notes("term") == ["t0 term"])
    process.send_signal(signal.SIGTERM)
    _, said = process.communicate(timeout=60)
    assert process.returncode == 1
    assert "stopping at once" in said


SIGNAL_DURING_STOP = """
import signal
from raftkv_server.process.supervisor import NodeSupervisor

stop = NodeSupervisor.stop

def stop_and_signal(self):
    NodeSupervisor.stop = stop
    stop(self)
    signal.raise_signal(signal.SIGTERM)

NodeSupervisor.stop = stop_and_signal
"""


def test_second_signal_is_not_lost_while_the_first_is_handled(
    fakes: Fakes, main: Callable[..., subprocess.Popen[str]]
) -> None:
    process = main("good", "deaf", first=SIGNAL_DURING_STOP)
    wait_for(lambda: len(fakes.notes("start")) == 2)
    process.send_signal(signal.SIGTERM)
    _, log = process.communicate(timeout=60)
    assert process.returncode == 1
    assert "stopping at once" in log


@pytest.mark.long
def test_killed_supervisor_leaves_no_processes(fakes: Fakes, main: Callable[..., subprocess.Popen[str]]) -> None:
    """kill -9 of the supervisor ends node and transports, even those that ignore SIGTERM."""
    process = main("deaf", "deaf")
    wait_for(lambda: len(fakes.notes("start")) == 2)
    children = psutil.Process(process.pid).children()
    assert len(children) == 2
    process.kill()
    _gone, alive = psutil.wait_procs(children, timeout=60)
    assert alive == []


@pytest.mark.long
def test_real_supervisor_process_restarts_the_node_after_each_kill(
    fakes: Fakes, main: Callable[..., subprocess.Popen[str]]
) -> None:
    """With its real clock the supervisor restarts a node within a moment, again and again."""
    process = main("good", "good")
    wait_for(lambda: len(fakes.notes("start")) == 2)  # it has seen that the first one was ready
    for times in range(1, 4):
        wait_for(lambda times=times: fakes.notes("ready").count("node ready") == times)
        os.kill(fakes.pids("node")[-1], signal.SIGKILL)
    wait_for(lambda: fakes.notes("ready").count("node ready") == 4)
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=60)
    assert process.returncode == 0


def test_init_process_reaps_orphans(fakes: Fakes, main: Callable[..., subprocess.Popen[str]]) -> None:
    """As process 1 (here: a subreaper), the supervisor reaps the orphans of other processes."""
    process = main("orphan", first="import ctypes; ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)\n")
    orphan = Path(f"{fakes.notes_file}.orphan")
    wait_for(lambda: orphan.exists() and orphan.read_text().endswith("\n"))
    wait_for(lambda: not psutil.pid_exists(int(orphan.read_text())))
    assert process.poll() is None
