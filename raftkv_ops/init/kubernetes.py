"""The manifests of a cluster on Kubernetes.

    D/kubernetes/workload.yaml     the StatefulSet, its Services and its disruption budget; yours to edit
    D/kubernetes/nodes.yaml        a ConfigMap with the raftkv.toml of each pod
    D/kubernetes/credentials.yaml  a Secret with the cluster's secret, the admin's token and backup.env
    D/kubernetes/tls.yaml          a Secret with the certificates and the key
    D/kustomization.yaml           for a restore: all of these, with pods that only wait

All pods of a StatefulSet mount the same Secrets, so they share one certificate. A pod keeps its name for good, but
one that lost its volume needs a new node id: so its file sets the id, and `--add` gives the pod a new file.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Callable, Mapping
from pathlib import Path
from string import Template
from typing import Any, Final

import yaml

from raftkv_core.errors import ConfigError
from raftkv_ops.init.certificates import Authority, new_key
from raftkv_ops.init.cluster import CHAIN, KEY, ROOT, Choices, Cluster, Files, template
from raftkv_ops.init.hosts import ANY_ADDRESS, address
from raftkv_ops.init.restore import BACKUP, Restore

__all__ = ["WORKLOAD", "Kubernetes", "check_names", "check_workload", "pod_names"]

_NAME: Final = re.compile(r"[a-z]([a-z0-9-]{0,50}[a-z0-9])?")
"""At most 52 letters: Kubernetes appends 11 to a StatefulSet's name in a label."""
_NAMESPACE: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_IMAGE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/@-]*")
_MOUNT: Final = "/etc/raftkv/"
_WAITING: Final = "kustomization.yaml"
WORKLOAD, _NODES, _CREDENTIALS, _TLS = (
    f"kubernetes/{name}.yaml" for name in ("workload", "nodes", "credentials", "tls")
)


def check_names(name: str, namespace: str, image: str) -> None:
    """Raise ConfigError for a name that Kubernetes would refuse."""
    letters = "lower-case letters, digits and inner dashes"
    if not _NAME.fullmatch(name):
        raise ConfigError(f"{name!r} cannot name a StatefulSet; use up to 52 {letters}, and begin with a letter")
    if not _NAMESPACE.fullmatch(namespace):
        raise ConfigError(f"--namespace {namespace!r} is not valid; use up to 63 {letters}")
    if not _IMAGE.fullmatch(image):
        raise ConfigError(f"--image {image!r} is not valid; expected a name such as example.org/raftkv:TAG")


def check_workload(folder: Path, choices: Choices, replicas: int, image: str) -> None:
    """Raise ConfigError unless the workload of an earlier run fits these choices. It may have the operator's edits,
    so it is not written again."""
    text = (folder / WORKLOAD).read_text("utf-8")
    wanted = {
        "namespace": choices.namespace,
        "replicas": str(replicas),
        "image": image,
        "name": "etcd" * choices.etcd,
    }
    for key, value in wanted.items():
        if value and not re.search(rf"""\b{key}: ["']?{re.escape(value)}["']?[\s,]""", text):
            raise ConfigError(f"{folder / WORKLOAD} lacks `{key}: {value}`; edit it, or move it away for a new one")


def pod_names(name: str, count: int) -> list[str]:
    return [f"{name}-{number}" for number in range(count)]


