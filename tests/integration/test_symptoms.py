"""Real nodes report failing requests and repeated elections, without a check for their cause."""

import json
import os
import re
import signal

import pytest

from raftkv_testing.waiting import wait_for
from tests.robustness.cluster import Cluster
from tests.support.cluster import PATIENCE_S, PATIENT, EtcdNode
from tests.support.commands import said_here

FAULTS = """
import os
from raftkv_core import CommandPlugin, hookimpl
from raftkv_core.errors import Unavailable
from raftkv_server.auth import Authenticator
from raftkv_server.ipc.client import NodeClient
from raftkv_server._util import failure_streaks
from raftkv_server.reads.scheduler import ReadScheduler
from raftkv_server.reads.store import ReadingStore
from raftkv_server.reads.watch_feed import Feed
from raftkv_transport_http_falcon.api.auth_and_origin_checks import AccessControl

failure_streaks.DURATION_MIN_S = 0
failure_streaks.QUIET_S = 3_600

@hookimpl
def raftkv_register_commands(register):
    register(CommandPlugin("unused", f"{__name__}:plant"))  # a plugin must register something

def plant(owner, name):
    real = getattr(owner, name)
    def faulty(*arguments, **options):
        if os.path.exists(f"{__file__}.{name}"):
            with open(f"{__file__}.{name}") as switch:
                raise Unavailable(f"planted in {name}", code=switch.read() or None)
        return real(*arguments, **options)
    setattr(owner, name, faulty)

plant(NodeClient, "propose")
plant(ReadScheduler, "at_once")
plant(AccessControl, "admit")
plant(Authenticator, "enter")
plant(ReadingStore, "changes")
plant(Feed, "_add_watch")
"""
WARNS_AT_ONCE = "failure_streaks.FAILING_SECONDS_MIN = 1"
HOLDS_CATCH_UP = """
import asyncio
from raftkv_server.node.fsm_adapter import StateMachineAdapter
from raftkv_server.node.storage.incoming_snapshot_monitor import IncomingSnapshotMonitor

follow = IncomingSnapshotMonitor.follow
room, wait_for_room = StateMachineAdapter.room.fget, StateMachineAdapter.wait_for_room

def is_held():
    return "IS_SLOW" in os.environ and os.path.exists(f"{__file__}.hold")

async def hold():
    while is_held():
        await asyncio.sleep(0.1)

async def follow_slowly(self, chunks):
    async for chunk in follow(self, chunks):
        yield chunk
        await hold()

async def wait_longer_for_room(self):
    await hold()
    await wait_for_room(self)

if os.environ.get("IS_SLOW") == "snapshot":
    IncomingSnapshotMonitor.follow = follow_slowly
else:
    StateMachineAdapter.room = property(lambda self: 0 if is_held() and self.applied.index > 20 else room(self))
    StateMachineAdapter.wait_for_room = wait_longer_for_room
"""
ETCD = "node_figures_transports_etcd"


def findings(node):
    return {each["check"]: each for each in node.status()["findings"] if each["severity"] != "note"}


@pytest.mark.parametrize("storage", ["lmdb", pytest.param("memory", marks=pytest.mark.long)])
def test_doctor_reports_failing_requests_until_a_request_succeeds_on_any_worker(tmp_path, storage):
    """The doctor and the alert's metric show HTTP failures, the node stays ready, and etcd's port clears them."""
    (plugin := tmp_path / "faults.py").write_text(FAULTS)
    node = EtcdNode(tmp_path / "node", storage=storage)
    node.configure(bootstrap=True, options={"plugins": [str(plugin)]})
    cases = [
        ("propose", "PUT", "writes_fail", "planted in propose"),
        ("at_once", "GET", "reads_fail", "planted in at_once"),
        ("admit", "PUT", "writes_fail", "planted in admit"),
        ("admit", "GET", "reads_fail", "planted in admit"),
    ]
    with node.started():
        node.put("a", b"1")
        for place, method, check, quoted in cases:
            (switch := tmp_path / f"faults.py.{place}").touch()
            assert [node.request(method, "/v1/kv/a").status for _ in range(3)] == [503] * 3
            switch.unlink()
            assert node.request("GET", "/v1/kv/absent?level=stale").status == 404  # served, but ends no streak
            assert node.ready_status() == 200
            doctor = said_here("doctor", "--url", f"http://127.0.0.1:{node.port}")
            assert (doctor.returncode, quoted in doctor.stdout) == (1, True), doctor.stdout
            assert f'{{check="{check}",severity="critical"}} 1' in node.served("GET", "/metrics").body.decode()
            assert node.call_etcd("kv/put" if method == "PUT" else "kv/range", {"key": "YQ=="})[0] == 200
            assert check not in findings(node)


