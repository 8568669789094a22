"""An admin gives and withdraws rights while clients try everything with all tokens, also with withdrawn ones.

    with Tenants(cluster.nodes, seed=1) as tenants:
        ... faults ...
        breaches = tenants.finish()             # reads and writes that should have been refused, one sentence each

Each name gets one right on one area, and later loses it. No write may succeed that was sent after that. No read may
either, if all members confirmed the change; otherwise none that was sent `CUT_OFF_S` later.
"""

import asyncio
import itertools
import json
import random
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from tests.robustness.client import EXPECTED, Lost, NotSent, Session
from tests.robustness.cluster import CUT_OFF_S
from tests.robustness.holders import Place

CLIENTS = 3
AREAS = 2
THINK_S = 0.03
CHANGE_S = 1.0
TRIED = 24
"""Clients use the tokens of this many newest names, which outlasts `CUT_OFF_S`."""

READS = {
    "get": ("GET", "/v1/kv/{area}k?timeout_s=1"),
    "stale get": ("GET", "/v1/kv/{area}k?level=stale"),
    "stale list": ("GET", "/v1/kv?prefix={area}&level=stale"),
    "changes": ("GET", "/v1/changes?prefix={area}&after={after}"),
}
WRITES = {"put": ("PUT", "/v1/kv/{area}k?timeout_s=1"), "transaction": ("POST", "/v1/txn?timeout_s=1")}


@dataclass
class Grant:
    name: str
    token: str
    token_id: str
    right: str
    area: str
    writes_end_s: float = inf
    reads_end_s: float = inf

    def breach(self, kind, area, sent_s):
        """Say why a request must not have succeeded; "" if it may have."""
        if area != self.area or (kind in WRITES and self.right != "write"):
            return f"{self.name} may {self.right} {self.area}*, and its {kind} in {area} succeeded"
        late_s = sent_s - (self.writes_end_s if kind in WRITES else self.reads_end_s)
        return f"a {kind} of {self.name} succeeded {late_s:.3f} s too late" if late_s > 0 else ""


class Tenants:
    """Runs the admin and the clients in a thread, and collects breaches."""

    def __init__(self, nodes, *, seed):
        self.happened = Counter()
        self._nodes = nodes
        self._choice = random.Random(f"{seed} tenants")
        self._grants = []
        self._breaches = []
        self._refused, self._seen = set(), set()
        """Values whose write was refused for lack of a right, and values that were read."""
        self._numbers = itertools.count(1)
        self._revision = 0
        self._stopping = False
        self._failure = None
        self._thread = threading.Thread(target=self._run, name="tenants", daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_error):
        self._stopping = True
        self._thread.join()

    def finish(self):
        self.__exit__()
        if self._failure is not None:
            raise AssertionError("a client with a name met what it did not expect") from self._failure
        return [*self._breaches[:10], *(f"{value} was refused, and read" for value in self._refused & self._seen)]

    def _run(self):
        async def work():
            await asyncio.gather(self._administer(), *(self._client() for _ in range(CLIENTS)))

        try:
            asyncio.run(work())
        except BaseException as error:  # noqa: BLE001 - the test's thread raises it
            self._failure = error

    # ---------------------------------------------------------------- the admin

    async def _administer(self):
        while not self._stopping:
            await self._give()
            await asyncio.sleep(self._choice.uniform(0, CHANGE_S))
            standing = [grant for grant in self._grants if grant.writes_end_s == inf]
            if len(standing) > 2:
                await self._withdraw(standing[0])

    async def _give(self):
        name, right = f"tenant{next(self._numbers)}", self._choice.choice(["read", "write"])
        area = self._area()
        reply = await self._manage("POST", f"/v1/names/{name}", json.dumps({right: [f"{area}*"]}).encode())
        if reply is not None and reply.status < 300:
            self._grants.append(Grant(name, reply.json()["token"], reply.json()["id"], right, area))

    async def _withdraw(self, grant):
        what = self._choice.choice(["", f"?id={grant.token_id}", f"?{grant.right}={grant.area}*"])
        while not self._stopping:
            reply = await self._manage("DELETE", f"/v1/names/{grant.name}{what}")
            if reply is not None and reply.status < 429:  # a refusal means that an earlier attempt was applied
                is_confirmed = reply.status == 200 and not reply.json()["unconfirmed"]
                grant.writes_end_s = time.monotonic()
                grant.reads_end_s = grant.writes_end_s + (0 if is_confirmed else CUT_OFF_S)
                self.happened["right withdrawn" + ("" if is_confirmed else " without confirmation")] += 1
                return
            await asyncio.sleep(THINK_S)

    async def _manage(self, method, path, body=b""):
        places = {name: Place(node.management_port, node.netns) for name, node in self._nodes.items()}
        session = Session(places, self._choice, Counter())
        try:
            reply = await session.call(method, path, body, {"Content-Type": "application/json"})
        except (NotSent, Lost):
            return None
        finally:
            session.close()
        assert reply.status in EXPECTED or reply.json()["code"] in ("no_such_name", "not_granted"), reply
        return reply

    # ---------------------------------------------------------------- the clients

    def _area(self):
        return f"tenants/{self._choice.randrange(AREAS)}/"

    async def _client(self):
        session = Session(self._nodes, self._choice, Counter())
        try:
            while not self._stopping:
                await asyncio.sleep(self._choice.uniform(0, 2 * THINK_S))
                if self._grants:
                    with suppress(NotSent, Lost):
                        await self._try(
                            session, self._choice.choice(self._grants[-self._choice.choice([4, TRIED]) :])
                        )
        finally:
            session.close()

    async def _try(self, session, grant):
        kind, (method, path) = self._choice.choice([*READS.items(), *WRITES.items()])
        area = self._choice.choice([grant.area, self._area()])
        value = f"{grant.name} {next(self._numbers)}"
        body, headers = (value if kind == "put" else ""), {"Authorization": f"Bearer {grant.token}"}
        if kind == "transaction":
            body = json.dumps({"then": [{"op": "put", "key": f"{area}k", "value": value}]})
            headers["Content-Type"] = "application/json"
        sent_s = time.monotonic()
        reply = await session.call(method, path.format(area=area, after=self._revision), body.encode(), headers)
        assert reply.status in EXPECTED | {401, 403, 410}, reply
        if reply.status in (401, 403):
            self._refused.add(value)
            self.happened[f"refused ({reply.status})"] += 1
        elif reply.status < 429:  # "not found" reveals something too
            self.happened["write" if kind in WRITES else "read"] += 1
            self._revision = int(reply.headers.get("raftkv-revision", self._revision))
            if breach := grant.breach(kind, area, sent_s):
                self._breaches.append(breach)
            if kind.endswith("get") and reply.status == 200:
                self._seen.add(seen := reply.body.decode())
                if reply.headers["raftkv-writer"] != seen.split()[0]:
                    self._breaches.append(f"{seen} is said to be written by {reply.headers['raftkv-writer']}")
