"""A CPU limit is found wherever systemd, Docker or Kubernetes put it."""

from math import inf

import pytest

from raftkv_core import system
from raftkv_core._cgroups import cpu_limit
from raftkv_server.frontend.listener_settings import ListenerSettings

PERIOD = {"cpu.cfs_period_us": "100000"}
CASES = {
    "v2 in a container": ("0::/", "/", "cgroup2", {"cpu.max": "150000 100000"}, 1.5),
    "v2 on a parent": ("0::/a/b", "/", "cgroup2", {"a/cpu.max": "200000 100000", "a/b/cpu.max": "max 100000"}, 2),
    "v2 without a limit": ("0::/a", "/", "cgroup2", {"a/cpu.max": "max 100000"}, inf),
    "v1 in Docker": ("3:cpu,cpuacct:/docker/1", "/docker/1", "cgroup", {"cpu.cfs_quota_us": "50000", **PERIOD}, 0.5),
    "v1 without a limit": ("1:cpu:/", "/", "cgroup", {"cpu.cfs_quota_us": "-1", **PERIOD}, inf),
    "the mount of another group": ("0::/a", "/b", "cgroup2", {"cpu.max": "100000 100000"}, inf),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_lowest_cgroup_limit_up_to_the_root_applies(tmp_path, case):
    """The lowest limit on the way to the root counts."""
    group, root, kind, files, cores = case
    mount = f"37 36 0:33 {root} {tmp_path} rw shared:9 - {kind} cgroup rw"
    for name, text in {"cgroup": group, "mountinfo": mount, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert cpu_limit(tmp_path) == cores


@pytest.mark.parametrize(
    ("limit", "workers", "expected"), [(inf, 0, (8, 1_000)), (1.5, 0, (2, 4_000)), (1, 3, (3, 1_000))]
)
def test_cpu_limit_reduces_the_workers_but_not_the_total_connection_limit(monkeypatch, limit, workers, expected):
    """A number of workers that the operator has set stays."""
    monkeypatch.setattr(system, "visible_cores", lambda: 64)
    monkeypatch.setattr(system, "cpu_limit", lambda: limit)
    settings = ListenerSettings(bind="127.0.0.1:1", workers=workers)
    settings.fit_to_cpu_limit()
    assert (settings.worker_count, settings.connections_max) == expected


def test_cpu_limit_also_applies_to_immutable_plugin_settings(monkeypatch):
    """Its transport starts, and follows the limit too."""

    class FrozenSettings(ListenerSettings, frozen=True):
        pass

    monkeypatch.setattr(system, "visible_cores", lambda: 64)
    monkeypatch.setattr(system, "cpu_limit", lambda: 2)
    settings = FrozenSettings(bind="127.0.0.1:1", connections_max=10)
    settings.fit_to_cpu_limit()
    assert (settings.workers, settings.connections_max) == (2, 40)


@pytest.mark.parametrize(
    ("cores", "limit", "workers"), [(1, inf, 0), (2, inf, 0), (64, inf, 0), (64, 2, 0), (8, inf, 1)]
)
def test_default_total_connection_limit_is_the_same_for_any_number_of_workers(monkeypatch, cores, limit, workers):
    """Both ports take 12,800 connections."""
    from raftkv_transport_etcd.plugin import EtcdSettings
    from raftkv_transport_http_falcon.plugin import HttpSettings

    monkeypatch.setattr(system, "visible_cores", lambda: cores)
    monkeypatch.setattr(system, "cpu_limit", lambda: limit)
    for settings in EtcdSettings(workers=workers), HttpSettings(workers=workers):
        settings.fit_to_cpu_limit()
        assert settings.workers * settings.connections_max == 12_800


def test_cpu_limit_does_not_reduce_the_total_stream_and_watch_limits(monkeypatch):
    """Two workers on etcd's port have the limits of eight."""
    from raftkv_transport_etcd.plugin import EtcdSettings

    monkeypatch.setattr(system, "visible_cores", lambda: 64)
    monkeypatch.setattr(system, "cpu_limit", lambda: 2)
    settings = EtcdSettings(connections_max=1, streams_max=10, watches_max=100)
    settings.fit_to_cpu_limit()
    assert (settings.connections_max, settings.streams_max, settings.watches_max) == (4, 40, 400)


@pytest.mark.sidecar
@pytest.mark.parametrize(
    ("limit", "chosen", "threads"), [(inf, "", "32"), (4, "", "2"), (0.5, "", "1"), (1, "6", "6")]
)
def test_sidecar_gets_half_of_the_usable_cores(monkeypatch, limit, chosen, threads):
    """It gets at least one, and the operator's GOMAXPROCS stays."""
    from raftkv_consensus_sidecar_grpc.process import _environment

    monkeypatch.setattr(system, "visible_cores", lambda: 64)
    monkeypatch.setattr(system, "cpu_limit", lambda: limit)
    monkeypatch.setenv("GOMAXPROCS", chosen)
    assert _environment()["GOMAXPROCS"] == threads
