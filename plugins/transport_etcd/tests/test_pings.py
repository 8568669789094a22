"""Pings get their replies, but not so often that requests wait behind them."""

import pytest
from raftkv_transport_etcd.connections import http2


@pytest.mark.parametrize("pause_s", [0.001, 3_600])
def test_repeated_pings_get_delayed_acks(etcd, monkeypatch, pause_s):
    """Requests are answered meanwhile, and no reply is lost."""
    monkeypatch.setattr(http2, "PING_REPLY_INTERVAL_S", pause_s)
    pings = [b"%8d" % number for number in range(3)]
    for ping in pings:
        etcd.h2.ping(ping)
        etcd("KV/Range", key=b"a")
    expected = pings if pause_s < 1 else pings[:1]
    while len(etcd.ping_replies) < len(expected):
        etcd.read()
    assert etcd.ping_replies == expected
