"""Clients for the tests. `h2` speaks HTTP/2 for them, and raises if the server breaks that protocol."""

from __future__ import annotations

import json
import socket
import struct
from collections import defaultdict, deque
from contextlib import suppress
from http.client import HTTPConnection, HTTPException
from urllib.parse import unquote

import h2.events
from google.protobuf import json_format
from h2.connection import H2Connection
from raftkv_transport_etcd.generated import etcd_pb2 as pb

from raftkv_testing.transport import open_socket
from raftkv_testing.transport_client import ANSWER_S

PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb", "Health": "grpc.health.v1", "Move": "raftkv.etcd"}
MESSAGES = {"Compact": "Compaction", "Observe": "Leader", "Propose": "Move"}
AUTH_MESSAGES = {
    "AuthEnable": ("Empty", "Change"),
    "UserGet": ("Name", "Roles"),
    "UserList": ("Empty", "UserList"),
    "UserDelete": ("Name", "Change"),
    "RoleAdd": ("Name", "Change"),
    "RoleGet": ("Role", "RoleGet"),
    "RoleList": ("Empty", "Roles"),
    "RoleDelete": ("Role", "Change"),
}
ONE_REQUEST = {"KV/RangeStream", "Maintenance/Snapshot", "Health/Watch"}
"""Streams that begin when the client has closed its side."""


def path_of(method):
    """`KV/Put` is `/etcdserverpb.KV/Put`."""
    return f"/{PACKAGES.get(method.partition('/')[0], 'etcdserverpb')}.{method}"


def kinds_of(method):
    """Return the classes of a method's request and response."""
    name = "HealthCheck" if method.startswith("Health/") else method.partition("/")[2]
    if name.startswith(("User", "Role", "AuthEnable")):
        request, response = AUTH_MESSAGES.get(name, (name, "Change"))
        return getattr(pb, f"Auth{request}Request"), getattr(pb, f"Auth{response}Response")
    request, response = (MESSAGES.get(name, name) + end for end in ("Request", "Response"))
    return getattr(pb, request.replace("RangeStream", "Range")), getattr(pb, response)


def framed(message):
    serialized = message.SerializeToString()
    return struct.pack(">BL", 0, len(serialized)) + serialized


def read_all(connection):
    """Return what arrives until the server closes the connection, or resets it because of unread input."""
    received = bytearray()
    with suppress(ConnectionError):
        while part := connection.recv(1 << 20):
            received += part
    return bytes(received)


class Failed(Exception):
    """A call ended with another status than OK."""

    def __init__(self, status, text, headers):
        super().__init__(f"{status}: {text}")
        self.said = status, text
        self.code, self.outcome = headers.get("raftkv-code"), headers.get("raftkv-outcome")
        self.detail = unquote(headers.get("raftkv-detail", ""))


class Answer:
    """What has arrived on one stream."""

    def __init__(self):
        self.headers, self.body, self.is_over, self.reset = {}, bytearray(), False, None


