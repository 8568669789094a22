"""Two admins deploy to a Kubernetes in memory."""

from __future__ import annotations

import json
import shutil
from base64 import b64decode
from copy import deepcopy

import pytest
import yaml

from raftkv_core.errors import ConfigError
from raftkv_ops.deploy import pods
from raftkv_ops.init.cluster_directory import Cluster
from tests.ops.init.folders import contents, init

pytestmark = [pytest.mark.sidecar, pytest.mark.long]


class Kubernetes:
    """Answers in kubectl's place. A missing pod is made at once, and its node is ready."""

    def __init__(self):
        self.objects, self.starts = {}, 0

    def run(self, command, stdin):
        verb, name, *rest = command[2:]
        if verb == "get":
            return json.dumps(self.objects.get(name.lower(), {})).encode()
        if verb == "exec":
            if f"pod/{name}" not in self.objects:
                raise pods.CommandFailed("no such pod")
            members = [{"node_id": f"node{each}", "role": "follower"} for each in "123"]
            return json.dumps({**members[int(name[-1])], "ready": True, "leader": "node1", "members": members})
        if (verb, name) == ("delete", "pod"):
            del self.objects[f"pod/{rest[0]}"]
        elif verb != "delete":
            for each in json.loads(stdin)["items"]:
                each["metadata"]["generation"], each["status"] = 1, {"observedGeneration": 1, "phase": "Succeeded"}
                self.objects[f"{each['kind']}/{each['metadata']['name']}".lower()] = each
        for pod in {"pod/c-0", "pod/c-1", "pod/c-2"} - self.objects.keys():
            if workload := self.objects.get("statefulset/c"):
                self.starts += 1
                about = {**workload["spec"]["template"]["metadata"], "uid": self.starts}
                self.objects[pod] = {"metadata": about, "status": {"phase": "Running"}}
        return b""

    def file(self, secret, name):
        return b64decode(self.objects[f"secret/c-{secret}"]["data"][name])


def deploy(folder, *reinstated, dry_run=False):
    pods.deploy_pods(Cluster.read(folder), reinstated, dry_run=dry_run, yes=True)


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A deployed cluster, and two copies of its folder."""
    monkeypatch.setattr(pods, "run", (kubernetes := Kubernetes()).run)
    init(first := tmp_path / "c", "--kubernetes")
    deploy(first)
    return kubernetes, first, shutil.copytree(first, tmp_path / "second")


def test_outdated_admin_token_is_deployed_only_if_explicitly_requested(site):
    """Kubernetes keeps the history, so even a copy that has not pulled is refused."""
    kubernetes, first, second = site
    (first / "admin.token").write_bytes(new := b"the-new-token-of-the-admin\n")
    deploy(first)
    with pytest.raises(ConfigError, match=r"lacks the newest admin\.token"):
        deploy(second)
    assert kubernetes.file("credentials", "admin.token") == new
    deploy(second, "admin.token")
    assert kubernetes.file("credentials", "admin.token") == (second / "admin.token").read_bytes()


def test_deploy_works_from_a_folder_without_private_keys(site):
    """A copy without keys and Secrets changes no object."""
    kubernetes, _first, second = site
    for name in ("node.key", "ca.key", "kubernetes/tls.yaml", "kubernetes/credentials.yaml", "kubernetes/.written"):
        (second / name).unlink()
    before = deepcopy(kubernetes.objects)
    deploy(second)
    assert kubernetes.objects == before


def test_a_dry_run_checks_options_and_changes_nothing(site):
    """A good option passes, and a misspelt one is named."""
    kubernetes, first, _second = site
    (first / "raftkv.toml").write_text('[security]\naudit_prefixes = ["a"]\n')
    before = deepcopy(kubernetes.objects), contents(first)
    deploy(first, dry_run=True)
    assert (kubernetes.objects, contents(first)) == before
    (first / "raftkv.toml").write_text('[security]\naudit_prefixs = ["a"]\n')
    with pytest.raises(ConfigError, match="Did you mean 'audit_prefixes'"):
        deploy(first, dry_run=True)


def test_stale_certificates_are_refused_with_a_remedy_that_works(site):
    """The folder has no node.pem, so the refusal names the manifest."""
    kubernetes, first, second = site
    init(first, "--renew")
    deploy(first)
    renewed = kubernetes.file("tls", "node.pem")
    with pytest.raises(ConfigError, match=r"delete kubernetes/tls\.yaml"):
        deploy(second)
    (second / "kubernetes/tls.yaml").unlink()
    deploy(second)
    assert kubernetes.file("tls", "node.pem") == renewed


def test_deploy_is_refused_if_the_local_folder_lacks_the_config_of_a_pod(site):
    """It would take that pod's file away, and the pod could not start again."""
    kubernetes, first, _second = site
    files = kubernetes.objects["configmap/c-nodes"]["data"]
    files["c-3.toml"] = files["c-2.toml"].replace('id = "node3"', 'id = "node4"')
    before = deepcopy(kubernetes.objects)
    with pytest.raises(ConfigError, match=r"lacks node4.*Pull the newest copy"):
        deploy(first)
    assert kubernetes.objects == before