def server_errors(node, counter):
    metrics = node.served("GET", "/metrics").body.decode()
    found = re.search(rf"^raftkv_{counter}_server_errors_total (\S+)", metrics, re.MULTILINE)
    return float(found[1]) if found else None


def test_failing_watches_and_some_failing_writes_are_a_warning_and_count_as_server_errors(tmp_path):
    """Successes end no warning, the node stays ready, and callers' mistakes count nowhere."""
    (plugin := tmp_path / "faults.py").write_text(FAULTS + WARNS_AT_ONCE)
    node = EtcdNode(tmp_path / "node")
    node.configure(bootstrap=True, options={"plugins": [str(plugin)]})
    etcd_watch = json.dumps({"create_request": {"key": "YQ==", "start_revision": 1}}).encode()
    watches = [
        ("changes", lambda: node.request("GET", "/v1/watch?prefix=a")),
        ("changes", lambda: node.request("GET", "/v1/watch?prefix=a", headers={"Accept": "text/event-stream"})),
        ("changes", lambda: node.request("GET", "/v1/changes?prefix=a&after=0")),
        ("_add_watch", lambda: node.request("GET", "/v1/watch?prefix=a")),
        ("changes", lambda: node.request("POST", "/v3/watch", etcd_watch, port=node.etcd_port)),
    ]
    with node.started():
        node.put("a", b"1")
        wait_for(lambda: node.call_etcd("kv/range", {"key": "YQ=="})[0] == 200, "etcd's port", PATIENCE_S)
        wait_for(lambda: server_errors(node, ETCD) is not None, "the metrics of etcd's port", PATIENCE_S)
        http_errors, etcd_errors = server_errors(node, "http"), server_errors(node, ETCD)
        assert node.request("GET", "/v1/watch?prefix=a&after=99").status == 400
        assert node.request("GET", "/v1/kv/a?min_revision=99&timeout_s=0.01").status == 503
        assert node.call_etcd("kv/range", {})[0] == 400
        assert "reads_fail" not in findings(node)

        for count, (place, watch) in enumerate(watches, 1):
            (switch := tmp_path / f"faults.py.{place}").touch()
            watch()
            switch.unlink()
            assert node.request("GET", "/v1/kv/a").status == 200
            warning = findings(node)["reads_fail"]
            assert warning["severity"] == "warning"
            assert re.match(f"{count} of its reads or watches have failed.*planted in {place}", warning["summary"])

        (switch := tmp_path / "faults.py.propose").touch()
        assert node.request("PUT", "/v1/kv/a").status == 503
        assert node.request("PUT", "/v1/kv/a?timeout_s=0.01").status == 503  # the metric spares short timeouts
        switch.unlink()
        node.put("a", b"2")
        assert findings(node)["writes_fail"]["severity"] == "warning"
        assert node.ready_status() == 200
        assert server_errors(node, "http") == http_errors + 5
        wait_for(lambda: server_errors(node, ETCD) == etcd_errors + 1, "the failure at etcd's port", PATIENCE_S)


