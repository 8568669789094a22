"""The manifests of `raftkv init --kubernetes`: a real kube-apiserver accepts them, and their files make a cluster."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.ops.init.folders import mounted, objects
from tests.support.apiserver import Apiserver
from tests.support.commands import said_here
from tests.support.containers import Image
from tests.support.machines import PATIENT, Machine, empty_machines
from tests.support.real_etcd import real_etcd
from tools.docs.check import ROOT

BACKUP = ROOT / "tests/released/format-5/backup"
pytestmark = pytest.mark.sidecar


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    done = said_here("init", tmp_path / "kv", "--kubernetes", "--namespace", "on", "--etcd")  # YAML's word for true
    assert (done.returncode, done.stderr) == (0, "")
    return tmp_path / "kv"


def changed(before: dict[str, Any], after: dict[str, Any]) -> set[str]:
    return {name for name in after if after[name] != before.get(name)}


@pytest.mark.long
def test_a_pod_is_replaced_under_a_new_id(cluster: Path) -> None:
    """Only its own file changes, and names a new data directory. Renewal changes only the certificate."""
    first = objects(cluster)
    assert "kv-3 to grow" in said_here("init", cluster, "--add", "kv-4").stderr
    assert "replace node1 node4 kv-0.kv-members.on.svc:8088" in said_here("init", cluster, "--add", "kv-0").stdout
    second = objects(cluster)
    assert changed(first, second) == {"ConfigMap/kv-nodes"}
    assert changed(first["ConfigMap/kv-nodes"]["data"], files := second["ConfigMap/kv-nodes"]["data"]) == {
        "kv-0.toml"
    }
    assert 'id = "node4"\ndata_dir = "/data/node4"\nraft_bind' in files["kv-0.toml"]
    said_here("init", cluster, "--renew")
    third = objects(cluster)
    assert changed(second, third) == {"Secret/kv-tls"}
    assert changed(second["Secret/kv-tls"]["data"], third["Secret/kv-tls"]["data"]) == {"node.pem"}
    assert "raftkv deploy" in said_here("init", cluster, "--add", "kv-3").stdout
    assert "only lose its last pod" in said_here("init", cluster, "--remove", "kv-2").stderr
    assert "delete persistentvolumeclaim data-kv-3" in said_here("init", cluster, "--remove", "kv-3").stdout


def restore_steps(cluster: Path) -> list[str]:
    """Return the printed commands that depend on each other."""
    done = said_here("init", cluster, "--kubernetes", "--restore", BACKUP, "--short-revisions")
    assert done.returncode == 0, done.stderr
    return re.findall(r"^  (kubectl .*) &&$", done.stdout, re.MULTILINE)


def test_restore_keeps_the_workload_manifest(cluster: Path) -> None:
    """It may have edits, so options that it does not fit are refused. The pods get new ids and directories."""
    before = objects(cluster)
    refused = said_here("init", cluster, "--kubernetes", "--restore", BACKUP, "--nodes", "5")
    assert "lacks `replicas: 5`" in refused.stderr
    assert sum(" exec -i kv-" in step for step in restore_steps(cluster)) == 3
    assert changed(before, after := objects(cluster)) == {"ConfigMap/kv-nodes", "Secret/kv-tls"}
    assert 'data_dir = "/data/node6"' in after["ConfigMap/kv-nodes"]["data"]["kv-2.toml"]


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.needs("kubernetes", "etcd")
def test_real_apiserver_accepts_the_manifests(cluster: Path, tmp_path: Path) -> None:
    """It knows every field, also after a change, and admits the pods under the strictest security standard."""
    with real_etcd(tmp_path / "etcd") as url, Apiserver(tmp_path / "apiserver", url) as server:
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "on", "labels": labels}}
        server.kubectl("create", "-f", "-", stdin=json.dumps(namespace))
        server.kubectl("create", "serviceaccount", "default", "--namespace=on")  # a controller would
        apply = ("apply", "--validate=strict", "--warnings-as-errors", "-f")
        assert sorted(server.kubectl(*apply, cluster / "kubernetes").stdout.splitlines()) == [
            "configmap/kv-nodes created",
            "poddisruptionbudget.policy/kv created",
            "secret/kv-credentials created",
            "secret/kv-tls created",
            "service/kv created",
            "service/kv-members created",
            "statefulset.apps/kv created",
        ]
        said_here("init", cluster, "--renew")
        said_here("init", cluster, "--add", "kv-1")
        again = server.kubectl(*apply, cluster / "kubernetes").stdout.splitlines()
        assert {"configmap/kv-nodes configured", "secret/kv-tls configured"} <= set(again)

        # The server checks a StatefulSet's template less than it checks a pod.
        pod = objects(cluster)["StatefulSet/kv"]["spec"]["template"] | {"apiVersion": "v1", "kind": "Pod"}
        pod["metadata"] |= {"name": "kv-0", "namespace": "on"}
        pod["spec"]["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data-kv-0"}})
        server.kubectl(*apply, "-", "--dry-run=server", stdin=json.dumps(pod))
        pod["spec"]["securityContext"]["runAsNonRoot"] = False
        refused = server.kubectl(*apply, "-", "--dry-run=server", stdin=json.dumps(pod), check=False)
        assert "violates PodSecurity" in refused.stderr

        def container() -> dict[str, Any]:
            stored = json.loads(server.kubectl("get", "statefulset/kv", "--namespace=on", "--output=json").stdout)
            return dict(stored["spec"]["template"]["spec"]["containers"][0])

        serving, (stop, wait, *_rest) = container(), restore_steps(cluster)
        server.kubectl(*shlex.split(stop)[1:], "--dry-run=server")  # no controller would end it
        server.kubectl(*shlex.split(wait)[1:], "--validate=strict", "--warnings-as-errors")
        kept = {name: value for name, value in serving.items() if not name.endswith("Probe")}
        assert container() == kept | {"command": ["sleep"], "args": ["infinity"]}
        server.kubectl(*apply, cluster / "kubernetes")
        assert container() == serving


def start_pod(manifests: dict[str, Any], pod: str, machine: Machine, steps: Sequence[str]) -> subprocess.Popen[bytes]:
    """Run the container's command with the image's and the pod's variables and files. Its volume is `home`. First
    run what the `steps` would in this pod."""
    (container,) = manifests["StatefulSet/kv"]["spec"]["template"]["spec"]["containers"]
    mounts = {each["name"]: each["mountPath"] for each in container["volumeMounts"]}
    for name, content in mounted(manifests):
        moved = content.replace(f' = "{mounts["data"]}/', f' = "{machine.home}/')
        machine.run(f"mkdir -p {mounts['files']}; cat >{mounts['files']}/{name}", moved)
    environ = {name: value for name, value in Image().environment.items() if name != "PATH"} | PATIENT
    environ |= {each["name"]: each.get("value", pod) for each in container["env"]}
    enter = [*machine.enter, *(f"{name}={value}" for name, value in environ.items())]
    for step in steps:
        if inside := step.partition(f" exec -i {pod} -- ")[2].replace(f"{mounts['data']}/", f"{machine.home}/"):
            subprocess.run(
                [*enter, f"PATH={Path(sys.executable).parent}:/usr/bin:/bin", "sh", "-c", inside], check=True
            )
    command = [
        sys.executable,
        "-m",
        "raftkv_server.cli",
        *(word.replace("$(POD)", pod) for word in container["args"]),
    ]
    return subprocess.Popen([*enter, *command])


@pytest.mark.long
@pytest.mark.needs("root", "packet_filters", "overlays")
@pytest.mark.parametrize("is_restored", [False, True], ids=["empty", "restored"])
def test_generated_pod_configs_form_a_cluster(cluster: Path, tmp_path: Path, *, is_restored: bool) -> None:
    """Without a kubelet: under their names in DNS the nodes find each other, and serve the admin at localhost."""
    steps = restore_steps(cluster) if is_restored else []
    manifests = objects(cluster)
    spec = manifests["StatefulSet/kv"]["spec"]
    names = [f"kv-{number}.{spec['serviceName']}.on.svc" for number in range(spec["replicas"])]
    with empty_machines(tmp_path / "pods", names) as machines, ExitStack() as stack:
        for name, machine in machines.items():
            process = start_pod(manifests, name.partition(".")[0], machine, steps)
            stack.callback(process.wait, DEADLINE_S)
            stack.callback(process.terminate)
        raftkv = f". {shlex.quote(str(cluster / 'admin.env'))}; {shlex.quote(sys.executable)} -m raftkv_server.cli"
        first = machines[names[0]]
        wait_for(lambda: "revision" in first.run(f"{raftkv} put a b || true"), "a write")
        status = json.loads(first.run(f"{raftkv} status --json"))
        assert (status["consensus"], status["warnings"]) == ("sidecar", [])
        assert (10**13 < status["revision"] < 10**14) == is_restored
        assert [each["address"] for each in json.loads(first.run(f"{raftkv} members --json"))] == [
            f"{name}:8088" for name in names
        ]
