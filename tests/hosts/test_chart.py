"""The Helm chart and the commands of docs/run/kubernetes.md, under a real kubelet (`kube.sh`)."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from raftkv_backup.cli_operations import make_key

from raftkv_testing.deployment import wait_for
from tests.hosts import argocd
from tests.hosts.kubernetes import lose_volume, start_kubernetes
from tests.hosts.lab import HERE, MARKS, PATIENT, Lab
from tests.support.old_code import THEN
from tools.docs.check import ROOT

pytestmark = [*MARKS, pytest.mark.needs("kubernetes", "kubelet", "etcd", "helm")]

PATIENCE_S = 600
PAGE = (ROOT / "docs/run/kubernetes.md").read_text()
IMAGE = "--set image.repository=example.org/raftkv"
SMALL = """
image: {tag: test}
resources: {requests: {cpu: 100m, memory: 256Mi}}
config:
  limits: {request_timeout_s: 30}
  transport: {http: {workers: 1}}
  consensus:
    sidecar:
      {disk_timeout_ms: 60000, heartbeat_timeout_ms: 2000, election_timeout_ms: 2000, leader_lease_timeout_ms: 2000}
"""
"""Values for pods that share one slow computer."""
CLAIM = """---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: backups},
  spec: {volumeName: v1, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}"""
TARGET = "/mnt/shared/volumes/1"
RELEASED_CHART = shlex.quote(str(HERE / "chart-0.1.12.tgz"))
"""From `git archive --format=tgz fc93d1e0:charts raftkv`."""
UPGRADE = "helm upgrade store charts/raftkv --reuse-values --wait --timeout 15m"
ROLLBACK = "helm rollback store --wait --timeout 15m"
STEPPED_DOWN = "recently stepped down, for this reason: the other members cannot connect"


@pytest.fixture
def site(lab: Lab, pod_image: None) -> Lab:
    """A namespace with a quota, in which kubectl and Helm work by default."""
    start_kubernetes(lab)
    (lab.home / "charts").symlink_to(ROOT / "charts")
    (lab.home / "small.yaml").write_text(SMALL)
    lab.run("kubectl config set-context --current --namespace infra")
    lab.run("kubectl create quota all --hard=requests.cpu=2,requests.memory=8Gi,limits.cpu=20,limits.memory=20Gi")
    return lab


def read_commands(heading: str, block_number: int = 0) -> list[str]:
    """Return a block of commands below a heading of the page, with the values for this computer."""
    below = re.split(rf"(?m)^#+ {heading}\n", PAGE)[1]
    block = re.findall(r"(?ms)^```console\n(.*?)^```", below)[block_number]
    return re.sub(r"(?m)^\$ ", "", block).replace(IMAGE, f"{IMAGE} -f small.yaml").splitlines()


def follow(lab: Lab, heading: str, block_number: int = 0) -> str:
    return lab.run("\n".join(read_commands(heading, block_number)))


def pods(lab: Lab) -> dict[str, str]:
    """Return the uid of each pod with a node."""
    found = json.loads(lab.read("kubectl get pods -l app.kubernetes.io/name=raftkv -o json"))["items"]
    return {each["metadata"]["name"]: each["metadata"]["uid"] for each in found}


def replaced(lab: Lab, before: dict[str, str]) -> list[str]:
    return sorted(name for name, uid in pods(lab).items() if before.get(name) != uid)


def status(lab: Lab, pod: str = "store-0") -> dict:
    return json.loads(lab.read(f"kubectl exec {pod} -- raftkv status --json --config /etc/raftkv/raftkv.toml"))


def check(lab: Lab, count: int = 3, *, may_have_stepped_down: bool = False) -> None:
    """So many members are well, and there are no other pods or volumes.

    A leader steps down if DNS caches still give the others its old address. The warning stays for ten minutes.
    """

    def is_healthy() -> bool:
        report = lab.run("kubectl exec store-0 -- raftkv doctor || true")
        print(report, flush=True)  # pytest shows it if the test fails
        findings = re.findall(r"(?m)^(?:warning|critical) .*", report)
        if may_have_stepped_down and findings and all(STEPPED_DOWN in each for each in findings):
            return f"{count} of {count} members:" in report
        return f"{count} of {count} members: nothing needs" in report

    wait_for(is_healthy, "a report without findings", PATIENCE_S, interval_s=1)
    wait_for(lambda: lab.read("kubectl get pvc -o name").count("data-store") == count, "the volumes", PATIENCE_S)
    assert len(pods(lab)) == count
    assert lab.read("kubectl exec store-0 -- raftkv get hello").strip() == "world"


def check_waiting(lab: Lab, *names: str) -> None:
    """These pods have no cluster, and say what to do."""
    for pod in names:
        wait_for(lambda: "raftkv restore" in lab.run(f"kubectl logs {pod} || true"), f"{pod}'s remedy", PATIENCE_S)  # noqa: B023
        assert not status(lab, pod)["history_id"]


def fetch_credentials(lab: Lab) -> str:
    """Return the variables for a client of the Service."""
    lab.run(
        """for file in ca.pem admin.token; do kubectl exec store-0 -- cat /etc/raftkv/$file >$file; done
        echo "$(kubectl get service store -o jsonpath={.spec.clusterIP}) store" >>/etc/hosts"""
    )
    return "RAFTKV_URL=https://store:8080 RAFTKV_CA_FILE=ca.pem RAFTKV_TOKEN_FILE=admin.token"


@contextmanager
def writing(lab: Lab) -> Iterator[None]:
    """Meanwhile a client of the Service sees no failure, and keeps its lock."""
    with lab.start(f"{fetch_credentials(lab)} python {shlex.quote(str(HERE / 'writer.py'))}") as writer:
        assert writer.stdout.readline() == "writing\n"
        yield
        assert (writer.communicate()[0], writer.returncode) == ("", 0)


def upgrade(lab: Lab) -> None:
    """Each pod is replaced, the leader's last."""
    before, leader = pods(lab), status(lab)["leader"]
    lab.run(f"{UPGRADE} --set etcd.enabled=true")
    assert replaced(lab, before) == [*before]
    log = lab.run("kubectl logs job/$(kubectl get statefulset store -o jsonpath={.metadata.annotations.raftkv/job})")
    assert re.findall(r"(\S+): starting", log)[-1] == leader


