"""A small transport and its client, to test the contract on: length-prefixed msgpack, one request at a time."""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Iterator
from typing import Any

from msgspec import msgpack

from raftkv_core import commands, errors
from raftkv_core.addresses import Address
from raftkv_core.commands import Operator, Outcome, Target
from raftkv_core.errors import InvalidRequest, Refused, RequestError
from raftkv_core.hookspecs import TransportPlugin
from raftkv_server.frontend import Client as Connection
from raftkv_server.frontend import ServingSettings, StreamTransport, in_workers, raise_for_status
from raftkv_testing.transport_client import Client, Event, Got, open_socket

FRAME_BYTES_MAX = 3 << 20

Answer = dict[str, Any]


class ReferenceSettings(ServingSettings):
    transport = "reference"
    bind: str = "127.0.0.1:7000"


class ReferenceTransport(StreamTransport):
    async def read(self, client: Connection) -> Answer:
        return msgpack.decode(await read_frame(client), type=dict)

    def token(self, request: Answer) -> bytes | None:
        return request["token"].encode()

    async def answer(self, request: Answer) -> bytes | AsyncIterator[bytes]:
        return self.watch(request) if request["op"] == "watch" else frame(await self.perform(request))

    async def perform(self, request: Answer) -> Answer:
        op, key = request["op"], request.get("key", b"")
        if op == "get":
            record, info = await self.store.get(key, **request["options"])
            return {"value": None if record is None else record.value, **info._asdict()}
        if op == "range":
            page = await self.store.range(key, request["end"], limit=request["limit"])
            return {"rows": [(found, record.value) for found, record in page.rows]}
        if op == "put":
            command = commands.put(key, request["value"])
        elif op == "delete":
            command = commands.delete(key)
        else:
            absent = commands.compare(key, Target.VERSION, Operator.EQUAL, 0)
            command = commands.txn([absent], [commands.op_put(key, request["value"])])
        return self.outcome(op, await self.store.propose(command))

    def outcome(self, op: str, outcome: Outcome) -> Answer:
        if op == "create" and not raise_for_status(outcome).payload[0]:
            raise Refused("the compare does not hold")
        return {"revision": raise_for_status(outcome).revision}

    async def watch(self, request: Answer) -> AsyncIterator[bytes]:
        async for page in self.store.watch(request["after"]):
            for change in page.changes:
                value = None if change.record is None else change.record.value
                yield frame({"event": (change.revision, change.key, value)})

    def failure(self, error: RequestError) -> bytes:
        return frame({"error": type(error).__name__, "message": str(error)})


async def read_frame(client: Connection) -> bytes:
    (length,) = struct.unpack(">I", await client.readexactly(4))
    if length > FRAME_BYTES_MAX:
        raise InvalidRequest(f"a request has at most {FRAME_BYTES_MAX} bytes, not {length}")
    return await client.readexactly(length)


def frame(answer: Answer) -> bytes:
    data = msgpack.encode(answer)
    return struct.pack(">I", len(data)) + data


class ReferenceClient(Client):
    def __init__(self, address: Address, token: str = "") -> None:
        self.socket = open_socket(address)
        self.token = token

    def send(self, op: str, **request: Any) -> None:
        self.socket.sendall(frame({"op": op, "token": self.token, **request}))

    def receive(self) -> Answer:
        (length,) = struct.unpack(">I", self.read(4))
        answer: Answer = msgpack.decode(self.read(length))
        if "error" in answer:
            raise getattr(errors, answer["error"])(answer["message"])
        return answer

    def read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            part = self.socket.recv(count - len(data))
            if not part:
                raise ConnectionError("the server hung up")
            data += part
        return data

    def ask(self, op: str, **request: Any) -> Answer:
        self.send(op, **request)
        return self.receive()

    def put(self, key: bytes, value: bytes) -> int:
        return int(self.ask("put", key=key, value=value)["revision"])

    def delete(self, key: bytes) -> int:
        return int(self.ask("delete", key=key)["revision"])

    def create(self, key: bytes, value: bytes) -> int:
        return int(self.ask("create", key=key, value=value)["revision"])

    def get(self, key: bytes, **options: Any) -> Got:
        return Got(**self.ask("get", key=key, options={k: v for k, v in options.items() if v is not None}))

    def range(self, start: bytes, end: bytes | None, limit: int) -> list[tuple[bytes, bytes]]:
        return [tuple(row) for row in self.ask("range", key=start, end=end, limit=limit)["rows"]]

    def watch(self, after: int) -> Iterator[Event]:
        self.send("watch", after=after)
        while True:
            yield Event(*self.receive()["event"])

    def close(self) -> None:
        self.socket.close()


PROCESS = in_workers(ReferenceSettings, load="tests.testing.reference_transport:ReferenceTransport")
IN_PROCESS = TransportPlugin(
    "reference",
    ReferenceSettings,
    load="tests.testing.reference_transport:ReferenceTransport",
    listeners=PROCESS.listeners,
)
