"""Clients that set and remove nested quotas and write below them, and the promises of those quotas.

- After every entry, on every node, the use of each quota equals the keys that it has counted.
- A quota that is in force does not grow beyond its limits.
- Once the faults are over, every count comes to its end, whichever leaders began it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

from raftkv_core import commands
from raftkv_core.commands import Op, Status, decode_record
from raftkv_core.commands.entries import decode_entry, operation_of
from raftkv_core.errors import RequestError
from raftkv_core.values import Entry, EntryKind, Quota
from raftkv_server.fsm.quotas import read_quotas
from raftkv_server.fsm.state import StateMachine
from tests.server.fsm.checks import Pending
from tests.simulation.node import Died

if TYPE_CHECKING:
    from tests.simulation.node import Host
    from tests.simulation.world import World

PREFIXES = (b"t/", b"t/a/", b"t/b/")
KEYS = [b"t/%s/%d" % (folder, number) for folder in (b"a", b"b", b"c") for number in range(8)]
STEP_KEYS = 2
"""A count then takes up to twelve entries, so that writes and faults come in between."""


class Tenants:
    def __init__(self, world: World) -> None:
        self.seen: Counter[str] = Counter()
        self._world = world
        self._randoms = [world.fork() for _ in range(world.plan.tenants)]
        self._before: dict[bytes, Quota] = {}
        self._index = 0

    async def run(self, until_s: float) -> None:
        await asyncio.gather(*(self._client(number, until_s) for number in range(len(self._randoms))))

    async def _client(self, number: int, until_s: float) -> None:
        world, choice = self._world, self._randoms[number]
        while world.loop.time() < until_s:
            await asyncio.sleep(choice.uniform(0, world.plan.think_s / 4))
            command = self._command(number)
            with suppress(Died, RequestError):
                host = choice.choice(list(world.hosts.values()))
                outcome = await host.calls(lambda parts, sent=command: parts.store.propose(sent, timeout_s=0.5))
                self.seen["writes refused by a quota"] += outcome.status == Status.QUOTA_EXCEEDED

    def _command(self, number: int) -> bytes:
        choice = self._randoms[number]
        (key, other), prefix = choice.sample(KEYS, 2), choice.choice(PREFIXES)
        value, lease = bytes(choice.randrange(20)), choice.getrandbits(62) + 2
        weighted = {
            commands.put(key, value): 8,
            commands.put(key, value, lease=lease, ttl_ms=500): 2,
            commands.txn([], commands.op_puts(choice.sample(KEYS, 8), [value] * 8)): 2,
            commands.txn([], [commands.op_put(key, value), commands.op_delete(other)]): 2,
            commands.txn([], [commands.op_delete_range(key, key[:-1] + b"9")]): 1,
            commands.quota_set(prefix, choice.choice((None, 4, 12)), choice.choice((None, 80, 250))): 2,
            commands.quota_remove(prefix): 1,
        }
        return choice.choices([*weighted], [*weighted.values()])[0]

    def check_machine(self, host: Host, machine: StateMachine, entry: Entry | None = None) -> None:
        """Check a node after it applied an entry, or after it loaded its store."""
        view, complain = Pending(machine), self._world.referee.complain
        sizes = {
            key[1:]: len(key) - 1 + len(decode_record(row).value) for key, row in view.scan("kv", b"kt/", b"kt0")
        }
        quotas = {quota.prefix: quota for quota in read_quotas(view)}
        for number, (prefix, quota) in enumerate(quotas.items()):
            end = machine.quotas.uncounted.get(2 * number, b"\xff")
            counted = [size for key, size in sizes.items() if key.startswith(prefix) and key < end]
            if (quota.keys, quota.used_bytes) != (len(counted), sum(counted)):
                complain(f"{host} has {quota}, but {len(counted)} keys of {sum(counted)} bytes")
        if entry is not None and entry.index > self._index:
            if entry.index == self._index + 1 and entry.kind == EntryKind.COMMAND:
                self._check_limits({*map(operation_of, decode_entry(entry.data).commands)}, quotas)
            self._before, self._index = quotas, entry.index

    def _check_limits(self, operations: set[int], quotas: dict[bytes, Quota]) -> None:
        self.seen["steps of counts"] += Op.QUOTA_COUNT in operations
        if operations & {Op.QUOTA_SET, Op.QUOTA_REMOVE}:
            return
        for old in self._before.values():
            new = quotas[old.prefix]
            if old.is_counting:
                self.seen["writes during a count"] += new != old and Op.QUOTA_COUNT not in operations
                continue
            numbers = (old.keys, new.keys, old.keys_max), (old.used_bytes, new.used_bytes, old.bytes_max)
            if any(most is not None and after > max(before, most) for before, after, most in numbers):
                self._world.referee.complain(f"{old} has grown to {new}")

    def are_counted(self) -> bool:
        return not any(quota.is_counting for quota in self._before.values())
