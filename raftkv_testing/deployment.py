"""A real node for tests: `raftkv serve` as a process, with its children, on free ports.

    with Deployment(tmp_path, storage="lmdb").started() as node:
        node.request("PUT", "/v1/kv/a", b"1")
        node.kill("node")                      # kill -9; the supervisor restarts it
        node.wait_ready()
        node.kill_all()                        # all processes, as if the machine had crashed

An HTTP transport plugin must be installed. The client uses only the standard library.
"""

from __future__ import annotations

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, Literal, NamedTuple

import psutil

from raftkv_server.process import socketdir
from raftkv_server.process.launch_commands import RESOLVED
from raftkv_testing.mounts import Mounts
from raftkv_testing.namespaces import entered
from raftkv_testing.ports import free_ports
from raftkv_testing.waiting import DEADLINE_S, wait_for

__all__ = ["DEADLINE_S", "Answer", "Deployment", "ProcessKind", "free_ports", "wait_for"]

READINESS_PROBES = 20
"""Number of readiness requests: enough to almost certainly reach each of a few HTTP workers."""

REQUEST_TIMEOUT = ("RAFTKV_LIMITS__REQUEST_TIMEOUT_S", "15")
"""Default for tests that set no timeout: other tests' writes can delay a sync for longer than the product's
default."""

SMALL_LOG = ("RAFTKV_LOG__SEGMENT_BYTES", "16MiB")
"""Default for tests that set no size, because a node preallocates two segments at start."""

ProcessKind = Literal["supervisor", "node", "engine", "master", "worker", "service"]
"""A node's processes: `raftkv serve`, the node, children of its consensus engine, the transport's first process, its
workers, and services."""


class Answer(NamedTuple):
    """An HTTP response."""

    status: int
    body: bytes
    headers: Mapping[str, str]

    def json(self) -> Any:
        return json.loads(self.body)


