"""`raftkv up` as a process: killed nodes, ports in use, a second run, and its table on a terminal."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import signal
import struct
import subprocess
import termios
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from raftkv_core.registry import Registry
from raftkv_ops.up.layout import ClusterOptions, lay_out
from raftkv_ops.up.member import ANSWER_S, LocalMember
from raftkv_testing.deployment import wait_for
from raftkv_testing.ports import free_http_port
from raftkv_testing.registry import registry_of
from tests.server.process.import_counter import COUNTS_IMPORTS
from tests.support.commands import RAFTKV, raftkv
from tests.support.screen import Screen


class Up:
    """`raftkv up` as a process."""

    def __init__(self, root: Path, *options: str, stdout: int | None = None) -> None:
        self.root = root
        self.output = root.with_suffix(".out")
        command = [*RAFTKV, "up", "--data-dir", str(root), *options]
        with self.output.open("ab") as output:
            self.process = subprocess.Popen(command, stdout=stdout or output)

    def said(self, pattern: str) -> re.Match[str]:
        """Wait for a line that matches."""

        def there() -> re.Match[str] | None:
            over = self.process.poll() is not None
            found = re.search(pattern, self.text, re.MULTILINE)
            assert found or not over, f"it ended without {pattern!r}:\n{self.text}"
            return found

        found = wait_for(there, pattern)
        assert isinstance(found, re.Match)
        return found

    @property
    def text(self) -> str:
        return self.output.read_text()

    def kill_node(self, name: str = "node1") -> int:
        pid = int((self.root / name / "data" / "run" / "node.pid").read_text())
        os.kill(pid, signal.SIGKILL)
        return pid

    def end(self, number: int = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(timeout=60)


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Callable[..., Up]]:
    started: list[Up] = []

    def start(*options: str, stdout: int | None = None) -> Up:
        started.append(Up(tmp_path / "up", *options, stdout=stdout))
        return started[-1]

    yield start
    for each in started:
        if each.process.poll() is None:
            each.end()
    for file in (tmp_path / "up.out", tmp_path / "up" / "node1" / "node.log"):
        print(file.read_text() if file.exists() else f"no {file}")  # shown when the test failed
    for recorded in (tmp_path / "up").glob("node*/data/run/socket"):  # a killed node's
        shutil.rmtree(Path(recorded.read_text().strip()).parent)


PLUGIN_LIBRARIES = (
    *("pysyncobj", "grpc", "lmdb", "falcon", "gunicorn", "httptools", "hpack"),
    *("jwt", "obstore", "pyrage", "zstandard", "jsonschema_rs"),
)


@pytest.fixture
def core_alone(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Hide all transports, replicated engines and plugin libraries."""
    libraries = tmp_path_factory.mktemp("libraries")
    plugins = {package.name for package in Path(__file__).parents[3].glob("plugins/*/raftkv_*")}
    for module in (plugins - {"raftkv_storage_memory", "raftkv_consensus_solo"}).union(PLUGIN_LIBRARIES):
        (libraries / f"{module}.py").write_text("raise ModuleNotFoundError('not for the core', name=__name__)\n")
    monkeypatch.setenv("PYTHONPATH", str(libraries))
    registry = Registry.discover()
    installed = [name for kind in ("consensus", "transport") for name in registry.names(kind) if name != "solo"]
    monkeypatch.setenv("RAFTKV_PLUGINS__DISABLED", ",".join(installed))


@pytest.mark.usefixtures("core_alone")
@pytest.mark.long
def test_up_works_without_a_transport(up: Callable[..., Up]) -> None:
    """Without a transport the node runs, says so, and stops cleanly at Ctrl-C; the next run finds its data."""
    first = up("--storage", "memory")
    first.said(r"^No transport is usable")
    first.said(r"^One node, because")
    first.said(r"^node1: ready")
    assert first.end(signal.SIGINT) == 0
    assert first.text.splitlines()[-1] == "node1: stopped"
    log = (first.root / "node1" / "node.log").read_text()
    assert "node ready" in log
    second = up()
    second.said(r"(?s)node1: stopped.*node1: ready")
    assert second.end() == 0


@pytest.mark.usefixtures("core_alone")
@pytest.mark.long
def test_up_warns_if_low_disk_space_blocks_puts(up: Callable[..., Up], monkeypatch: pytest.MonkeyPatch) -> None:
    """The node is ready, so only the warning shows the problem before the first put does."""
    monkeypatch.setenv("RAFTKV_LIMITS__SPACE_LOW_BYTES", str(1 << 60))
    running = up("--storage", "memory")
    running.said(r"^warning: node1 has only \d+ MiB of free space, so puts are refused. Free some space")
    assert running.end() == 0
    assert running.text.count("of free space") == 1


