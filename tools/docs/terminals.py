"""Provide the terminals and ports for a simulated reader of the documentation (`tools/docs/examples.py`)."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from raftkv_testing.deployment import DEADLINE_S
from raftkv_testing.ports import free_block, free_http_port

__all__ = ["BINDS", "Ports", "Shell", "Terminal", "reader_environ"]

HTTP, MANAGEMENT, RAFT, ETCD = 8080, 6000, 8088, 2379
NODES = 3
BINDS = ("RAFTKV_TRANSPORT__HTTP__BIND", "RAFTKV_TRANSPORT__HTTP__MANAGEMENT_BIND", "RAFTKV_NODE__RAFT_BIND")


class Ports(NamedTuple):
    """Ports used in place of the first node's defaults, at the same distances; the ports of other nodes follow
    them."""

    http: int = HTTP
    management: int = MANAGEMENT
    raft: int = RAFT
    etcd: int = ETCD

    @classmethod
    def free(cls) -> Ports:
        http = free_http_port(NODES)
        return cls(http, http - HTTP + MANAGEMENT, http - HTTP + RAFT, free_block(range(NODES)))

    @property
    def _pairs(self) -> list[tuple[int, int]]:
        first = zip((HTTP, MANAGEMENT, RAFT, ETCD), self, strict=True)
        return [(page + node, mine + node) for page, mine in first for node in range(NODES)]

    def real(self, text: str) -> str:
        """Replace the page's ports by the reader's."""
        for page, mine in self._pairs:
            text = re.sub(rf"(?<=:){page}\b", str(mine), text)
        return text.replace(f"--etcd-port {ETCD}", f"--etcd-port {self.etcd}")

    def shown(self, text: str) -> str:
        """Replace the reader's ports by the page's, and drop the hint to export them."""
        for page, mine in self._pairs:
            text = re.sub(rf"(?<=:){mine}\b", str(page), text)
        return re.sub(r"^  export RAFTKV_\w*URL=.*\n", "", text, flags=re.MULTILINE)


def reader_environ(folder: Path, ports: Ports) -> Mapping[str, str]:
    """Return an environment that has the project but none of this machine's settings. Nodes that are started from a
    file listen on the reader's ports."""
    scripts = Path(sys.executable).parent
    link = folder / ".venv" / "bin"
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(scripts)
    (folder / ".curlrc").write_text("silent\nshow-error\n")  # as on a terminal, without a progress bar
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTKV_", "LC_"))}
    return {
        **kept,
        "PATH": f"{scripts}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(folder),
        "LANG": "C.UTF-8",
        "COLUMNS": "100",
        "RAFTKV_TRANSPORT__HTTP__WORKERS": "1",  # of two, one may reconnect to a restarted node first
        "RAFTKV_LIMITS__REQUEST_TIMEOUT_S": "30",  # elections take long while all tests run at once
        "RAFTKV_TRANSPORT__HTTP__HEARTBEAT_S": "600",  # no page shows a watch's heartbeats
        "RAFTKV_URL": f"http://127.0.0.1:{ports.http}",
        "RAFTKV_MANAGEMENT_URL": f"http://127.0.0.1:{ports.management}",
        **{name: f"127.0.0.1:{port}" for name, port in zip(BINDS, ports, strict=False) if ports != Ports()},
    }


class _Process:
    """A child process in its own session, with its output so far."""

    def __init__(self, command: list[str], folder: Path, environ: Mapping[str, str], stdin: int) -> None:
        self.process = subprocess.Popen(  # noqa: S603 - what our own pages show
            command,
            cwd=folder,
            env=dict(environ),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.text = ""
        self._ended = False
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._listen, daemon=True)
        self._thread.start()

    def _listen(self) -> None:
        assert self.process.stdout is not None
        while piece := os.read(self.process.stdout.fileno(), 1 << 16):
            with self._changed:
                self.text += piece.decode(errors="replace")
                self._changed.notify_all()
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def wait_for(self, condition: Callable[[str], bool]) -> bool:
        """Wait until the output meets a condition; False if the process exits or DEADLINE_S passes first."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or condition(self.text), DEADLINE_S)
            return condition(self.text)

    def end(self, number: int) -> None:
        """Send a signal to the whole session and wait for it to exit; kill it if it takes too long."""
        for sent in (number, signal.SIGKILL):
            try:
                os.killpg(self.process.pid, sent)
            except ProcessLookupError:
                break
            try:
                self.process.wait(DEADLINE_S)
                break
            except subprocess.TimeoutExpired:
                continue
        self.process.wait()
        self._thread.join(DEADLINE_S)
        if self.process.stdout is not None:
            self.process.stdout.close()
        if self.process.stdin is not None:
            self.process.stdin.close()


# Wait for killed processes to end, as a human reader would: a write to a dying leader has an unknown outcome.
_KILL = """kill() {
    command kill "$@" || return
    if [ "$1" = -9 ]; then for pid in "${@:2}"; do tail --pid="$pid" -s 0.1 -f /dev/null; done; fi
}
"""


class Shell:
    """One bash for a whole page, so that variables and the current folder persist."""

    def __init__(self, folder: Path, environ: Mapping[str, str], enter: Sequence[str] = ()) -> None:
        self._bash = _Process([*enter, "bash", "--noprofile", "--norc"], folder, environ, subprocess.PIPE)
        self._token = f"--{os.urandom(8).hex()}--"
        self._write(_KILL)

    def run(self, command: str) -> tuple[str, int]:
        """Run a command; return its combined output and exit status."""
        start = len(self._bash.text)
        self._write(f"eval {shlex.quote(command)} </dev/null\nprintf '%s %d.' {self._token} $?\n")
        end = re.compile(rf"{self._token} (\d+)\.")
        if not self._bash.wait_for(lambda text: bool(end.search(text, start))):
            return self._bash.text[start:] + f"\n(no end within {DEADLINE_S:.0f} s)", -1
        match = end.search(self._bash.text, start)
        assert match is not None
        return self._bash.text[start : match.start()].replace("\r\n", "\n"), int(match[1])

    def _write(self, text: str) -> None:
        stdin = self._bash.process.stdin
        assert stdin is not None
        stdin.write(text.encode())
        stdin.flush()

    def close(self) -> None:
        self._bash.end(signal.SIGTERM)  # nohup would ignore SIGHUP


class Terminal:
    """A command that keeps running while the reader does other things."""

    def __init__(self, command: str, folder: Path, environ: Mapping[str, str], enter: Sequence[str] = ()) -> None:
        self._process = _Process([*enter, "bash", "-c", f"exec {command}"], folder, environ, subprocess.DEVNULL)
        self._seen = 0

    def wait_for(self, shown: Callable[[str], bool]) -> str | None:
        """Wait until the output since the last check is as expected. Returns None then, else that output."""
        if not self._process.wait_for(lambda text: shown(text[self._seen :])):
            return self._process.text[self._seen :]
        self._seen = len(self._process.text)
        return None

    def interrupt(self) -> str:
        """Press Ctrl-C; return the output from the last check to the command's end."""
        self._process.end(signal.SIGINT)
        return self._process.text[self._seen :]

    def finished(self) -> bool:
        """Whether the command exits by itself, within DEADLINE_S."""
        try:
            self._process.process.wait(DEADLINE_S)
        except subprocess.TimeoutExpired:
            return False
        self.close()
        return True

    def close(self) -> None:
        self._process.end(signal.SIGTERM)
