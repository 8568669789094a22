"""An HTTP client that tracks the fate of each request: answered, certainly not sent, or unknown.

    reply = await session.call("PUT", "/v1/kv/a", b"1")        # NotSent, Lost

A session reuses its connection, and moves to another node after a failure.
"""

from __future__ import annotations

import asyncio
import json
import random
import uuid
from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

from raftkv_testing.deployment import Deployment

__all__ = ["Changed", "Client", "Lost", "NotApplied", "NotSent", "Reply", "Row", "Session", "Unanswered"]

ADMIN_TOKEN = "of-the-rig"
"""All clients send it. Only clusters with names ask for it."""
AS_ADMIN = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
CONNECT_S = 1.0
REQUEST_S = 1.5
"""The timeout that the client passes to the node."""
ANSWER_S = 3.0
"""The client's own timeout for an answer."""
MOVE_EVERY = 25
"""Average number of requests before a client changes nodes, so that every client uses every node."""
TRIES = 3
EXPECTED = frozenset({200, 204, 404, 412, 429, 503, 504, 507})
"""Any other status is a bug in the client or the node, whatever faults are injected."""


class NotSent(Exception):
    """The request never reached the node."""


class Lost(Exception):
    """The request may have reached the node."""


class Unanswered(Exception):
    """A read without an answer."""


class NotApplied(Exception):
    """A write that was certainly not applied."""


