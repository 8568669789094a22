"""The chart's Job begins a cluster at most once. tests/hosts has real pods."""

from __future__ import annotations

import json
from itertools import count
from types import SimpleNamespace

import pytest

from raftkv_core.errors import RaftkvError
from raftkv_ops.chart.bootstrap_job import begin_once
from raftkv_ops.chart.pods import ChartPod
from raftkv_ops.deploy import rollout
from tests.ops.chart.namespace import MemoryNamespace

RECORD = "configmap/c-begun"


class Pod(ChartPod):
    """At its start it begins the cluster, if the record names its node."""

    def __init__(self, owner, number):
        super().__init__(owner, number)
        self.volume, self.history, self.is_up = f"c-{number}-first", "", True

    def read_status(self):
        if not self.is_up:
            raise rollout.CommandFailed("no node runs")
        self.id = self.volume
        status = {"node_id": self.id, "history_id": self.history, "ready": False, "applied_index": 0, "reasons": []}
        return json.dumps(status)

    def apply(self):
        if self._namespace.get(RECORD)["data"]["first_node"] == self.volume:
            self.history = "an epoch"

    def show_log_and_roll_back(self):
        pass


@pytest.fixture
def site(monkeypatch):
    monkeypatch.setattr(rollout, "time", SimpleNamespace(monotonic=count(0, 10).__next__, sleep=lambda _s: None))
    owner = SimpleNamespace(namespace=MemoryNamespace(), name="c", check_turn=dict, host_of=str)
    pods = [Pod(owner, number) for number in range(3)]
    return SimpleNamespace(
        objects=owner.namespace.objects, pods=pods, run_job=lambda objection=str: begin_once(owner, pods, objection)
    )


def test_empty_volumes_bootstrap_a_cluster_only_once(site):
    """One pod begins, and the record then lets none begin again, not even the same node."""
    site.run_job()
    assert [bool(pod.history) for pod in site.pods] == [True, False, False]
    site.pods[0].history = ""
    with pytest.raises(RaftkvError, match=r"records an earlier cluster.*raftkv begin"):
        site.run_job()
    assert not site.pods[0].history


@pytest.mark.parametrize("keeps_volume", [True, False])
def test_interrupted_bootstrap_resumes_only_on_the_same_volume(site, keeps_volume):
    """A volume that was lost meanwhile may have had writes."""
    site.objects[RECORD] = {"data": {"recorded": "", "first_node": site.pods[0].volume}}
    if keeps_volume:
        site.run_job()
    else:
        site.pods[0].volume = "c-0-second"
        with pytest.raises(RaftkvError, match="records an earlier cluster"):
            site.run_job()
    assert bool(site.pods[0].history) == keeps_volume


def test_bootstrap_waits_if_a_pod_or_backup_target_is_unreachable(site):
    """After a silent pod or an unreadable target nothing is recorded, so the next Job may still begin."""

    def unreadable():
        raise RaftkvError("cannot list the target")

    with pytest.raises(RaftkvError, match="cannot list"):
        site.run_job(unreadable)
    site.pods[2].is_up = False
    with pytest.raises(RaftkvError, match="until every pod responds"):
        site.run_job()
    assert not site.objects


def test_job_does_not_bootstrap_after_a_previous_run_found_backups(site):
    """The admin may restore now, and no Job would see that cluster before its loss."""
    with pytest.raises(RaftkvError, match="it has backups, so the pods wait"):
        site.run_job(lambda: "it has backups")
    with pytest.raises(RaftkvError, match="records an earlier cluster"):
        site.run_job()


def test_job_records_an_existing_cluster_instead_of_bootstrapping_a_new_one(site):
    """One member is enough to show it, even while the first pod is empty."""
    site.pods[2].history = "an epoch"
    site.run_job()
    assert ([*site.objects[RECORD]["data"]], site.pods[0].history) == (["recorded"], "")