def bad_image(lab: Lab) -> None:
    before = pods(lab)
    lab.run(f"! {UPGRADE} --set image.tag=missing --timeout 45s")
    lab.run(ROLLBACK)
    assert not replaced(lab, before)


def bad_options(lab: Lab) -> None:
    """A misspelt one stops no pod. One that only a node with data refuses stops one pod."""
    before = pods(lab)
    assert "Did you mean" in lab.run(f"! {UPGRADE} --set config.limits.value_byte=5")
    assert not replaced(lab, before)
    assert "belongs to storage" in lab.run(f"! {UPGRADE} --set config.storage.use=memory")
    assert len(replaced(lab, before)) == 1
    history = json.loads(lab.read("helm history store -o json"))
    lab.run(f"{ROLLBACK} {history[-3]['revision']}")
    assert len(replaced(lab, before)) == 1


def resize(lab: Lab) -> None:
    """3 to 5 to 3 to 5, back to 3 by a rollback, and from 5 to 1. No pod that stays is restarted."""
    first = pods(lab)["store-0"]
    follow(lab, "Change, scale and upgrade")
    check(lab, 5)
    for command, count in ((UPGRADE, 3), (UPGRADE, 5), (ROLLBACK, 3), (UPGRADE, 5), (UPGRADE, 1), (UPGRADE, 3)):
        lab.run(command + f" --set replicas={count}" * (command == UPGRADE))
        check(lab, count)
    assert pods(lab)["store-0"] == first


@contextmanager
def replacing_a_member(lab: Lab) -> Iterator[None]:
    """After the block, the pod store-1 joins as a new member, and its former member is removed."""
    old = status(lab, "store-1")["node_id"]
    yield
    check(lab)
    logs = lab.run("for n in 0 2; do kubectl exec store-$n -- cat /data/audit.jsonl; done")
    assert any(old in line for line in logs.splitlines() if "remove_member" in line)


def lost_volume(lab: Lab) -> None:
    with replacing_a_member(lab):
        lose_volume(lab, "store-1")


