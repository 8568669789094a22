"""Backups of real nodes: to a folder, and to moto's S3 server on loopback with static credentials."""

from __future__ import annotations

import os
import re
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest

from plugins.backup.tests import real_nodes
from plugins.backup.tests.real_nodes import backup_options, figure, wait_saved
from plugins.backup.tests.rig import SECRET, Site, write_credentials
from raftkv_testing.deployment import Deployment, wait_for
from tests.support.cluster import PATIENCE_S, PATIENT, ClusterNode, Nodes
from tests.support.options import set_options

pytestmark = pytest.mark.long
s3_port = real_nodes.s3_port

PLUGIN = Path(__file__).parents[1]
PREFIX = "raftkv_node_figures_services_backup_"


def checks(node: Deployment) -> set[str]:
    return {each["check"] for each in node.status()["findings"] if each["check"].startswith(("backup", "service"))}


def test_s3_backups_and_restore_work_once_the_missing_bucket_is_created(s3_port: int, tmp_path: Path) -> None:
    """`doctor` fails while the bucket is missing, and nothing shows the credentials. Then every command works."""
    site, credentials = Site(tmp_path), write_credentials(tmp_path, s3_port)
    more = {"credentials_file": credentials, "late_after_s": 1, "keep": "monthly for a year"}
    node = ClusterNode(tmp_path / "node", options=backup_options(site, "s3://bucket/prod", **more))
    site.environ |= {"RAFTKV_BACKUP_TARGET": "s3://bucket/prod", "RAFTKV_BACKUP_CREDENTIALS_FILE": str(credentials)}
    site.environ["RAFTKV_URL"] = f"http://127.0.0.1:{node.port}"
    values = {f"key{number}": os.urandom(1 << 20) for number in range(9)}
    with node.started():
        for key, value in values.items():
            assert node.served("PUT", f"/v1/kv/{key}", value).status == 204
        wait_for(lambda: checks(node) == {"backup_failed", "backup_late"}, "both findings", PATIENCE_S)
        code, said = site.command("doctor")
        assert (code, "404 NoSuchBucket" in said, "are not backed up" in said) == (1, True, True), said
        code, text = site.command("backups", "now")
        assert (code, "NoSuchBucket" in text) == (1, True), text
        assert SECRET not in said + text + node.output() + str(node.status()) + site.command("status")[1]

        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        direct.open(urllib.request.Request(f"http://127.0.0.1:{s3_port}/bucket", method="PUT")).close()
        wait_saved(node)
        wait_for(lambda: not checks(node), "the end of the findings", PATIENCE_S)
        revisions = [site.answer("now")["revision"] for _each in range(2)]
        wait_for(lambda: len(site.answer("list")[0]["backups"]) == 2, "retention", PATIENCE_S)
        assert site.answer("list")[0]["backups"][-1]["revision"] == revisions[-1] > revisions[0]
        node.kill("service")
        values["last"] = b"1"
        node.served("PUT", "/v1/kv/last", b"1")
        wait_saved(node)
        assert "up to date; the last full backup is" in site.command("status")[1]
        assert node.request("GET", "/v1/cluster").json()["backups"]["unsaved_s"] == 0

        shown = set(re.findall(rf"^{PREFIX}(\w+) ", node.request("GET", "/metrics").body.decode(), re.MULTILINE))
        section = (PLUGIN.parents[1] / "docs/reference/metrics.md").read_text().partition("## Backups\n")[2]
        documented = section.partition("| name | meaning |")[2].partition("\n\n")[0]
        assert shown == set(re.findall(r"`(\w+)`", documented))
        rules = (PLUGIN.parents[1] / "config/prometheus-rules.yml").read_text()
        assert set() < set(re.findall(rf"{PREFIX}(\w+)", rules)) <= shown
    assert site.verify()["keys"] == len(values)
    site.answer("fetch", str(tmp_path / "file"))
    restored = Deployment(tmp_path / "restored", storage="lmdb")
    assert site.command("restore", str(tmp_path / "file"), "--config", str(restored.config))[0] == 0
    site.environ["RAFTKV_URL"] = f"http://127.0.0.1:{restored.port}"
    with restored.started():
        assert {key: restored.served("GET", f"/v1/kv/{key}").body for key in values} == values
        assert "does not run the service" in site.command("backups", "now")[1]


@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_backups_continue_after_the_leader_is_killed(engine: str, tmp_path: Path) -> None:
    """The new leader needs no new full backup. A member with a folder of its own is reported."""
    site = Site(tmp_path)
    (own := tmp_path / "own").mkdir()
    with closing(Nodes(tmp_path, engine)) as nodes:
        for node in (members := nodes.make("node1", "node2", "node3")):
            node.configure(
                nodes.addresses(), bootstrap=node is members[0], options=PATIENT | backup_options(site, site.target)
            )
            node.start(wait=False)
        for node in members:
            node.wait_ready(PATIENCE_S)
        members[0].put("before", b"1")
        wait_saved(first := nodes.all[members[0].leader()])
        fulls = len(site.answer("list")[0]["backups"])
        first.put("not-yet-uploaded", b"1")
        first.kill_all()
        survivors = [node for node in members if node is not first]
        survivors[0].put("after", b"1")
        revision = survivors[0].status()["revision"]
        wait_for(lambda: any(figure(node, "saved_revision") == revision for node in survivors), "it", PATIENCE_S)
        assert (site.verify()["keys"], len(site.answer("list")[0]["backups"])) == (3, fulls)

        set_options(first, {"service.backup.target": own})
        first.start()
        wait_for(lambda: checks(first) == {"backup_target"}, "the finding", PATIENCE_S)
        assert [checks(node) for node in survivors] == [set(), set()]
