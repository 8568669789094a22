"""What probes, Prometheus and gRPC's health checks get."""

import json
from http.client import HTTPConnection

import pytest
from prometheus_client.parser import text_string_to_metric_families
from raftkv_transport_etcd.services import health

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core.errors import Unavailable
from raftkv_server.auth import Administration
from raftkv_testing.waiting import wait_for

SERVING, NOT_SERVING, SERVICE_UNKNOWN = 1, 2, 3


@pytest.fixture
def server(serve):
    return serve(access="names")


def get(server, path, token="", verb="GET"):
    connection = server.keep(HTTPConnection(*server.address))
    connection.request(verb, path, headers={"Authorization": token})
    response = connection.getresponse()
    return response.status, response.read().decode()


def lose_quorum(server):
    read = server.store.get

    async def only_stale(key, *, level="linearizable", **options):
        if level != "stale":
            raise Unavailable("no quorum")
        return await read(key, level=level, **options)

    server.store.get = only_stale


def test_probes_need_no_token(server):
    """They have the form of etcd's."""
    assert json.loads(get(server, "/version")[1]) == {
        "etcdserver": "3.6.11",
        "etcdcluster": "3.6.0",
        "storage": "3.6.0",
    }
    assert get(server, "/health") == (200, '{"health":"true"}')
    assert get(server, "/livez") == get(server, "/readyz") == get(server, "/readyz/non_learner") == (200, "ok\n")
    assert get(server, "/livez?verbose") == (200, "[+]serializable_read ok\nok\n")
    assert get(server, "/readyz", verb="HEAD") == (200, "")
    assert get(server, "/readyz/other")[0] == 404


def test_a_node_without_a_quorum_is_live_but_not_ready(server):
    """A restart would not help it."""
    lose_quorum(server)
    status, text = get(server, "/readyz")
    assert (status, text.splitlines()[2]) == (503, "[-]linearizable_read failed: no quorum")
    assert get(server, "/health") == (503, '{"health":"false","reason":"no quorum"}')
    for path in "/livez", "/readyz?exclude=other&exclude=linearizable_read", "/health?serializable=true":
        assert get(server, path)[0] == 200, path
    assert server.grpc()("Health/Check").status == SERVING


def test_node_without_data_is_live_and_refuses_reads_as_unavailable(serve):
    """It waits to be added, and a restart would not help. Clients retry code 14 at their next endpoint."""
    server = serve()
    server.store.error = Unavailable("no data; ask another node", code="no_data")
    assert (get(server, "/livez")[0], get(server, "/readyz")[0]) == (200, 503)
    with pytest.raises(Failed, match=r"14: .*ask another node"):
        server.grpc()("KV/Range", key=b"a", serializable=True)


@pytest.mark.parametrize(
    ("facts", "check"),
    [({"role": "learner"}, "non_learner"), ({"figures": {"digests": {"faulty": 1}}}, "data_corruption")],
)
def test_readyz_fails_on_a_learner_or_faulty_node(server, facts, check):
    """The response lists the check that failed."""
    server.store.facts |= facts
    status, text = get(server, "/readyz")
    assert (status, [line.split()[0] for line in text.splitlines() if "failed" in line]) == (503, [f"[-]{check}"])


def test_observer_reports_as_learner_and_passes_readyz(serve):
    """Its status and its metrics agree with the member list, and a load balancer still sends it clients."""
    server = serve()
    server.store.facts |= {"role": "observer"}
    assert server.grpc()("Maintenance/Status").isLearner
    assert "etcd_server_is_learner 1" in get(server, "/metrics")[1]
    assert get(server, "/readyz") == (200, "ok\n")