@pytest.mark.long
@pytest.mark.parametrize(("source", "keep_entries"), [("snapshot", 4), ("log", 10_000)])
@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_member_that_catches_up_is_only_not_ready(tmp_path, engine, source, keep_entries):
    """Reads fail there while a snapshot is installed or the log is applied, which is no critical finding."""
    (plugin := tmp_path / "faults.py").write_text(FAULTS + HOLDS_CATCH_UP)
    options = {"plugins": [str(plugin)], "log.keep_entries": keep_entries, "log.segment_bytes": 16 << 20}
    cluster = Cluster(tmp_path, engine=engine, options=options | PATIENT)
    with cluster.started():
        leader, member = cluster.leader(), cluster.followers()[0]
        member.stop()
        for number in range(40):
            leader.put(f"large/{number}", bytes(1 << 20))
            leader.served("GET", "/v1/kv?prefix=large/&count=true&keys_only=true")  # makes storage commit
        (tmp_path / "faults.py.hold").touch()
        member.enter += ("env", f"IS_SLOW={source}")
        member.start(wait=False)
        reason = "receiving a snapshot" if source == "snapshot" else "catching up: "
        wait_for(lambda: reason in str((cluster.status(member) or {}).get("reasons")), reason, PATIENCE_S)
        assert [member.request("GET", "/v1/kv/a?timeout_s=1").status for _ in range(3)] == [503] * 3
        status = member.status()
        assert not status["ready"]
        assert "reads_fail" not in [each["check"] for each in status["findings"]]
        (tmp_path / "faults.py.hold").unlink()
        member.wait_ready(PATIENCE_S)


@pytest.mark.long
def test_doctor_reports_repeated_authentication_errors_and_a_full_idempotency_table(tmp_path):
    """Authentication fails on etcd's port, for a lease and before an upload; then the idempotency table is full."""
    (plugin := tmp_path / "faults.py").write_text(FAULTS)
    node = EtcdNode(tmp_path / "node")
    node.configure(bootstrap=True, options={"plugins": [str(plugin)]})
    cases = [
        ("enter", "reads_fail", lambda: node.call_etcd("kv/range", {"key": "YQ=="})),
        ("enter", "writes_fail", lambda: node.call_etcd("kv/put", {"key": "YQ=="})),
        ("admit", "writes_fail", lambda: node.request("POST", "/v1/leases")),
        ("admit", "writes_fail", lambda: node.request("PUT", "/v1/kv/a", b"1", headers={"Expect": "100-continue"})),
    ]
    with node.started():
        for place, check, send in cases:
            switch = tmp_path / f"faults.py.{place}"
            for code in ("issuer_keys_missing", "superseded", "unavailable"):  # a stranger can cause the first two
                assert check not in findings(node)
                switch.write_text(code)
                for _ in range(3):
                    send()
                switch.unlink()
            assert f"planted in {place}" in findings(node)[check]["summary"]
            node.put("a", b"1")
        settings, headers = b'{"dedupe_keys": 0}', {"Content-Type": "application/json"}
        assert node.request("PUT", "/v1/settings", settings, headers=headers, port=node.management_port).status < 300
        for _ in range(3):
            assert node.request("PUT", "/v1/kv/a", b"1", headers={"Idempotency-Key": "a" * 32}).status == 429
        assert "idempotency keys" in findings(node)["writes_fail"]["summary"]


@pytest.mark.long
@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_frequent_elections_cause_a_warning_but_leadership_transfers_do_not(tmp_path, engine):
    """Six transfers cause no finding. After five paused leaders, every member reports it."""
    cluster = Cluster(tmp_path, engine=engine)

    def count_reports():
        return sum("elections" in findings(node) for node in cluster.nodes.values())

    def wait_for_poll(node):
        uptime_s = node.status()["uptime_s"]
        wait_for(lambda: node.status()["uptime_s"] > uptime_s + 2, "the node's next poll", PATIENCE_S)

    def pause_leader():
        leader, follower = cluster.leader(), cluster.followers()[0]
        for pid in (pids := leader.pids()):
            os.kill(pid, signal.SIGSTOP)
        try:
            wait_for(lambda: follower.leader() != leader.node_id, "another leader", PATIENCE_S)
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)
        wait_for_poll(follower)

    with cluster.started():
        for _ in range(6):
            leader = cluster.leader()
            assert leader.request("POST", "/v1/leader", port=leader.management_port).status < 300
            wait_for_poll(leader)
        assert count_reports() == 0
        for _ in range(5):
            pause_leader()
        wait_for(lambda: count_reports() == len(cluster.nodes), "the warning", PATIENCE_S)
