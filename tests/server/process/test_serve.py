"""`raftkv serve` with a real node and no transport: refusals, crashes, long paths."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from raftkv_ops.up.status_polling import StatusProbe
from raftkv_server.process.datadir import Layout
from raftkv_testing.waiting import wait_for
from tests.server.process.import_counter import COUNTS_IMPORTS
from tests.support.commands import said_here

CONFIG = """
[node]
id = "{node_id}"
data_dir = "{data}"
bootstrap = true
[storage]
use = "memory"
[transport]
use = []
"""


KEEPS_A_FILE = """
from functools import cache
from raftkv_core.hookspecs import ServicePlugin, hookimpl

@cache
def journal():
    return open(__file__ + ".journal", "ab", buffering=0)

async def run(*_arguments):
    try:
        journal().write(b"ran")
    finally:
        print("it has tried", flush=True)

@hookimpl
def raftkv_register_service(register):
    register(ServicePlugin("keeps", "keeps_a_file:run", check=lambda _settings: journal()))
"""


class Serve:
    """A configuration file, and `raftkv serve` with it."""

    def __init__(self, folder: Path, data: str = "data") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.file = folder / "raftkv.toml"
        self.data = Layout(folder / data)
        self.said_file = folder / "said"
        self.process: subprocess.Popen[bytes] | None = None
        self.write()

    def write(self, node_id: str = "node1", more: str = "") -> None:
        self.file.write_text(CONFIG.format(node_id=node_id, data=self.data.path) + more)

    def start(self, *options: str, within: Sequence[str] = (), named: Sequence[str] = ()) -> subprocess.Popen[bytes]:
        self.said_file.unlink(missing_ok=True)
        with self.said_file.open("ab") as said:
            self.process = subprocess.Popen(
                [*within, sys.executable, *options, "-m", "raftkv_server.cli", "serve", *named, str(self.file)],
                stdout=said,
                stderr=said,
            )
        return self.process

    @property
    def said(self) -> str:
        return self.said_file.read_text()

    def ready(self, times: int = 1) -> None:
        def there() -> bool:
            assert self.process is not None
            over = self.process.poll() is not None
            assert not over, self.said
            return len(re.findall("node ready", self.said)) >= times

        wait_for(there)

    def stop(self) -> int:
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(timeout=60)

    def clean_up(self) -> None:
        if self.process is not None and self.process.poll() is None:
            self.stop()
        if self.data.socket_file.exists():  # a killed node's
            shutil.rmtree(self.data.node_socket().parent)


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Serve]:
    made = Serve(tmp_path / "one")
    yield made
    made.clean_up()


@pytest.mark.long
def test_a_node_starts_and_stops(serve: Serve) -> None:
    """The node and the supervisor log to the same stream, and SIGTERM exits with 0. Only the resolved
    configuration stays in run/, readable only by its owner."""
    serve.start()
    serve.ready()
    assert re.search(r"started .*node=node1", serve.said), "the node's own line"
    assert serve.stop() == 0
    assert {path.name for path in serve.data.run.iterdir()} == {"reserve", "resolved.json"}
    assert serve.data.resolved_file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("plugin", "is_fork"),
    [
        ("", True),
        pytest.param("kept = open(__file__)", False, marks=pytest.mark.long),
        pytest.param("Thread(target=Event().wait, daemon=True).start()", False, marks=pytest.mark.long),
    ],
)
@pytest.mark.long
def test_node_is_forked_unless_a_plugin_is_fork_unsafe(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, plugin: str, is_fork: bool
) -> None:
    """It always has its own command line, environment and session, and no descriptor of the supervisor's loop."""
    file = serve.file.with_name("counts_imports.py")
    file.write_text(COUNTS_IMPORTS + plugin)
    monkeypatch.setenv("RAFTKV_PLUGINS__FILES", str(file))
    supervisor = psutil.Process(serve.start().pid)
    serve.ready()
    [node] = supervisor.children()
    assert serve.said.count("imported") == (1 if is_fork else 2)
    assert node.cmdline()[-2:] == ["raftkv_server.node", str(serve.data.resolved_file)]
    assert node.environ()["RAFTKV_RESOLVED"] == str(serve.data.resolved_file)
    assert os.getsid(node.pid) == node.pid
    ours, its = ({fd.readlink().name for fd in Path(f"/proc/{p.pid}/fd").iterdir()} for p in (supervisor, node))
    assert len({name for name in ours & its if name.startswith("pipe:")}) == 1, "only that for incidents"
    assert serve.stop() == 0