@pytest.mark.usefixtures("core_alone")
@pytest.mark.long
def test_a_dead_node_is_shown_as_down(up: Callable[..., Up]) -> None:
    """Without --restart a killed node stays down. When none is left, the run ends and shows the end of the log."""
    running = up("--storage", "memory")
    running.said(r"^node1: ready")
    running.kill_node()
    running.said(r"^node1: down$")
    running.said(r"^node1 is down; the end of .*node1/node.log:\n(  .*\n)*.*SIGKILL")
    assert running.process.wait(timeout=60) == 1


@pytest.mark.usefixtures("core_alone")
@pytest.mark.long
def test_restart_option_restarts_a_killed_node(
    up: Callable[..., Up], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """With --restart a killed node is ready again, as another process. Both are forks, which import nothing anew."""
    plugin = tmp_path / "notes_imports.py"
    plugin.write_text(COUNTS_IMPORTS)
    monkeypatch.setenv("RAFTKV_PLUGINS__FILES", str(plugin))
    running = up("--storage", "memory", "--restart")
    running.said(r"^node1: ready")
    killed = running.kill_node()
    ready = running.said(r"(?s)node1: restarting.*node1: ready .*pid (\d+)$")
    assert int(ready[1]) != killed
    assert "imported" in capfd.readouterr().err
    assert "imported" not in (running.root / "node1" / "node.log").read_text()
    assert running.end() == 0


@pytest.mark.usefixtures("core_alone")
@pytest.mark.parametrize("connect", [os.pipe, pytest.param(os.openpty, marks=pytest.mark.long)])
@pytest.mark.long
def test_killed_node_is_restarted_while_output_is_blocked(
    up: Callable[..., Up], connect: Callable[[], tuple[int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither a full pipe nor a stopped terminal holds up the restart, or the stop."""
    monkeypatch.setenv("TERM", "xterm")
    unread, output = connect()
    try:
        if os.isatty(output):
            termios.tcflow(output, termios.TCOOFF)  # as Ctrl-S does
        else:
            os.write(output, bytes(fcntl.fcntl(output, fcntl.F_GETPIPE_SZ)))
        running = up("--storage", "memory", "--restart", stdout=output)
        log = running.root / "node1" / "node.log"
        wait_for(lambda: log.exists() and "node ready" in log.read_text(), "the node's start")
        running.kill_node()
        wait_for(lambda: log.read_text().count("node ready") == 2, "the node's restart")
        assert running.end() == 0
    finally:
        os.close(unread)
        os.close(output)


@pytest.mark.usefixtures("core_alone")
@pytest.mark.long
def test_up_locks_its_directory_and_leaves_no_node_running_when_killed(up: Callable[..., Up]) -> None:
    """A folder has one run at a time. After kill -9 of the run, its node is gone and the next run continues."""
    running = up("--storage", "memory")
    running.said(r"^node1: ready")
    second = raftkv("up", "--data-dir", str(running.root))
    assert second.returncode == 3
    assert f"in use by process {running.process.pid};" in second.stderr
    [node] = psutil.Process(running.process.pid).children()
    running.process.kill()
    running.process.wait()
    assert psutil.wait_procs([node], timeout=60)[1] == []
    again = up()
    again.said(r"(?s)node1: ready.*node1: ready")


@pytest.mark.usefixtures("core_alone")
@pytest.mark.long
def test_serve_runs_a_node_from_the_config_written_by_up(up: Callable[..., Up]) -> None:
    """The file that `up` wrote is a node's whole configuration: `raftkv serve` runs it, and stops with 0."""
    first = up("--storage", "memory")
    first.said(r"^node1: ready")
    assert first.end() == 0
    file = first.root / "node1" / "raftkv.toml"
    command = [*RAFTKV, "serve", str(file)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as serve:
        try:
            assert serve.stderr is not None
            for line in serve.stderr:
                if "node ready" in line:
                    break
            busy = subprocess.run(command, check=False, capture_output=True, text=True)
            assert busy.returncode == 3
            assert f"in use by process {serve.pid};" in busy.stderr
        finally:
            serve.terminate()
            serve.communicate(timeout=60)
    assert serve.returncode == 0


@pytest.mark.long
def test_node_that_refuses_to_start_is_not_restarted(tmp_path: Path) -> None:
    """The node would refuse again, so it stays down, and the end of its log is shown once."""
    registry = registry_of()
    [node] = lay_out(tmp_path, ClusterOptions(storage="memory"), registry, {})
    (tmp_path / "node1" / "data").mkdir()
    (tmp_path / "node1" / "data" / "identity.json").write_text("{}")
    member = LocalMember(node, registry, restart=True)
    try:
        member.start()

        def over() -> bool:
            member.step(time.monotonic())
            return member.ended

        wait_for(over, "its end")
        assert (member.exit_code, member.wake_at, member.row(time.monotonic()).state) == (3, None, "down")
        assert any("identity.json is damaged" in line for line in member.failures)
    finally:
        member.close()


@pytest.mark.long
def test_paused_node_does_not_block_status_polling(tmp_path: Path) -> None:
    """A paused node is distinguished from a starting one, blocks no poll, and is ready once it resumes."""
    registry = registry_of()
    [node] = lay_out(tmp_path, ClusterOptions(storage="memory"), registry, {})
    member = LocalMember(node, registry, restart=False)
    ahead_s = 0.0

    def state() -> str:
        now = time.monotonic() + ahead_s
        member.step(now)
        return member.row(now).state

    try:
        member.start()
        wait_for(lambda: state() == "ready", "a node that is ready")
        pid = member.row(0.0).pid
        assert pid is not None
        os.kill(pid, signal.SIGSTOP)
        wait_for(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED, "a node that stands still")
        state()  # consumes its earlier answer
        ahead_s = 2 * ANSWER_S
        assert [state(), state()] == ["not answering"] * 2
        os.kill(pid, signal.SIGCONT)
        wait_for(lambda: state() == "ready", "its answer")
    finally:
        member.force()
        wait_for(lambda: state() and member.ended, "its end")
        member.close()


# an engine that claims to replicate, but whose nodes each lead alone: enough to run several nodes
ENGINE = """
from raftkv_consensus_solo.solo_consensus import SoloConsensus
from raftkv_core.hookspecs import ConsensusPlugin, hookimpl
from raftkv_core.interfaces.consensus import Member, Position

class Engine(SoloConsensus):
    async def bootstrap(self, members, base):
        await super().bootstrap([m for m in members if m.node_id == self._node_id], base)

    async def start(self, machine):
        await self.bootstrap([], Position(0, 0))
        await super().start(machine)

@hookimpl
def raftkv_register_consensus(register):
    able = frozenset({"replicated"})
    register(ConsensusPlugin(name="fake", load="raftkv_fake:Engine", capabilities=lambda _: able))
"""


@pytest.fixture
def fake_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Install the fake engine for the processes that the test starts."""
    site = tmp_path / "site"
    about = site / "raftkv_fake-1.0.dist-info"
    about.mkdir(parents=True)
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: raftkv-fake\nVersion: 1.0\n")
    (about / "entry_points.txt").write_text("[raftkv.v1]\nfake = raftkv_fake\n")
    (site / "raftkv_fake.py").write_text(ENGINE)
    monkeypatch.setenv("PYTHONPATH", str(site))


@pytest.mark.long
@pytest.mark.usefixtures("core_alone", "fake_engine")
def test_other_nodes_keep_running_when_one_is_killed(up: Callable[..., Up]) -> None:
    """A replicated engine gets three nodes by default. Without restarts a killed one stays down, and the others
    keep running and stop cleanly."""
    running = up("--storage", "memory", "--http-port", str(free_http_port(3)), "--no-restart")
    assert "3 nodes, storage memory, consensus fake" in running.said(r"^raftkv .*$")[0]
    for name in ("node1", "node2", "node3"):
        running.said(rf"^{name}: ready")
    running.kill_node("node2")
    running.said(r"^node2: down$")
    assert running.end() == 0
    ends = [line for line in running.text.splitlines() if line.endswith(("down", "stopped"))]
    assert ends[0] == "node2: down"
    assert sorted(ends[1:]) == ["node1: stopped", "node3: stopped"]


@pytest.mark.long
def test_urls_respond_once_up_reports_ready(up: Callable[..., Up]) -> None:
    """The URLs in the `ready` line answer at once, and the example to paste uses them."""
    port = free_http_port(1)
    running = up("--nodes", "1", "--storage", "memory", "--http-port", str(port))
    url = running.said(r"^node1: ready  http (http://\S+)")[1]
    assert url == f"http://127.0.0.1:{port}"
    assert "listens on" not in running.text
    assert running.said(rf"curl -X PUT -d world {url}/v1/kv/hello")
    assert running.said(rf"console  {url}/console/")
    with urllib.request.urlopen(urllib.request.Request(f"{url}/v1/kv/a", b"1", method="PUT"), timeout=60) as answer:
        assert answer.status == 204
    assert running.end() == 0
    again = up()
    again.said(rf"^node1 listens on {port} \(http\)")
    assert again.end() == 0


@pytest.mark.parametrize(
    "engine",
    ["pysyncobj", "sidecar"],
)
@pytest.mark.timeout(240)
@pytest.mark.long
def test_cluster_keeps_its_data_after_a_port_change(up: Callable[..., Up], engine: str) -> None:
    """After a restart with another --http-port, three nodes serve the earlier writes at their new ports."""
    first, then = free_http_port(3), free_http_port(3)
    before = up("--consensus", engine, "--storage", "memory", "--http-port", str(first))
    before.said(r"(?s)^(node\d: ready.*){3}")
    wait_for(lambda: answer(first, "PUT") == (204, b""), "a write")
    assert before.end() == 0
    after = up("--http-port", str(then))
    for number in range(3):
        wait_for(partial(lambda port: answer(port) == (200, b"world"), then + number), f"a read at node{number + 1}")
    assert after.end() == 0


def answer(port: int, method: str = "GET") -> tuple[int, bytes]:
    """Status and content; (0, b"") while nobody listens."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/kv/hello", b"world", method=method)
    try:
        with urllib.request.urlopen(request, timeout=30) as found:
            return found.status, found.read()
    except urllib.error.HTTPError as error:
        return error.code, b""
    except urllib.error.URLError:
        return 0, b""


@pytest.mark.timeout(240)
@pytest.mark.long
def test_cluster_starts_from_a_backup(up: Callable[..., Up], tmp_path: Path) -> None:
    """Every new node has the data of a solo node's backup. A file that is not a backup removes nothing."""
    port = free_http_port(3)
    alone = up("--nodes", "1", "--consensus", "solo", "--storage", "memory", "--http-port", str(port))
    alone.said(r"^node1: ready")
    url = f"http://127.0.0.1:{port}/v1/kv/hello"
    with urllib.request.urlopen(urllib.request.Request(url, b"world", method="PUT"), timeout=60) as answer:
        assert answer.status == 204
    backup = tmp_path / "monday.backup"
    config = alone.root / "node1" / "raftkv.toml"
    raftkv("backup", str(backup), "--config", str(config), check=True)
    assert alone.end() == 0
    options = ("--fresh", "--storage", "memory", "--http-port", str(port), "--restore")
    refused = up(*options, str(config))
    assert refused.process.wait(timeout=60) != 0
    assert [path.name for path in refused.root.glob("node*")] == ["node1"]
    restored = up(*options, str(backup))
    for number in range(3):
        restored.said(rf"(?s)stopped.*node{number + 1}: ready")
        with urllib.request.urlopen(url.replace(str(port), str(port + number)), timeout=60) as answer:
            assert answer.read() == b"world"
    assert restored.end() == 0


class LiveUp:
    """`raftkv up` on its own terminal."""

    def __init__(self, root: Path, width: int, *options: str) -> None:
        self.root = root
        self.screen = Screen(width)
        self._terminal, inner = os.openpty()
        self.resize(width)
        environ = {name: value for name, value in os.environ.items() if name not in {"COLUMNS", "LINES", "NO_COLOR"}}
        command = [*RAFTKV, "up", "--data-dir", str(root), *options]
        self.process = subprocess.Popen(
            command, stdin=inner, stdout=inner, stderr=inner, env={**environ, "TERM": "xterm"}, start_new_session=True
        )
        os.close(inner)
        os.set_blocking(self._terminal, False)
        self._unread = ""

    def resize(self, width: int) -> None:
        fcntl.ioctl(self._terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 30, width, 0, 0))
        self.screen.width = width

    def rows(self) -> dict[str, dict[str, str]]:
        """Return the cells on the screen, by node and column title."""
        with suppress(OSError):  # nothing there, or it has ended
            while data := os.read(self._terminal, 1 << 16):
                self._unread += data.decode()
        cut = re.search(r"\x1b(\[[0-9;?]*)?$", self._unread)  # in the middle of a control sequence
        end = cut.start() if cut else len(self._unread)
        self.screen.feed(self._unread[:end])
        self._unread = self._unread[end:]
        tables = [number for number, line in enumerate(self.screen.shown) if line.startswith("node  ")]
        if not tables:
            return {}
        titles, *lines = (line.split() for line in self.screen.shown[tables[-1] : tables[-1] + 4])
        return {line[0]: dict(zip(titles, line, strict=False)) for line in lines}

    def wait(self, condition: Callable[[dict[str, dict[str, str]]], Any], what: str) -> dict[str, dict[str, str]]:
        def seen() -> dict[str, dict[str, str]] | None:
            rows = self.rows()
            assert self.process.poll() is None, f"it ended:\n{self.screen.shown}"
            return rows if len(rows) == 3 and condition(rows) else None

        try:
            return dict(wait_for(seen, what, 60.0))
        finally:
            print("\n".join(self.screen.shown))  # shown when the test failed

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.terminate()
            self.process.wait(timeout=60)
        os.close(self._terminal)


def in_step(rows: dict[str, dict[str, str]]) -> bool:
    """Whether all nodes are ready, one leads, and all have the same data."""
    return (
        [row["state"] for row in rows.values()] == ["ready"] * 3
        and sorted(row["role"] for row in rows.values()) == ["follower", "follower", "leader"]
        and [(row["lag"], row["digest"]) for row in rows.values()] == [("0", "same")] * 3
        and len({row["applied"] for row in rows.values()}) == 1
    )


@pytest.mark.parametrize(
    ("engine", "options"),
    [
        ("pysyncobj", ()),
        ("sidecar", ("--consensus", "sidecar")),
    ],
)
@pytest.mark.timeout(240)
@pytest.mark.long
def test_table_shows_a_killed_leader_restarting(tmp_path: Path, engine: str, options: tuple[str, ...]) -> None:
    """The table shows three nodes, the leader, writes per second and equal digests. After the leader is killed,
    another one leads, and the dead one comes back and catches up."""
    first = free_http_port(3)
    live = LiveUp(tmp_path / "up", 120, "--http-port", str(first), *options)
    try:
        live.wait(in_step, "three nodes in step")
        assert f"3 nodes, storage lmdb, consensus {engine}" in live.screen.shown[0]

        def put(node: int, key: str) -> None:
            url = f"http://127.0.0.1:{first + node}/v1/kv/{key}"

            def done() -> bool:
                """Retry if an election outlasted the request's timeout."""
                request = urllib.request.Request(url, b"1", {"Idempotency-Key": key}, method="PUT")
                try:
                    with urllib.request.urlopen(request, timeout=30) as answer:
                        return bool(answer.status == 204)
                except urllib.error.HTTPError:
                    return False

            wait_for(done, f"{key} is written")

        for number in range(100):
            put(number % 3, f"before{number}")
        before = live.wait(lambda rows: in_step(rows) and rows["node1"]["revision"] == "100", "a hundred writes")
        [leader] = [name for name, row in before.items() if row["role"] == "leader"]
        killed = before[leader]["pid"]
        os.kill(int(killed), signal.SIGKILL)
        live.wait(
            lambda rows: rows[leader]["state"] != "ready" or rows[leader]["pid"] != killed, "the leader is gone"
        )
        for number in range(10):
            put(int(leader[-1]) % 3, f"after{number}")
        live.resize(80)
        after = live.wait(
            lambda rows: "management" not in rows["node1"] and in_step(rows), "it is back, in a narrow window"
        )
        assert int(after[leader]["term"]) > int(before[leader]["term"])
        tables = [line for line in live.screen.shown if line.startswith("node  ")]
        assert len(tables) == 1
        assert max(map(len, live.screen.shown[live.screen.shown.index(tables[0]) :])) <= 80
        live.process.send_signal(signal.SIGINT)
        wait_for(lambda: live.rows() is not None and live.process.poll() is not None, "its end", 60.0)
        assert live.process.returncode == 0
        assert [row["state"] for row in live.rows().values()] == ["stopped"] * 3
    finally:
        live.close()


@pytest.mark.long
def test_node_that_has_died_without_restarts_can_be_started_by_hand(up: Callable[..., Up]) -> None:
    """`raftkv up --no-restart` releases the dead node's data directory, as the doctor's advice needs."""
    running = up("--http-port", str(free_http_port(3)), "--no-restart")
    url = running.said(r"^node2: ready .*? http (http://\S+)")[1]
    running.kill_node("node2")
    running.said(r"^node2 is down; the end of")
    with subprocess.Popen([*RAFTKV, "serve", running.root / "node2/raftkv.toml"]) as by_hand:
        try:
            wait_for(lambda: by_hand.poll() or raftkv("put", "a", "1", "--url", url).returncode == 0, "a write")
            assert running.end() == 0
            assert by_hand.poll() is None
        finally:
            by_hand.terminate()
