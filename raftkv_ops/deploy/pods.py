"""Deploys to Kubernetes, through the system's kubectl. The StatefulSet replaces no pod by itself (`OnDelete`), as its
own rollouts ignore the disruption budget."""

from __future__ import annotations

import json
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Sequence
from copy import deepcopy
from hashlib import sha256
from typing import Any, Final

import yaml

from raftkv_core.errors import ConfigError
from raftkv_ops.deploy.config_diff import check_peers, check_rolling, describe_changes
from raftkv_ops.deploy.dry_run import check_options
from raftkv_ops.deploy.pod import CHART_JOB, LOG_TIMEOUT_S, REVISION, Namespace, Pod, is_ready
from raftkv_ops.deploy.rollout import CommandFailed, Node, Rollout, run, run_in_parallel, say
from raftkv_ops.deploy.stale_secrets import SecretHistory
from raftkv_ops.init.backups import RETIRED_KEYS, refuse_retired_keys
from raftkv_ops.init.cluster_directory import CERTIFICATES, CONFIGURATION, Cluster, Files
from raftkv_ops.init.kubernetes import MANIFESTS, NODES, WORKLOAD, Kubernetes
from raftkv_ops.init.staged_files import Draft
from raftkv_ops.init.toml_editing import ETC, parse

__all__ = ["deploy_pods"]

_CHECKSUM_ANNOTATION: Final = "raftkv/deployed"
"""Annotation of the pods' template: a checksum of the template and of the files that need a restart."""
_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_BOOTSTRAP: Final = re.compile(rb"(?m)^ *bootstrap = true\n")
"""This line is removed after bootstrap, so that pods with empty volumes cannot bootstrap a second cluster."""
_RETIRED: Final = "retired-backup-keys"
"""The key under which the fingerprints Secret lists the retired backup keys."""
_CHECK_REQUESTS: Final = {"cpu": "10m", "memory": "64Mi"}
_LIMIT_RANGE: Final = re.compile(r"(usage|ratio) per (Container|Pod) is")
"""Matches the error for a pod that violates the namespace's LimitRange."""


class Kubectl(Namespace):
    def __call__(self, *words: str, document: Any = None) -> bytes:
        if document is not None:
            words += ("--filename=-",)
        return run(["kubectl", f"--namespace={self.name}", *words], json.dumps(document).encode())

    def get(self, name: str) -> dict[str, Any]:
        return dict(json.loads(self("get", name, "--ignore-not-found", "--output=json") or "{}"))

    def delete(self, name: str) -> None:
        self("delete", *name.split("/"), "--ignore-not-found")

    def post(self, path: str, document: Any) -> None:
        self("create", f"--raw={path}", document=document)

    def read_log(self, pod: str, lines: int) -> bytes:
        return self("logs", pod, "--container=raftkv", f"--tail={lines}", f"--request-timeout={LOG_TIMEOUT_S}s")


class FolderPod(Pod):
    """A pod managed by `raftkv deploy`, with its own configuration in the cluster folder."""

    def __init__(self, node_id: str, place: str, address: str, kubectl: Kubectl) -> None:
        super().__init__(node_id, place, address, kubectl)
        self._kubectl = kubectl

    def read_status(self) -> bytes:
        return self.raftkv("status", "--json", f"--config={ETC}{self.place}.toml")

    def raftkv(self, *words: str) -> bytes:
        return self._kubectl("exec", self.place, "--container=raftkv", "--", "raftkv", *words)


