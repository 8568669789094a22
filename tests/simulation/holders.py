"""Clients that hold locks and leases, get paused and killed, and check their guarantees.

- No two clients that follow `docs/use/coordination.md` believe at the same moment that they hold a lock. The
  protected resource, which refuses a lower token than it has seen, accepts the holder's writes.
- A lease lives for its whole time, counted from the request. With a leader, it ends soon after that.
- A watch reports each change of the claims once and in order, whichever nodes it uses.
- A counter has every acknowledged addition, none that was not applied, and any other at most once.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import TYPE_CHECKING, Any

from raftkv_core import commands
from raftkv_core.commands import Outcome, Status
from raftkv_core.errors import RequestError
from raftkv_server.locks import Claims, HolderInfo
from tests.simulation.clients import Client
from tests.simulation.node import Died

if TYPE_CHECKING:
    from raftkv_core.values import Change
    from raftkv_server.fsm.state import StateMachine
    from raftkv_server.node.assembly import Assembly
    from tests.simulation.node import Host
    from tests.simulation.world import World

HOLDERS_FROM = 50
"""The first number of these clients, so that their names are unique."""
WATCHERS = 2
KIND, LOCK, COUNTER = b"locks", "job", b"count"
TTLS_S = (0.8, 1.6)
LIFE_S = 12.0
"""Longest lifetime of a client's process."""
PAUSES = 0.1
"""Probability of a pause after each answer, and before each write."""
PAUSE_S = 6.0
"""Longest pause: long enough for another client to get the lock and write."""
LATE = 0.02
"""The fraction by which a lease may outlast its time to live, in addition to two `tick_ms`."""


class Holdings:
    """The answers that all holders of one world have got."""

    def __init__(self, world: World) -> None:
        self.seen: Counter[str] = Counter()
        self.additions: dict[int, bool | None] = {}
        """Whether each addition was applied, by its unique number; None if unknown."""
        self.claimed: dict[int, int] = {}
        """The leases of waiters that got a lock, by token."""
        self._world = world
        self._believe: dict[str, float] = {}
        """Until when each holder believes that it has the lock."""
        self._alive: dict[int, float] = {}
        """Leases, and until when each must live."""
        self._highest = 0
        """The highest token that came with a write."""
        self._clients = [Holder(world, HOLDERS_FROM + n, self) for n in range(world.plan.holders)]
        watchers = WATCHERS if world.plan.holders else 0
        self._watchers = [Watcher(world, HOLDERS_FROM - n, self) for n in range(1, watchers + 1)]

    async def run(self, until_s: float) -> None:
        await asyncio.gather(*(client.run(until_s) for client in (*self._clients, *self._watchers)))

    # ---------------------------------------------------------------- the lock, and what it protects

    def claim(self, token: int, lease: int) -> None:
        self.seen["locks taken"] += 1
        if self.claimed.setdefault(token, lease) != lease:
            self._world.referee.complain(f"two holders of the lock have the token {token}")

    def believe(self, who: str, until_s: float) -> None:
        now = self._world.loop.time()
        for other, other_until_s in self._believe.items():
            if other != who and other_until_s > now:
                self._world.referee.complain(f"{who} holds the lock, and {other} does until {other_until_s:.3f}")
        self._believe[who] = until_s

    def give_up(self, who: str) -> None:
        self._believe.pop(who, None)

    def write(self, who: str, token: int) -> None:
        """Write to the resource that the lock protects."""
        if token >= self._highest:
            self._highest = token
            self.seen["writes of holders"] += 1
        elif self._believe.get(who, 0.0) > self._world.loop.time():
            self._world.referee.complain(f"{who} holds the lock, and its token {token} is below {self._highest}")
        else:
            self.seen["writes stopped by a fence"] += 1

    # ---------------------------------------------------------------- leases

    def keep(self, lease: int, until_s: float) -> None:
        self.seen["leases confirmed"] += 1
        self._alive[lease] = max(until_s, self._alive.get(lease, 0.0))

    def let_go(self, lease: int) -> None:
        """Allow the lease to end from now on."""
        self._alive.pop(lease, None)

    def check_machine(self, machine: StateMachine) -> None:
        """Check the state right after the newest entry was first applied."""
        now = self._world.loop.time()
        for lease, until_s in list(self._alive.items()):
            if until_s <= now:
                del self._alive[lease]
            elif not _exists(machine, lease):
                self._world.referee.complain(f"the lease {lease} ended {until_s - now:.3f} s early")

    async def check_end(self, host: Host) -> None:
        """Check that one more lease ends on time, in a healthy cluster."""
        plan, loop = self._world.plan, self._world.loop
        ttl_s, lease = TTLS_S[0], 1
        await host.calls(lambda parts: parts.store.propose(commands.lease_grant(lease, round(ttl_s * 1_000))))
        latest_s = loop.time() + ttl_s * (1 + LATE) + 2 * plan.tick_ms / 1_000
        while host.parts is not None and _exists(host.parts.machine, lease):
            if loop.time() > latest_s:
                self._world.referee.complain("a lease whose time is over does not end")
                return
            await asyncio.sleep(0.005)

    # ---------------------------------------------------------------- at the end

    async def check(self, host: Host) -> None:
        """Check all guarantees against one node's history of changes."""
        claims: list[Change] = await host.calls(lambda parts: _changes(parts, KIND + b"/", KIND + b"0"))
        for watcher in self._watchers:
            watcher.check(claims)
        created = {change.revision for change in claims if change.previous is None}
        if missing := self.claimed.keys() - created:
            self._world.referee.complain(f"no claim was created at {sorted(missing)}, and somebody held it")
        counted = Counter(
            int(change.record.value) - int(change.previous.value if change.previous else 0)
            for change in await host.calls(lambda parts: _changes(parts, COUNTER, COUNTER + b"\0"))
        )
        for number, was_added in self.additions.items():
            if counted[number] not in ((0, 1) if was_added is None else (was_added,)):
                said = {True: "acknowledged", False: "not applied", None: "of unknown outcome"}[was_added]
                self._world.referee.complain(f"an addition that was {said} counts {counted[number]} times")
        await self.check_end(host)


