"""Begins the chart's cluster, at most once. No pod does that by itself.

The ConfigMap NAME-begun records it first. No manifest renders that record, so it outlasts `helm uninstall`. While it
has `first_node`, the pod whose volume has that node id runs `raftkv begin` at its start. A new volume has another id.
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
    """Return once a pod has a cluster, and that is recorded. Raises RaftkvError if none has and none may begin.

    `find_objection` returns why an empty cluster must not begin, or raises RaftkvError if it cannot tell."""
    namespace, name = workload.namespace, f"{workload.name}-begun"

    def has_cluster() -> bool:
        return any(pod.has_cluster for pod in pods)

    def record(**more: str) -> dict[str, str]:
        workload.check_turn()
        data = {"recorded": datetime.now(timezone.utc).isoformat(), **more}
        namespace.create("ConfigMap", name, workload.name, data)
        return data

    wait_until(lambda: on_all(ChartPod.ask, pods), lambda: has_cluster() or all(pod.status for pod in pods))
    found = namespace.get(f"configmap/{name}")
    recorded = found.get("data", {}) if found else None
    if not has_cluster():
        for pod in pods:
            if not pod.status:
                pod.give_up()
                raise RaftkvError(f"no cluster begins until each pod answers. {pod.place}: {pod.describe_trouble()}")
        first = pods[0]
        if recorded is None:
            if objection := find_objection():
                record()  # the admin may begin or restore a cluster now, without a Job
                raise RaftkvError(f"{objection}, so the pods wait. {_remedy(workload)}")
            recorded = record(**{_FIRST: first.id})
        if recorded.get(_FIRST) != first.id:
            raise RaftkvError(
                f"all volumes are empty, but the ConfigMap {name} records an earlier cluster, so the pods wait. "
                f"{_remedy(workload)}"
            )
        say(f"{first.id} begins the cluster")
        first.apply()
        if not wait_until(lambda: [first.ask()], lambda: bool(first.status.get("history_id"))):
            first.give_up()
            raise RaftkvError(f"{first.id} has not begun the cluster: {first.describe_trouble()}")
    if recorded is None:
        record()
    elif _FIRST in recorded:
        namespace.patch(f"configmap/{name}", {"data": {_FIRST: None}})


def _remedy(workload: StatefulSet) -> str:
    kubectl = f"kubectl --namespace {workload.namespace.name}"
    return (
        "Restore a backup as docs/run/kubernetes.md says. Or begin without data: "
        f"`{kubectl} exec -it {workload.name}-0 -- raftkv begin --config /etc/raftkv/raftkv.toml --anew`"
    )