def test_grpc_health_reports_not_serving_while_the_node_process_is_down(server, etcd, monkeypatch):
    """A watch gets each change once. Only the whole server has a status."""
    monkeypatch.setattr(health, "WATCH_INTERVAL_S", 0.005)
    watch = etcd.responses("Health/Watch")
    assert next(watch).status == SERVING
    server.store.error = Unavailable("the node is down")
    assert next(watch).status == etcd("Health/Check").status == NOT_SERVING
    assert get(server, "/livez") == (503, "[-]serializable_read failed: the node is down\n")
    server.store.error = None
    assert next(watch).status == SERVING
    assert next(etcd.responses("Health/Watch", service="other")).status == SERVICE_UNKNOWN
    with pytest.raises(Failed, match="5: raftkv: unknown service"):
        etcd("Health/Check", service="other")


def test_health_watch_streams_are_limited_to_a_fraction_of_all_streams(serve):
    server = serve(streams_max=20)
    etcd = server.grpc()
    assert [next(etcd.responses("Health/Watch")).status for _ in range(2)] == [SERVING] * 2
    with pytest.raises(Failed, match="too many requests"):
        next(etcd.responses("Health/Watch"))
    server.hang_up()
    wait_for(lambda: not server.in_use(), "the end of the watches")
    assert next(server.grpc().responses("Health/Watch")).status == SERVING


def test_metrics_require_the_metrics_permission(server):
    """They have the node's own, and some under etcd's names."""
    names, run = Administration(server.store), server.host.loop.run
    run(names.add("boss", admin=True))
    reader, scraper = run(names.add("reader", read=["*"]))["token"], run(names.add("scraper", metrics=True))["token"]
    assert [get(server, "/metrics", token)[0] for token in ("", "guess", reader)] == [400, 401, 403]
    server.put(b"a")
    status, text = get(server, "/metrics", f"Bearer {scraper}")
    found = {each.name: each.value for family in text_string_to_metric_families(text) for each in family.samples}
    assert (status, found["raftkv_node_figures_log_syncs"], found["etcd_server_has_leader"]) == (200, 7, 1)
    assert found["etcd_debugging_mvcc_current_revision"] == found["raftkv_node_revision"] == server.store.revision


def test_metrics_for_etcds_standard_alerts_are_exported(serve):
    """Each call counts once, by its code."""
    etcd = (server := serve()).grpc()
    etcd("KV/Put", key=b"a")
    for _ in range(2):
        with pytest.raises(Failed):
            etcd("KV/Put", key=b"")
    samples = [
        each for family in text_string_to_metric_families(get(server, "/metrics")[1]) for each in family.samples
    ]
    found = {(each.name, *each.labels.values()): each.value for each in samples}
    assert [
        found["grpc_server_handled_total", code, "", "unary"] for code in ("OK", "InvalidArgument", "Unavailable")
    ] == [
        1,
        2,
        0,
    ]
    assert found["etcd_server_leader_changes_seen_total",] == 2
    assert found["etcd_disk_wal_fsync_duration_seconds_bucket", "+Inf"] == 3


def test_metrics_report_grpc_calls_open_streams_traffic_and_memory(serve):
    """Started minus handled is the number of open streams, also after a client has cancelled one."""
    etcd = (server := serve()).grpc()

    def total(name, **labels):
        families = text_string_to_metric_families(get(server, "/metrics")[1])
        samples = [each for family in families for each in family.samples if each.name == name]
        return sum(each.value for each in samples if labels.items() <= each.labels.items())

    response = etcd("KV/Put", key=b"a", value=bytes(100))
    assert total("etcd_network_client_grpc_received_bytes_total") == 105
    assert total("etcd_network_client_grpc_sent_bytes_total") == response.ByteSize()
    streams = [etcd.stream("Watch/Watch").send(create_request={"key": b"a"}) for _ in range(3)]
    assert all(next(stream).created for stream in streams)
    streams[0].cancel()
    etcd("KV/Range", key=b"a")
    watch = {"grpc_type": "bidi_stream", "grpc_service": "etcdserverpb.Watch"}
    assert total("grpc_server_started_total", **watch) == 3
    assert (
        total("grpc_server_handled_total", **watch) == total("grpc_server_handled_total", grpc_code="Canceled") == 1
    )
    assert total("grpc_server_started_total", grpc_type="unary") == 2
    assert total("process_resident_memory_bytes") > 10 << 20