class Holder(Client):
    """Does one thing at a time until its process is killed, and then starts over."""

    def __init__(self, world: World, number: int, all_of_them: Holdings) -> None:
        super().__init__(world, number)
        self._all = all_of_them

    async def run(self, until_s: float) -> None:
        while (left_s := until_s - self._now()) > 0:
            life = asyncio.ensure_future(super().run(until_s))
            await asyncio.wait((life,), timeout=min(left_s, self._random.uniform(0, LIFE_S)))
            if life.done():
                life.result()
            life.cancel()
            self._all.give_up(self._name)

    async def one(self) -> None:
        self._count += 1
        await self._random.choice((self._hold_lock, self._hold_lock, self._hold_lease, self._add))()

    async def _hold_lock(self) -> None:
        host, ttl_s, wait_s = self._pick(), self._random.choice(TTLS_S), self._random.choice((0.0, 2.0, 5.0))
        if host is None:
            return
        who, sent_s = HolderInfo(holder=self._name), self._now()
        try:
            claim = await host.calls(
                lambda parts: _claims(parts).claim(LOCK, who, ttl_ms=round(ttl_s * 1_000), wait_s=wait_s)
            )
        except (RequestError, Died) as error:
            self._world.trace(self._name, "no lock", host.node_id, str(error))
            self._host = None
            return
        self._world.trace(self._name, "lock", host.node_id, claim.token)
        self._all.claim(claim.token, claim.lease)
        self._all.keep(claim.lease, sent_s + ttl_s)
        if self._now() < sent_s + ttl_s / 3:  # it may begin without a renewal
            self._all.believe(self._name, sent_s + ttl_s)
        await self._work(claim.lease, claim.token, ttl_s)
        self._all.give_up(self._name)
        self._all.let_go(claim.lease)
        if self._random.random() < 0.7:
            await self._propose(commands.delete(claim.key), retry=False)

    async def _work(self, lease: int, token: int, ttl_s: float) -> None:
        """Work as the manual says: renew, check the clock, write."""
        until_s = 0.0
        for _time in range(self._random.randrange(1, 6)):
            sent_s = self._now()
            is_there = await self._renew(lease, ttl_s)
            await self._pause()
            if is_there:
                until_s = sent_s + ttl_s
            if is_there is False or self._now() >= until_s > 0:
                return
            if until_s:
                self._all.believe(self._name, until_s)
                await self._pause()
                self._all.write(self._name, token)
            await asyncio.sleep(ttl_s / 3)

    async def _hold_lease(self) -> None:
        """Hold a lease, and renew it early, late, and too late."""
        ttl_s, lease, sent_s = self._random.choice(TTLS_S), self._random.getrandbits(62) + 2, self._now()
        ttl_ms, token = round(ttl_s * 1_000), self._token()
        if self._random.random() < 0.5:
            command = commands.lease_grant(lease, ttl_ms, idempotency_key=token)
        else:
            command = commands.put(b"held/%x" % lease, b"", lease=lease, ttl_ms=ttl_ms, idempotency_key=token)
        outcome = await self._propose(command, retry=token is not None)
        if not isinstance(outcome, Outcome):
            return
        self._all.keep(lease, sent_s + ttl_s)
        for _time in range(self._random.randrange(5)):
            await asyncio.sleep(self._random.choice((0.5, 1.0, 1.0)) * ttl_s + self._random.uniform(0, 1.0))
            if not await self._renew(lease, ttl_s):
                return
        self._all.let_go(lease)
        await self._propose(commands.lease_revoke(lease), retry=False)

    async def _renew(self, lease: int, ttl_s: float) -> bool | None:
        """Return whether the lease was renewed; None if unknown."""
        sent_s = self._now()
        outcome = await self._propose(commands.lease_keepalive([lease]), retry=False)
        if not isinstance(outcome, Outcome) or outcome.status != Status.OK:
            return None
        if outcome.payload[0]:
            self._all.keep(lease, sent_s + ttl_s)
        return bool(outcome.payload[0])

    async def _add(self) -> None:
        number, token = len(self._all.additions) + 1, self._token()
        self._all.additions[number] = None
        outcome = await self._propose(commands.add(COUNTER, number, idempotency_key=token), retry=token is not None)
        self._all.additions[number] = outcome if outcome is None else bool(outcome)

    async def _pause(self) -> None:
        """Sometimes pause, as after SIGSTOP."""
        if self._random.random() < PAUSES:
            await asyncio.sleep(self._random.uniform(0, PAUSE_S))

    def _now(self) -> float:
        return self._world.loop.time()


