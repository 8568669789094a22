"""The workload's client over gRPC: etcd's own, for Go, in a process that relays requests (tests/etcd/go/relay).

etcd's protocol has no idempotency keys, so each write is sent once. It counts as not applied only if the node says
so, or if gRPC had no connection for it. After any other failure its outcome is unknown.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.robustness.client import ADMIN_TOKEN, ANSWER_S, MOVE_EVERY, Changed, NotApplied, Row, Unanswered
from tests.support.cluster import ClusterNode
from tools.go.programs import ROOT, GoProgram

__all__ = ["RELAY", "EtcdSession", "Relay", "relay"]

RELAY = GoProgram("etcd-relay", ROOT / "tests" / "etcd" / "go", "./relay")
LINE_BYTES_MAX = 1 << 28
DEADLINES_S = (ANSWER_S, ANSWER_S, 20.0)
"""The longest outlasts a node's own timeout, so that some clients get the node's error."""
EXPECTED = frozenset({"Unavailable", "ResourceExhausted"})
"""Statuses that a node may answer with, whatever happens to the machines."""


class Relay:
    """One client. It connects again whenever a request names another node."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def ask(self, node: ClusterNode, op: str, **fields: Any) -> dict[str, Any]:
        where = {"address": node.etcd_address, "netns": str(node.netns or ""), "token": ADMIN_TOKEN}
        self._process.stdin.write(json.dumps({"node": where, "op": op, **fields}).encode() + b"\n")
        line = await self._process.stdout.readline()
        assert line, "the relay has ended; see its standard error"
        return json.loads(line)


@asynccontextmanager
async def relay(program: Path) -> AsyncIterator[Relay]:
    """Run the program in a session of its own, where Ctrl-C does not reach it."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        program, stdin=pipe, stdout=pipe, limit=LINE_BYTES_MAX, start_new_session=True
    )
    try:
        yield Relay(process)
    finally:
        process.stdin.close()
        await process.communicate()


class EtcdSession:
    """A `Client` of the current `nodes`. It counts what happens in `happened`."""

    def __init__(
        self, nodes: Mapping[str, ClusterNode], choice: random.Random, through: Relay, happened: Counter[str]
    ) -> None:
        self._nodes = nodes
        self._choice = choice
        self._relay = through
        self._happened = happened
        self._move()

    async def get(self, key: str, level: str) -> Row | None:
        return (await self._read(key, level, prefix=False)).get(key)

    async def range(self, prefix: str, level: str) -> dict[str, Row]:
        return await self._read(prefix, level, prefix=True)

    async def _read(self, key: str, level: str, *, prefix: bool) -> dict[str, Row]:
        """etcd has no lease reads; a linearizable one promises no less."""
        answer = await self._call("read", key=key, prefix=prefix, stale=level == "stale")
        if "failure" in answer:
            raise Unanswered(answer["failure"]["text"])
        self._happened["read"] += 1
        return {found: Row(**row) for found, row in answer["rows"].items()}

    async def change(self, writes: Mapping[str, str | None], unchanged: Mapping[str, int]) -> Changed | None:
        answer = await self._call("change", writes=writes, unchanged=unchanged)
        if failure := answer.get("failure"):
            if not failure["sent"] or failure["outcome"] == "not_applied":
                raise NotApplied
            self._happened["write of unknown outcome"] += 1
            return None
        kind = "compare-and-swap" if unchanged else "delete" if None in writes.values() else "put"
        self._happened[kind if answer["ok"] else "refused compare-and-swap"] += 1
        return Changed(**answer)

    async def _call(self, op: str, **fields: Any) -> dict[str, Any]:
        if self._choice.randrange(MOVE_EVERY) == 0:
            self._move()
        answer = await self._relay.ask(self._node, op, seconds=self._choice.choice(DEADLINES_S), **fields)
        if failure := answer.get("failure"):
            if failure["outcome"]:
                assert failure["status"] in EXPECTED, failure
                assert failure["sent"], failure
                self._happened[f"error {failure['code']} ({failure['outcome']})"] += 1
            self._move()
            await asyncio.sleep(self._choice.uniform(0.02, 0.1))  # a refused client waits a little
        return answer

    def _move(self) -> None:
        self._node = self._choice.choice(list(self._nodes.values()))
