"""Shared by the tests of misbehaving clients: a real node, raw sockets to it, and the checks afterwards."""

from __future__ import annotations

import json
import re
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from plugins.transport_http_falcon.tests.bad_requests import HOST
from raftkv_testing.deployment import Answer, Deployment, wait_for
from raftkv_testing.transport.sockets import end_sending

__all__ = [
    "HOST",
    "JSON",
    "KEY_BYTES_MAX",
    "MSGPACK",
    "VALUE_BYTES_MAX",
    "assert_problem",
    "assert_refused",
    "connect",
    "is_readable",
    "memory",
    "raw",
    "read_all",
    "unharmed",
    "workers",
]

JSON = {"Content-Type": "application/json"}
MSGPACK = {"Content-Type": "application/msgpack"}
KEY_BYTES_MAX, VALUE_BYTES_MAX = 4_096, 3 << 19

PROCESSES: dict[int, set[psutil.Process]] = {}
"""The initial processes of each deployment, by its supervisor's pid."""


def processes(node: Deployment) -> set[psutil.Process]:
    """Return the deployment's processes. One that gets replaced later no longer counts as running."""
    assert node.process is not None
    if node.process.pid not in PROCESSES:
        PROCESSES[node.process.pid] = set(psutil.Process(node.process.pid).children(recursive=True))
    return PROCESSES[node.process.pid]


def workers(node: Deployment) -> list[psutil.Process]:
    assert node.process is not None
    (master,) = (
        child
        for child in psutil.Process(node.process.pid).children()
        if "raftkv_transport_http_falcon" in child.cmdline()
    )
    return master.children()


@contextmanager
def unharmed(node: Deployment, headers: dict[str, str] | None = None) -> Iterator[None]:
    """Check after the block that the same processes serve a put and a get."""
    before = processes(node)
    assert len(before) >= 3  # the node, gunicorn, a worker
    yield
    value = b"%d" % time.monotonic_ns()

    def is_served() -> bool:
        with suppress(OSError):
            return node.request("PUT", "/v1/kv/goes-on", value, headers).status == 204
        return False

    wait_for(is_served, "a put")
    assert node.request("GET", "/v1/kv/goes-on", headers=headers).body == value
    assert all(map(psutil.Process.is_running, before)), f"a process was replaced:\n{node.output()[-4_000:]}"
    assert "Traceback" not in node.output()


def connect(node: Deployment) -> socket.socket:
    return socket.create_connection(("127.0.0.1", node.port), timeout=30)


def raw(node: Deployment, *parts: bytes) -> bytes:
    """Send the bytes, and return everything received until the server closes."""
    with connect(node) as connection:
        with suppress(ConnectionError):
            for part in parts:
                connection.sendall(part)
            end_sending(connection)
        return read_all(connection)


def read_all(connection: socket.socket) -> bytes:
    received = b""
    with suppress(ConnectionResetError):
        while part := connection.recv(65_536):
            received += part
    return received


def assert_refused(received: bytes, status: int, code: str) -> None:
    """Assert that the last answer on the wire is this problem."""
    head, _, body = received.rpartition(b"\r\n\r\n")
    found = re.findall(rb"HTTP/1\.1 (\d+)", head)
    assert found, received
    assert int(found[-1]) == status, received
    assert b"content-type: application/problem+json" in head
    problem = json.loads(body)
    assert (problem["status"], problem["code"], problem["outcome"]) == (status, code, "not_applied"), problem
    assert problem["detail"]


def assert_problem(answer: Answer, status: int, code: str) -> None:
    assert answer.headers["content-type"] == "application/problem+json", answer
    problem = answer.json()
    assert (answer.status, problem["code"], problem["outcome"]) == (status, code, "not_applied"), problem
    assert problem["detail"]
    assert answer.headers["x-content-type-options"] == "nosniff"


def is_readable(connection: socket.socket) -> bool:
    timeout = connection.gettimeout()
    connection.setblocking(False)
    try:
        return bool(connection.recv(1, socket.MSG_PEEK)) or True
    except BlockingIOError:
        return False
    finally:
        connection.settimeout(timeout)


def memory(node: Deployment) -> int:
    """Return the workers' resident memory without mapped files: LMDB's pages belong to the kernel's cache."""
    return sum(each.rss - each.shared for each in (worker.memory_info() for worker in workers(node)))