class Kubernetes:
    """Makes the files of a cluster on Kubernetes, with the methods of `Machines`. Its hosts are names of pods."""

    def __init__(self, cluster: Cluster, image: str = "") -> None:
        self._cluster = cluster
        self._image = image
        self._name, self._namespace = cluster.choices.name, cluster.choices.namespace
        self._domain = f"{self._name}-members.{self._namespace}.svc"
        self._kubectl = f"kubectl --namespace {self._namespace}"
        self._wait = f"{self._kubectl} rollout status statefulset/{self._name}"

    def create(self, authority: Authority, restore: Restore | None) -> Files:
        cluster, key = self._cluster, new_key()
        members = {node_id: f"{pod}.{self._domain}" for node_id, pod in cluster.hosts.items()}
        nodes = {f"{pod}.toml": self._configuration(node_id, members) for node_id, pod in cluster.hosts.items()}
        workload = Template(template("workload.yaml")).safe_substitute(
            name=self._name,
            namespace=self._namespace,
            image=self._image,
            replicas=len(members),
            etcd_port="\n    - {name: etcd, port: 2379}" if cluster.choices.etcd else "",
        )
        return {
            **({} if (cluster.folder / WORKLOAD).exists() else {WORKLOAD: workload.encode()}),
            _NODES: self._manifest("ConfigMap", "nodes", nodes),
            _CREDENTIALS: self._credentials(),
            _TLS: self._certificates(authority, key),
            KEY: key,
            **({_WAITING: template(_WAITING).encode()} if restore else {}),
        }

    def create_steps(self, restore: Restore | None) -> list[str]:
        return [
            f"docker build -t {self._image} .    # in RaftKV's repository; then push it to your registry",
            *self._folder_steps(),
            *(self._restore_steps(restore) if restore else ()),
            self._apply("kubernetes"),
            self._wait,
            f"{self._kubectl} port-forward service/{self._name} 8080 6000{' 2379' * self._cluster.choices.etcd} &",
        ]

    def _restore_steps(self, restore: Restore) -> list[str]:
        """Each step, and the one that follows them, runs only if all before it have succeeded."""
        cluster, copy = self._cluster, f"/data/{BACKUP}"
        stop = f"{self._kubectl} delete statefulset {self._name} --ignore-not-found --cascade=foreground"
        steps = [stop, f"kubectl apply -k {cluster.argument('')}", self._wait]
        for pod in cluster.hosts.values():
            command = " ".join(["raftkv restore", copy, f"--config {_MOUNT}{pod}.toml", *restore.options])
            script = f"cat >{copy}; {command}; rm {copy}"
            steps.append(f"{self._kubectl} exec -i {pod} -- sh -ec '{script}' <{cluster.argument(BACKUP)}")
        about = "# restore each volume in a pod that only waits; volumes outlast their StatefulSet"
        return [about, *(f"{step} &&" for step in (*steps, stop))]

    def parse(self, text: str) -> str:
        """Return the pod of a new node. Raises ConfigError unless it exists, or is the next one."""
        *present, following = pod_names(self._name, len(set(self._cluster.hosts.values())) + 1)
        if text not in (*present, following):
            raise ConfigError(
                f"on Kubernetes, --add takes a pod: {following} to grow, or one of {', '.join(present)} to replace it"
            )
        return text

    def add(self, _authority: Authority, node_id: str) -> Files:
        """Set the pod's entry of the ConfigMap; the other entries stay as the operator left them."""
        entry = {f"{self._cluster.hosts[node_id]}.toml": self._configuration(node_id, {})}
        return self._edit_nodes(lambda entries: entries | entry)

    def add_steps(self, node_id: str) -> list[str]:
        pods, pod = list(self._cluster.hosts.values()), self._cluster.hosts[node_id]
        if pods.count(pod) > 1:
            return [self._apply(_NODES), f"{self._kubectl} delete pod {pod}"]
        return self._scale()

    def remove_steps(self, pod: str, _node_id: str) -> list[str]:
        """Raises ConfigError if a later pod stays, as a StatefulSet shrinks from its end."""
        pods = set(self._cluster.hosts.values())
        if pods != set(pod_names(self._name, len(pods))):
            raise ConfigError(f"a StatefulSet can only lose its last pod; to replace {pod}, use --add {pod}")
        return [] if pod in pods else [*self._scale(), f"{self._kubectl} delete persistentvolumeclaim data-{pod}"]

    def set_backups(self) -> Files:
        def add_tables(entries: dict[str, str]) -> dict[str, str]:
            return {name: self._cluster.with_backups(text, at=_MOUNT) for name, text in entries.items()}

        return self._edit_nodes(add_tables) | {_CREDENTIALS: self._credentials()}

    def backup_steps(self) -> list[str]:
        restart = f"{self._kubectl} rollout restart statefulset/{self._name}"
        return [*self._folder_steps(), self._apply("kubernetes"), restart]

    def raft_address(self, node_id: str) -> str:
        return address(f"{self._cluster.hosts[node_id]}.{self._domain}", self._cluster.choices.ports.raft)

    def renew(self, authority: Authority) -> Files:
        key = self._cluster.key(KEY)
        return {KEY: key, _TLS: self._certificates(authority, key)}

    def renew_steps(self) -> list[str]:
        return [self._apply(_TLS)]

    def _scale(self) -> list[str]:
        replicas = len(set(self._cluster.hosts.values()))
        return [f"# set `replicas: {replicas}` in {self._cluster.argument(WORKLOAD)}", self._apply("kubernetes")]

    def _folder_steps(self) -> list[str]:
        folder, workload = self._cluster.choices.backup_folder, self._cluster.argument(WORKLOAD)
        return [f"# in {workload}, mount one shared volume at {folder}"] if folder else []

    def _edit_nodes(self, change: Callable[[dict[str, str]], dict[str, str]]) -> Files:
        path = self._cluster.folder / _NODES
        try:
            nodes = yaml.safe_load(path.read_bytes())
            nodes["data"] = change({**nodes["data"]})
        except (yaml.YAMLError, KeyError, TypeError) as error:
            raise ConfigError(f"{path} must hold one ConfigMap with `data`: {error}") from error
        return {_NODES: _yaml(nodes)}

    def _credentials(self) -> bytes:
        return self._secret(
            "credentials", {name: each for name, each in self._cluster.shared.items() if name != ROOT}
        )

    def _configuration(self, node_id: str, members: Mapping[str, str]) -> str:
        host = f"{self._cluster.hosts[node_id]}.{self._domain}"
        return self._cluster.configuration(
            node_id, members, host=host, bind=ANY_ADDRESS, data_dir=f"/data/{node_id}", at=_MOUNT
        )

    def _certificates(self, authority: Authority, key: bytes) -> bytes:
        service = f"{self._name}.{self._namespace}"
        inside = [f"*.{self._domain}", f"{service}.svc"]
        hosts = [*inside, *(f"{host}.cluster.local" for host in inside), service, self._name, "localhost"]
        chain = authority.issue(self._name, hosts, key)
        return self._secret("tls", {ROOT: self._cluster.shared[ROOT], CHAIN: chain, KEY: key})

    def _secret(self, suffix: str, contents: Files) -> bytes:
        return self._manifest("Secret", suffix, {name: b64encode(each).decode() for name, each in contents.items()})

    def _manifest(self, kind: str, suffix: str, data: Mapping[str, str]) -> bytes:
        labels = {"app.kubernetes.io/name": "raftkv", "app.kubernetes.io/instance": self._name}
        metadata = {"name": f"{self._name}-{suffix}", "namespace": self._namespace, "labels": labels}
        return _yaml({"apiVersion": "v1", "kind": kind, "metadata": metadata, "data": data})

    def _apply(self, name: str) -> str:
        return f"kubectl apply -f {self._cluster.argument(name)}"


class _Dumper(yaml.SafeDumper):
    """Writes a text of several lines as a block, so that people can read and edit it."""

    def represent_scalar(self, tag: str, value: Any, style: str | None = None) -> yaml.ScalarNode:
        return super().represent_scalar(tag, value, "|" if "\n" in value else style)


def _yaml(document: Any) -> bytes:
    return yaml.dump(document, Dumper=_Dumper, sort_keys=False).encode()
