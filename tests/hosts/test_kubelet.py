"""`raftkv deploy`, and the recipes without Helm in docs/run/kubernetes.md, under a real kubelet (`kube.sh`)."""

from __future__ import annotations

import re
import shutil

import pytest

from raftkv_testing.deployment import wait_for
from tests.hosts.kubernetes import KUBECTL, lose_volume, start_kubernetes
from tests.hosts.lab import MARKS, PATIENT, Lab
from tools.docs.check import ROOT

pytestmark = [*MARKS, pytest.mark.needs("kubernetes", "kubelet", "etcd")]

DEPLOY = "raftkv deploy store --yes"
READS = f"""ip=$({KUBECTL} get service store -o jsonpath='{{.spec.clusterIP}}')
until [ -e stop ]; do
    curl -fsS --cacert store/ca.pem --resolve store:8080:$ip -H "Authorization: Bearer $(cat store/admin.token)" \\
        https://store:8080/v1/kv/hello
    sleep 0.2
done"""
"""Reads through the Service, each time on a new connection, and fails with the first read that does."""


def pods(lab: Lab) -> str:
    return lab.read(f"{KUBECTL} get pod store-0 store-2 -o jsonpath='{{.items[*].metadata.uid}}'")


def begin(lab: Lab) -> None:
    start_kubernetes(lab)
    lab.run("raftkv init store --kubernetes --namespace infra --image example.org/raftkv:test")
    lab.run(f"cat >>store/raftkv.toml; {DEPLOY}; {KUBECTL} exec store-0 -- raftkv put hello world", PATIENT)
    assert lab.run(DEPLOY).count("up to date") == 4
    assert "bootstrap" not in lab.run(f"{KUBECTL} get configmap store-nodes -o yaml")
    lab.run(f"{KUBECTL} wait --for condition=Ready pod store-0 store-1 store-2 --timeout 5m")


def change(lab: Lab) -> None:
    """A misspelt plugin stops no pod. The right one reaches them, and no read fails meanwhile."""
    before = pods(lab)
    shutil.copy(ROOT / "tests/hosts/plugin/raftkv_no_secrets.py", lab.home / "store/plugins")
    assert "Did you mean" in lab.run(f"cat >>store/raftkv.toml; ! {DEPLOY}", '[write_check]\nuse = ["no_secrts"]\n')
    assert pods(lab) == before
    with lab.start(READS) as reader:
        lab.run(f"trap 'touch stop' EXIT; sed -i s/secrts/secrets/ store/raftkv.toml; {DEPLOY}")
        assert re.fullmatch("(world)+", reader.communicate()[0])
    assert "a private key" in lab.run(f"! {KUBECTL} exec store-1 -- raftkv put config/a 'PRIVATE KEY'")


def lost_volume(lab: Lab) -> None:
    """Until the pod is replaced, neither Kubernetes nor a deployment stops a second one."""
    before = pods(lab)
    lose_volume(lab, "store-1")
    assert "node2" in lab.run(f"{KUBECTL} rollout restart statefulset/store; ! {DEPLOY}").splitlines()[-1]
    assert pods(lab) == before
    assert "node4 has replaced node2" in lab.run(f"raftkv init store --add store-1; {DEPLOY}")


def lost_majority(lab: Lab) -> None:
    lose_volume(lab, "store-1")
    lose_volume(lab, "store-2")
    page = (ROOT / "docs/run/kubernetes.md").read_text()
    section = page.partition("### If most pods have lost their volumes\n")[2].partition("\n#")[0]
    lab.run("\n".join(re.findall(r"^\$ (.*)", section, re.MULTILINE)))
    assert lab.read(f"{KUBECTL} exec store-2 -- raftkv get hello").strip() == "world"


def test_pods_are_healthy_after_deploy_config_change_volume_loss_and_quorum_loss(lab: Lab, pod_image: None) -> None:
    """After each event, the doctor in a pod is content."""
    for step in (begin, change, lost_volume, lost_majority):
        step(lab)
        wait_for(
            lambda: "3 of 3 members: nothing needs" in lab.run(f"{KUBECTL} exec store-0 -- raftkv doctor || true"),
            f"the doctor after {step.__name__}",
        )
