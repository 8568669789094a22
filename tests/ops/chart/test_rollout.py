"""The chart's Job, against a Kubernetes and a cluster in memory. tests/hosts has real pods."""

from __future__ import annotations

import json
from itertools import count
from types import SimpleNamespace

import pytest

from raftkv_core.errors import RaftkvError
from raftkv_ops.chart.pods import ChartPod, StatefulSet
from raftkv_ops.chart.rollout import roll_out
from raftkv_ops.deploy import pod, rollout
from tests.ops.chart.namespace import MemoryNamespace


class Site(MemoryNamespace, pod.Namespace):
    """Each pod runs a member, whose id is the pod's name. Deleted pods are seen once more before they return."""

    def __init__(self, members, pods):
        super().__init__()
        self.members, self.volumes = ([f"c-{number}" for number in range(members)] for _ in range(2))
        self.spec, self.broken, self.ending = {"replicas": pods}, set(), set()
        self.roles = {"c-0": "leader"}

    def get(self, name):
        kind, _, place = name.partition("/")
        if kind == "statefulset":
            return {
                "metadata": {"annotations": {"raftkv/job": "job"}, "generation": 1},
                "spec": self.spec,
                "status": {"observedGeneration": 1, "updateRevision": "new"},
            }
        if kind != "pod":
            return super().get(name)
        if place not in self.broken:
            return {"metadata": {"uid": 2, "labels": {pod.REVISION: "new"}}, "status": {"phase": "Running"}}
        about = {"uid": 1, "labels": {pod.REVISION: "old"}}
        if place in self.ending:
            about["deletionTimestamp"] = "now"
            self.broken.remove(place)
        return {"metadata": about, "status": {"phase": "Pending", "reason": "ImagePullBackOff"}}

    def delete(self, name):
        if name.startswith("pod/"):
            self.ending.add(name.removeprefix("pod/"))
        else:
            self.volumes.remove(name.removeprefix("persistentvolumeclaim/data-"))

    def patch(self, _name, changes):
        self.spec = changes["spec"]

    def post(self, _path, _document):
        raise AssertionError("no pod that serves is outdated")

    def read_log(self, _pod, _lines):
        return b"its log"

    def list_members(self):
        return [
            {"node_id": each, "address": f"{each}.c-members.infra.svc:8088", "role": self.roles.get(each, "follower")}
            for each in self.members
        ]

    def read_status(self, place):
        if place in self.broken:
            raise rollout.CommandFailed("no node runs")
        running = {f"c-{number}" for number in range(self.spec["replicas"])} - self.broken
        leader = "c-0" if 2 * len(running & {*self.members}) > len(self.members) else ""
        status = {"node_id": place, "leader": leader, "ready": bool(leader), "applied_index": 1, "reasons": ["why"]}
        role = "leader" if place == leader else "follower"
        return json.dumps({**status, "role": role, "members": self.list_members()})

    def change_members(self, _members, verb, node_id):
        if verb == "remove":
            self.members.remove(node_id)
        return json.dumps(self.list_members()).encode()


@pytest.fixture
def run_job(monkeypatch):
    for module in (rollout, pod):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=count(0, 10).__next__, sleep=lambda _s: None))

    def run_job(site):
        monkeypatch.setattr(ChartPod, "read_status", lambda self: site.read_status(self.place))
        monkeypatch.setattr(ChartPod, "raftkv", lambda _self, *words: site.change_members(*words))
        roll_out(StatefulSet(site, "c", "job"), 3, str)

    return run_job


@pytest.mark.parametrize("pods", [5, 4, 3, 1])
def test_scale_down_removes_members_and_volumes_whose_pods_are_gone(run_job, pods):
    """After `kubectl scale` or an uninstall, some of five members have no pod."""
    run_job(site := Site(members=5, pods=pods))
    assert site.members == site.volumes == ["c-0", "c-1", "c-2"]
    assert site.spec == {"replicas": 3}


def test_scale_down_removes_an_observer_before_its_pod(run_job):
    """An admin has demoted it."""
    site = Site(members=5, pods=5)
    site.roles["c-4"] = "observer"
    run_job(site)
    assert site.members == ["c-0", "c-1", "c-2"]


def test_scale_down_retries_if_a_restarting_node_returns_an_empty_member_list(run_job, monkeypatch):
    """The Job asks again, and removes the surplus members first."""
    site, answers = Site(members=5, pods=5), [b"[]"]
    change_members = site.change_members
    monkeypatch.setattr(site, "change_members", lambda *words: answers.pop() if answers else change_members(*words))
    run_job(site)
    assert site.members == site.volumes == ["c-0", "c-1", "c-2"]


def test_scale_down_waits_for_a_starting_pod_to_join(run_job):
    """A rollback follows a resize at once. The pods would join while they end, and remain as dead members."""
    run_job(site := Starting(members=3, pods=5))
    assert not site.silences
    assert site.members == site.volumes == ["c-0", "c-1", "c-2"]


class Starting(Site):
    """The last two pods are silent at first, and then join."""

    def __init__(self, members, pods):
        super().__init__(members, pods)
        self.volumes += ["c-3", "c-4"]
        self.silences = {"c-3": 5, "c-4": 5}

    def read_status(self, place):
        if self.silences.get(place):
            self.silences[place] -= 1
            raise rollout.CommandFailed("it is starting")
        if self.silences.pop(place, None) == 0:
            self.members.append(place)
        return super().read_status(place)


def test_a_pod_with_a_missing_image_is_replaced(run_job):
    """While that pod ends, its state still says that the image cannot be pulled."""
    site = Site(members=3, pods=3)
    site.broken.add("c-2")
    run_job(site)
    assert not site.broken


def test_lost_majority_error_points_to_the_recovery_recipe(run_job):
    """The Job waits only once, in simulated time. The survivor's own status names no remedy."""
    with pytest.raises(RaftkvError, match=r"not complete.*raftkv recover.*A lost majority"):
        run_job(LostMajority(members=3, pods=3))
    assert rollout.time.monotonic() < 2 * rollout.PATIENCE_S


class LostMajority(Site):
    def read_status(self, place):
        status = json.loads(super().read_status(place)) | {"leader": "", "ready": False, "role": "follower"}
        return json.dumps(status if place == "c-0" else status | {"members": []})


@pytest.mark.parametrize("revision", ["old", "new"])
def test_authentication_failure_is_not_reported_as_a_lost_majority(run_job, revision):
    """The Job has another token or authority than the pods, and stops none."""
    with pytest.raises(RaftkvError, match="The cluster is up, but refuses this Job"):
        run_job(Refusing(revision))


class Refusing(Site):
    def __init__(self, revision):
        super().__init__(members=3, pods=3)
        self.revision = revision

    def get(self, name):
        if not name.startswith("pod/"):
            return super().get(name)
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        return {"metadata": {"uid": 1, "labels": {pod.REVISION: self.revision}}, "status": status}

    def read_status(self, _place):
        raise rollout.CommandFailed("unknown token")
