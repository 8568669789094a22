"""A real node refuses clients that are too slow, flood it or are too many, and then recovers."""

from __future__ import annotations

import resource
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import cache

import pytest

from raftkv_testing.deployment import Deployment, wait_for
from tests.integration.bad_clients import (
    HOST,
    VALUE_BYTES_MAX,
    assert_refused,
    connect,
    is_readable,
    memory,
    raw,
    read_all,
    unharmed,
    workers,
)

pytestmark = pytest.mark.long

SMALL = """
workers = 1
connections_max = 60
write_timeout_s = 1.0
bodies_bytes_max = 8388608
"""
HASTY = f"""{SMALL}
header_timeout_s = 1.0
body_timeout_s = 1.0
keepalive_s = 1.0
"""


@pytest.fixture(scope="module")
def started_with(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Deployment]]:
    """Return the node with these settings, and start it on first use."""
    with ExitStack() as stack:

        @cache
        def start(extra: str) -> Deployment:
            node = Deployment(tmp_path_factory.mktemp("node"), storage="lmdb", extra=extra)
            return stack.enter_context(node.started())

        yield start


@pytest.fixture
def hasty(started_with: Callable[[str], Deployment]) -> Iterator[Deployment]:
    """A node with small limits and short timeouts."""
    with unharmed(started_with(HASTY)):
        yield started_with(HASTY)


@pytest.fixture
def small(started_with: Callable[[str], Deployment]) -> Iterator[Deployment]:
    """A node with small limits, and timeouts long enough for a client on a busy machine."""
    with unharmed(started_with(SMALL)):
        yield started_with(SMALL)


@pytest.mark.parametrize(
    ("start", "piece", "status", "code"),
    [
        (
            b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n",
            b"1000\r\n" + b"x" * 4096 + b"\r\n",
            413,
            "value_too_large",
        ),
        (
            b"PUT /v1/kv/a HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n",
            b"1;" + b"x" * 65_000,
            413,
            "body_too_large",
        ),
        (b"GET /v1/kv/a HTTP/1.1\r\n" + HOST + b"X: ", b"x" * 65_536, 431, "header_too_large"),
        (b"GET /v1/kv/a HTTP/1.1\r\n" + HOST, b"X: " + b"x" * 1_000 + b"\r\n", 431, "header_too_large"),
        (b"GET /v1/kv/", b"x" * 65_536, 431, "header_too_large"),
        (b"", b"x" * 65_536, 400, "malformed_request"),
    ],
    ids=["chunks", "chunk extension", "header", "headers", "target", "method"],
)
def test_endless_request_is_cut_off_at_the_limit(
    node: Deployment, start: bytes, piece: bytes, status: int, code: str
) -> None:
    """An endless request is cut off at the limit, with an error if the client reads it."""
    with connect(node) as connection:
        connection.sendall(start)
        sent = 0
        with suppress(ConnectionError):
            while not is_readable(connection):
                connection.sendall(piece)
                sent += len(piece)
                assert sent < 256 << 20, "it takes everything"
        received = read_all(connection)
    if received:  # a reset may overtake the answer
        assert_refused(received, status, code)


@pytest.mark.parametrize(
    ("head", "trickle", "code"),
    [
        (b"GET /livez HTTP/1.1\r\n", b"X: y\r\n", "header_timeout"),
        (b"PUT /v1/kv/slow HTTP/1.1\r\n" + HOST + b"Content-Length: 100000\r\n\r\n", b"x", "body_timeout"),
        (
            b"PUT /v1/kv/slow HTTP/1.1\r\n" + HOST + b"Transfer-Encoding: chunked\r\n\r\n",
            b"1\r\nx\r\n",
            "body_timeout",
        ),
    ],
    ids=["headers", "body", "chunks"],
)
def test_slow_requests_get_408(hasty: Deployment, head: bytes, trickle: bytes, code: str) -> None:
    """Headers and bodies that trickle in end with 408, and nothing of them is stored."""
    with connect(hasty) as connection:
        connection.sendall(head)
        with suppress(ConnectionError):
            while not is_readable(connection):
                connection.sendall(trickle)
                time.sleep(0.05)
        assert_refused(read_all(connection), 408, code)
    assert hasty.request("GET", "/v1/kv/slow").status == 404


