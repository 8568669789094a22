"""`raftkv doctor`, `status` and `members` on three real nodes, under each fault that concerns a cluster.

`tests/server/node/test_health.py` stages the faults of a single node, and `test_doctor_in_upgrade.py` mixed
releases. The stages share a cluster; the last ones leave it damaged.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkv_testing.deployment import Deployment, wait_for
from raftkv_testing.ports import free_ports
from tests.integration.planted import PLANTED
from tests.robustness.cluster import Cluster
from tests.support.commands import run_here, said_here
from tests.support.doctor import findings_of

pytestmark = pytest.mark.long

NO_DIGEST_POLLS = """
from raftkv_server.node.storage import digest_check
digest_check.ASK_INTERVAL_S = 86_400
"""
"""A member that compared digests itself could repair its data before the doctor has seen the difference."""


class Patient:
    """A cluster, and its admin's commands."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster = cluster
        self.nodes = list(cluster.nodes.values())
        self._folder = folder
        for name, *rights in (["boss", "--admin"], ["monitor", "--metrics"], ["team", "--team", "red"]):
            added = said_here("token", "add", name, *rights, "--config", self.nodes[0].config)
            assert added.returncode == 0, added.stderr
            (folder / name).write_text(added.stdout)

    def environ(self, name: str = "boss", *more: Deployment) -> dict[str, str]:
        urls = ",".join(f"http://127.0.0.1:{node.port}" for node in (*self.nodes, *more))
        return {"RAFTKV_URL": urls, "RAFTKV_TOKEN_FILE": str(self._folder / name)}

    def says(self, *words: str, name: str = "boss") -> str:
        ended = run_here(*words, environ=self.environ(name))
        return (ended.stdout + ended.stderr).decode()

    def expect(self, *checks: str, words: tuple[str, ...] = (), name: str = "boss") -> dict[str, Any]:
        return findings_of(checks, *words, environ=self.environ(name))

    def follower(self) -> Deployment:
        return self.cluster.followers()[0]

    @contextmanager
    def without(self, *nodes: Deployment) -> Iterator[None]:
        for node in nodes:
            node.kill_all()
        try:
            yield
        finally:
            self.cluster.start()


def healthy(patient: Patient) -> None:
    """Nothing is found, by URL or with --config, and looking writes nothing."""
    patient.expect()
    patient.expect(words=("--config", str(patient.follower().config)))
    assert patient.says("doctor") == "checked 3 of 3 members: nothing needs action\n"

    def twenty_looks_write_nothing() -> bool:
        looks = [node.served("GET", "/v1/cluster").json()["members"] for node in patient.nodes * 7]
        return len({tuple(member["entries_total"] for member in look) for look in looks}) == 1

    wait_for(twenty_looks_write_nothing, "looks at an idle cluster that leave the log alone")


def fewer_rights(patient: Patient) -> None:
    """A monitor is told what was not checked and gets no digests. A team may see the members, and nothing more."""
    assert "Only an admin" in patient.expect("not_checked", name="monitor")["not_checked"]["remedy"]
    token = Path(patient.environ("monitor")["RAFTKV_TOKEN_FILE"]).read_text().strip()
    seen = patient.nodes[0].served("GET", "/v1/cluster?statuses=true", headers={"Authorization": f"Bearer {token}"})
    assert {status["digest"] for status in seen.json()["statuses"].values()} == {""}
    assert "raftkv token add team --metrics" in patient.says("doctor", name="team")
    assert all(node.raft in patient.says("status", name="team") for node in patient.nodes)


def dead_member(patient: Patient) -> None:
    """Both commands name it, and the doctor also its URL."""
    gone = patient.follower()
    with patient.without(gone):
        found = patient.expect("member_away", "spare_members", "url")
        assert found["member_away"]["command"] == f"raftkv members replace {gone.node_id} NEW_ID"
        assert f":{gone.port} " in found["url"]["summary"]
        (row,) = [line for line in patient.says("status").splitlines() if line.startswith(gone.node_id)]
        assert "AWAY" in row


def hung_node(patient: Patient) -> None:
    """Its connections stay open, and a sidecar even goes on answering."""
    hung, asked = patient.follower(), patient.cluster.leader()
    (pid,) = hung.pids("node")
    os.kill(pid, signal.SIGSTOP)
    try:
        checks = ("member_away", "spare_members")[: 1 if patient.cluster.engine == "sidecar" else 2]
        found = patient.expect(*checks, words=("--config", str(asked.config)))
        assert found["member_away"]["node_id"] == hung.node_id
    finally:
        os.kill(pid, signal.SIGCONT)


