"""`raftkv doctor` and `status` before, during and after an upgrade from the last release."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv_core import __version__
from raftkv_testing.deployment import Deployment
from tests.robustness.cluster import Cluster
from tests.support.commands import run_here
from tests.support.doctor import findings_of
from tests.support.old_code import THEN, released

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_doctor_checks_members_of_older_releases(
    tmp_path: Path, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are checked through their URLs, or named as unchecked; being asked does not disturb them."""
    monkeypatch.setattr("raftkv_client.health.node_checks.SYNC_S_MAX", 3_600)  # other tests share the disk
    then = released("0.1.2", tmp_path / "released", engine)
    one_worker = {"RAFTKV_TRANSPORT__HTTP__WORKERS": "1"}
    with Cluster(tmp_path / "cluster", engine=engine, enter=then, environ=one_worker).started() as cluster:
        first, *others = cluster.nodes.values()
        urls = [f"http://127.0.0.1:{node.port}" for node in (*others, first)]
        everybody, one = {"RAFTKV_URL": ",".join(urls)}, {"RAFTKV_URL": urls[0]}

        def upgrade(*nodes: Deployment) -> None:
            for node in nodes:
                node.stop()
                node.enter = ()
            cluster.start()

        unchecked = findings_of(["not_checked"], environ=everybody)["not_checked"]["summary"]
        assert unchecked == "whether node1, node2 and node3 can restart was not checked"
        assert "node1 and node3 sent no status" in findings_of(["not_checked"], environ=one)["not_checked"]["summary"]
        assert run_here("status", environ=one).stdout.count(b"connected") == 2

        upgrade(first)
        summary = findings_of(["releases", "not_checked"], environ=everybody)["releases"]["summary"]
        assert summary.endswith(f"{THEN} on node2 and node3; {__version__} on node1")
        found = findings_of(["releases", "not_checked"], "--config", str(first.config), environ={})
        assert "0.1.2 or older on node2 and node3" in found["releases"]["summary"]
        assert not any("a peer connection was ended" in node.output() for node in others)

        upgrade(*others)
        note = findings_of(["releases"], environ=one)["releases"]
        assert (note["severity"], note["command"]) == ("note", "raftkv finish-upgrade")
        assert first.request("POST", "/v1/upgrade", port=first.management_port).status == 204
        findings_of([], environ=one)
