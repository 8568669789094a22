"""Processes of a real node hang: clients are sent elsewhere, the doctor hears of it, and they are replaced."""

from __future__ import annotations

import http.client
import os
import signal
import socket
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftkv_server.process.heartbeat_table import STACK_BYTES_MAX, STACK_SIGNAL
from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.robustness.cluster import Cluster
from tests.robustness.engines import ALL
from tests.robustness.hangs import SERVICE
from tests.support.cluster import EtcdNode

TIMEOUT = "RAFTKV_NODE__HANG_TIMEOUT_S"


def findings(node, check):
    return " ".join(each["summary"] for each in node.status()["findings"] if each["check"] == check)


def probe(node, path):
    return {node.request("GET", path, port=port).status for port in (node.port, node.etcd_port)}


@contextmanager
def watching(node):
    """Yield a running watch on each port."""
    ours, etcds = (http.client.HTTPConnection("127.0.0.1", each, DEADLINE_S) for each in (node.port, node.etcd_port))
    with closing(ours), closing(etcds):
        ours.request("GET", "/v1/watch?prefix=a")
        etcds.request("POST", "/v3/watch", b'{"create_request": {"key": "YQ=="}}')
        streams = ours.getresponse(), etcds.getresponse()
        assert all(each.status == 200 and each.readline() for each in streams)
        yield streams


@pytest.mark.long
def test_watches_close_while_the_node_hangs_and_the_node_recovers(tmp_path):
    """Watches on both ports close, writes are refused as not applied, and the node is alive but not ready."""
    with EtcdNode(tmp_path, environ={TIMEOUT: "0"}).started() as node:
        assert node.served("PUT", "/v1/kv/a", b"1").status < 300
        with watching(node) as streams:
            (pid,) = node.pids("node")
            os.kill(pid, signal.SIGSTOP)
            assert all(b"does not respond" in each.read() for each in streams)
        refusal = node.request("PUT", "/v1/kv/a", b"2").json()
        assert (refusal["code"], refusal["outcome"]) == ("node_away", "not_applied")
        assert (probe(node, "/readyz"), probe(node, "/livez")) == ({503}, {200})
        os.kill(pid, signal.SIGCONT)
        node.wait_ready()
        assert (node.served("GET", "/v1/kv/a").body, node.pids("node")) == (b"1", [pid])


@pytest.mark.long
@pytest.mark.sidecar
@pytest.mark.parametrize("who", ["node", "engine", "master", "worker", "service"])
def test_a_hung_process_is_replaced(tmp_path, who):
    """The node serves its data again, and has a finding."""
    with EtcdNode(tmp_path, consensus="sidecar", environ={TIMEOUT: "10", **SERVICE}).started() as node:
        assert node.served("PUT", "/v1/kv/a", b"1").status < 300
        stopped = {*node.pids(who)}
        for pid in stopped:
            os.kill(pid, signal.SIGSTOP)
        wait_for(lambda: len({*node.pids(who)} - stopped) == len(stopped), "successors")
        assert stopped.isdisjoint(node.pids())
        node.wait_ready()
        assert node.served("GET", "/v1/kv/a").body == b"1"
        wait_for(lambda: findings(node, "hangs"), "a finding")
        assert node.output().count("a process hung") == len(stopped)


@pytest.mark.long
@pytest.mark.sidecar
def test_each_process_dumps_its_stack_on_request(tmp_path):
    """Each one writes it into the table of heartbeats when asked, and goes on."""
    with EtcdNode(tmp_path, consensus="sidecar", environ=SERVICE).started() as node:
        wait_for(lambda: "service started" in node.output(), "the service")
        asked = {*node.pids()} - {node.process.pid}
        [path] = [
            each for each in Path(f"/proc/{node.process.pid}/fd").iterdir() if "heartbeats" in each.readlink().name
        ]
        for pid in asked:
            os.kill(pid, STACK_SIGNAL)

        def count_stacks():
            with path.open("rb") as table:
                starts = [os.pread(table.fileno(), 20, row * STACK_BYTES_MAX) for row in range(1, 20)]
            return sum(each.startswith((b"goroutine", b"Thread", b"Current thread")) for each in starts)

        wait_for(lambda: count_stacks() == len(asked), "all stacks")
        assert asked < {*node.pids()}