class Http2:
    """One connection. It writes only when it must, so that a recording ends with the request."""

    def __init__(self, address, *, token="", tls=None, reads=True):
        """Unless it `reads`, it never opens a window."""
        self.socket = open_socket(address)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.token, self.reads = token, reads
        self.answers = defaultdict(Answer)
        self.farewell = None
        self.ping_replies = []
        self._missing, self._head, self._is_owing = 0, b"", False
        self.h2 = H2Connection()
        self.h2.initiate_connection()

    def close(self):
        self.socket.close()

    def flush(self):
        self._is_owing = False
        if data := self.h2.data_to_send():
            self.socket.sendall(data)

    def begin(self, path, *headers, kind="application/grpc", verb="POST"):
        stream = self.h2.get_next_available_stream_id()
        pseudo = [(":method", verb), (":scheme", "http"), (":path", path), (":authority", "localhost")]
        token = [("token", self.token)] if self.token else []
        self.h2.send_headers(stream, [*pseudo, ("content-type", kind), *token, *headers])
        return stream

    def send(self, stream, data, *, end=False):
        rest = memoryview(data)
        while not self.answers[stream].is_over:
            room = min(self.h2.local_flow_control_window(stream), self.h2.max_outbound_frame_size)
            if len(rest) <= room:
                self.h2.send_data(stream, bytes(rest), end_stream=end)
                break
            if room:
                self.h2.send_data(stream, bytes(rest[:room]))
                rest = rest[room:]
            else:
                self.flush()
                self.read()
        self.flush()

    def read(self):
        if self._is_owing:
            self.flush()
        data = self.socket.recv(1 << 20)
        if not data:
            raise ConnectionError(f"the server closed the connection after {self.farewell}")
        at = 0
        while at < len(data):  # h2 refuses any frame after a GOAWAY, although running calls may finish
            step = self._next_frame(data, at)
            at += len(step)
            for event in self.h2.receive_data(step):
                self._note(event)

    def _next_frame(self, data, at):
        """Return the bytes up to the end of the current frame, or of its head."""
        if self._missing:
            step = data[at : at + self._missing]
            self._missing -= len(step)
            return step
        step = data[at : at + 9 - len(self._head)]
        self._head += step
        if len(self._head) == 9:
            self._missing, self._head = int.from_bytes(self._head[:3], "big"), b""
        return step

    def _note(self, event):
        answer = self.answers[getattr(event, "stream_id", 0)]
        if isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
            answer.headers |= {name.decode(): value.decode() for name, value in event.headers}
        elif isinstance(event, h2.events.DataReceived):
            answer.body += event.data
            self._is_owing = True
            if self.reads:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        elif isinstance(event, h2.events.StreamEnded):
            answer.is_over = True
        elif isinstance(event, h2.events.StreamReset):
            answer.is_over, answer.reset = True, event.error_code
        elif isinstance(event, h2.events.PingAckReceived):
            self.ping_replies.append(event.ping_data)
        elif isinstance(event, h2.events.ConnectionTerminated):
            self.farewell = event
            self.h2.state_machine.state = h2.connection.ConnectionState.CLIENT_OPEN

    def whole(self, stream):
        self.flush()
        while not self.answers[stream].is_over:
            self.read()
        return self.answers[stream]


class Stream:
    """One call of gRPC."""

    def __init__(self, client, method, *headers):
        self.client = client
        self.request, self.response = kinds_of(method)
        self.id = client.begin(path_of(method), *headers)
        self.answer = client.answers[self.id]

    def send(self, *, end=False, **fields):
        self.client.send(self.id, framed(self.request(**fields)), end=end)
        return self

    def cancel(self):
        self.client.h2.reset_stream(self.id, 8)
        self.client.flush()

    def __iter__(self):
        return self

    def __next__(self):
        answer, body = self.answer, self.answer.body
        while len(body) < 5 or len(body) < (end := 5 + int.from_bytes(body[1:5], "big")):
            if not answer.is_over:
                self.client.read()
            elif "grpc-status" not in answer.headers:
                raise ConnectionError(f"the stream was reset: {answer.reset}")
            elif status := int(answer.headers["grpc-status"]):
                raise Failed(status, unquote(answer.headers["grpc-message"]), answer.headers)
            else:
                assert not body
                raise StopIteration
        message = self.response.FromString(bytes(body[5:end]))
        del body[:end]
        return message


class Grpc(Http2):
    """`client("KV/Put", key=b"a")` returns the response, or raises Failed."""

    def __call__(self, method, **fields):
        (response,) = self.stream(method).send(end=True, **fields)
        return response

    def stream(self, method, *headers):
        return Stream(self, method, *headers)

    def responses(self, method, **fields):
        return self.stream(method).send(end=method in ONE_REQUEST, **fields)


class Json:
    """The same calls through the gateway. protobuf's own converter writes and reads the documents."""

    def __init__(self, address, routes, *, token=""):
        self._connection = HTTPConnection(*address, timeout=ANSWER_S)
        self._routes = routes
        self._headers = {"Authorization": token} if token else {}
        self._unread = deque()

    def close(self):
        self._connection.close()
        while self._unread:
            self._unread.pop().close()

    def __call__(self, method, **fields):
        return json_format.Parse(self._post(method, fields).read(), kinds_of(method)[1]())

    def responses(self, method, **fields):
        response = self._post(method, fields)
        self._unread.append(response)
        while line := response.readline():
            document = json.loads(line)
            if "error" in document:
                raise Failed(document["error"]["grpc_code"], document["error"]["message"], {})
            yield json_format.ParseDict(document["result"], kinds_of(method)[1]())

    def _post(self, method, fields):
        body = json_format.MessageToJson(kinds_of(method)[0](**fields), indent=None)
        try:
            self._connection.request("POST", f"/v3/{self._routes[method]}", body.encode(), self._headers)
            response = self._connection.getresponse()
        except HTTPException as error:
            raise ConnectionError(str(error)) from error
        if response.status != 200:
            document = json.loads(response.read())
            raise Failed(document["code"], document["message"], response.headers)
        return response
