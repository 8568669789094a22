"""Clients that write, compare-and-set and read registers at every level, with retries, and their history."""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Any

from raftkv_core import commands
from raftkv_core.commands import Operator, Outcome, Status, Target
from raftkv_core.commands.row_encoding import decode_record
from raftkv_core.errors import RequestError
from raftkv_testing.linearizability import Operation, Undecided, linearizable
from tests.simulation.node import Died

if TYPE_CHECKING:
    from raftkv_server.node.assembly import Assembly
    from tests.simulation.node import Host
    from tests.simulation.world import World

KEYS = (b"x", b"y", b"z")
ATTEMPTS = 4


class History:
    """The observations of all clients. Time is a counter of the starts and ends of operations."""

    def __init__(self, world: World) -> None:
        self.operations: dict[bytes, list[Operation]] = {key: [] for key in KEYS}
        self.done = 0
        self.unknown = 0
        self._world = world
        self._counter = itertools.count(1)
        self._versions: dict[tuple[bytes, int], bytes] = {}
        self._revisions: dict[bytes, int] = {}
        """The revision of each value: a command takes effect only once."""
        self._stale: list[tuple[bytes, int, int, str]] = []

    def now(self) -> int:
        return next(self._counter)

    def add(self, key: bytes, operation: Operation) -> None:
        self.operations[key].append(operation)
        if operation.end is None:
            self.unknown += 1
        else:
            self.done += 1

    def version(self, key: bytes, revision: int, value: bytes) -> None:
        """Record that a client saw this value at this revision."""
        known = self._versions.setdefault((key, revision), value)
        if known != value:
            self._world.referee.complain(f"{key!r} has {known!r} and {value!r} at revision {revision}")
        known_revision = self._revisions.setdefault(value, revision)
        if known_revision != revision:
            self._world.referee.complain(
                f"{value!r} was written once and is there as of revision {known_revision} and of {revision}: "
                "a command was carried out twice"
            )

    def stale(self, key: bytes, seen_revision: int, as_of: int, who: str) -> None:
        self._stale.append((key, seen_revision, as_of, who))

    def check(self) -> int:
        """Complain of impossible histories. Return how many registers could not be decided."""
        undecided = 0
        for key, operations in self.operations.items():
            try:
                if not linearizable(operations):
                    self._world.referee.complain(f"what was seen of {key!r} is not linearizable: {operations}")
            except Undecided:
                undecided += 1
        for key, seen, as_of, who in self._stale:
            between = [rev for (other, rev) in self._versions if other == key and seen < rev <= as_of]
            if between:
                self._world.referee.complain(
                    f"a stale read on {who} at revision {as_of} saw {key!r} of revision {seen}, not of {between[0]}"
                )
        return undecided


