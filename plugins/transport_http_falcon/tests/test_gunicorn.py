"""The whole transport as processes: real gunicorn, real workers."""

from __future__ import annotations

import json
import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest

from plugins.transport_http_falcon.tests.conftest import CERTIFICATE
from raftkv_testing.deployment import Deployment
from raftkv_testing.waiting import wait_for
from tests.support.commands import RAFTKV

Start = Callable[..., Any]


def count(server: Any, path: str) -> float:
    """Return the number of successful answers on a route, from /metrics."""
    line = f'raftkv_http_responses_total{{route="http:{path}",status="2xx"}} '
    text = server.get("/metrics").body.decode()
    return float(text.partition(line)[2].partition("\n")[0] or 0)


def workers(server: Any) -> list[psutil.Process]:
    return psutil.Process(server.process.pid).children()


def test_data_and_management_listeners_both_respond(gunicorn: Start) -> None:
    """One port serves data, the other management."""
    server = gunicorn()
    assert server.request("PUT", "/v1/kv/a", b"1").status == 204
    assert server.get("/v1/kv/a").body == b"1"
    assert server.management.get("/status").json()["is_leader"] is True
    assert server.management.get("/v1/kv/a").status == 404
    answer = server.get("/livez")
    assert answer.headers["raftkv-node"] == "node1"
    assert answer.headers["date"].endswith("GMT")
    assert "server" not in answer.headers
    assert server.stop() == 0


@pytest.mark.long
def test_empty_management_bind_disables_the_listener(gunicorn: Start) -> None:
    """`management_bind = ""` disables it."""
    server = gunicorn(management_bind="")
    assert server.get("/livez").status == 200
    with pytest.raises(ConnectionRefusedError):
        server.management.get("/health")


@pytest.mark.long
def test_gunicorn_environment_variables_have_no_effect(gunicorn: Start, tmp_path: Path) -> None:
    """Variables that gunicorn normally reads have no effect."""
    server = gunicorn(
        environ={
            "WEB_CONCURRENCY": "3",
            "PORT": "1",
            "FORWARDED_ALLOW_IPS": "*",
            "GUNICORN_CMD_ARGS": "--workers 5 --bind 127.0.0.1:1",
            "GUNICORN_PID": "1",
            "GUNICORN_FD": "0",
            "LISTEN_PID": "1",
            "LISTEN_FDS": "1",
            "XDG_RUNTIME_DIR": str(tmp_path / "runtime"),
            "HOME": str(tmp_path / "home"),
        }
    )
    assert len(workers(server)) == 1
    assert "GUNICORN_CMD_ARGS is ignored" in server.output()
    assert not (tmp_path / "runtime").exists(), "no control socket"
    assert not (tmp_path / "home").exists()


@pytest.mark.long
@pytest.mark.parametrize("has_hooks", [False, True])
def test_node_starts_with_variables_that_gunicorn_cannot_parse(tmp_path: Path, has_hooks: bool) -> None:
    """They are meant for another server. A gunicorn configuration file still sees them."""
    hooks = "import os\ndef when_ready(server): server.log.info('saw %s', os.environ['FORWARDED_ALLOW_IPS'])"
    (tmp_path / "gunicorn.conf.py").write_text(hooks)
    extra = "workers = 1\n" + ('gunicorn_config_file = "gunicorn.conf.py"' if has_hooks else "")
    environ = {"WEB_CONCURRENCY": "", "FORWARDED_ALLOW_IPS": "nginx", "PORT": "tcp://10.0.0.1:80"}
    with Deployment(tmp_path, storage="memory", extra=extra, environ=environ).started() as node:
        assert node.served("PUT", "/v1/kv/a", b"1").status == 204
    assert ("saw nginx" in node.output()) == has_hooks


@pytest.mark.long
def test_a_dead_worker_is_replaced(gunicorn: Start) -> None:
    """After kill -9 of a worker, another one answers, and the counters continue."""
    server = gunicorn()
    for _ in range(5):
        server.request("PUT", "/v1/kv/a", b"1")
    wait_for(lambda: count(server, "/v1/kv/{key}") == 5, "the counts")
    victim = workers(server)[0]
    victim.kill()
    wait_for(lambda: [worker.pid for worker in workers(server) if worker.pid != victim.pid], "a new worker")
    server.wait_ready()
    assert count(server, "/v1/kv/{key}") == 5