class Watcher(Client):
    """Watches all claims, switching between nodes."""

    def __init__(self, world: World, number: int, all_of_them: Holdings) -> None:
        super().__init__(world, number)
        self._all = all_of_them
        self._after = 0
        self._told: list[Change] = []

    async def one(self) -> None:
        host, self._host = self._pick(), None
        if host is not None:
            try:
                await asyncio.wait_for(host.calls(self._follow), self._random.uniform(0, 4.0))
            except (asyncio.TimeoutError, RequestError, Died) as error:
                self._world.trace(self._name, "watched", host.node_id, self._after, type(error).__name__)

    async def _follow(self, parts: Assembly) -> None:
        async for page in parts.store.watch(self._after, start=KIND + b"/", end=KIND + b"0"):
            self._told += page.changes
            self._after = page.revision
            self._all.seen["changes watched"] += len(page.changes)

    def check(self, changes: list[Change]) -> None:
        if self._told != [change for change in changes if change.revision <= self._after]:
            told = [change.revision for change in self._told]
            self._world.referee.complain(
                f"{self._name} was told of changes at {told} up to {self._after}, and those of the store are at "
                f"{[change.revision for change in changes]}"
            )


def _claims(parts: Any) -> Claims:
    """Return the `Claims` of one process, whose requests share a watch."""
    if not hasattr(parts, "claims"):
        parts.claims = Claims(parts.store, KIND)
    claims: Claims = parts.claims
    return claims


def _exists(machine: StateMachine, lease: int) -> bool:
    return machine.leases.exists(lease)


async def _changes(parts: Assembly, start: bytes, end: bytes) -> list[Change]:
    """Return all acknowledged changes. A linearizable read first waits until storage has them."""
    await parts.store.range(start, end, level="linearizable")
    page = await parts.store.changes(0, start=start, end=end, limit=1_000_000)
    return page.changes