def test_config_check_pod_declares_its_resources(site):
    """A ResourceQuota refuses a pod that does not."""
    objects = site[0].objects
    (check,) = (each["spec"] for name, each in objects.items() if name.startswith("pod/raftkv-check"))
    node = objects["statefulset/c"]["spec"]["template"]["spec"]["containers"][0]["resources"]
    stated = {"requests": {"cpu": "10m", "memory": "64Mi"}, "limits": node.get("limits", {})}
    assert check["containers"][0]["resources"] == stated


def test_deploy_refuses_a_folder_from_before_a_node_replacement(site):
    """Its admin is told to pull, not to restore the volumes of a healthy cluster."""
    kubernetes, first, second = site
    init(first, "--add", "c-1")
    kubernetes.objects["configmap/c-nodes"] = yaml.safe_load((first / "kubernetes/nodes.yaml").read_text())
    with pytest.raises(ConfigError, match=r"lacks node4.*Pull the newest copy"):
        deploy(second)


@pytest.mark.parametrize("resources", ["requests: {cpu: 500m, memory: 1Gi}", "# none", "limits:"])
def test_config_check_pod_satisfies_a_limit_range(site, monkeypatch, resources):
    """If the namespace has a minimum, the pod requests what a node does. A node may also state nothing."""
    kubernetes, first, _second = site

    def run(command, stdin):
        if command[2] == "create" and b'"cpu": "10m"' in stdin:
            raise pods.CommandFailed("is forbidden: minimum cpu usage per Container is 100m, but request is 10m")
        return kubernetes.run(command, stdin)

    monkeypatch.setattr(pods, "run", run)
    workload = first / "kubernetes/workload.yaml"
    workload.write_text(workload.read_text().replace("requests: {cpu: 500m, memory: 1Gi}", resources))
    (first / "admin.token").write_bytes(new := b"the-new-token-of-the-admin\n")
    deploy(first)
    assert kubernetes.file("credentials", "admin.token") == new


def test_deploy_refuses_a_folder_from_before_a_backup_key_rotation(site, tmp_path):
    """The pods would encrypt backups for the retired key again. A rotation of its own lets the folder pass."""
    kubernetes, first, _second = site
    init(first, "--backup", "s3://bucket")
    stale = shutil.copytree(first, tmp_path / "stale")
    init(first, "--rotate-backup-key")
    deploy(first)
    before = deepcopy(kubernetes.objects)
    with pytest.raises(ConfigError, match=r"backup key.*Pull the newest copy"):
        deploy(stale)
    assert kubernetes.objects == before
    init(stale, "--rotate-backup-key")
    deploy(stale)


def test_outdated_backup_recipient_is_refused(site):
    """As after a conflict in git, before the rotation has reached Kubernetes."""
    _kubernetes, first, _second = site
    init(first, "--backup", "s3://bucket")
    older = (first / "cluster.toml").read_bytes()
    init(first, "--rotate-backup-key")
    (first / "cluster.toml").write_bytes(older)
    with pytest.raises(ConfigError, match="which was replaced"):
        deploy(first)


def test_deploy_refuses_a_cluster_managed_by_the_helm_chart(site):
    """A second admin may not know of the chart, and the folder lacks the members that have joined since."""
    kubernetes, _first, second = site
    kubernetes.objects["statefulset/c"]["metadata"]["annotations"] = {"raftkv/job": "c-rollout-1"}
    del kubernetes.objects["configmap/c-nodes"]
    before = deepcopy(kubernetes.objects)
    with pytest.raises(ConfigError, match="helm upgrade"):
        deploy(second)
    assert kubernetes.objects == before
