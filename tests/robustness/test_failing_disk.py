"""The log's disk fails or hangs under a real node: no write is acknowledged without it, and no request hangs."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from raftkv_testing.deployment import Deployment, ProcessKind, wait_for
from raftkv_testing.mounts import Mounts
from tests.robustness.engines import APART, EACH_LOG
from tests.robustness.invariants import rows, unsound
from tests.robustness.load import Load

pytestmark = [pytest.mark.long, pytest.mark.parametrize("engine", EACH_LOG)]

FAILED_SYNC = {
    "solo": "the log cannot be written, the disk failed: [Errno 5]",
    "sidecar": "the log could not be written: input/output error",
}
STALLED_SYNC = {"solo": "log write blocked on disk I/O for", "sidecar": "the disk is stalled"}


def log_writer(engine: str) -> ProcessKind:
    """Return the kind of process that writes the Raft log."""
    return "engine" if engine in APART else "node"


@contextmanager
def injected(pid: int, *rules: str, output: Path) -> Iterator[None]:
    """Make a process's system calls fail during the block, by the rules of strace's `--inject`."""
    command = ["strace", "-f", "-qq", "-o", str(output), "-p", str(pid), "-e", "trace=fdatasync"]
    with subprocess.Popen([*command, *(f"--inject={rule}" for rule in rules)], stderr=subprocess.DEVNULL) as tracer:
        try:
            status = Path(f"/proc/{pid}/status")
            wait_for(lambda: f"TracerPid:\t{tracer.pid}\n" in status.read_text(), "strace's hold on the node")
            yield
        finally:
            tracer.kill()  # releases the node at once, even during a delay


@pytest.mark.needs("strace")
def test_a_failed_sync_stops_the_process_that_writes_the_log(tmp_path: Path, engine: str) -> None:
    """After an I/O error from fdatasync, the process acknowledges nothing more, logs why and exits. Restarted on a
    working disk, it has every acknowledged write.
    """
    with Deployment(tmp_path, storage="memory", consensus=engine).started() as node:  # which syncs only the log
        [first] = node.pids(log_writer(engine))
        with Load(node) as load:
            load.wait_for(50)
            with injected(first, "fdatasync:error=EIO:when=20+", output=tmp_path / "strace"):
                wait_for(lambda: first not in node.pids(), "the end of the process")
            node.wait_ready()
            load.wait_for(50)
        assert FAILED_SYNC[engine] in node.output()
        assert {status for status, _code in load.ledger.refused} <= {503, 504}
        assert load.hung == 0
        assert load.ledger.faults(rows(node)) == []
        assert unsound(node) == []


@pytest.mark.needs("strace")
def test_requests_time_out_on_a_hung_disk(tmp_path: Path, engine: str) -> None:
    """Requests end in time with a truthful outcome: unknown or not applied. Reads continue. A disk that stalls for
    `stall_s` stops the node, which has every acknowledged write after its restart.
    """
    extra = "[limits]\nrequest_timeout_s = 0.5\n[log]\nstall_s = 5.0\n"
    with Deployment(tmp_path, storage="lmdb", consensus=engine, extra=extra).started() as node:
        [first] = node.pids(log_writer(engine))
        with Load(node) as load:
            load.wait_for(50)
            with injected(first, "fdatasync:delay_enter=20000000:when=5+", output=tmp_path / "strace"):
                answer = wait_for(
                    lambda: (answer := node.request("PUT", "/v1/kv/slow", b"1")).status == 504 and answer,
                    "an unknown outcome",
                )
                assert answer.json()["outcome"] == "unknown"
                assert node.request("GET", "/v1/kv/nothing").status == 404
                wait_for(lambda: STALLED_SYNC[engine] in node.output(), "a stall that is noticed")
                # A blocked thread ends only when its call returns.
                with suppress(ProcessLookupError):
                    os.kill(first, signal.SIGKILL)
            node.wait_ready()
            load.wait_for(50)
        assert load.hung == 0
        assert load.ledger.unknown
        found = rows(node)
        found.pop(b"slow", None)
        assert load.ledger.faults(found) == []
        assert unsound(node) == []


def stop_before_a_storage_commit(node: Deployment, pid: int) -> bool:
    """Write a key and stop the node. If storage has that write already, continue the node and return False."""
    value = os.urandom(8)
    assert node.served("PUT", "/v1/kv/last", value).status == 204
    os.kill(pid, signal.SIGSTOP)
    threads = Path(f"/proc/{pid}/task")
    wait_for(lambda: all("(stopped)" in each.read_text() for each in threads.glob("*/status")), "the stop")
    if node.request("GET", "/v1/kv/last?level=stale").body != value:
        return True
    os.kill(pid, signal.SIGCONT)
    return False


def test_requests_time_out_on_a_paused_node(tmp_path: Path, engine: str) -> None:
    """While it is stopped (SIGSTOP), workers answer in time that the outcome is unknown, and stale reads go on;
    afterwards everything goes on."""
    settings = "workers = 1\n[limits]\nrequest_timeout_s = 0.5\n"  # a second worker may not have found the node yet
    with Deployment(tmp_path, storage="lmdb", consensus=engine, extra=settings).started() as node:
        [pid] = node.pids("node")
        with Load(node) as load:
            load.wait_for(50)
            assert node.served("GET", "/v1/leases").status == 200  # causes the storage commit that stale reads need
            try:
                wait_for(lambda: stop_before_a_storage_commit(node, pid), "a write that storage lacks")
                answer = node.request("PUT", "/v1/kv/slow", b"1")
                assert (answer.status, answer.json()["outcome"]) == (504, "unknown")
                assert node.request("GET", "/v1/kv/nothing").status == 503  # only the node can commit that write
                assert node.request("GET", "/v1/kv/nothing?level=stale").status == 404
            finally:
                os.kill(pid, signal.SIGCONT)
            load.wait_for(50)
        assert load.hung == 0
        assert node.pids("node") == [pid]
        found = rows(node)
        del found[b"last"]
        assert found.pop(b"slow", b"1") == b"1"  # it was in flight, and may have been applied
        assert load.ledger.faults(found) == []


@pytest.mark.needs("root", "loop_devices", "mount")
def test_frozen_file_system_stops_the_node(tmp_path: Path, engine: str) -> None:
    """The node ends and logs why, although the kernel blocks all its threads, which touch mapped files too. After the
    restart it has every acknowledged write.
    """
    with Mounts() as mounts:
        image = mounts.image(tmp_path / "disk", 1 << 30)
        extra = "[limits]\nrequest_timeout_s = 0.5\n[log]\nstall_s = 2.0\n"
        with Deployment(
            tmp_path, storage="lmdb", consensus=engine, data=image.path / "data", mounts=mounts, extra=extra
        ).started() as node:
            [first] = node.pids("node")
            assert node.request("PUT", "/v1/kv/before", b"1").status == 204
            image.freeze()
            try:
                assert node.request("PUT", "/v1/kv/meanwhile", b"2").status == 504
                wait_for(lambda: "killing the node: blocked on disk I/O" in node.output(), "a word")
            finally:
                image.thaw()
            wait_for(lambda: first not in node.pids("node"), "the end of the node")
            node.wait_ready()
            assert node.request("GET", "/v1/kv/before").body == b"1"
