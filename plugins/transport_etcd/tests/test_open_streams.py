"""The cut of a move counts the streams in the metrics of etcd's members."""

from urllib.parse import urlsplit

import pytest
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.migration import connected_clients
from raftkv_transport_etcd.migration.credentials import Credentials
from raftkv_transport_etcd.migration.http_tls_probes import Page

MEMBERS = [pb.Member(ID=int(name, 16), name=name, clientURLs=[f"http://{name}:2379"]) for name in "ab"]
LABELS = 'grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"'


def metrics(member, watches=0, renewals=0):
    lines = [
        f"etcd_debugging_mvcc_watch_stream_total {watches}",
        f'etcd_server_id{{server_id="{member}"}} 1',
        f'grpc_server_handled_total{{grpc_code="OK",{LABELS}}} 1e+06',
        f'grpc_server_handled_total{{grpc_code="Canceled",{LABELS}}} 2',
        f"grpc_server_started_total{{{LABELS}}} {1_000_002 + renewals:e}",
    ]
    return Page(200, "\n".join(lines))


@pytest.fixture
def pages(monkeypatch):
    pages = {"given": metrics("a")}
    monkeypatch.setattr(connected_clients, "read_page", lambda url, *_: pages.get(url.hostname, Page(0, "refused")))
    return pages


@pytest.fixture
def etcd():
    return connected_clients.Streams(MEMBERS, [urlsplit("http://given:2379")], Credentials())


def test_unreachable_etcd_member_keeps_its_last_known_open_stream_count(pages, etcd):
    """Watches and keep-alives count at a member that --from lacks, also while that member is unreachable."""
    pages["b"] = metrics("b", watches=2, renewals=1)
    assert etcd.find_open() == "3 at b"
    del pages["b"]
    assert etcd.find_open() == "3 at b"
    pages["b"] = metrics("b")
    assert (etcd.find_open(), etcd.warnings()) == ("", [])


def test_member_without_metrics_is_reported(pages, etcd):
    """Another member's answer at its address does not count for it."""
    pages["b"] = metrics("a")
    assert etcd.find_open() == ""
    (warning,) = etcd.warnings()
    assert "member b," in warning