@pytest.mark.long
def test_service_can_use_a_file_opened_by_its_config_check(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a fork, that descriptor would be closed, or belong to something else."""
    file = serve.file.with_name("keeps_a_file.py")
    file.write_text(KEEPS_A_FILE)
    monkeypatch.setenv("RAFTKV_PLUGINS__FILES", str(file))
    serve.write(more='[service]\nuse = ["keeps"]\n')
    serve.start()
    wait_for(lambda: "it has tried" in serve.said)
    assert serve.stop() == 0
    assert Path(f"{file}.journal").read_bytes().startswith(b"ran"), serve.said


@pytest.mark.parametrize(("closes", "status"), [(False, 2), (True, -signal.SIGHUP)])
@pytest.mark.long
def test_sighup_aborts_startup_only_if_the_terminal_was_closed(tmp_path: Path, closes: bool, status: int) -> None:
    """The signal arrives during the imports. A start that goes on finds no configuration, and exits with 2."""
    code = f"""
import os, signal, sys
window, terminal = os.openpty()
os.dup2(terminal, 0)

def hang_up(event, details):
    if event == "import" and details[0] == "raftkv_server.cli.root":
        if {closes}:
            os.close(window)
        signal.raise_signal(signal.SIGHUP)

sys.addaudithook(hang_up)
from raftkv_server.cli import main
sys.exit(main())
"""
    command = [sys.executable, "-c", code, "--debug", "serve", str(tmp_path / "none.toml")]
    ended = subprocess.run(command, check=False, capture_output=True)
    assert ended.returncode == status, ended.stderr


@pytest.mark.needs("safe_path")
@pytest.mark.long
def test_current_directory_is_not_on_the_import_path(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A user's file with the name of a standard module is not imported."""
    (tmp_path / "queue.py").write_text("raise SystemExit('this is mine')")
    monkeypatch.chdir(tmp_path)
    serve.start("-P")  # as the installed command is
    serve.ready()
    assert serve.stop() == 0


@pytest.mark.long
def test_invalid_config_is_rejected_before_slow_modules_are_imported() -> None:
    """A wrong configuration is refused before any plugin library, event loop or other slow module is imported."""
    code = (
        "import sys, os; import raftkv_server.cli.serve, raftkv_ops.up\n"
        "from raftkv_core.registry import Registry; from raftkv_core.config import load_config\n"
        "load_config(None, environ={}, options={}, registry=Registry.discover())\n"
        "print(*{'asyncio', 'uvloop', 'structlog', 'rich', 'lmdb', 'falcon', 'gunicorn'} & set(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    assert done.stdout.split() == []


@pytest.mark.long
def test_data_directory_of_another_node_is_refused(serve: Serve) -> None:
    """A data directory of another node ends `serve` with 3 and the node's message, not in a restart loop."""
    serve.start()
    serve.ready()
    assert serve.stop() == 0
    serve.write(node_id="node2")
    assert serve.start().wait(timeout=60) == 3
    assert serve.said.count("belongs to node 'node1', not to 'node2'") == 1


@pytest.mark.long
def test_corrupt_storage_exits_with_the_no_restart_status(serve: Serve) -> None:
    """With unreadable storage, `serve` exits with 3, so that no service manager keeps restarting it."""
    serve.start()
    serve.ready()
    assert serve.stop() == 0
    [state] = serve.data.streams.iterdir()
    state.write_bytes(state.read_bytes()[:-1])
    assert serve.start().wait(timeout=60) == 3
    assert "state.stream" in serve.said


@pytest.mark.needs("root", "namespaces")
@pytest.mark.long
def test_start_waits_for_an_unassigned_bind_address(serve: Serve) -> None:
    """After a boot, the network may come up later than the service manager expects."""
    http = 'http = { bind = "10.77.0.1:8080", insecure = true }'
    serve.file.write_text(serve.file.read_text().replace("use = []", http))
    process = serve.start(within=("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"))
    wait_for(lambda: "does not have" in serve.said or process.poll() is not None)
    assert "10.77.0.1:8080 (transport.http, http)" in serve.said
    into = ("nsenter", "-t", str(process.pid), "-n", "ip")
    subprocess.run([*into, "address", "add", "10.77.0.1/32", "dev", "lo"], check=True)
    wait_for(lambda: "listening at" in serve.said or process.poll() is not None)
    assert serve.stop() == 0, serve.said


@pytest.mark.long
def test_a_wrong_configuration_is_refused(serve: Serve) -> None:
    """An unknown key makes `serve` exit with 2 before it creates anything, however the file was passed."""
    serve.write(more="[log]\nsink = true\n")
    for named in ((), ("--config",)):
        assert serve.start(named=named).wait(timeout=60) == 2
        assert re.fullmatch(r"raftkv: .*raftkv\.toml:\d+: unknown key log\.sink; .*\n", serve.said)
    assert not serve.data.path.exists()


@pytest.mark.parametrize("key", ["join_token_file", "join_ca_file"])
@pytest.mark.long
def test_missing_join_file_is_reported_before_any_write(serve: Serve, key: str) -> None:
    """The error names the key. `config check` reports it too, but not for a node that has data and so has joined."""
    joining = f"join_addr = '127.0.0.1:1'\n{key} = 'none'\n[consensus]\nuse = 'pysyncobj'\n"
    serve.file.write_text(serve.file.read_text().replace("bootstrap = true\n", joining))
    assert serve.start().wait(timeout=60) == 2
    assert re.fullmatch(rf"raftkv: node\.{key}:? .*/none.* No such file .*\n", serve.said)
    assert not serve.data.path.exists()
    assert said_here("config", "check", serve.file).stderr == serve.said
    serve.data.log.mkdir(parents=True)
    (serve.data.log / "pointer").touch()
    assert said_here("config", "check", serve.file).returncode == 0


@pytest.mark.long
def test_missing_file_is_reported_before_any_write(serve: Serve) -> None:
    """The error names the key and the remedy, and `config check` reports the same."""
    serve.write(more="[cluster]\nsecret_file = 'none'\n")
    assert serve.start().wait(timeout=60) == 2
    assert re.fullmatch(
        r"raftkv: cluster\.secret_file: .*/none cannot be read: .*; `raftkv config secret` .*\n", serve.said
    )
    assert not serve.data.path.exists()
    checked = said_here("config", "check", serve.file)
    assert (checked.returncode, checked.stderr) == (2, serve.said)


def test_empty_directory_stays_untouched_without_bootstrap(serve: Serve) -> None:
    """The disk may not be mounted. Also, a user who then chooses another engine must not get an ownership error."""
    serve.file.write_text(serve.file.read_text().replace("bootstrap = true", ""))
    assert serve.start().wait(timeout=60) == 2
    assert "is empty, and the configuration does not start a new cluster; set node.bootstrap = true" in serve.said
    assert not serve.data.path.exists()


@pytest.mark.long
def test_unsafe_settings_are_logged_at_every_start(serve: Serve) -> None:
    """A configuration that can lose data says so each time, not only the first."""
    serve.write(more="[log]\nsync = false\n")
    for _ in range(2):
        serve.start()
        serve.ready()
        assert re.search(r"\[warning\] log\.sync = false", serve.said)
        assert serve.stop() == 0


@pytest.mark.long
def test_second_serve_on_the_same_directory_is_refused_without_changes(serve: Serve, tmp_path: Path) -> None:
    """The second `serve` names the first one's pid, and does not touch the files that its children read."""
    first = serve.start()
    serve.ready()
    resolved = serve.data.resolved_file.read_bytes()
    second = Serve(tmp_path / "two")
    second.data = serve.data
    second.write(more="[limits]\nrequest_timeout_s = 1.0\n")
    assert second.start().wait(timeout=60) == 3
    assert f"in use by process {first.pid};" in second.said
    assert serve.data.resolved_file.read_bytes() == resolved
    assert serve.stop() == 0


@pytest.mark.long
def test_killed_node_restarts_on_the_same_socket(serve: Serve) -> None:
    """After kill -9 of the node, a new one soon runs on the same socket path, and stops cleanly."""
    serve.start()
    serve.ready()
    socket, pid = serve.data.node_socket(), int(serve.data.pid_file.read_text())
    os.kill(pid, signal.SIGKILL)
    serve.ready(times=2)
    assert serve.data.node_socket() == socket
    assert int(serve.data.pid_file.read_text()) != pid
    assert serve.stop() == 0
    assert not socket.parent.exists()


@pytest.mark.long
def test_node_exits_when_its_supervisor_is_killed(serve: Serve) -> None:
    """kill -9 of `raftkv serve` leaves no node behind, and the next start goes on."""
    process = serve.start()
    serve.ready()
    [node] = psutil.Process(process.pid).children()
    process.kill()
    process.wait()
    assert psutil.wait_procs([node], timeout=60)[1] == []
    serve.start()
    serve.ready()
    assert serve.stop() == 0


@pytest.mark.long
def test_socket_directory_is_reused_after_repeated_kills(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next node reuses a killed node's socket folder, and a clean stop removes it."""
    with tempfile.TemporaryDirectory() as short:
        runtime = Path(short)
        monkeypatch.setenv("XDG_RUNTIME_DIR", short)
        for _ in range(3):
            process = serve.start()
            serve.ready()
            [node] = psutil.Process(process.pid).children()
            process.kill()
            process.wait()
            psutil.wait_procs([node], timeout=60)
            assert len(list(runtime.iterdir())) == 1
        serve.start()
        serve.ready()
        assert serve.stop() == 0
        assert list(runtime.iterdir()) == []


@pytest.mark.long
def test_sigterm_during_startup_exits_cleanly(serve: Serve) -> None:
    """SIGTERM while the node still starts ends with 0 too."""
    process = serve.start()
    wait_for(lambda: psutil.Process(process.pid).children())
    assert serve.stop() == 0
    serve.start()
    serve.ready()
    assert serve.stop() == 0


@pytest.mark.long
def test_long_data_directory_path_works(tmp_path: Path) -> None:
    """A data directory of more than 200 characters works, its socket answers."""
    serve = Serve(tmp_path, data=f"{'d' * 100}/{'e' * 100}")
    try:
        serve.start()
        serve.ready()
        probe = StatusProbe(serve.data, "node1")

        def answered() -> object:
            probe.ask()
            return probe.step()

        status = wait_for(answered)
        probe.close()
        assert isinstance(status, dict)
        assert status["ready"]
        assert status["pid"] == int(serve.data.pid_file.read_text())
        assert serve.stop() == 0
    finally:
        serve.clean_up()