@pytest.mark.long
def test_metrics_are_summed_over_all_workers(gunicorn: Start) -> None:
    """/metrics of each worker shows the sum."""
    server = gunicorn(workers=2)
    wait_for(lambda: len(workers(server)) == 2, "both workers")
    for _ in range(40):
        server.get("/version")
    wait_for(lambda: count(server, "/version") == 40, "the sum")


@pytest.mark.long
def test_connections_are_distributed_among_workers(gunicorn: Start) -> None:
    """Each worker gets a share of many connections. Those waiting for a dead worker get its successor."""
    server = gunicorn(workers=2, header_timeout_s=60.0)
    connections = [server.connect() for _ in range(40)]

    def shares() -> list[int]:
        return [
            sum(1 for each in worker.net_connections("tcp") if each.status == psutil.CONN_ESTABLISHED)
            for worker in workers(server)
        ]

    wait_for(lambda: sum(shares()) == 40, "all connections")
    assert min(shares()) > 5
    for connection in connections:
        connection.close()
    victim = workers(server)[0]
    victim.suspend()
    waiting = [server.connect() for _ in range(20)]
    for connection in waiting:
        connection.sendall(b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
    victim.kill()
    answers = [connection.recv(65536) for connection in waiting]
    for connection in waiting:
        connection.close()
    assert all(answer.startswith(b"HTTP/1.1 200") for answer in answers)


def replace_each(server: Any) -> None:
    """Kill one worker after the other, each once the previous one has a successor."""
    for victim in workers(server):
        others = len(workers(server))
        victim.kill()
        wait_for(lambda: victim.pid not in {each.pid for each in workers(server)}, "the end of a worker")  # noqa: B023
        wait_for(lambda: len(workers(server)) == others, "its successor")  # noqa: B023


def assert_all_are_answered(server: Any) -> None:
    """Open 40 connections, so that the kernel uses every listening socket, and check that all are answered."""
    request = b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n"
    with ExitStack() as stack:
        connections = [stack.enter_context(server.connect()) for _ in range(40)]
        for connection in connections:
            connection.sendall(request)
        assert all(connection.recv(65536).startswith(b"HTTP/1.1 200") for connection in connections)


@pytest.mark.long
def test_every_socket_is_served_after_a_reload(gunicorn: Start) -> None:
    """After SIGHUP, for example for a new certificate, successors of dead workers take over the free sockets."""
    server = gunicorn(workers=2)
    wait_for(lambda: len(workers(server)) == 2, "both workers")
    before = {each.pid for each in workers(server)}
    server.process.send_signal(signal.SIGHUP)
    wait_for(lambda: len(workers(server)) == 2 and not before & {each.pid for each in workers(server)}, "new ones")
    replace_each(server)
    assert_all_are_answered(server)


@pytest.mark.long
def test_sigttou_removes_a_worker_and_sigttin_adds_a_worker(gunicorn: Start) -> None:
    """SIGTTOU removes a worker with its socket, and SIGTTIN adds one with a new socket."""
    server = gunicorn(workers=2)
    wait_for(lambda: len(workers(server)) == 2, "both workers")
    server.process.send_signal(signal.SIGTTOU)
    wait_for(lambda: len(workers(server)) == 1, "one worker")
    assert_all_are_answered(server)
    server.process.send_signal(signal.SIGTTIN)
    wait_for(lambda: len(workers(server)) == 2, "two workers")
    replace_each(server)
    assert_all_are_answered(server)


@pytest.mark.parametrize("number", [signal.SIGKILL, pytest.param(signal.SIGSTOP, marks=pytest.mark.long)])
@pytest.mark.long
def test_no_worker_outlives_its_master(gunicorn: Start, number: signal.Signals) -> None:
    """After kill -9 of the master, all workers end, even stopped ones, and the ports are free."""
    server = gunicorn(workers=2)
    wait_for(lambda: len(workers(server)) == 2, "both workers")
    processes = workers(server)
    if number is signal.SIGSTOP:
        processes[0].send_signal(signal.SIGSTOP)
    server.process.kill()
    server.process.wait()
    wait_for(lambda: not any(process.is_running() for process in processes), "the end of the workers")
    with socket.socket() as again:
        again.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        again.bind(("127.0.0.1", server.port))


@pytest.mark.long
def test_master_exits_with_its_supervisor(gunicorn: Start) -> None:
    """The master ends with the process in RAFTKV_PARENT_PID, and at once if that is not its parent."""
    server = gunicorn(environ={"RAFTKV_PARENT_PID": "1"}, wait=False)
    assert server.process.wait(60) == -signal.SIGKILL


class TestStopping:
    """Stopping with SIGTERM. The contract suite covers requests in progress."""

    @pytest.mark.long
    def test_idle_connections_and_watches_do_not_delay_shutdown(self, gunicorn: Start) -> None:
        """A stop closes them at once, long before their timeouts."""
        server = gunicorn(graceful_timeout_s=3_600.0, keepalive_s=3_000.0, header_timeout_s=3_000.0)
        with server.connect() as idle, server.connect() as watch, server.connect() as half:
            idle.sendall(b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert idle.recv(65536)
            watch.sendall(b"GET /v1/watch HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert watch.recv(65536)
            half.sendall(b"GET /livez HTTP/1.1\r\n")
            assert server.stop() == 0
        assert "Traceback" not in server.output()

    @pytest.mark.long
    def test_lock_waiters_do_not_delay_shutdown(self, gunicorn: Start) -> None:
        """A stop sends waiting clients to another node at once."""
        server = gunicorn(graceful_timeout_s=3_600.0)

        def ask(connection: socket.socket, what: bytes) -> None:
            connection.sendall(what + b" HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 0\r\n\r\n")

        def somebody_waits() -> bool:
            ask(first, b"GET /v1/locks/a")
            return b'"waiting":[{' in first.recv(65536)

        with server.connect() as first, server.connect() as second:
            ask(first, b"POST /v1/locks/a?ttl_s=600")
            assert first.recv(65536).startswith(b"HTTP/1.1 200")
            ask(second, b"POST /v1/locks/a?wait_s=3000")
            wait_for(somebody_waits, "the second claim waits")
            assert server.stop() == 0
            assert second.recv(65536).startswith(b"HTTP/1.1 503")
        assert "Traceback" not in server.output()

    @pytest.mark.long
    def test_clean_start_and_stop_log_one_line(self, gunicorn: Start) -> None:
        """A clean start and stop log one line, in the configured format."""
        server = gunicorn()
        server.stop()
        lines = server.output().splitlines()
        assert len(lines) == 1, lines
        assert '"event": "listening at http://127.0.0.1:' in lines[0]


class TestTls:
    """Certificates instead of tokens."""

    def request(self, server: Any, context: ssl.SSLContext) -> bytes:
        with (
            socket.create_connection(("127.0.0.1", server.port), timeout=60) as plain,
            context.wrap_socket(plain, server_hostname="localhost") as connection,
        ):
            connection.sendall(
                b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 300000\r\n\r\n"
            )
            connection.sendall(b"x" * 300_000)
            received = b""
            while part := connection.recv(65536):
                received += part
            return received

    def test_both_listeners_serve_tls_and_refuse_plain_http(self, gunicorn: Start) -> None:
        """Both listeners use TLS, and do not answer plain HTTP."""
        server = gunicorn(wait=False, tls_cert_file=CERTIFICATE, tls_key_file=CERTIFICATE)
        context = ssl.create_default_context(cafile=CERTIFICATE)

        def answer() -> bytes:
            try:
                return self.request(server, context)
            except ConnectionRefusedError:
                return b""

        assert wait_for(answer, "an answer").startswith(b"HTTP/1.1 204")
        assert server.raw(b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n") == b""

    @pytest.mark.long
    def test_client_without_a_trusted_certificate_is_refused(self, gunicorn: Start) -> None:
        """With `tls_client_ca_file`, clients without a certificate of that CA are refused."""
        server = gunicorn(
            wait=False, tls_cert_file=CERTIFICATE, tls_key_file=CERTIFICATE, tls_client_ca_file=CERTIFICATE
        )
        context = ssl.create_default_context(cafile=CERTIFICATE)

        def outcome() -> str:
            try:
                return self.request(server, context).decode()
            except ConnectionRefusedError:
                return ""
            except (ssl.SSLError, ConnectionError) as error:
                return f"turned away: {error}"

        assert "turned away" in wait_for(outcome, "a refusal")
        context.load_cert_chain(CERTIFICATE)
        assert outcome().startswith("HTTP/1.1 204")
        command = [*RAFTKV, "get", "a", "--ca-file", CERTIFICATE]
        command += ["--url", f"https://localhost:{server.port}"]
        environ = {**os.environ, "RAFTKV_CERT_FILE": CERTIFICATE}
        assert subprocess.run(command, env=environ, stdout=subprocess.PIPE, check=True).stdout == b"x" * 300_000


class TestRefusals:
    """An unusable setup fails at start, with one line and exit status 2."""

    @pytest.mark.parametrize(
        ("settings", "message"),
        [
            ({"token_file": "/nowhere/token"}, "token_file: /nowhere/token cannot be read: No such file"),
            ({"tls_cert_file": "/nowhere/cert", "tls_key_file": "/nowhere/key"}, "directory: '/nowhere/c"),
            ({"tls_cert_file": CERTIFICATE, "tls_key_file": "/nowhere/key"}, "directory: '/nowhere/k"),
        ],
    )
    @pytest.mark.long
    def test_missing_tls_files_fail_before_any_port_is_bound(
        self, gunicorn: Start, settings: dict[str, str], message: str
    ) -> None:
        """The error comes before any port is bound."""
        server = gunicorn(wait=False, **settings)
        assert server.process.wait(60) == 2
        assert message in json.loads(server.output())["event"], "one line, in the log's format"

    @pytest.mark.long
    @pytest.mark.parametrize("workers", [1, 2])
    def test_port_in_use_fails_the_start(self, gunicorn: Start, workers: int) -> None:
        """A second node on the same port is detected, although workers share theirs."""
        first = gunicorn(workers=2)
        second = gunicorn(wait=False, workers=workers, bind=f"127.0.0.1:{first.port}")
        assert second.process.wait(60) == 2
        assert "Address already in use; another process listens there" in second.output()

    @pytest.mark.long
    def test_non_local_bind_address_error_names_the_setting(self, gunicorn: Start) -> None:
        """The error names the setting."""
        server = gunicorn(wait=False, bind="192.0.2.1:0", insecure=True)
        assert server.process.wait(60) == 2
        assert "transport.http.bind = '192.0.2.1:0'" in server.output()

    @pytest.mark.long
    def test_start_without_a_configuration_prints_instructions(self) -> None:
        """Started by hand, the program explains how to start it."""
        environ = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
        result = subprocess.run(
            [sys.executable, "-m", "raftkv_transport_http_falcon"],
            env=environ,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 2
        assert "raftkv serve" in result.stderr

    @pytest.mark.parametrize("module", ["httptools", "uvloop"])
    @pytest.mark.long
    def test_start_fails_if_an_accelerator_library_is_missing(self, module: str, tmp_path: Path) -> None:
        """The server does not fall back to a slow library."""
        resolved = tmp_path / "resolved.json"
        resolved.write_text('{"storage": {"name": "memory"}, "consensus": {"name": "solo"}, "transports": []}')
        (tmp_path / f"{module}.py").write_text("raise ImportError('not here')")
        environ = {**os.environ, "PYTHONPATH": str(tmp_path), "RAFTKV_RESOLVED": str(resolved)}
        result = subprocess.run(
            [sys.executable, "-m", "raftkv_transport_http_falcon"],
            env=environ,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 2
        assert "reinstall raftkv" in result.stderr


@pytest.mark.long
def test_user_hooks_in_the_gunicorn_config_run_in_addition_to_the_builtin_hooks(
    gunicorn: Start, tmp_path: Path
) -> None:
    """Each hook runs once, `raw_env` is set, and our own hooks still work."""
    hooks = ["on_starting(s)", "when_ready(s)", "pre_fork(s, w)", "post_fork(s, w)", "post_worker_init(w)"]
    hooks += ["worker_exit(s, w)", "child_exit(s, w)", "on_exit(s)"]
    lines = [f"def {hook}: print(os.environ['MARK'], {hook!r}, flush=True)" for hook in hooks]
    (file := tmp_path / "gunicorn.conf.py").write_text("\n".join(["import os", "raw_env = ['MARK=ran']", *lines]))
    server = gunicorn(gunicorn_config_file=str(file))
    assert server.stop() == 0
    assert [line[4:] for line in server.output().splitlines() if line.startswith("ran ")] == hooks
    assert "listening at" in server.output()


@pytest.mark.long
def test_info_messages_from_gunicorn_hooks_appear_in_the_log(gunicorn: Start, tmp_path: Path) -> None:
    """The log has the hooks' info lines and a warning about `on_reload`, but not gunicorn's own steps."""
    (file := tmp_path / "gunicorn.conf.py").write_text(
        "def when_ready(server): server.log.info('hook of the %s', 'master')\n"
        "def post_worker_init(worker): worker.log.info('hook of a worker')\n"
        "def on_reload(server): ..."
    )
    server = gunicorn(gunicorn_config_file=str(file))
    assert server.stop() == 0
    assert "hook of the master" in server.output()
    assert "hook of a worker" in server.output()
    assert server.output().count("gunicorn.error") == 2
    assert "on_reload never runs" in server.output()


@pytest.mark.long
def test_sigusr1_and_sigusr2_terminate_no_process(tmp_path: Path) -> None:
    """After SIGUSR1 and SIGUSR2 to every process of a node, the same processes serve."""
    with Deployment(tmp_path, storage="memory").started() as node:
        pids = {node.process.pid, *node.pids()}
        for pid in pids:
            os.kill(pid, signal.SIGUSR1)
            os.kill(pid, signal.SIGUSR2)
        wait_for(lambda: "SIGUSR2 is ignored" in node.output(), "the master's warning")
        assert node.request("PUT", "/v1/kv/a", b"1").status == 204
        assert node.process.poll() is None
        assert pids <= {node.process.pid, *node.pids()}


@pytest.mark.long
def test_a_worker_that_cannot_boot_stops_the_master(gunicorn: Start, tmp_path: Path) -> None:
    """The master exits instead of forking new workers without end."""
    (file := tmp_path / "gunicorn.conf.py").write_text(
        "import atexit, os\ndef post_fork(server, worker):\n    atexit.register(os.write, 2, b'flushed')\n    1 / 0"
    )
    server = gunicorn(gunicorn_config_file=str(file), wait=False)
    wait_for(lambda: server.process.poll() == 1, "the master's exit")
    assert "ZeroDivisionError" in server.output()
    assert "flushed" in server.output()  # a log on a pipe relies on an exit handler


@pytest.mark.long
def test_replacement_worker_that_fails_to_boot_is_retried(gunicorn: Start, tmp_path: Path) -> None:
    """A hook or middleware that fails for a while does not stop a running node, even if it leaves a thread."""
    (needed := tmp_path / "needed").touch()
    (file := tmp_path / "gunicorn.conf.py").write_text(
        "import os, threading\n"
        "def post_fork(server, worker):\n"
        f"    if not os.path.exists('{needed}'):\n"
        "        threading.Thread(target=threading.Event().wait).start()\n"
        "        raise FileNotFoundError\n"
    )
    server = gunicorn(gunicorn_config_file=str(file))
    needed.unlink()
    workers(server)[0].kill()
    wait_for(lambda: "FileNotFoundError" in server.output(), "the failed boot")
    needed.touch()
    server.wait_ready()
    assert server.stop() == 0