class Client:
    """Runs one operation at a time, and stays with a node until that node fails."""

    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._name = f"c{number}"
        self._random = world.fork()
        self._count = 0
        self._host: Host | None = None
        self._known: dict[bytes, bytes] = {}

    async def run(self, until_s: float) -> None:
        loop = asyncio.get_running_loop()
        while loop.time() < until_s:
            await asyncio.sleep(self._random.uniform(0, 2 * self._world.plan.think_s))
            await self.one()

    async def one(self) -> None:
        choice, key = self._random.random(), self._random.choice(KEYS)
        if choice < 0.35:
            await self._write(key)
        elif choice < 0.5 and key in self._known:
            await self._cas(key, self._known[key])
        elif choice < 0.75:
            await self._read(key, "linearizable")
        elif choice < 0.9:
            await self._read(key, "lease")
        else:
            await self._read(key, "stale")

    async def write_and_read(self, writer: Host, reader: Host) -> None:
        """Write at one node, then make a lease read at another."""
        key = self._random.choice(KEYS)
        self._host = writer
        await self._write(key)
        self._host = reader
        await self._read(key, "lease")

    # ---------------------------------------------------------------- operations

    async def _write(self, key: bytes) -> None:
        value, token = self._new_value(), self._token()
        begin = self._world.history.now()
        outcome = await self._propose(commands.put(key, value, idempotency_key=token), retry=token is not None)
        if isinstance(outcome, Outcome) and outcome.status == Status.OK:
            self._world.history.version(key, outcome.revision, value)
            self._known[key] = value
        self._note(key, "write", begin, outcome, value=value)

    async def _cas(self, key: bytes, expected: bytes) -> None:
        value, token = self._new_value(), self._token()
        begin = self._world.history.now()
        command = commands.txn(
            [commands.compare(key, Target.VALUE, Operator.EQUAL, expected)],
            [commands.op_put(key, value)],
            [commands.op_get(key)],
            idempotency_key=token,
        )
        outcome = await self._propose(command, retry=token is not None)
        succeeded, seen = True, None
        if isinstance(outcome, Outcome) and outcome.status == Status.OK:
            if not isinstance(outcome.payload, (list, tuple)):
                self._world.referee.complain(f"a compare-and-set of {key!r} was told {outcome}, another's outcome")
                return
            succeeded, payloads = outcome.payload
            if succeeded:
                self._world.history.version(key, outcome.revision, value)
                self._known[key] = value
            else:
                rows = payloads[0]
                seen = decode_record(rows[0][1]).value if rows else None
                if seen is not None:
                    self._known[key] = seen
        self._note(key, "cas", begin, outcome, value=value, expected=expected, seen=seen, succeeded=succeeded)

    async def _read(self, key: bytes, level: Any) -> None:
        begin = self._world.history.now()
        host = self._pick()
        if host is None:
            return
        try:
            record, info = await host.calls(
                lambda parts: parts.store.get(key, level=level, timeout_s=self._patience())
            )
        except (RequestError, Died) as error:
            self._world.trace(self._name, "read failed", host.node_id, level, type(error).__name__)
            self._host = None
            return
        seen = None if record is None else record.value
        self._world.trace(self._name, level, host.node_id, key, seen, info.revision)
        history = self._world.history
        if record is not None:
            history.version(key, record.mod_revision, record.value)
            self._known[key] = record.value
        if level == "stale":
            history.stale(key, 0 if record is None else record.mod_revision, info.revision, host.node_id)
            history.done += 1
        else:
            history.add(key, Operation("read", begin, history.now(), seen=seen))

    def _note(self, key: bytes, kind: Any, begin: int, outcome: Outcome | bool | None, **seen: Any) -> None:
        """`outcome`: None if it is not known, False if it certainly had no effect."""
        history = self._world.history
        self._world.trace(self._name, kind, key, outcome and tuple(outcome), *seen.values())
        if outcome is None:
            history.add(key, Operation(kind, begin, None, value=seen["value"], expected=seen.get("expected")))
        elif isinstance(outcome, Outcome):
            if outcome.status != Status.OK:
                self._world.referee.complain(f"{kind} of {key!r} was answered {outcome}")
            history.add(key, Operation(kind, begin, history.now(), **seen))

    # ---------------------------------------------------------------- retries

    async def _propose(self, command: bytes, *, retry: bool) -> Any:
        """Return the outcome; None if it is unknown, False if the command was certainly not applied."""
        known = False
        for _attempt in range(ATTEMPTS):
            host = self._pick()
            if host is None:
                return None if known is None else known
            try:
                return await host.calls(lambda parts: parts.store.propose(command, timeout_s=self._patience()))
            except Died:
                known = None
            except RequestError as error:
                self._world.trace(self._name, "write failed", host.node_id, error.outcome, str(error))
                if error.outcome == "unknown":
                    known = None
            self._host = None
            if known is None and not retry:
                return None
        return known

    def _pick(self) -> Host | None:
        host = self._host
        if host is None or host.parts is None:
            serving = [host for host in self._world.hosts.values() if host.parts is not None]
            host = self._host = self._random.choice(serving) if serving else None
        return host

    def _patience(self) -> float:
        return self._random.choice((0.2, 0.5, 1.0))

    def _token(self) -> bytes | None:
        return b"%s-%d" % (self._name.encode(), self._count) if self._random.random() < 0.7 else None

    def _new_value(self) -> bytes:
        self._count += 1
        value = b"%s.%d " % (self._name.encode(), self._count)
        return value + bytes(self._random.choice((0, 0, 0, 0, 1_000)))


async def write_once(parts: Assembly, key: bytes, value: bytes, timeout_s: float) -> Outcome:
    """Write once, to check that the cluster accepts writes."""
    return await parts.store.propose(commands.put(key, value), timeout_s=timeout_s)