def lost_majority(patient: Patient) -> None:
    """The admin's token is refused, so the commands name --config, and with it they show the members."""
    alone, *others = patient.nodes
    local = ("--config", str(alone.config))
    with patient.without(*others):
        assert patient.expect("quorum", "url")["quorum"]["command"] == "raftkv doctor --config FILE"
        assert "`raftkv status --config FILE`" in patient.says("status", "--timeout", "1")
        found = patient.expect("quorum", "member_away", "not_ready", words=local)
        assert "reaches 1 of 3 members" in found["quorum"]["summary"]
        assert patient.says("status", *local).count("AWAY") == 2
        listed = json.loads(patient.says("members", "--json", *local))
        assert [member["reachable"] for member in listed] == [True, False, False]


def stalled_disk(patient: Patient, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower whose disk hangs falls behind, and after `cut_off_s` it refuses tokens."""
    slow, leader = patient.follower(), patient.cluster.leader()
    (slow.data / "run/stalled").touch()
    try:
        for _ in range(10):
            assert leader.served("PUT", "/v1/kv/key", b"value").status == 204
        with monkeypatch.context() as patched:
            patched.setattr("raftkv_client.health.cluster_checks.LAG_ENTRIES_MAX", 5)
            found = patient.expect("impaired", "lag", "not_ready", "sync_times", "url")
        assert f":{slow.port} " in found.pop("url")["summary"]
        assert {each["node_id"] for each in found.values()} == {slow.node_id}
    finally:
        (slow.data / "run/stalled").unlink()


def other_cluster(patient: Patient, folder: Path) -> None:
    """A URL leads to a node with other data."""
    extra = f'token_file = "{folder}/tokens"\nworkers = 1'
    with Deployment(folder / "other", storage="memory", extra=extra).started() as other:
        assert findings_of(["url"], environ=patient.environ("tokens", other))["url"]["severity"] == "critical"


def unfinished_join(patient: Patient) -> None:
    """The node to be added does not run."""
    leader = patient.cluster.leader()
    target = f"/v1/members?node_id=late&address=127.0.0.1:{free_ports(1)[0]}&timeout_s=5"
    with ThreadPoolExecutor(1) as thread:
        adding = thread.submit(leader.request, "POST", target, port=leader.management_port)

        def seen() -> bool:
            nonlocal adding
            if adding.done():
                adding = thread.submit(leader.request, "POST", target, port=leader.management_port)
            return "late is being added" in patient.says("doctor")

        wait_for(seen, "a finding about the new node")


def damaged_data(patient: Patient) -> Deployment:
    """One key differs, long before the nodes compare digests themselves."""
    odd = patient.follower()
    (odd.data / "run/damaged").touch()
    assert odd.served("PUT", "/v1/kv/damaged", b"value").status == 204
    found: dict[str, Any] = {}

    def is_named() -> bool:
        """While one member stands at another entry, the other two are no majority, and doctor says to look again."""
        found.update(patient.expect("digests")["digests"])
        return found["node_id"] is not None

    wait_for(is_named, "a look at which all members stand at one entry")
    assert (found["severity"], found["node_id"]) == ("critical", odd.node_id)
    return odd


def removed_member(patient: Patient, gone: Deployment) -> None:
    """It still runs, and two members are left. That the others' files still name it is no finding."""
    leader = patient.cluster.leader()
    assert leader.request("DELETE", f"/v1/members?node_id={gone.node_id}", port=leader.management_port).status == 204
    found = findings_of(["spare_members", "url"], environ=patient.environ("tokens"))
    assert found["url"]["summary"].endswith("is not a member")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_doctor_reports_each_injected_fault(tmp_path: Path, engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each staged fault gives exactly its findings, and they end with it."""
    monkeypatch.setattr("raftkv_client.health.node_checks.SYNC_S_MAX", 3_600)  # other tests share the disk
    (tmp_path / "sitecustomize.py").write_text(PLANTED + NO_DIGEST_POLLS)
    environ = {"PYTHONPATH": str(tmp_path), "RAFTKV_TRANSPORT__HTTP__WORKERS": "1", "RAFTKV_LOG__STALL_S": "600"}
    with Cluster(tmp_path, engine=engine, names=True, environ=environ).started() as cluster:
        patient = Patient(cluster, tmp_path)
        for stage in (healthy, fewer_rights, dead_member, hung_node, lost_majority):
            stage(patient)
            patient.expect()
        if engine == "pysyncobj":  # these do not depend on the engine, and the sidecar's disk is not Python's
            stalled_disk(patient, monkeypatch)
            other_cluster(patient, tmp_path)
            unfinished_join(patient)
            patient.expect()
        removed_member(patient, damaged_data(patient))