@pytest.mark.long
def test_a_hung_supervisor_fails_the_liveness_probe(tmp_path):
    """It is a finding too. The node serves meanwhile, and no process is killed when the supervisor resumes."""
    with EtcdNode(tmp_path, environ={TIMEOUT: "10"}).started() as node:
        pids = node.pids()
        node.process.send_signal(signal.SIGSTOP)
        try:
            wait_for(lambda: "its supervisor" in findings(node, "hung_process"), "a finding")
            wait_for(lambda: probe(node, "/livez") == {503}, "failing probes")
            assert probe(node, "/readyz") == {200}
        finally:
            node.process.send_signal(signal.SIGCONT)
        wait_for(lambda: probe(node, "/livez") == {200} and not findings(node, "hung_process"), "the recovery")
        assert node.pids() == pids


@pytest.mark.long
@pytest.mark.parametrize(("timeout_s", "message"), [("60", b"WATCHDOG=1"), ("0", b"WATCHDOG_USEC=0")])
def test_supervisor_notifies_the_systemd_watchdog(tmp_path, timeout_s, message):
    """With replacement off, it turns systemd's watchdog off too."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")
        systemd.settimeout(DEADLINE_S)
        address = "@" + systemd.getsockname()[1:].decode()
        environ = {TIMEOUT: timeout_s, "NOTIFY_SOCKET": address, "WATCHDOG_USEC": "120000000"}
        with EtcdNode(tmp_path, environ=environ).started():
            assert next(each for each in iter(lambda: systemd.recv(99), b"") if b"WATCHDOG" in each) == message


STUCK_COMMIT = """
import os, threading
from raftkv_server.fsm.state import StateMachine

write_commit = StateMachine.write_commit

def write_or_hang(*arguments, **options):
    if os.path.exists(f"{os.path.dirname(__file__)}/stuck-{os.getpid()}"):
        threading.Event().wait()
    write_commit(*arguments, **options)

StateMachine.write_commit = write_or_hang
"""


@pytest.mark.long
@pytest.mark.parametrize("engine", ALL)
def test_leader_with_hung_storage_steps_down_and_is_restarted(tmp_path, engine):
    """Until then it is not ready, and its reads name the storage. Its successor has the acknowledged write."""
    (tmp_path / "sitecustomize.py").write_text(STUCK_COMMIT)
    with Cluster(tmp_path, engine=engine, environ={TIMEOUT: "10", "PYTHONPATH": str(tmp_path)}).started() as cluster:
        node = cluster.leader()
        (pid,) = node.pids("node")
        (tmp_path / f"stuck-{pid}").touch()
        assert node.served("PUT", "/v1/kv/a", b"1").status < 300
        wait_for(lambda: findings(node, "hung_storage"), "a finding")
        assert node.request("GET", "/readyz").status == 503
        assert "its storage 'lmdb'" in node.request("GET", "/v1/kv?prefix=a").json()["detail"]
        wait_for(lambda: cluster.leader() is not node, "another leader")
        assert node.pids("node") == [pid]
        wait_for(lambda: pid not in node.pids("node"), "the end of the process")
        node.wait_ready()
        assert node.served("GET", "/v1/kv/a").body == b"1"
        assert "write_or_hang" in node.output()


@pytest.mark.long
def test_watches_close_with_an_error_when_storage_hangs(tmp_path):
    """Watches on both ports get the reason, and the node's next process accepts new ones."""
    (tmp_path / "sitecustomize.py").write_text(STUCK_COMMIT)
    with EtcdNode(tmp_path, environ={TIMEOUT: "10", "PYTHONPATH": str(tmp_path)}).started() as node:
        assert node.served("PUT", "/v1/kv/a", b"1").status < 300
        (pid,) = node.pids("node")
        with watching(node) as streams:
            (tmp_path / f"stuck-{pid}").touch()
            assert node.served("PUT", "/v1/kv/a", b"2").status < 300
            assert all(b"storage hangs" in each.read() for each in streams)
        assert probe(node, "/livez") == {200}
        wait_for(lambda: pid not in node.pids("node"), "the end of the process")
        node.wait_ready()
        with watching(node):
            assert node.served("GET", "/v1/kv/a").body == b"2"
