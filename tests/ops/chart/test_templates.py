"""What the chart renders, without Kubernetes."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tarfile

import pytest
import tomlkit
import yaml

from raftkv_core import __version__
from raftkv_core.config import load_config
from raftkv_core.registry import Registry
from tools.docs.check import ROOT
from tools.packaging.chart import CHART, package

RECIPIENT = "age150yqe4mzsakjkyjc5gkq68v0c70tsgjxrarwphlzmscztszz6g3qqqd2am"
EVERYTHING = {
    "etcd": {"enabled": True},
    "backup": {"target": "s3://bucket/a", "recipients": [RECIPIENT], "credentialsSecret": "bucket"},
    "serviceMonitor": {"enabled": True, "tokenSecret": "prometheus", "labels": {"release": "monitoring"}},
    "networkPolicy": {"enabled": True},
    "tls": {"extraHosts": ["kv.example.org", "*.example.org", "192.0.2.1", "2001:db8::1"]},
}
needs_helm = pytest.mark.needs("helm")


def helm(values, chart=ROOT / CHART):
    command = ["helm", "template", "store", chart, "--namespace=infra", "--set=image.repository=x", "--values=-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, check=False)


def render(values, chart=ROOT / CHART):
    """Return the objects by kind."""
    done = helm(values, chart)
    assert done.returncode == 0, done.stderr
    found = {}
    for each in filter(None, yaml.safe_load_all(done.stdout)):
        found.setdefault(each["kind"], []).append(each)
    return found


def pod_template(values):
    return render(values)["StatefulSet"][0]["spec"]["template"]


def options(values):
    return pod_template(values)["metadata"]["annotations"]["raftkv/config"]


def test_templates_use_no_lookup_or_random_values():
    """ArgoCD renders without Kubernetes, and at each sync."""
    for path in (ROOT / CHART / "templates").iterdir():
        unstable = r"\b(lookup|rand[A-Z]\w+|uuidv4|gen[A-Z]\w+|now|Is(Install|Upgrade)|Revision|Capabilities)\b"
        assert not re.search(rf"{{{{[^}}]*{unstable}", path.read_text()), path


def test_chart_package_is_reproducible(tmp_path):
    """It has the release's version."""
    first = package(ROOT, tmp_path).read_bytes()
    archive = package(ROOT, tmp_path)
    assert archive.read_bytes() == first
    with tarfile.open(archive) as tar:
        about = yaml.safe_load(tar.extractfile("raftkv/Chart.yaml"))
    assert about["version"] == about["appVersion"] == __version__


@needs_helm
def test_packaged_chart_renders_the_same_as_the_source_directory(tmp_path):
    """Neither output has a Secret or a replica count."""
    objects = render(EVERYTHING, package(ROOT, tmp_path))
    assert objects == render(EVERYTHING)
    assert "Secret" not in objects
    assert "replicas" not in objects["StatefulSet"][0]["spec"]


@needs_helm
def test_changing_replicas_does_not_change_the_pod_template():
    """The Job may delete only the volumes beyond the wanted number."""
    assert pod_template({"replicas": 5}) == pod_template({})
    rules = [rule for role in render({"replicas": 5})["Role"] for rule in role["rules"]]
    assert all(rule["resourceNames"] for rule in rules)
    (volumes,) = (rule["resourceNames"] for rule in rules if rule["resources"] == ["persistentvolumeclaims"])
    assert min(volumes) == "data-store-5"