class Reply(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class Row(NamedTuple):
    value: str
    revision: int


class Changed(NamedTuple):
    ok: bool
    """Whether the condition held."""
    revision: int
    """The revision that the write made; 0 if it changed nothing."""


class Client(Protocol):
    """The interface that the workload uses, over HTTP (`Session`) or through etcd's client. Reads raise
    Unanswered.
    """

    async def get(self, key: str, level: str) -> Row | None: ...

    async def range(self, prefix: str, level: str) -> dict[str, Row]: ...

    async def change(self, writes: Mapping[str, str | None], unchanged: Mapping[str, int]) -> Changed | None:
        """Put several keys, or put or delete (None) one, if each key of `unchanged` is at that revision (0: absent).

        Returns None if the outcome is unknown. Raises NotApplied."""


class Session:
    """A client of the current `nodes`. The shared counter `refused` counts refusals by status and code."""

    def __init__(
        self, nodes: Mapping[str, Deployment], choice: random.Random, refused: Counter[tuple[int, str]]
    ) -> None:
        self._nodes = nodes
        self._choice = choice
        self._refused = refused
        self._node = choice.choice(list(nodes.values()))
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def get(self, key: str, level: str) -> Row | None:
        reply = await self.read(f"/v1/kv/{key}?level={level}")
        return Row(reply.body.decode(), int(reply.headers["etag"].strip('"'))) if reply.status == 200 else None

    async def range(self, prefix: str, level: str) -> dict[str, Row]:
        page = (await self.read(f"/v1/kv?prefix={prefix}&limit=1000&level={level}")).json()
        assert not page["more"], f"{prefix} has more rows than a page"
        return {row["key"]: Row(row["value"], row["mod_revision"]) for row in page["rows"]}

    async def change(self, writes: Mapping[str, str | None], unchanged: Mapping[str, int]) -> Changed | None:
        if len(writes) > 1:
            return await self._transact(writes, unchanged)
        ((key, value),) = writes.items()
        condition = {}
        if unchanged:
            condition = {"If-Match": f'"{unchanged[key]}"'} if unchanged[key] else {"If-None-Match": "*"}
        method, body = ("DELETE", b"") if value is None else ("PUT", value.encode())
        reply = await self.write(method, f"/v1/kv/{key}", body, condition)
        if reply is None:
            return None
        if reply.status == 412:
            return Changed(False, 0)
        if value is None:
            return Changed(True, int(reply.headers["raftkv-revision"]) if int(reply.headers["raftkv-deleted"]) else 0)
        return Changed(True, int(reply.headers["etag"].strip('"')))

    async def _transact(self, writes: Mapping[str, str | None], unchanged: Mapping[str, int]) -> Changed | None:
        compares = [
            {"key": key, "target": "mod_revision" if revision else "version", "operator": "=", "value": revision}
            for key, revision in unchanged.items()
        ]
        puts = [{"op": "put", "key": key, "value": value} for key, value in writes.items()]
        body = json.dumps({"compare": compares, "then": puts, "else": []}).encode()
        reply = await self.write("POST", "/v1/txn", body, {"Content-Type": "application/json"})
        if reply is None:
            return None
        return Changed(True, reply.json()["revision"]) if reply.json()["succeeded"] else Changed(False, 0)

    async def read(self, path: str, timeout_s: float = REQUEST_S) -> Reply:
        """Return a reply with status 200 or 404. Raises Unanswered."""
        try:
            reply = await self.call("GET", f"{path}{'&' if '?' in path else '?'}timeout_s={timeout_s}")
        except (NotSent, Lost) as error:
            raise Unanswered(str(error)) from error
        if reply.status not in (200, 404):
            self._refuse(reply)
            raise Unanswered(f"{reply.status}")
        if "level=stale" not in path:
            assert reply.headers["raftkv-level"] != "stale", "a stale read was passed off as a better one"
        return reply

    async def write(self, method: str, path: str, body: bytes, headers: Mapping[str, str]) -> Reply | None:
        """Return the reply to a successful write or a failed condition; None if the outcome is unknown.

        Retries with the same idempotency key, usually at another node. Raises NotApplied.
        """
        once = {**headers, "Idempotency-Key": uuid.UUID(int=self._choice.getrandbits(128)).hex}
        unknown = False
        for _try in range(self._choice.randint(1, TRIES)):
            try:
                reply = await self.call(
                    method, f"{path}{'&' if '?' in path else '?'}timeout_s={REQUEST_S}", body, once
                )
            except NotSent:
                continue
            except Lost:
                unknown = True
                continue
            if reply.status < 300 or reply.status == 412:
                return reply
            unknown = self._refuse(reply) == "unknown" or unknown
            self._move()
        if not unknown:
            raise NotApplied
        return None

    def _refuse(self, reply: Reply) -> str:
        problem = reply.json()
        assert reply.status in EXPECTED, problem
        self._refused[reply.status, problem["code"]] += 1
        return str(problem["outcome"])

    async def call(
        self, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] | None = None
    ) -> Reply:
        """Send one request and return the reply, whatever its status. Raises NotSent or Lost."""
        if self._choice.randrange(MOVE_EVERY) == 0:
            self._move()
        try:
            if self._streams is None:
                self._streams = await asyncio.wait_for(self._connect(), CONNECT_S)
        except (OSError, asyncio.TimeoutError) as error:
            self._move()
            await asyncio.sleep(self._choice.uniform(0.02, 0.1))  # back off before the next attempt
            raise NotSent(str(error)) from error
        reader, writer = self._streams
        try:
            return await asyncio.wait_for(_exchange(reader, writer, method, path, body, headers or {}), ANSWER_S)
        except (OSError, EOFError, asyncio.TimeoutError) as error:
            self._move()
            raise Lost(repr(error)) from error

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        unconnected = self._node.open_socket()
        try:
            unconnected.setblocking(False)
            await asyncio.get_running_loop().sock_connect(unconnected, ("127.0.0.1", self._node.port))
            return await asyncio.open_connection(sock=unconnected)
        except BaseException:
            unconnected.close()
            raise

    def _move(self) -> None:
        self.close()
        self._node = self._choice.choice(list(self._nodes.values()))

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].transport.abort()
            self._streams = None


async def _exchange(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    method: str,
    path: str,
    body: bytes,
    headers: Mapping[str, str],
) -> Reply:
    fields = {"Host": "127.0.0.1", "Content-Length": str(len(body)), **AS_ADMIN, **headers}
    head = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
    writer.write("\r\n".join(head).encode() + body)
    await writer.drain()
    status, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()
    answered = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines if line)}
    length = int(answered.get("content-length", "0"))
    return Reply(int(status.split()[1]), answered, await reader.readexactly(length))
