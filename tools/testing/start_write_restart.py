"""Check an installation in the shortest way: start a node, write, restart it, read.

This runs the command `raftkv` as a user would, from a folder outside the repository, and uses only the standard
library for HTTP. So it also works in an environment with nothing but the user's packages.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from raftkv_testing.ports import free_http_port

__all__ = ["start_write_restart"]

START_TIMEOUT_S = 150.0
STOP_TIMEOUT_S = 60.0
VALUE = b"survives a restart\x00\xff"


def start_write_restart(raftkv: Path, directory: Path, nodes: int = 1) -> None:
    """Run the check. Raises AssertionError with the node's output if anything fails."""
    port = free_http_port(nodes=nodes)
    with _node(raftkv, directory, port, nodes):
        assert _request("PUT", f"http://127.0.0.1:{port}/v1/kv/greeting", VALUE) in {200, 201, 204}
        assert _read(port) == VALUE
    with _node(raftkv, directory, port, nodes):
        assert _read(port) == VALUE


@contextlib.contextmanager
def _node(raftkv: Path, directory: Path, port: int, nodes: int) -> Iterator[None]:
    """Run `raftkv up`. At the end it is stopped like with Ctrl-C, and must exit with status 0."""
    log = directory / "output.txt"
    environ = {key: value for key, value in os.environ.items() if not key.startswith(("RAFTKV_", "PYTHONPATH"))}
    environ["RAFTKV_LIMITS__REQUEST_TIMEOUT_S"] = "30"  # the disk may be busy
    with log.open("wb") as output:
        node = subprocess.Popen(  # noqa: S603 - the installation under test
            [raftkv, "up", "--nodes", str(nodes), "--data-dir", directory / "data", "--http-port", str(port)],
            cwd=directory,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        _await_ready(node, port, log)
        yield
        node.send_signal(signal.SIGINT)
        status = node.wait(STOP_TIMEOUT_S)
        assert status == 0, f"raftkv up ended with status {status}:\n{log.read_text()}"
    finally:
        if node.poll() is None:
            node.kill()
            node.wait()


def _await_ready(node: subprocess.Popen[bytes], port: int, log: Path) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while _request("GET", f"http://127.0.0.1:{port}/readyz") != 200:
        assert node.poll() is None, f"raftkv up ended with status {node.returncode}:\n{log.read_text()}"
        assert time.monotonic() < deadline, f"not ready in {START_TIMEOUT_S:.0f} s:\n{log.read_text()}"
        time.sleep(0.05)


def _read(port: int) -> bytes:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/v1/kv/greeting", timeout=60) as reply:
        return bytes(reply.read())


def _request(method: str, url: str, body: bytes | None = None) -> int:
    """Return the HTTP status; 0 if there was no response."""
    request = urllib.request.Request(url, data=body, method=method)  # noqa: S310 - built here
    try:
        with urllib.request.urlopen(request, timeout=60) as reply:  # noqa: S310 - the URL is built here
            return int(reply.status)
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return 0
