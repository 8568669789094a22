"""The relay that delays the traffic between members in benchmarks."""

import socket
import time

from benchmarks.rig.relay import HOST, relayed
from raftkv_testing.ports import free_ports


def test_relay_delays_both_directions_and_forwards_a_close():
    """The delay is a lower bound, so a slow machine cannot fail this test."""
    (port,) = free_ports(1)
    with (
        socket.create_server((HOST, 0)) as listener,
        relayed({port: listener.getsockname()[1]}, round_trip_s=0.02),
        socket.create_connection((HOST, port)) as client,
    ):
        with listener.accept()[0] as server:
            began = time.monotonic()
            client.sendall(b"a")
            server.sendall(server.recv(1).upper())
        assert client.recv(1) == b"A"
        assert time.monotonic() - began >= 0.02
        assert client.recv(1) == b""