def deploy_pods(cluster: Cluster, reinstated: Sequence[str], *, dry_run: bool, yes: bool) -> None:
    """Compare the cluster on Kubernetes with its folder, show the plan, and carry it out once confirmed.

    `reinstated` names secret files that may go back to an older version.
    """
    draft = Draft(cluster)
    target = Kubernetes(cluster)
    kubectl = Kubectl(cluster.choices.namespace)
    target.update(draft)
    refuse_retired_keys(draft)

    objects, workload = _read_manifests(draft)
    # The certificates are read from Kubernetes, because a second admin's folder may lack them.
    certificates = _mounted_files([kubectl.get(f"secret/{cluster.choices.name}-tls")])
    new_files = certificates | _mounted_files(objects)
    template = workload["spec"]["template"]
    checksum = _annotate_with_checksum(template, new_files)

    name = f"statefulset/{cluster.choices.name}"
    live = kubectl.get(name)
    _refuse_chart(live)
    old_files = certificates | _live_files(kubectl, objects)
    _refuse_stale_folder(cluster, old_files)
    history_secret = _update_secret_history(kubectl, draft, old_files, new_files, reinstated)

    pods = [FolderPod(each, pod, target.raft_address(each), kubectl) for each, pod in cluster.current.items()]
    run_in_parallel(Node.refresh_status, pods)
    for pod in pods:
        _compare(pod, old_files, new_files, (checksum, live.get("status", {}).get("updateRevision")))

    rollout = Rollout(cluster.choices.name, pods, cluster.former)
    draft.print_notes()
    with rollout.reporting_interruption():
        if rollout.confirm(dry_run=dry_run, yes=yes):
            _check_in_temporary_pod(kubectl, workload, new_files, pods)
            draft.save()
            # Surplus pods are kept until their members have been removed.
            workload["spec"]["replicas"] = max(len(pods), live.get("spec", {}).get("replicas", 0))
            kubectl("apply", document=_as_list_manifest([history_secret, *objects]))
            kubectl.wait_observed(name)
            rollout.carry_out()

        if dry_run:
            check_options({pod.id: new_files[f"{pod.place}.toml"] for pod in pods if pod.changes}, has_plugins=True)
            return

        rollout.finish()
        _apply_final_manifests(kubectl, draft, template, history_secret)


def _annotate_with_checksum(template: dict[str, Any], files: Files) -> str:
    """Add a checksum to the pods' template, and return it.

    It changes, and so makes the pods outdated, whenever the template does, or a file that needs a restart.
    """
    restart_files = sorted(
        (name, _BOOTSTRAP.sub(b"", content)) for name, content in files.items() if name not in CERTIFICATES
    )
    checksum = sha256(repr((template, restart_files)).encode()).hexdigest()[:16]
    template["metadata"].setdefault("annotations", {})[_CHECKSUM_ANNOTATION] = checksum
    return checksum


def _update_secret_history(
    kubectl: Kubectl, draft: Draft, old_files: Files, new_files: Files, reinstated: Sequence[str]
) -> dict[str, Any]:
    """Return the Secret that records every deployed secret and retired backup key. Raises ConfigError if stale."""
    choices = draft.cluster.choices
    name = f"{choices.name}-fingerprints"
    recorded = _mounted_files([kubectl.get(f"secret/{name}")])
    retired_keys = _merge_retired_keys(draft, recorded.get(_RETIRED, b""))
    history = SecretHistory(draft, [recorded.get(choices.id, b"")])
    history.admit({"pods": _secrets(old_files)}, {"pods": _secrets(new_files)}, reinstated)

    files = {choices.id: history.save()}
    if retired_keys:
        files[_RETIRED] = retired_keys
    return _secret(name, files)


def _apply_final_manifests(
    kubectl: Kubectl, draft: Draft, template: dict[str, Any], history_secret: dict[str, Any]
) -> None:
    """Apply the manifests once more after a rollout: now without the bootstrap option, and without surplus pods."""
    draft.changes[NODES] = _BOOTSTRAP.sub(b"", draft.get(NODES) or b"")
    objects, workload = _read_manifests(draft)
    workload["spec"]["template"] = template
    draft.save()
    kubectl("apply", document=_as_list_manifest([history_secret, *objects]))


def _refuse_chart(live: dict[str, Any]) -> None:
    """Raise ConfigError if the Helm chart manages the StatefulSet.

    Deploying the folder would drop pods that the chart added, and the folder lacks the ids of nodes that the chart
    replaced.
    """
    if CHART_JOB in live.get("metadata", {}).get("annotations", {}):
        raise ConfigError("the Helm chart runs this cluster now; nothing was changed. Change it with `helm upgrade`")


def _refuse_stale_folder(cluster: Cluster, live: Files) -> None:
    """Raise ConfigError if a deployed node is unknown to the cluster folder.

    All pods share one ConfigMap, so deploying would delete that node's configuration, or restore its predecessor's.
    """
    names = [name for name in live if re.fullmatch(rf"{cluster.choices.name}-\d+\.toml", name)]
    ids = {str(parse(live[name], name).get(("node", "id"))) for name in names}
    unknown = sorted(ids - {*cluster.hosts, *cluster.removed})
    if unknown:
        raise ConfigError(
            f"your cluster directory lacks {', '.join(unknown)}, deployed from another copy of it; nothing was "
            "changed. Pull the newest copy, and deploy again"
        )


