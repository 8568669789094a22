"""Writes that their clients have given up, or may have, are not proposed."""

import socket
import struct
from contextlib import closing

import pytest
from raftkv_transport_etcd.connections import client_socket
from raftkv_transport_etcd.generated import etcd_pb2 as pb

from plugins.transport_etcd.tests.clients import Failed, framed, path_of
from raftkv_server.frontend import accepting
from raftkv_testing.waiting import wait_for


def queue_put(etcd):
    stream = etcd.begin(path_of("KV/Put"))
    etcd.h2.send_data(stream, framed(pb.PutRequest(key=b"old")), end_stream=True)
    return stream


def test_a_put_whose_stream_was_reset_is_dropped(etcd):
    """The worker finds the reset together with the request."""
    etcd.h2.reset_stream(queue_put(etcd), 8)
    assert etcd("KV/Put", key=b"new").header.revision == 1


@pytest.mark.parametrize("resets", [False, True])
def test_a_put_whose_connection_was_closed_is_dropped(server, etcd, resets):
    """The client sends it and leaves while the worker is busy."""
    etcd("KV/Range", key=b"a")

    def give_up():
        with closing(etcd):
            queue_put(etcd)
            etcd.flush()
            etcd.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))

    server.call(give_up)
    wait_for(lambda: not server.call(server.in_use), "the end of the connection")
    assert server.grpc()("KV/Range", key=b"old").count == 0


def test_first_writes_are_refused_on_a_connection_that_waited_in_the_accept_queue(server, monkeypatch):
    """Reads are served. Early writes may be older than the store promises, as after a worker was replaced."""
    monkeypatch.setattr(accepting, "PAUSE_MIN_S", -1.0)
    monkeypatch.setattr(client_socket, "DISTRUST_S", 3_600.0)
    for client in (server.grpc(), server.json()):
        with pytest.raises(Failed) as failed:
            client("KV/Put", key=b"a")
        assert (failed.value.code, failed.value.outcome) == ("stood_still", "not_applied")
        assert client("KV/Range", key=b"a").count == 0
    monkeypatch.setattr(client_socket, "DISTRUST_S", 0.0)
    etcd = server.grpc()
    etcd("KV/Range", key=b"a")
    etcd("KV/Put", key=b"a")
    assert etcd("KV/Range", key=b"a").kvs[0].version == 1
