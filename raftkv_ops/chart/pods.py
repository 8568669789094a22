"""The rollout Job's view of the chart's StatefulSet and pods.

A pod's node id is discovered by querying its address.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, Final

from raftkv_client.cli.plugins import CliClient
from raftkv_client.errors import ClientError
from raftkv_core.errors import RaftkvError
from raftkv_ops.chart.kubernetes_client import OwnNamespace
from raftkv_ops.deploy.pod import CHART_JOB, REVISION, Pod, is_ready
from raftkv_ops.deploy.rollout import CommandFailed, run, run_in_parallel, say
from raftkv_ops.init.cluster_directory import Ports
from raftkv_ops.init.kubernetes import members_domain

__all__ = ["ChartPod", "StatefulSet"]

_STATUS_TIMEOUT_S: Final = 5.0
_PORTS: Final = Ports()


class StatefulSet:
    """Inspects and scales the chart's StatefulSet.

    Methods raise RaftkvError on failure, or once the Job of a later Helm release has superseded this Job.
    """

    def __init__(self, namespace: OwnNamespace, name: str, job: str) -> None:
        self.namespace = namespace
        self.name = name
        self._job = job
        self._object = f"statefulset/{name}"
        namespace.wait(self._object, self._is_ours)  # kubectl and ArgoCD may create the Job first
        self.revision = namespace.wait_observed(self._object)["status"]["updateRevision"]

    @property
    def replicas(self) -> int:
        return int(self.check_turn()["spec"]["replicas"])

    def check_turn(self) -> dict[str, Any]:
        """Fetch the StatefulSet. Raises RaftkvError if it is gone, or a newer Job has taken it over."""
        found = self.namespace.get(self._object)
        if not self._is_ours(found):
            raise RaftkvError("the Helm release has changed or is gone, so this Job stops")
        return found

    def grow(self, replicas: int) -> None:
        if replicas > self.replicas:
            self._scale(replicas)

    def shrink(self, replicas: int) -> None:
        """Scale down, and delete the removed pods' volumes, whose stale data would block later pods with the same
        names.

        The removed pods must not be cluster members.

        Kubernetes keeps a volume until its pod has terminated. The volumes are therefore deleted first, so that an
        interrupted Job leaves no orphaned volume.
        """
        dropped = range(replicas, self.replicas)
        if dropped:
            for number in dropped:
                self.namespace.delete(f"persistentvolumeclaim/data-{self.name}-{number}")
            self._scale(replicas)

    def host_of(self, number: int) -> str:
        return f"{self.name}-{number}.{members_domain(self.name, self.namespace.name)}"

    def number_of(self, address: str) -> int | None:
        """Return the ordinal of the pod with this Raft address; None for a member that runs elsewhere."""
        number = address.partition(".")[0].rpartition("-")[2]
        return int(number) if number.isdigit() and address == f"{self.host_of(int(number))}:{_PORTS.raft}" else None

    def survey(self) -> list[ChartPod]:
        """Return all pods, after querying each node's status."""
        pods = [ChartPod(self, number) for number in range(self.replicas)]
        run_in_parallel(ChartPod.refresh_status, pods)
        ids = {each["address"]: each["node_id"] for pod in pods for each in pod.status.get("members", ())}
        for pod in pods:
            if pod.status or is_ready(pod.found):
                pod.running_id = pod.id = pod.status.get("node_id") or ids.get(pod.address, pod.place)
        return pods

    def _scale(self, replicas: int) -> None:
        say(f"scaling to {replicas} pods")
        self.namespace.patch(f"{self._object}/scale", {"spec": {"replicas": replicas}})
        self.namespace.wait_observed(self._object)

    def _is_ours(self, found: dict[str, Any]) -> bool:
        return bool(found.get("metadata", {}).get("annotations", {}).get(CHART_JOB) == self._job)


class ChartPod(Pod):
    """A pod of the Helm chart. `id` is the node id that the pod last reported, or else the pod's name."""

    def __init__(self, owner: StatefulSet, number: int) -> None:
        self._owner = owner
        self._host = owner.host_of(number)
        self._error = ""
        place = f"{owner.name}-{number}"
        super().__init__(place, place, f"{self._host}:{_PORTS.raft}", owner.namespace)
        if self.found and self.found["metadata"]["labels"].get(REVISION) != owner.revision:
            self.changes = ["a new pod"]

    @property
    def has_cluster(self) -> bool:
        """Whether the pod's node is known to hold cluster data."""
        return is_ready(self.found) or bool(self.status.get("history_id") or self.status.get("members"))

    def read_status(self) -> bytes:
        """Fetch the node's status and learn its id. Raises CommandFailed, also if another node responds."""
        token_file, ca_file = (Path(os.environ[name]) for name in ("RAFTKV_TOKEN_FILE", "RAFTKV_CA_FILE"))
        try:
            with CliClient(
                f"https://{self._host}:{_PORTS.http}", token_file, ca_file, timeout=_STATUS_TIMEOUT_S
            ) as db:
                status = bytes(db.ask_once("GET", "/v1/status").body)
        except ClientError as error:
            self._error = str(error)
            raise CommandFailed(self._error) from error

        parsed = json.loads(status)
        if any(
            each["node_id"] == parsed["node_id"] and each["address"] != self.address for each in parsed["members"]
        ):
            self._error = f"{parsed['node_id']} answers there"  # DNS still has an address that another pod got
            raise CommandFailed(self._error)

        self.id = parsed["node_id"]
        self._error = ""
        return status

    def describe_trouble(self) -> str:
        return super().describe_trouble() + (f" ({self._error})" if self._error else "")

    def raftkv(self, *words: str) -> bytes:
        self._owner.check_turn()
        return run(["raftkv", *words, f"--url=https://{self._host}:{_PORTS.management}"])

    def apply(self) -> None:
        self._owner.check_turn()
        super().apply()