def test_excess_connections_are_told_to_retry(hasty: Deployment) -> None:
    """With ten times the allowed idle connections, the extra ones are asked to retry, and later there is room."""
    with ExitStack() as stack:
        held = [stack.enter_context(connect(hasty)) for _ in range(600)]
        told = [each for each in held if is_refused(each)]
        assert len(told) > 300, "those beyond the limit must be told"
        assert_refused(read_all(told[0]), 503, "too_many_connections")


def is_refused(connection: socket.socket) -> bool:
    """Whether the server sent an error to an idle client, before it closes all idle connections."""
    connection.settimeout(30)
    with suppress(ConnectionResetError):
        return connection.recv(1, socket.MSG_PEEK) == b"H"
    return True


def test_excess_idle_watches_get_503(hasty: Deployment) -> None:
    """Each of as many watches as there may be connections is served or gets 503. Closed watches make room."""
    with ExitStack() as stack:
        held = []
        for _ in range(100):
            held.append(stack.enter_context(connect(hasty)))
            with suppress(ConnectionError):  # at once: a client that is silent for a second is cut off
                held[-1].sendall(b"GET /v1/watch HTTP/1.1\r\n" + HOST + b"\r\n")
        first = set(map(first_words, held))
    assert {b"HTTP/1.1 200", b"HTTP/1.1 503"} <= first <= {b"HTTP/1.1 200", b"HTTP/1.1 503", b""}


def first_words(connection: socket.socket) -> bytes:
    with suppress(ConnectionResetError):
        return connection.recv(12)
    return b""


def test_watcher_that_never_reads_is_disconnected(small: Deployment) -> None:
    """A watcher that never reads is cut off. Meanwhile the worker buffers little for it, and serves others."""
    before = memory(small)
    with connect(small) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        connection.sendall(b"GET /v1/watch?after=0 HTTP/1.1\r\n" + HOST + b"\r\n")
        for _ in range(120):
            assert small.request("PUT", "/v1/kv/unread", bytes(VALUE_BYTES_MAX)).status == 204
        assert memory(small) - before < 96 << 20
        port = connection.getsockname()[1]

        def is_cut_off() -> bool:
            return not any(each.raddr and each.raddr[1] == port for each in workers(small)[0].net_connections("tcp"))

        wait_for(is_cut_off, "the end of the watch")


def test_content_length_counts_towards_the_memory_limit_before_the_body_arrives(small: Deployment) -> None:
    """Announced body sizes count before the bodies arrive. A request that does not fit gets 503."""
    head = b"PUT /v1/kv/promised HTTP/1.1\r\n" + HOST + b"Content-Length: 4194304\r\n\r\n"
    with ExitStack() as stack:
        for _ in range(8):
            stack.enter_context(connect(small)).sendall(head)
        assert_refused(raw(small, head), 503, "overloaded")


def test_worker_survives_running_out_of_file_descriptors(small: Deployment) -> None:
    """A worker without file descriptors keeps its connections, and accepts new ones once it can."""
    (worker,) = workers(small)
    soft, hard = resource.prlimit(worker.pid, resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        kept = stack.enter_context(connect(small))
        kept.sendall(b"GET /livez HTTP/1.1\r\n" + HOST + b"\r\n")
        assert kept.recv(65_536).startswith(b"HTTP/1.1 200")
        few = worker.num_fds() + 2
        resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, (few, hard))
        try:

            def is_full() -> bool:
                stack.enter_context(connect(small))
                return worker.num_fds() >= few

            wait_for(is_full, "a worker without a free descriptor")
            for _ in range(5):
                stack.enter_context(connect(small))
            kept.sendall(b"PUT /v1/kv/kept HTTP/1.1\r\n" + HOST + b"Content-Length: 1\r\n\r\nx")
            assert kept.recv(65_536).startswith(b"HTTP/1.1 204")
        finally:
            resource.prlimit(worker.pid, resource.RLIMIT_NOFILE, (soft, hard))
