"""The nodes of `raftkv up` have one worker for each transport, with unchanged totals."""

import resource

import pytest

from raftkv_core import system
from raftkv_core.registry import Registry
from raftkv_ops.up.layout import ClusterOptions, lay_out
from raftkv_ops.up.workers import with_one_worker


@pytest.fixture
def transports(tmp_path, monkeypatch):
    """Return the settings of `http` and `etcd` on eight cores, with the given variables."""
    monkeypatch.setattr(system, "visible_cores", lambda: 8)
    monkeypatch.setattr(system, "cpu_limit", lambda: 8)
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (1_024, 524_288))

    def load(**environ):
        registry = Registry.discover()
        node = lay_out(tmp_path, ClusterOptions(nodes=2, etcd_port=2379), registry, environ)[0]
        selected = with_one_worker(node, registry).config.transports
        return [registry.settings(registry.transport(each.name), each.settings) for each in selected]

    return load


def test_single_worker_gets_eight_times_the_per_worker_limits(transports):
    """That holds for connections, streams and memory."""
    http, etcd = transports()
    assert (http.worker_count, http.connections_max, http.bodies_bytes_max) == (1, 12_800, 8 * 64 << 20)
    assert (etcd.worker_count, etcd.streams_max, etcd.answers_bytes_max) == (1, 8 * 30_000, 8 * 256 << 20)


def test_multiple_workers_run_if_configured_or_needed_for_the_connection_limit(transports):
    """The user has set `workers`, or a limit whose total exceeds what one worker may have."""
    http, etcd = transports(RAFTKV_TRANSPORT__HTTP__WORKERS="3", RAFTKV_TRANSPORT__ETCD__CONNECTIONS_MAX="50000")
    assert (http.worker_count, http.bodies_bytes_max) == (3, 64 << 20)
    assert (etcd.worker_count, etcd.connections_max) == (8, 50_000)


def test_multiple_workers_run_if_the_open_file_limit_is_low(transports, monkeypatch):
    """The limit applies to each process, so one worker could not accept the connections of all."""
    monkeypatch.setattr(resource, "getrlimit", lambda _kind: (1_024, 4_096))
    assert [(each.worker_count, each.connections_max) for each in transports()] == [(8, 1_600), (8, 1_600)]