def data_moved_aside(lab: Lab) -> None:
    with replacing_a_member(lab):
        follow(lab, "When volumes are lost")
    lab.run("kubectl exec store-1 -- test -e /data/old/node/identity.json")
    lab.run("kubectl exec store-1 -- rm -r /data/old")


def rollout_with_a_pod_down(lab: Lab) -> None:
    before = pods(lab)
    lab.run("kubectl exec store-2 -- touch /data/hold; kubectl delete pod store-2")
    assert "store-2" in lab.run(f"! {UPGRADE} --set podAnnotations.round=1")
    assert "was not stopped" in lab.run(f"! {UPGRADE} --set podAnnotations.round=1")
    assert replaced(lab, before) == ["store-2"]
    lab.run(f"kubectl exec store-2 -- rm /data/hold; {UPGRADE} --set podAnnotations.round=1")
    assert replaced(lab, before) == [*before]


def renewal(lab: Lab) -> None:
    """The CronJob replaces a certificate that is due, here for its names, and restarts nothing."""
    before, read = pods(lab), "kubectl get secret store-tls -o jsonpath='{.data.node\\.pem}'"
    old = lab.read(read)
    renew = "kubectl create job {0} --from cronjob/store-renew"
    renew += "; kubectl wait --for condition=Complete job/{0} --timeout 5m"
    lab.run(renew.format("early"))
    assert lab.read(read) == old
    lab.run(f"{UPGRADE} --no-hooks --set 'tls.extraHosts={{kv.example.org}}'; {renew.format('due')}")
    served = "openssl s_client -connect store:8080 </dev/null 2>/dev/null | openssl x509 -noout -text"
    wait_for(lambda: "kv.example.org" in lab.run(served), "the new certificate", PATIENCE_S)
    assert not replaced(lab, before)


def test_cluster_stays_available_through_upgrades_resizes_and_failures(site: Lab) -> None:
    """A writer sees no failure and keeps its lock, and after each step the doctor is content."""
    assert "nothing needs action" in follow(site, "Kubernetes")
    with writing(site):
        for step in (upgrade, bad_image, bad_options, resize, data_moved_aside, rollout_with_a_pod_down, renewal):
            print(step.__name__, flush=True)
            step(site)
            check(site)


def count_released_pods(lab: Lab) -> int:
    return sum(THEN in lab.read(f"kubectl exec {pod} -- raftkv --version") for pod in pods(lab))


def test_an_upgrade_from_the_released_chart_loses_no_write(site: Lab) -> None:
    """The upgrade reuses the old values and sets further ones. A rollback loses no write either."""
    site.run(f"helm install store {RELEASED_CHART} {IMAGE} -f small.yaml --set image.tag=released --timeout 15m")
    site.run("kubectl exec store-0 -- raftkv put hello world")
    assert count_released_pods(site) == 3
    further = "commonLabels.team=red,serviceAccount.create=true,service.type=NodePort,jobs.annotations.team=red"
    with writing(site):
        site.run(f"{UPGRADE} --set image.tag=test,{further}")
        assert count_released_pods(site) == 0
        check(site)
        site.run(ROLLBACK)
        assert count_released_pods(site) == 3
        check(site)


def larger_volumes(lab: Lab) -> None:
    """No pod stops, later upgrades work, and a replaced volume has the new size."""
    before = pods(lab)
    follow(lab, "Larger volumes")
    lab.run(UPGRADE)
    assert pods(lab) == before
    lost_volume(lab)
    assert lab.read("kubectl get pvc data-store-1 -o jsonpath={.spec.resources.requests.storage}") == "20Gi"


def hold_a_failing_pod(lab: Lab) -> None:
    def logs(text: str) -> None:
        wait_for(lambda: text in lab.run("kubectl logs store-2 || true"), text, PATIENCE_S)

    inside = "kubectl exec store-2 --"
    lab.run(f"{inside} mv /data/node/identity.json /data; kubectl delete pod store-2")
    logs("has ended with status")
    lab.run(f"{inside} touch /data/hold")
    logs("waiting until /data/hold is removed")
    lab.run(f"{inside} mv /data/identity.json /data/node; {inside} rm /data/hold")