@needs_helm
def test_pod_labels_and_platform_settings_can_be_customized():
    """No label enters a selector or a claim, Jobs keep their accounts, and the management port stays inside."""
    values = {
        "enabled": True,
        "commonLabels": {"team": "red", "app.kubernetes.io/name": "other"},
        "podLabels": {"tier": "data"},
        "podSecurityContext": dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup")),
        "priorityClassName": "high",
        "extraEnv": [{"name": "AWS_REGION", "value": "eu-west-1"}],
        "serviceAccount": {"create": True, "annotations": {"role": "writer"}},
        "service": {"type": "LoadBalancer", "annotations": {"internal": True}},
        "jobs": {"podAnnotations": {"inject": False}, "serviceAccount": {"annotations": {"role": "reader"}}},
    }
    objects, usual = render(values), render({})
    nodes = objects["StatefulSet"][0]["spec"].pop("template")
    del usual["StatefulSet"][0]["spec"]["template"]
    assert objects["StatefulSet"][0]["spec"] == usual["StatefulSet"][0]["spec"]
    selected = usual["Service"][0]["spec"]["selector"]
    assert nodes["metadata"]["labels"] == {**selected, "team": "red", "tier": "data"}
    assert values["extraEnv"][0] in nodes["spec"]["containers"][0]["env"]
    assert nodes["spec"]["serviceAccountName"] == nodes["spec"]["serviceAccount"] == "store"
    jobs = [each["spec"]["template"] for each in (*objects["Job"], objects["CronJob"][0]["spec"]["jobTemplate"])]
    for pod in (nodes, *jobs, *objects["Pod"]):
        assert "10001" not in json.dumps(pod)
        assert pod["spec"]["priorityClassName"] == "high"
        assert pod["metadata"]["annotations"].get("inject") == (None if pod is nodes else "false")
    accounts = {each["metadata"]["name"]: each["metadata"].get("annotations") for each in objects["ServiceAccount"]}
    assert accounts == {"store": {"role": "writer"}, "store-rollout": {"role": "reader"}, "store-secrets": None}
    assert {each["spec"]["serviceAccountName"] for each in jobs} == {"store-rollout", "store-secrets"}
    [external] = [each for each in objects["Service"] if "type" in each["spec"]]
    assert (external["spec"]["selector"], external["spec"]["ports"]) == (selected, [{"name": "https", "port": 8080}])


@needs_helm
def test_values_reused_from_an_older_chart_render_the_same_pod_template():
    """`--reuse-values` leaves the newer ones out."""
    newer = (
        "commonLabels podLabels extraEnv priorityClassName podSecurityContext securityContext serviceAccount service"
    )
    jobs = dict.fromkeys(("annotations", "podAnnotations", "podLabels", "serviceAccount"))
    assert pod_template({**dict.fromkeys(newer.split()), "jobs": jobs}) == pod_template({})


@needs_helm
def test_parent_chart_can_unset_the_pod_user_and_group(tmp_path):
    """The other protections stay. Helm 4 drops a null in a parent's values, so it is an empty string."""
    shutil.copytree(ROOT / CHART, tmp_path / "charts/raftkv")
    parent = {"apiVersion": "v2", "name": "parent", "version": "1.0.0"}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    values = {
        "image": {"repository": "x"},
        "podSecurityContext": dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), ""),
        "securityContext": {"readOnlyRootFilesystem": False},
    }
    (tmp_path / "values.yaml").write_text(yaml.safe_dump({"raftkv": values}))
    pod = render({}, tmp_path)["StatefulSet"][0]["spec"]["template"]["spec"]
    assert pod["securityContext"].keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}
    assert pod["containers"][0]["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": False,
        "capabilities": {"drop": ["ALL"]},
    }


@needs_helm
def test_job_annotations_are_applied_to_every_job():
    objects = render({"jobs": {"annotations": {"team": "red"}}})
    for job in (*objects["Job"], objects["CronJob"][0]["spec"]["jobTemplate"]):
        assert job["metadata"]["annotations"]["team"] == "red"


@needs_helm
def test_user_annotations_do_not_override_chart_annotations():
    """Kustomize, and so Flux, refuses a key that occurs twice."""
    values = {
        "jobs": {"annotations": {"argocd.argoproj.io/sync-wave": "mine"}},
        "podAnnotations": {"raftkv/config": "mine"},
    }
    done = helm(values)
    assert done.returncode == 0, done.stderr
    assert '"mine"' not in done.stdout


@needs_helm
def test_numeric_annotation_is_rendered_with_its_exact_digits():
    """Helm reuses a time from `--set` as a float, and another spelling would restart all pods."""
    assert pod_template({"podAnnotations": {"at": 1798629795}}) == pod_template(
        {"podAnnotations": {"at": "1798629795"}}
    )