def _merge_retired_keys(draft: Draft, recorded: bytes) -> bytes:
    """Return the retired backup public keys recorded in Kubernetes or the folder.

    Raises ConfigError if the folder still uses one.
    """
    if draft.cluster.choices.backup_recipient.encode() in recorded.split():
        raise ConfigError(
            "another copy of the cluster directory has replaced the backup key; nothing was changed. Pull the newest "
            f"copy, and deploy again. If that is lost, run `raftkv init {draft.cluster.argument('')} "
            "--rotate-backup-key`"
        )
    return b"\n".join(sorted({*recorded.split(), *(draft.get(RETIRED_KEYS) or b"").split()}))


def _secrets(files: Files) -> Files:
    """Return the secret files, which git does not track."""
    return {name: content for name, content in files.items() if not name.endswith((".toml", ".py"))}


def _secret(name: str, files: Files) -> dict[str, Any]:
    data = {file: b64encode(content).decode() for file, content in files.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}


def _read_manifests(draft: Draft) -> tuple[list[Any], Any]:
    """Parse the cluster folder's Kubernetes manifests; return all objects, and the StatefulSet among them.

    Also sets the replica count in `draft` to the number of nodes. Raises ConfigError.
    """
    path = draft.cluster.folder / WORKLOAD
    count = len(draft.cluster.current)
    draft.changes[WORKLOAD] = re.sub(rb"(?m)^(  replicas: )\d+", b"\\g<1>%d" % count, path.read_bytes(), count=1)
    try:
        objects = [each for name in MANIFESTS for each in yaml.safe_load_all(draft.get(name) or b"") if each]
        (workload,) = (each for each in objects if each["kind"] == "StatefulSet")
    except (yaml.YAMLError, KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"{path.parent} must hold manifests with one StatefulSet: {error}") from None

    if workload["spec"].get("updateStrategy", {}).get("type") != "OnDelete":
        raise ConfigError(
            f"{path} does not set updateStrategy.type to OnDelete, so Kubernetes could restart pods and lose quorum. "
            f"Move the file out of its directory, write a new one with `raftkv init {draft.cluster.argument('')} "
            "--update --image IMAGE`, and repeat your edits"
        )

    return objects, workload


def _mounted_files(objects: Sequence[Any]) -> Files:
    """Return the contents of the files in these ConfigMaps and Secrets, which the pods mount, by file name."""
    return {
        name: b64decode(text) if each["kind"] == "Secret" else text.encode()
        for each in objects
        for name, text in each.get("data", {}).items()
    }


def _live_files(kubectl: Kubectl, objects: Sequence[Any]) -> Files:
    """Return the files in the deployed ConfigMaps and Secrets.

    Raises ConfigError for a manual edit that the folder lacks.
    """
    live = [kubectl.get(f"{each['kind']}/{each['metadata']['name']}") for each in objects if "data" in each]
    applied = _mounted_files(
        [json.loads(each["metadata"].get("annotations", {}).get(_APPLIED, "{}")) for each in live if each]
    )
    old = _mounted_files(live)
    new = _mounted_files(objects)
    edited = [name for name in applied if old.get(name) not in (applied[name], new.get(name))]
    if edited:
        raise ConfigError(
            f"{', '.join(edited)} was edited in Kubernetes; nothing was changed. Make the same edit in the cluster "
            "directory, or drop it with `kubectl apply`"
        )

    return old