def test_writes_succeed_while_volumes_are_resized_or_a_pod_is_paused_for_debugging(site: Lab) -> None:
    """A writer sees no failure. The pods run as a user that the image does not know, as on OpenShift."""
    user = {"runAsUser": 1000680000, "runAsGroup": "", "fsGroup": 1000680000}
    (site.home / "small.yaml").write_text(f"{SMALL}podSecurityContext: {json.dumps(user)}\n")
    follow(site, "Kubernetes")
    with writing(site):
        for step in (larger_volumes, hold_a_failing_pod):
            print(step.__name__, flush=True)
            step(site)
            check(site)


def test_argocd_installs_upgrades_and_resizes(site: Lab) -> None:
    """Each sync ends, a writer sees no failure, and larger volumes stop no pod."""

    def sync(options: str = "") -> None:
        argocd.sync(site, site.read(f"helm template store charts/raftkv {IMAGE} -f small.yaml {options}"), PATIENCE_S)

    sync("--set networkPolicy.enabled=true")
    site.run("kubectl exec store-0 -- raftkv put hello world")
    before = pods(site)
    with writing(site):
        sync("--set replicas=5")
        check(site, 5)
        sync("--set etcd.enabled=true")
        check(site)
        assert replaced(site, before) == [*before]
        before = pods(site)
        *without_helm, _upgrade = read_commands("Larger volumes")
        site.run("\n".join(without_helm).replace("--field-manager helm", "--field-manager argocd-controller"))
        sync("--set etcd.enabled=true --set storage.size=20Gi")
        assert pods(site) == before
    assert not site.read("kubectl get networkpolicy -o name")


def reinstall(lab: Lab) -> None:
    """The install follows at once. Helm 4.2 may end `uninstall --wait` too early, and then fails."""
    lab.run(f"helm uninstall store; helm install store charts/raftkv {IMAGE} -f small.yaml --wait")


def two_lost_volumes(lab: Lab) -> None:
    lose_volume(lab, "store-1", "store-2")
    check_waiting(lab, "store-1", "store-2")
    assert "raftkv recover" in lab.run(f"! {UPGRADE}")
    begin = "kubectl exec store-1 -- raftkv begin --config /etc/raftkv/raftkv.toml --anew --yes"
    assert "a member of a cluster answers at store-0" in lab.run(f"! {begin}")
    follow(lab, "A lost majority")
    assert [*pods(lab)] == ["store-0"]
    assert lab.read("kubectl get pvc -o name").count("data-store") == 3
    follow(lab, "A lost majority", 1)


def all_lost(lab: Lab) -> None:
    """The record keeps a new cluster from beginning, and without it the backups do."""
    revision, epoch = (status(lab)[key] for key in ("revision", "history_id"))

    def is_saved() -> bool:
        listed = json.loads(lab.run(f"raftkv backups list --target {TARGET} --json 2>/dev/null || echo []"))
        return any(each["id"] == epoch and each["revision"] >= revision for each in listed)

    wait_for(is_saved, "the backup", PATIENCE_S)
    lose_volume(lab, *pods(lab))
    assert "records an earlier cluster" in lab.run(f"! {UPGRADE}")
    assert "has backups of an earlier cluster" in lab.run(f"kubectl delete configmap store-begun; ! {UPGRADE}")
    check_waiting(lab, *pods(lab))
    lab.environ |= {"RAFTKV_BACKUP_TARGET": TARGET, "EPOCH": epoch}
    follow(lab, "Everything lost")


def restart_after_restore(lab: Lab) -> None:
    """Neither the restore nor the beginning is repeated."""
    epoch = status(lab)["history_id"]
    lab.run(f"kubectl exec store-0 -- raftkv put later 1; {UPGRADE} --set podAnnotations.round=1")
    assert (status(lab)["history_id"], lab.read("kubectl exec store-0 -- raftkv get later").strip()) == (epoch, "1")


def test_data_survives_uninstall_lost_majority_and_total_loss(site: Lab) -> None:
    """After an uninstall, a lost majority and a total loss, the cluster has its data."""
    key, recipient = make_key()
    (site.home / "backup.key").write_text(key)
    backup = {"target": "/backups", "claim": "backups", "recipients": [recipient]}
    (site.home / "small.yaml").write_text(f"{SMALL}backup: {json.dumps(backup)}\n")
    site.run(f"kubectl create -f -; chown 10001 {TARGET}", CLAIM)
    follow(site, "Kubernetes")
    for step in (reinstall, two_lost_volumes, all_lost, restart_after_restore):
        print(step.__name__, flush=True)
        step(site)
        check(site, may_have_stepped_down=step is not restart_after_restore)


