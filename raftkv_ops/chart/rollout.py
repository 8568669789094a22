"""Scales the chart's pods and updates them to the latest template, after a Helm install, upgrade or rollback."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftkv_core.errors import RaftkvError
from raftkv_ops.chart.bootstrap_job import begin_once
from raftkv_ops.chart.pods import ChartPod, StatefulSet
from raftkv_ops.deploy.pod import is_ready
from raftkv_ops.deploy.rollout import Node, Rollout, run_in_parallel, say, wait_until

__all__ = ["roll_out"]

_NO_LEADER: Final = (
    "The cluster has no leader. If most volumes are lost for good, run `raftkv recover` on a survivor, as "
    'docs/run/kubernetes.md says under "A lost majority"'
)
_JOB_REFUSED: Final = (
    "The cluster is up, but refuses this Job. If the values name another Secret, run `helm rollback`, and see "
    'docs/run/kubernetes.md under "Secrets"'
)


def roll_out(workload: StatefulSet, replicas: int, find_objection: Callable[[], str]) -> None:
    """Bootstrap the cluster if needed, scale it to `replicas`, and restart outdated pods.

    Raises RaftkvError at the first step that fails. See `begin_once` for `find_objection`.
    """
    workload.grow(replicas)
    pods = workload.survey()
    if not any(pod.has_cluster for pod in pods):
        # No pod serves, so all can restart at once. Their outdated template may be why they fail.
        run_in_parallel(ChartPod.apply, [pod for pod in pods if pod.changes])
        run_in_parallel(ChartPod.wait_started, pods[:replicas])

    begin_once(workload, pods, find_objection)
    # After an uninstall or `kubectl scale`, some members have no pod.
    workload.grow(_pods_with_members(workload, pods))
    pods = workload.survey()
    rollout = _ChartRollout(workload, pods[:replicas], pods[replicas:])
    rollout.carry_out()
    rollout.finish()


def _pods_with_members(workload: StatefulSet, pods: Sequence[ChartPod]) -> int:
    """Return the replica count needed to run all members.

    A member that is about to be removed may still be needed for quorum.
    """
    asked = [pod for pod in pods if pod.status.get("role") == "leader"] or pods
    numbers = (workload.number_of(each["address"]) for pod in asked for each in pod.status.get("members", ()))
    return max((number + 1 for number in numbers if number is not None), default=0)


class _ChartRollout(Rollout):
    """The Helm chart's rolling update.

    It adds no members, as pods join automatically, and stops no pod while another is not ready.
    """

    def __init__(self, workload: StatefulSet, staying: Sequence[ChartPod], surplus: Sequence[ChartPod]) -> None:
        super().__init__(workload.name, staying)
        self._workload = workload
        self._staying = staying
        self._surplus = surplus

    @property
    def leaving(self) -> list[str]:
        """The ids of the members to remove.

        Unreachable members come first, as the others may be needed for quorum.
        """
        numbers = self._surplus_members()
        return sorted(numbers, key=lambda each: (self.members[each].get("reachable") is not False, -numbers[each]))

    def carry_out(self) -> None:
        if self.changing:
            super().carry_out()
        else:
            # If there is no leader, the base class would only wait for one a second time.
            self._remove_leaving()

    def finish(self) -> None:
        self._require_all_ready("the rollout is not complete")
        super().finish()

    def _remove_leaving(self) -> None:
        """Scale the StatefulSet down: remove the surplus pods' members one at a time, and then drop those pods."""
        if not self._surplus:
            return
        self._require_all_ready("no pod was removed")
        # A pod that is dropped while it joins would remain as a dead member.
        wait_until(
            lambda: run_in_parallel(Node.refresh_status, self._surplus),
            lambda: not any(map(_is_joining, self._surplus)),
        )
        while True:
            has_reliable_member_list = self._await_leader() and wait_until(self._list_members, self._lists_leader)
            if not has_reliable_member_list:
                raise RaftkvError("no pod was removed, as the cluster has no leader; see `raftkv doctor`")
            # Drop the pods whose members are gone by now, and then remove the next member.
            self._workload.shrink(self._count_pods_still_needed())
            leaving = self.leaving
            if not leaving:
                return
            self._run_members_command("remove", leaving[0])

    def _count_pods_still_needed(self) -> int:
        """Return the replica count that keeps every member's pod. Kubernetes drops the highest ordinals first."""
        highest_ordinal = max(self._surplus_members().values(), default=len(self._staying) - 1)
        return highest_ordinal + 1

    def _list_members(self) -> list[dict[str, Any]]:
        """Refresh the member list. The queried node fetches it from the leader, whose list is the newest."""
        self._most_current_node.status["members"] = json.loads(
            self._most_current_node.raftkv("members", "list", "--json")
        )
        return [self._most_current_node.status]

    def _lists_leader(self) -> bool:
        """Return whether the member list includes a leader.

        A restarting node briefly lists no other members, and trusting that list would delete all their volumes.
        """
        return any(each["role"] == "leader" for each in self.members.values())

    def _surplus_members(self) -> dict[str, int]:
        """Return the pod ordinal of each member that the scale-down removes, by node id."""
        numbers = {each: self._workload.number_of(self.members[each]["address"]) for each in self.admitted}
        return {each: number for each, number in numbers.items() if number and number >= len(self._staying)}

    def _await_majority(self, node: Node, *, needs_full_majority: bool = False) -> None:
        if node.status.get("ready") or self._is_job_refused():
            self._require_all_ready(f"{node.place} was not stopped")
        super()._await_majority(node, needs_full_majority=needs_full_majority)

    def _require_all_ready(self, consequence: str) -> None:
        """Wait until all staying pods are ready. Otherwise raise a RaftkvError that begins with `consequence`."""
        pods = self._staying
        run_in_parallel(ChartPod.wait_started, pods)
        if not wait_until(
            lambda: run_in_parallel(Node.refresh_status, pods), lambda: all(pod.status.get("ready") for pod in pods)
        ):
            unready = next(pod for pod in pods if not pod.status.get("ready"))
            say(f"the log of {unready.place}:")
            unready.show_log_and_roll_back()
            has_leader = any(pod.status.get("leader") for pod in pods)
            remedy = "" if has_leader else f". {_JOB_REFUSED if self._is_job_refused() else _NO_LEADER}"
            raise RaftkvError(f"{consequence}. {unready.place}: {unready.describe_trouble()}{remedy}")

    def _is_job_refused(self) -> bool:
        """Return whether some pods are ready, but this Job cannot query any of them."""
        return not any(pod.status for pod in self._staying) and any(is_ready(pod.found) for pod in self._staying)


def _is_joining(pod: ChartPod) -> bool:
    """Return whether the pod may still be joining.

    An unresponsive node may be starting; a removed node has a member list that excludes itself.
    """
    members = [each["node_id"] for each in pod.status.get("members", ())]
    return not pod.status.get("ready") and (not members or pod.id in members)
