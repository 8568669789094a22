"""A folder and a host of release 0.1.3. The year in the life begins with those of 0.1.4."""

from __future__ import annotations

import shlex

from raftkv_testing.deployment import wait_for
from tests.hosts.lab import MARKS, TARGET, Lab
from tests.hosts.wheels import build_released

pytestmark = MARKS


def test_deploy_upgrades_a_manually_installed_host_and_keeps_its_data_and_config(lab: Lab) -> None:
    """It keeps its data and its edit, and gets an audit log."""
    old = shlex.join(build_released(lab.home / "then", lab.home / "old", "0.1.3", "pysyncobj"))
    lab.hosts("up 1")
    lab.run(f"{old} python -m raftkv_server.cli init mycluster --hosts kv1.example.org --consensus pysyncobj")
    lab.copy(1, "mycluster/node1 old/*")
    lab.on(
        1, "sh node1/install.sh raftkv-*.whl; cat >>/etc/raftkv/raftkv.toml", "[limits]\nrequest_timeout_s = 31.0\n"
    )
    wait_for(lambda: "stored" in lab.run("raftkv put key old && echo stored || true").split(), "the node")
    lab.run(f"raftkv init mycluster --backup {TARGET}; raftkv init mycluster --renew")
    assert "OUTAGE" in lab.deploy("--wheel dist")
    assert "= 31.0" in lab.on(1, "cat /etc/raftkv/raftkv.toml /var/log/raftkv/audit.jsonl")
    assert lab.run("raftkv get key").strip() == "old"
    lab.wait_saved()
    assert lab.deploy().count("up to date") == 2