def _compare(pod: Pod, old: Files, new: Files, newest: tuple[str, str | None]) -> None:
    """Compare a pod's deployed files (`old`) with the wanted files (`new`), and record the changes on `pod`.

    `newest` holds the template checksum and controller revision of an up-to-date pod.
    """
    before = _files_of(pod, old)
    after = _files_of(pod, new)
    deployed_node_id = parse(before[CONFIGURATION], pod.place).get(("node", "id"))
    # A founder is one of the cluster's first members. Any other node has to join.
    is_founder = ("cluster", "members", pod.id) in parse(after[CONFIGURATION], pod.place)
    pod.may_join = not is_founder
    if pod.status or is_ready(pod.found):
        pod.running_id = str(deployed_node_id)

    if deployed_node_id == pod.id:
        # The node will be restarted while the others run, so its new files must work beside their old ones.
        check_rolling(pod.id, before, after)
        check_peers(pod.id, after, before)
        pod.changes = [*describe_changes(before, after)]
    elif deployed_node_id and is_founder:
        # A founder in place of another node starts a new cluster, which cannot use the old node's volume.
        raise ConfigError("the volumes must be restored first; follow the steps of `raftkv init --restore`")

    metadata = pod.found.get("metadata", {})
    checksum = metadata.get("annotations", {}).get(_CHECKSUM_ANNOTATION)
    revision = metadata.get("labels", {}).get(REVISION)
    pod.needs_start = (checksum, revision) != newest
    if pod.needs_start:
        pod.changes.append("a new pod")


def _files_of(pod: Pod, files: Files) -> Files:
    """Return the files that all pods share, and this pod's own configuration as raftkv.toml."""
    shared = {name: content for name, content in files.items() if not name.endswith(".toml")}
    return shared | {CONFIGURATION: files.get(f"{pod.place}.toml", b"")}


def _check_in_temporary_pod(kubectl: Kubectl, workload: Any, files: Files, pods: Sequence[Pod]) -> None:
    """Validate the image with the new files, in a pod without data. Raises ConfigError."""
    say("checking")
    name = f"raftkv-check-{secrets.token_hex(4)}"

    # Make a pod like the nodes' that only runs `raftkv config check`, without probes or anti-affinity.
    spec = deepcopy(workload["spec"]["template"]["spec"])
    (node_container,) = (each for each in spec["containers"] if each["name"] == "raftkv")
    container = {key: value for key, value in node_container.items() if not key.endswith(("Probe", "lifecycle"))}
    script = "\n".join(f"raftkv config check {ETC}{pod.place}.toml" for pod in pods)
    spec |= {"restartPolicy": "Never", "containers": [container | {"command": ["sh", "-ec"], "args": [script]}]}
    spec.get("affinity", {}).pop("podAntiAffinity", None)

    # It mounts the new files from a temporary Secret, and empty volumes in place of the data.
    (volume,) = (each["projected"] for each in spec["volumes"] if each["name"] == "files")
    deployed_sources = [f"{workload['metadata']['name']}-{suffix}" for suffix in ("nodes", "credentials", "tls")]
    others = [
        each
        for each in volume["sources"]
        if all(source.get("name") not in deployed_sources for source in each.values())
    ]
    volume["sources"] = [*others, {"secret": {"name": name}}]
    spec["volumes"] += [{"name": each["metadata"]["name"]} for each in workload["spec"]["volumeClaimTemplates"]]

    secret = _secret(name, files)
    check_pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    try:
        kubectl("create", document=_as_list_manifest([secret]))
        _create_small_pod(kubectl, check_pod)
        ended = kubectl.wait(f"pod/{name}", lambda pod: pod["status"]["phase"] in ("Succeeded", "Failed"))
        if ended["status"]["phase"] == "Failed":
            say(kubectl("logs", name).decode(errors="replace"), "  ")
            raise ConfigError("the pre-deployment check failed, so no pod was stopped or changed")
    finally:
        kubectl("delete", "--ignore-not-found", "--wait=false", document=_as_list_manifest([secret, check_pod]))


def _create_small_pod(kubectl: Kubectl, pod: dict[str, Any]) -> None:
    """Create the pod with small resource requests, so that it fits beside the nodes, unless a LimitRange forbids
    that.

    Every resource that a node specifies gets a request: a quota may require it, and a missing request defaults to the
    limit.
    """
    small = deepcopy(pod)
    (container,) = small["spec"]["containers"]
    resources = container.get("resources") or {}
    limits = resources.get("limits") or {}
    requests = resources.get("requests") or {}
    requests = {name: _CHECK_REQUESTS.get(name, amount) for name, amount in (limits | requests).items()}
    container["resources"] = {"requests": requests, "limits": limits}
    try:
        kubectl("create", document=_as_list_manifest([small]))
    except CommandFailed as error:
        if not _LIMIT_RANGE.search(str(error)):
            raise
        kubectl("create", document=_as_list_manifest([pod]))


def _as_list_manifest(objects: Sequence[Any]) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "List", "items": objects}
