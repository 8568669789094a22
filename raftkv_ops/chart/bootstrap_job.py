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
from raftkv_ops.deploy.rollout import run_in_parallel, say, wait_until

__all__ = ["begin_once"]

_BOOTSTRAPPING_NODE: Final = "first_node"


def begin_once(workload: StatefulSet, pods: list[ChartPod], find_objection: Callable[[], str]) -> None:
    """Bootstrap the cluster unless a pod already belongs to one, and record in a ConfigMap that the cluster exists.

    `find_objection` returns a reason not to bootstrap an empty cluster, or raises RaftkvError if it cannot decide.
    Raises RaftkvError if there is no cluster and bootstrapping is not allowed.
    """

    def has_cluster() -> bool:
        return any(pod.has_cluster for pod in pods)

    # One pod can prove that a cluster exists, but all must respond to prove that none does.
    wait_until(
        lambda: run_in_parallel(ChartPod.refresh_status, pods),
        lambda: has_cluster() or all(pod.status for pod in pods),
    )
    config_map = workload.namespace.get(f"configmap/{_record_name(workload)}")
    record = config_map.get("data", {}) if config_map else None
    if not has_cluster():
        record = _bootstrap(workload, pods, record, find_objection)

    if record is None:
        # The record keeps a later Job from bootstrapping again if all volumes are lost.
        _create_record(workload)
    elif _BOOTSTRAPPING_NODE in record:
        # The cluster exists now, so the first pod's permission to bootstrap is withdrawn.
        workload.namespace.patch(f"configmap/{_record_name(workload)}", {"data": {_BOOTSTRAPPING_NODE: None}})


def _bootstrap(
    workload: StatefulSet, pods: list[ChartPod], record: dict[str, str] | None, find_objection: Callable[[], str]
) -> dict[str, str]:
    """Let the first pod bootstrap a cluster, unless there may be an earlier one. Raises RaftkvError.

    `record` is the data of the ConfigMap that marks a cluster as begun, or None. The new data is returned.
    """
    _require_all_responding(pods)
    first = pods[0]
    if record is None:
        objection = find_objection()
        if objection:
            # The admin may now bootstrap or restore a cluster without a Job, so none must ever do it again.
            _create_record(workload)
            raise RaftkvError(f"{objection}, so the pods wait. {_remedy(workload)}")
        record = _create_record(workload, **{_BOOTSTRAPPING_NODE: first.id})

    is_first_pod_allowed = record.get(_BOOTSTRAPPING_NODE) == first.id
    if not is_first_pod_allowed:
        raise RaftkvError(
            f"all volumes are empty, but the ConfigMap {_record_name(workload)} records an earlier cluster, so the "
            f"pods wait. {_remedy(workload)}"
        )

    say(f"{first.id} bootstraps the cluster")
    # The pod reads the ConfigMap when it restarts.
    first.apply()
    if not wait_until(lambda: [first.refresh_status()], lambda: bool(first.status.get("history_id"))):
        first.show_log_and_roll_back()
        raise RaftkvError(f"{first.id} has not bootstrapped the cluster: {first.describe_trouble()}")
    return record


def _require_all_responding(pods: list[ChartPod]) -> None:
    """Raise RaftkvError if a pod does not respond, because it could be a member of an existing cluster."""
    for pod in pods:
        if not pod.status:
            pod.show_log_and_roll_back()
            raise RaftkvError(f"bootstrap waits until every pod responds. {pod.place}: {pod.describe_trouble()}")


def _record_name(workload: StatefulSet) -> str:
    return f"{workload.name}-begun"


def _create_record(workload: StatefulSet, **more: str) -> dict[str, str]:
    """Create the ConfigMap that marks the cluster as begun, and return its data."""
    workload.check_turn()
    data = {"recorded": datetime.now(timezone.utc).isoformat(), **more}
    workload.namespace.create("ConfigMap", _record_name(workload), workload.name, data)
    return data


def _remedy(workload: StatefulSet) -> str:
    kubectl = f"kubectl --namespace {workload.namespace.name}"
    return (
        "Restore a backup as docs/run/kubernetes.md says. Or start without data: "
        f"`{kubectl} exec -it {workload.name}-0 -- raftkv begin --config /etc/raftkv/raftkv.toml --anew`"
    )
