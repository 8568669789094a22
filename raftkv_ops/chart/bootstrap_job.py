"""Bootstraps the Helm chart's cluster, at most once. Pods never bootstrap on their own.

The decision is first recorded in the ConfigMap NAME-begun. No manifest renders that ConfigMap, so it survives
`helm uninstall`. While it contains `first_node`, the pod whose volume has that node id runs `raftkv begin` at
startup. A new volume has a different id.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timezone
from typing import Final

from raftkv_core.errors import RaftkvError
from raftkv_ops.chart.pods import ChartPod, StatefulSet
from raftkv_ops.deploy.rollout import on_all, say, wait_until

__all__ = ["begin_once"]

_FIRST: Final = "first_node"


def begin_once(workload: StatefulSet, pods: list[ChartPod], find_objection: Callable[[], str]) -> None:
    """Bootstrap the cluster unless a pod already belongs to one, and record in a ConfigMap that the cluster exists.

    Raises RaftkvError if there is no cluster and bootstrapping is not allowed.

    `find_objection` returns a reason not to bootstrap an empty cluster, or raises RaftkvError if it cannot decide.
    """
    namespace = workload.namespace
    name = f"{workload.name}-begun"

    def has_cluster() -> bool:
        return any(pod.has_cluster for pod in pods)

    def record(**more: str) -> dict[str, str]:
        workload.check_turn()
        data = {"recorded": datetime.now(timezone.utc).isoformat(), **more}
        namespace.create("ConfigMap", name, workload.name, data)
        return data

    wait_until(lambda: on_all(ChartPod.ask, pods), lambda: has_cluster() or all(pod.status for pod in pods))
    found = namespace.get(f"configmap/{name}")
    record_data = found.get("data", {}) if found else None
    if not has_cluster():
        for pod in pods:
            if not pod.status:
                pod.give_up()
                raise RaftkvError(f"bootstrap waits until every pod responds. {pod.place}: {pod.describe_trouble()}")

        first = pods[0]
        if record_data is None:
            objection = find_objection()
            if objection:
                record()  # the admin may bootstrap or restore a cluster now, without a Job
                raise RaftkvError(f"{objection}, so the pods wait. {_remedy(workload)}")
            record_data = record(**{_FIRST: first.id})

        if record_data.get(_FIRST) != first.id:
            raise RaftkvError(
                f"all volumes are empty, but the ConfigMap {name} records an earlier cluster, so the pods wait. "
                f"{_remedy(workload)}"
            )

        say(f"{first.id} bootstraps the cluster")
        first.apply()
        if not wait_until(lambda: [first.ask()], lambda: bool(first.status.get("history_id"))):
            first.give_up()
            raise RaftkvError(f"{first.id} has not bootstrapped the cluster: {first.describe_trouble()}")

    if record_data is None:
        record()
    elif _FIRST in record_data:  # the cluster exists now, so withdraw the permission to bootstrap
        namespace.patch(f"configmap/{name}", {"data": {_FIRST: None}})


def _remedy(workload: StatefulSet) -> str:
    kubectl = f"kubectl --namespace {workload.namespace.name}"
    return (
        "Restore a backup as docs/run/kubernetes.md says. Or start without data: "
        f"`{kubectl} exec -it {workload.name}-0 -- raftkv begin --config /etc/raftkv/raftkv.toml --anew`"
    )
