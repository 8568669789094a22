"""Clients of both ports that send and receive in separate steps, so that the server can run in the same thread."""

from __future__ import annotations

import http.client
import socket
import struct
from typing import Final

from h2.connection import H2Connection
from h2.events import TrailersReceived
from raftkv_transport_etcd.generated.etcd_pb2 import PutRequest, RangeRequest

from raftkv_core.addresses import Address

__all__ = ["KEY", "VALUE", "EtcdCaller", "HttpCaller"]

KEY: Final = "key"
VALUE: Final = b"v" * 256


class HttpCaller:
    """Sends puts and gets over HTTP."""

    def __init__(self, address: str) -> None:
        self._connection = http.client.HTTPConnection(address)
        self._connection.connect()
        self.socket = self._connection.sock

    def send(self, operation: str) -> None:
        self._connection.request(operation.upper(), f"/v1/kv/{KEY}", VALUE if operation == "put" else None)

    def check_response(self) -> None:
        response = self._connection.getresponse()
        body = response.read()
        assert response.status in (200, 204), (response.status, body)


class EtcdCaller:
    """Sends puts and gets over gRPC."""

    def __init__(self, address: str) -> None:
        self.socket = socket.create_connection(Address.parse(address))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connection = H2Connection()
        self._connection.initiate_connection()

    def send(self, operation: str) -> None:
        if operation == "put":
            method, message = "Put", PutRequest(key=KEY.encode(), value=VALUE).SerializeToString()
        else:
            method, message = "Range", RangeRequest(key=KEY.encode()).SerializeToString()
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": f"/etcdserverpb.KV/{method}",
            ":authority": "localhost",
            "content-type": "application/grpc",
            "te": "trailers",
            "grpc-timeout": "5S",
        }
        stream = self._connection.get_next_available_stream_id()
        self._connection.send_headers(stream, list(headers.items()))
        self._connection.send_data(stream, struct.pack(">BI", 0, len(message)) + message, end_stream=True)
        self.socket.sendall(self._connection.data_to_send())

    def check_response(self) -> None:
        events = self._connection.receive_data(self.socket.recv(1 << 16))
        trailers = [header for event in events if isinstance(event, TrailersReceived) for header in event.headers]
        assert (b"grpc-status", b"0") in trailers, events