def test_rebuild_continues_with_another_survivor_if_the_first_is_corrupt(site: Lab) -> None:
    """`recover` refuses the corrupt pod, and the recipe has kept the intact pod's volume, with every write."""
    follow(site, "Kubernetes")
    site.run("kubectl exec store-0 -- raftkv put precious the-only-good-value")
    wait_for(lambda: status(site, "store-1")["revision"] == status(site)["revision"], "the copy", PATIENCE_S)
    lose_volume(site, "store-2")
    steps = read_commands("A lost majority")
    recover = next(number for number, step in enumerate(steps) if "raftkv recover" in step)
    site.run("\n".join(steps[:recover]))
    site.run("kubectl exec store-0 -- sh -c 'sed -i s/only-good/only-evil/g /data/node/storage/*/data.mdb'")
    assert "--accept-damage" in site.run(f"! {steps[recover]}")

    patch, *rest = (step.replace("store-0", "store-1").replace('"start": 0', '"start": 1') for step in steps)
    site.run("\n".join([patch, *(step for step in rest if "wait" in step and "Ready" not in step), *rest]))
    site.run("\n".join(read_commands("A lost majority", 1)).replace("data-store-1", "data-store-0"))
    check(site, may_have_stepped_down=True)
    assert site.read("kubectl exec store-0 -- raftkv get precious").strip() == "the-only-good-value"


def test_plain_manifests_work_with_existing_secrets(site: Lab) -> None:
    """The certificate has cert-manager's keys. A second apply, and a second Job, restart nothing."""
    site.run(
        """raftkv init store --kubernetes --namespace infra
        raftkv_pem() { sed -n "s/^  $1: //p" store/kubernetes/tls.yaml | base64 -d; }
        kubectl create secret generic certificate --from-file ca.crt=store/ca.pem \\
            --from-file tls.key=store/node.key --from-file tls.crt=<(raftkv_pem node.pem)
        kubectl create secret generic mine --from-file store/admin.token --from-file store/cluster.secret"""
    )
    own = "tls: {existingSecret: certificate}\ncredentials: {existingSecret: mine}\n"
    (site.home / "small.yaml").write_text(SMALL.replace("  consensus:\n", "  consensus:\n    use: pysyncobj\n") + own)
    follow(site, "ArgoCD, and plain kubectl")
    site.run("kubectl exec store-0 -- raftkv put hello world")
    before = pods(site)
    follow(site, "ArgoCD, and plain kubectl")
    site.run("kubectl delete jobs --all")
    follow(site, "ArgoCD, and plain kubectl")
    assert not replaced(site, before)
    assert site.read("kubectl get secrets -o name").split() == ["secret/certificate", "secret/mine"]
    check(site)


def test_chart_adopts_a_cluster_created_by_init(site: Lab) -> None:
    """Members and credentials stay, and a writer notices nothing. Then a sync by ArgoCD keeps all pods, and a
    lost volume needs no admin."""
    site.run("kubectl delete quota all")
    site.run("raftkv init store --kubernetes --namespace infra --image example.org/raftkv:test")
    site.run(
        "cat >>store/raftkv.toml; raftkv deploy store --yes; kubectl exec store-0 -- raftkv put hello world", PATIENT
    )
    site.run("kubectl wait --for condition=Ready pod store-0 store-1 store-2 --timeout 5m")
    with writing(site):
        follow(site, "From a folder to the chart")
        check(site)
        assert [each["node_id"] for each in status(site)["members"]] == ["node1", "node2", "node3"]
        rendered = f"helm template store charts/raftkv {IMAGE} -f small.yaml -s templates/statefulset.yaml"
        # With ServerSideApply=true, ArgoCD applies in both ways, and so takes over the fields that kubectl has set.
        for options in ("", "--server-side --force-conflicts --field-manager argocd-controller"):
            assert site.read(f"{rendered} | kubectl apply -f - {options} -o jsonpath={{..spec.replicas}}") == "3"
        lost_volume(site)
