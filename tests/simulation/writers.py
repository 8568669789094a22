"""Clients that abandon writes, continue at another node, and check that no older value comes back.

Some use the Python client's own retry steps. The others are like curl: they send a write once, and may see one of
their older values again, but only within the time that `docs/use/consistency.md` states.

A linearizable history allows both, as a write of unknown outcome may take effect at any later time. So the order
within each client is checked here.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

from raftkv_transport_http_falcon.problems import Problem, from_error

from raftkv_client.connections.http_codec import NotSent, Request, Response
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.retry_loop import Call, Pause, Steps, attempts
from raftkv_client.errors import ClientError
from raftkv_core import commands
from raftkv_core.errors import RequestError
from raftkv_core.values import raise_for_status
from tests.simulation.node import Died

if TYPE_CHECKING:
    from raftkv_server.node.assembly import Assembly
    from tests.simulation.node import Host
    from tests.simulation.world import World

REQUEST_S: Final = 1.0
"""A node's timeout for a write, `request_timeout_s`."""
ELECTION_S: Final = 2.0
"""A leader that was paused for less than this may accept an entry that another member sent before the pause."""
PROMISED_S: Final = 5.0
LATE_S: Final = PROMISED_S + REQUEST_S + ELECTION_S
TIMEOUTS_S = (0.3, 1.0, 3.0)
REMEMBERED_S: Final = 60
"""The value that the simulated nodes are configured with."""


class Writer:
    """The only writer of its key. It writes increasing numbers."""

    def __init__(self, world: World, number: int, *, is_plain: bool) -> None:
        self._world = world
        self._random = world.fork()
        self._key = f"writer{number}"
        self._is_plain = is_plain
        self._nodes = Nodes([f"http://{host}" for host in world.hosts], "", None, None)
        self._sent: dict[int, float] = {}
        """The time at which each number was sent."""
        self._newest = 0
        """The highest number that was acknowledged or read."""
        self._known_s = 0.0
        """The last time at which that number was known to be current."""

    async def run(self, until_s: float) -> None:
        loop = self._world.loop
        while loop.time() < until_s:
            await asyncio.sleep(self._random.uniform(0, 2 * self._world.plan.think_s))
            if self._random.random() < 0.6:
                await self._write()
            else:
                hosts = list(self._world.hosts.values())
                await self.check(self._random.choice(hosts))

    async def _write(self) -> None:
        number = len(self._sent) + 1
        began = self._sent[number] = self._world.loop.time()
        timeout = self._random.choice(TIMEOUTS_S)
        request = Request("PUT", f"/v1/kv/{self._key}", {}, b"%d" % number)
        try:
            if self._is_plain:
                answer = await self._send(self._nodes.current.host, request.encode(""), timeout)
                is_done = answer.status < 300
            else:
                call = Call(request, lambda _answer: True, timeout=timeout, is_sequenced=True)
                is_done = await self._run(attempts(self._nodes, call, 0.0, self._world.loop.time))
        except (OSError, ClientError) as error:
            self._world.trace(self._key, "gave up", number, began, str(error))
            if self._is_plain:
                self._nodes.leave(self._nodes.current)
            return
        if is_done:
            self._world.trace(self._key, "wrote", number)
            self._newest, self._known_s = number, self._world.loop.time()

    async def check(self, host: Host) -> None:
        """Read the key, and complain of an older value."""
        began = self._world.loop.time()
        try:
            record, _info = await host.calls(lambda parts: parts.store.get(self._key.encode(), timeout_s=REQUEST_S))
        except (RequestError, Died):
            return
        seen = 0 if record is None else int(record.value)
        self._world.trace(self._key, "read", seen, "after", self._newest)
        if seen >= self._newest:
            self._newest, self._known_s = seen, began
        elif not self._is_plain or self._sent.get(seen, 0.0) + LATE_S < self._known_s:
            self._world.referee.complain(
                f"{self._key} wrote {self._newest}, which was there {began - self._known_s:.3f} s ago, and {seen} is "
                f"back, which it sent {began - self._sent.get(seen, 0.0):.3f} s ago"
            )

    async def _run(self, steps: Steps[bool]) -> bool:
        """Carry out steps as the client's drivers do."""
        try:
            step = next(steps)
            while True:
                if isinstance(step, Pause):
                    await asyncio.sleep(step.seconds)
                    step = next(steps)
                    continue
                node, data, patience, _rivals = step
                try:
                    answer = await self._send(node.host, data, patience)
                except OSError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(answer)
        except StopIteration as end:
            return bool(end.value)

    async def _send(self, node_id: str, data: bytes, patience: float) -> Response:
        """Send a request. Once it reaches a machine, the node reads it when it runs, even if the client is gone."""
        host = self._world.hosts[node_id]
        life = host.life
        if life is None or not life.serving:
            raise NotSent("connection refused")
        answered: asyncio.Future[Response] = self._world.loop.create_future()

        async def answer() -> None:
            said = await _answer(life.node.parts, data)
            if not answered.done():
                answered.set_result(said)

        host.clock.when_running(lambda: life.process.start(answer()) if life.serving else None)
        await asyncio.wait((answered, life.over), timeout=patience, return_when=asyncio.FIRST_COMPLETED)
        if not answered.done():
            answered.cancel()
            raise ConnectionResetError("no answer")
        return answered.result()


async def _answer(parts: Assembly, data: bytes) -> Response:
    """Answer a put or an empty transaction as the HTTP transport does."""
    head, _, body = data.partition(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    key = dict(line.split(": ", 1) for line in lines).get("idempotency-key")
    options: dict[str, Any] = {"idempotency_key": key and key.encode()}
    method, target, _version = first.split(" ")
    path, _, query = target.partition("?")
    timeout_s = float(dict(parse_qsl(query)).get("timeout_s", REQUEST_S))
    name = path.removeprefix("/v1/kv/").encode()
    command = commands.put(name, body, **options) if method == "PUT" else commands.txn([], [], **options)
    answer = Response()
    try:
        raise_for_status(await parts.store.propose(command, timeout_s=timeout_s))
    except RequestError as error:
        problem: Problem = from_error(error)
        if problem.code == "turn_passed":
            problem.members["remembered_s"] = REMEMBERED_S
        answer.status = problem.status
        answer.body += problem.body()
    else:
        answer.status = 204
    return answer