class Deployment:
    """One node in `folder`: its configuration, its processes, and a client."""

    def __init__(
        self,
        folder: Path,
        *,
        storage: str,
        extra: str = "",
        node_id: str = "node1",
        data: Path | None = None,
        mounts: Mounts | None = None,
        consensus: str = "solo",
        bootstrap: bool = True,
        raft: str | None = None,
        netns: Path | None = None,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        """`extra`: TOML to append to the configuration. `data`: the data directory, by default in `folder`; with
        `mounts`, its path inside the mount namespace. `raft`: the address for peers, by default with a free port.
        `netns`: a network namespace to run in (namespaces.py), where the other ports are on loopback. `environ`:
        additional environment variables."""
        self.node_id = node_id
        self.folder = folder
        self.storage = storage
        self.folder.mkdir(parents=True, exist_ok=True)
        data = data or folder / "data"
        self.data = data if mounts is None else mounts.seen(data)
        """The data directory as seen by this process."""
        self._resolved = data / "run" / "resolved.json"
        self.netns = netns
        self._environ = dict(environ or {})
        self.enter: tuple[str, ...] = () if mounts is None else mounts.enter
        """Prefix for commands that must see the same files and network as the node."""
        if netns is not None:
            self.enter += ("nsenter", f"--net={netns}")

        self.config = folder / "raftkv.toml"
        self.port, self.management_port, raft_port = free_ports(3)
        self.raft = raft or f"127.0.0.1:{raft_port}"
        self.log = folder / "output.log"
        self.process: subprocess.Popen[bytes] | None = None
        self._killed_node = 0
        self.config.write_text(
            f"""
[node]
id = "{node_id}"
data_dir = "{data}"
bootstrap = {str(bootstrap).lower()}
raft_bind = "{self.raft}"
[storage]
use = "{storage}"
[consensus]
use = "{consensus}"
[transport]
use = ["http"]
[transport.http]
bind = "127.0.0.1:{self.port}"
management_bind = "127.0.0.1:{self.management_port}"
{extra}
"""
        )

    # ---------------------------------------------------------------- processes

    def start(self, *, wait: bool = True) -> None:
        """Start `raftkv serve`, with the test defaults for keys that are not configured; `wait` until it is ready."""
        assert self.process is None, "the node is already running"
        self._killed_node = 0
        environ = {**os.environ, **self._environ}
        configured = self.config.read_text()
        for name, value in (REQUEST_TIMEOUT, SMALL_LOG):
            config_key = name.rpartition("__")[2].lower()
            if f"\n{config_key}" not in configured:
                environ.setdefault(name, value)

        with self.log.open("ab") as log:
            self.process = subprocess.Popen(  # noqa: S603 - our own command
                [*self.enter, sys.executable, "-m", "raftkv_server.cli", "serve", str(self.config)],
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                env=environ,
            )

        if wait:
            self.wait_ready()

    def stop(self) -> int:
        """Send SIGTERM; return the supervisor's exit status."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        status = self.process.wait(timeout=DEADLINE_S)
        self.process = None
        return status

    @contextmanager
    def started(self) -> Iterator[Deployment]:
        try:
            self.start()
            yield self
        finally:
            if self.process is not None and self.process.poll() is None:
                self.stop()
            self.clean_up()

    def clean_up(self) -> None:
        """Kill the remaining processes, and remove the folder of the node's socket, which lies outside its
        directory."""
        self.kill_all()
        # There may be no socket, or the disk with its path may be gone.
        with suppress(OSError):
            socketdir.remove((self.data / "run" / "socket").read_text().strip())

    def kill(self, who: ProcessKind) -> int:
        """Kill one process of this kind with kill -9; return its pid."""
        assert self.process is not None
        pid = self._node_pid() if who == "node" else self.pids(who)[0]
        os.kill(pid, signal.SIGKILL)
        self._killed_node = pid if who == "node" else 0
        if who == "supervisor":
            self.process.wait(timeout=DEADLINE_S)
            self.process = None
        return pid

    def kill_all(self) -> None:
        """Kill every process with kill -9; return when all have exited and closed their files."""
        # The processes are listed first, because some exit with the supervisor, and cannot be found while they do.
        killed = set(self.pids())
        # The supervisor is killed first, so that it restarts nothing.
        if self.process is not None:
            self.process.kill()
            self.process.wait(timeout=DEADLINE_S)
            self.process = None

        def kill_remaining() -> bool:
            """Kill the processes that are found now, and return whether all killed ones have ended."""
            for pid in self.pids():
                killed.add(pid)
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return all(map(_has_ended, killed))

        wait_for(kill_remaining, f"the end of every process of the node in {self.folder}")

    def wait_gone(self) -> None:
        """Wait until no process of this node is left. Raise an AssertionError if one stays."""
        wait_for(lambda: not self.pids(), f"the end of every process of the node in {self.folder}")

    def pids(self, who: ProcessKind | None = None) -> list[int]:
        """Return the pids of this data directory's processes, whoever started them; all, or those of one kind."""
        return sorted(pid for pid, kind in self._processes() if who in (None, kind))

    def _processes(self) -> Iterator[tuple[int, ProcessKind]]:
        """Yield the pid and kind of each process of this node.

        They are found by a variable in their environment, which also finds those that outlived their parent.
        """
        if self.process is not None and self.process.poll() is None:
            yield self.process.pid, "supervisor"
        for process in psutil.process_iter():
            # The process may have exited, or belong to another user.
            with suppress(psutil.Error, ProcessLookupError):
                if process.environ().get(RESOLVED) == str(self._resolved):
                    yield process.pid, self._classify_process(process.pid, process.cmdline())

    def _classify_process(self, pid: int, arguments: list[str]) -> ProcessKind:
        """Return which of the node's processes this is. Raises ProcessLookupError if it has exited."""
        if "raftkv_server.node" in arguments:
            return "node"
        if "raftkv_server.services" in arguments:
            return "service"
        # The engine's children share the node's session, and the transport's first process leads one of its own.
        if os.getsid(pid) == self._session_of_node():
            return "engine"
        return "master" if os.getsid(pid) == pid else "worker"

    def wait_ready(self, deadline_s: float = DEADLINE_S) -> None:
        """Wait until several readiness probes in a row succeed; after `kill("node")`, with a new node process."""

        def ready() -> bool:
            assert self.process is None or self.process.poll() is None, f"the node exited:\n{self.output()}"
            try:
                if self._killed_node and self._node_pid() == self._killed_node:
                    # A worker may still report ready, because it has not noticed the kill yet.
                    return False
                # The kernel distributes connections, and some workers may connect to the node later than others.
                return all(self.request("GET", "/readyz").status == 200 for _ in range(READINESS_PROBES))
            except (OSError, ValueError):
                # This also happens between two runs of the node, when its pid file is missing or empty.
                return False

        wait_for(ready, f"readiness of the node in {self.folder}", deadline_s)

    def _session_of_node(self) -> int | None:
        """Return the node process's session id; None if it was never started or has exited."""
        try:
            return os.getsid(self._node_pid())
        except (OSError, ValueError):
            return None

    def _node_pid(self) -> int:
        return int((self.data / "run" / "node.pid").read_text())

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    # ---------------------------------------------------------------- a client

    def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        port: int | None = None,
        timeout_s: float = DEADLINE_S,
    ) -> Answer:
        """Send one request on a new connection. Raises OSError if there is no response."""
        connection = http.client.HTTPConnection("127.0.0.1", port or self.port, timeout=timeout_s)
        try:
            connection.sock = self.open_socket()
            connection.sock.settimeout(timeout_s)
            connection.sock.connect((connection.host, connection.port))
            connection.request(method, path, body, dict(headers or {}))
            answer = connection.getresponse()
            return Answer(answer.status, answer.read(), {k.lower(): v for k, v in answer.getheaders()})
        except http.client.HTTPException as error:
            raise ConnectionError(str(error)) from error
        finally:
            connection.close()

    def served(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> Answer:
        """Repeat a request until the response is neither 503 nor 504, as during an election or a restart of the
        node."""
        answers: list[Answer] = []

        def is_served() -> bool:
            answers.append(self.request(method, path, body, headers))
            return answers[-1].status not in (503, 504)

        try:
            wait_for(is_served, f"{method} {path}")
        except AssertionError as error:
            raise AssertionError(f"{error}: {answers[-1]}") from None
        return answers[-1]

    def open_socket(self) -> socket.socket:
        """Create an unconnected TCP socket in the node's network namespace."""
        with nullcontext() if self.netns is None else entered(self.netns):
            return socket.socket(socket.AF_INET, socket.SOCK_STREAM)

    def status(self) -> dict[str, Any]:
        answer = self.served("GET", "/v1/status")
        assert answer.status == 200, answer
        return dict(answer.json())


def _has_ended(pid: int) -> bool:
    """Return whether all threads of the process have exited, because the last one closes its files.

    Its parent may still have to collect the exit status.
    """
    try:
        process = psutil.Process(pid)
        return process.status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD) and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True
