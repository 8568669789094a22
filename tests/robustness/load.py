"""Clients that write continuously and keep a ledger, against which a node is checked.

    with Load(node) as load:
        load.wait_for(100)               # answers
        ... a fault, and a restart ...
    assert load.ledger.faults(rows(node)) == []

An acknowledged write must be present, a refused one must be absent, and one with an unknown outcome may be either. A
key whose outcome is unknown is never written again, because such a write may be applied late.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections.abc import Mapping
from types import TracebackType

from raftkv_testing.deployment import DEADLINE_S, Deployment, wait_for

Value = bytes | None

KEYS = 10
"""Number of keys per client."""


class Ledger:
    """The values that each key may hold. None stands for an absent key."""

    def __init__(self) -> None:
        self.may_be: dict[bytes, set[Value]] = {}
        self.acknowledged = 0
        self.unknown = 0
        self.refused: dict[tuple[int, str], int] = {}
        """How often each status and code was given."""
        self.revision = 0
        """The highest acknowledged revision."""

    def faults(self, rows: Mapping[bytes, bytes]) -> list[str]:
        """Describe each difference between the store and the ledger."""
        found = [f"{key!r} was never written" for key in rows.keys() - self.may_be.keys()]
        for key, may_be in self.may_be.items():
            value = rows.get(key)
            if value not in may_be:
                found.append(f"{key!r} is {_short(value)}, not one of {sorted(map(_short, may_be))}")
        return found

    def removed_all(self, revision: int) -> None:
        """Record an acknowledged delete of all keys."""
        self.may_be = {key: {None} for key in self.may_be}
        self.revision = revision

    def add(self, other: Ledger) -> None:
        """Merge in a ledger of other keys."""
        self.may_be.update(other.may_be)
        self.acknowledged += other.acknowledged
        self.unknown += other.unknown
        for refusal, times in other.refused.items():
            self.refused[refusal] = self.refused.get(refusal, 0) + times
        self.revision = max(self.revision, other.revision)


def _short(value: Value) -> str:
    return "missing" if value is None else value[:40].decode(errors="replace")


class Client(threading.Thread):
    """Writes to keys of its own, one request at a time, and reuses its connection."""

    def __init__(self, node: Deployment, name: str, value_bytes: int, deadline_s: float) -> None:
        super().__init__(name=name)
        self.ledger = Ledger()
        self.slowest_s = 0.0
        """Longest time from a request to its answer, or to the end of its connection."""
        self.stopping = threading.Event()
        self.hung = 0
        """Requests that neither were answered nor lost their connection within the deadline."""
        self._node = node
        self._value_bytes = value_bytes
        self._deadline_s = deadline_s
        self._connection: http.client.HTTPConnection | None = None
        self._lives = [0] * KEYS
        """For each slot, the number of keys abandoned after an unknown outcome."""

    def run(self) -> None:
        count = 0
        while not self.stopping.is_set():
            count += 1
            self._write(count)
        self._hang_up()

    def _write(self, count: int) -> None:
        place = count % KEYS
        key = f"{self.name}-{place}-{self._lives[place]}".encode()
        value: Value = b"%s %d " % (key, count)
        value = None if count % 7 == 0 else value.ljust(self._value_bytes, b".")
        began = time.monotonic()
        outcome = self._send(key, value)
        self.slowest_s = max(self.slowest_s, time.monotonic() - began)
        may_be = self.ledger.may_be.setdefault(key, {None})
        if outcome == "applied":
            may_be.clear()
            self.ledger.acknowledged += 1
        if outcome != "not_applied":
            may_be.add(value)
        if outcome == "unknown":
            self.ledger.unknown += 1
            self._lives[place] += 1

    def _send(self, key: bytes, value: Value) -> str:
        """Send a write, and return `applied`, `not_applied` or `unknown`."""
        try:
            connection = self._connect()
        except OSError:
            self.stopping.wait(0.01)
            return "not_applied"
        try:
            connection.request("DELETE" if value is None else "PUT", f"/v1/kv/{key.decode()}", value)
            answer = connection.getresponse()
            body = answer.read()
        except (OSError, http.client.HTTPException) as error:
            self.hung += isinstance(error, TimeoutError)
            self._hang_up()
            return "unknown"
        if answer.status < 300:
            self.ledger.revision = max(self.ledger.revision, int(answer.headers["Raftkv-Revision"]))
            return "applied"
        problem = json.loads(body)
        refusal = answer.status, problem["code"]
        self.ledger.refused[refusal] = self.ledger.refused.get(refusal, 0) + 1
        self.stopping.wait(0.005)  # back off before the next attempt
        return str(problem["outcome"])

    def _connect(self) -> http.client.HTTPConnection:
        if self._connection is None:
            connection = http.client.HTTPConnection("127.0.0.1", self._node.port, timeout=self._deadline_s)
            connection.connect()
            self._connection = connection
        return self._connection

    def _hang_up(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class Load:
    """Clients that write for the length of a `with` block. `name` keeps their keys apart from those of
    other loads.
    """

    def __init__(
        self, node: Deployment, name: str = "w", *, clients: int = 6, value_bytes: int = 200, deadline_s: float = 20.0
    ) -> None:
        self._clients = [Client(node, f"{name}{number}", value_bytes, deadline_s) for number in range(clients)]

    def __enter__(self) -> Load:
        for client in self._clients:
            client.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for client in self._clients:
            client.stopping.set()
        for client in self._clients:
            client.join()

    @property
    def acknowledged(self) -> int:
        return sum(client.ledger.acknowledged for client in self._clients)

    def wait_for(self, writes: int, deadline_s: float = DEADLINE_S) -> None:
        """Wait until `writes` more writes are acknowledged."""
        wanted = self.acknowledged + writes
        wait_for(lambda: self.acknowledged >= wanted, f"{writes} acknowledged writes", deadline_s)

    @property
    def hung(self) -> int:
        return sum(client.hung for client in self._clients)

    @property
    def slowest_s(self) -> float:
        return max(client.slowest_s for client in self._clients)

    @property
    def ledger(self) -> Ledger:
        """The merged ledger of all clients. Read it after the block."""
        whole = Ledger()
        for client in self._clients:
            whole.add(client.ledger)
        return whole
