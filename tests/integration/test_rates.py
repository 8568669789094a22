"""Limits on real nodes: over workers and transports, after a kill, and in the audit log, the metrics and `doctor`."""

from __future__ import annotations

import json
import os
import signal
import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from raftkv_client import Client
from raftkv_testing.deployment import wait_for
from tests.support.cluster import ClusterNode
from tests.support.commands import run_here

pytestmark = pytest.mark.long


class RatedNode(ClusterNode):
    red: dict[str, str]

    def run(self, *words: str) -> str:
        environ = {"RAFTKV_URL": f"http://127.0.0.1:{self.port}", "RAFTKV_TOKEN_FILE": str(self.folder / "admin")}
        environ["RAFTKV_MANAGEMENT_URL"] = f"http://127.0.0.1:{self.management_port}"
        done = run_here(*words, environ=environ)
        assert not done.returncode or words[0] == "doctor", done.stderr
        return done.stdout.decode()

    def red_in_top(self) -> Any:
        return next(each for each in json.loads(self.run("top", "--json"))["callers"] if each["name"] == "red")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RatedNode]:
    (tmp_path / "admin").write_text("boss")
    options = {
        "transport.http.workers": 2,
        "transport.http.token_file": "admin",
        "transport.etcd.access": "names",
        "security.audit_file": tmp_path / "audit",
    }
    made = RatedNode(tmp_path, etcd=True, options=options)
    with made.started():
        made.red = {"Authorization": "Bearer " + made.run("token", "add", "red", "--team", "red").strip()}
        yield made


def test_both_transports_share_one_rate_limit(node: RatedNode) -> None:
    """A debt made over HTTP holds on etcd's port, in every worker, and the limit outlasts a restart."""
    node.run("token", "add", "blue", "--team", "blue")
    node.run("token", "limit", "red", "--write-bytes", "1000/s")
    node.stop()
    node.start()
    body = json.dumps({"key": b64encode(b"red/a").decode()}).encode()
    wait_for(lambda: node.request("PUT", "/v1/kv/red/a", bytes(900_000), node.red).status == 204, "the first write")
    assert {node.request("PUT", "/v1/kv/red/a", b"", node.red).status for _ in range(20)} == {429}
    assert b"too many requests" in node.request("POST", "/v3/kv/put", body, node.red, port=node.etcd_port).body

    def metrics() -> str:
        return node.request("GET", "/metrics", None, {"Authorization": "Bearer boss"}).body.decode()

    wait_for(lambda: 'raftkv_name_refusals_total{name="red"} 21.0' in metrics(), "the refusals in the metrics")
    assert ('raftkv_name_limit{kind="write_bytes",name="red"} 1000.0' in metrics(), "blue" in metrics()) == (
        True,
        False,
    )
    assert node.request("GET", "/v1/status", None, node.red).json()["limited_names"] == []
    logged = [json.loads(line) for line in (node.folder / "audit").read_text().splitlines()]
    assert [(each["target"], each["limits"]) for each in logged if each["event"] == "name_limit"] == [
        ("red", {"write_bytes": 1_000})
    ]


def test_watches_of_a_killed_worker_stop_counting_towards_the_limit(node: RatedNode) -> None:
    """Until then they count for the other transport too."""
    node.run("token", "limit", "red", "--watches", "2")
    body = json.dumps({"create_request": {"key": b64encode(b"red/a").decode()}})
    head = f"Host: a\r\nAuthorization: {node.red['Authorization']}\r\nContent-Length: {len(body)}"
    poll = "/v1/changes?prefix=red/&wait_s=0.01"
    with ExitStack() as stack:
        for _ in range(2):
            watch = stack.enter_context(socket.create_connection(("127.0.0.1", node.etcd_port)))
            watch.sendall(f"POST /v3/watch HTTP/1.1\r\n{head}\r\n\r\n{body}".encode())
        wait_for(lambda: node.red_in_top()["watches"] == 2, "both watches")
        assert node.request("GET", poll, None, node.red).json()["code"] == "too_many_watches"
        for pid in node.pids("worker"):
            os.kill(pid, signal.SIGKILL)

        def has_room() -> bool:
            with suppress(OSError):  # the new workers are starting
                return node.request("GET", poll, None, node.red).status == 200
            return False

        wait_for(has_room, "room for a watch")


def test_doctor_names_the_user_whose_writes_shorten_the_history(node: RatedNode) -> None:
    """Its command is one that works."""
    node.run("settings", "history_bytes=4000000")
    with Client(f"http://127.0.0.1:{node.port}", token=node.red["Authorization"].split()[1]) as db:
        for _ in range(50):
            db.put("red/a", bytes(100_000))
    wait_for(lambda: "red wrote about 100 % of its bytes" in node.run("doctor"), "the finding")
    [finding] = [each for each in json.loads(node.run("doctor", "--json"))["findings"] if each["check"] == "history"]
    assert node.run(*finding["command"].split()[1:]).startswith("red may use 1 writes/s")
    assert " s back)" in node.run("status")
    assert json.loads(node.run("status", "--json"))["history"]["reach_s"] in range(3_600)