@needs_helm
@pytest.mark.sidecar
def test_rendered_config_is_a_valid_node_configuration(tmp_path):
    """The values' lists and the chart's are joined, and a large integer stays one."""
    given = {"limits": {"queue_bytes": 1 << 30, "request_timeout_s": 2.5}, "transport": {"use": ["http"]}}
    (path := tmp_path / "raftkv.toml").write_text(options({**EVERYTHING, "config": given}))
    environ = {"RAFTKV_NODE__RAFT_ADVERTISE": "store-0.store-members.infra.svc:8088"}
    config = load_config(path, environ=environ, registry=Registry.discover()).config
    assert (config.limits.queue_bytes, config.limits.request_timeout_s) == (1 << 30, 2.5)
    assert [each.name for each in (*config.transports, *config.extensions["service"])] == ["http", "etcd", "backup"]


@needs_helm
def test_config_text_is_rendered_verbatim():
    """Also in keys, and in lists of tables."""
    table = {"a.b": 'x"\n[node]\\ <é> {{ .Values }} $(POD)', "no": False, "list": [{"k y": {"z": [1, "2"]}}]}
    assert tomlkit.parse(options({"config": {"sign_in": {"mine": table}}})).unwrap()["sign_in"]["mine"] == table


@needs_helm
def test_alerts_are_scoped_to_their_own_cluster():
    """Otherwise another cluster's leader would hide that this one has none."""
    objects = render(EVERYTHING)
    (group,) = objects["PrometheusRule"][0]["spec"]["groups"]
    (original,) = yaml.safe_load((ROOT / "config/prometheus-rules.yml").read_text())["groups"]
    assert [rule["alert"] for rule in group["rules"]] == [rule["alert"] for rule in original["rules"]]
    job = objects["ServiceMonitor"][0]["spec"]["endpoints"][0]["relabelings"][0]["replacement"]
    for rule in group["rules"]:
        assert len(re.findall(r"\b(raftkv_\w+|up)\b", rule["expr"])) == rule["expr"].count(f'{{job="{job}"') > 0


@needs_helm
@pytest.mark.parametrize(
    ("values", "fault"),
    [
        ({"replica": 3}, "replica"),
        ({"replicas": 2}, "replicas"),
        ({"replicas": None}, "replicas"),
        ({"name": "My.Store"}, "cannot name the cluster"),
        ({"config": {"node": {"data_dir": "/tmp"}}}, "the chart decides node.data_dir"),
        ({"config": {"node": {"join_as_observer": True}}}, "the chart decides node.join_as_observer"),
        ({"config": {"transport": {"http": {"tls_client_ca_file": "ca.pem"}}}}, "probes have no client certificate"),
        ({"extraEnv": [{"name": "RAFTKV_NODE__DATA_DIR", "value": "/tmp"}]}, "remove RAFTKV_NODE__DATA_DIR"),
        ({"extraEnv": [{"name": "RAFTKV_NODE__BOOTSTRAP", "value": "true"}]}, "remove RAFTKV_NODE__BOOTSTRAP"),
        ({"extraEnv": [{"name": "POD", "value": "mine"}]}, "remove POD"),
        ({"tls": {"extraHosts": ["bücher.example"]}}, "extraHosts"),
        ({"tls": {"extraHosts": ["kv.example.org:8080"]}}, "extraHosts"),
        ({"backup": {"target": "s3://a"}}, "needs backup.recipients"),
        ({"backup": {"target": "s3://a", "recipients": ["AGE-SECRET-KEY-1X"]}}, "recipients"),
        ({"backup": {"target": "/data/b", "recipients": [RECIPIENT]}}, "backup.claim"),
        ({"serviceMonitor": {"enabled": True}}, "serviceMonitor.tokenSecret"),
    ],
)
def test_wrong_values_are_refused(values, fault):
    """The message names the value."""
    done = helm(values)
    assert done.returncode
    assert fault in done.stderr
