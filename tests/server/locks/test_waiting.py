"""The queue that a worker's waiters share: generated histories against a model, and the cost of a long queue."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

from raftkv_core import commands
from raftkv_core.errors import Compacted, Overloaded, Unavailable
from raftkv_core.values import ChangesPage, Outcome
from raftkv_server.locks import Claim, Claims, Held, HolderInfo, claims, queue, waiting
from raftkv_server.locks.layout import LISTED_MAX, listed_claims
from raftkv_testing.in_memory_store import MachineStore
from raftkv_testing.simulation.virtual import run_virtual
from tests.server.locks.support import claim, keys, on_a_store

FOREVER_S = 1e6
SETTLE_S = 30.0
"""Longer than all delays that `LaggingStore` adds to one request."""


class LaggingStore(MachineStore):
    """A store whose responses and events arrive late, and whose watches sometimes fail."""

    def __init__(self, chance: random.Random) -> None:
        super().__init__()
        self._chance = chance

    async def _lag(self) -> None:
        await asyncio.sleep(self._chance.choice([0, 0, 0.01, 0.3]))

    async def propose(self, command: bytes, **options: Any) -> Outcome:
        await self._lag()
        outcome = await super().propose(command, **options)
        await self._lag()
        return outcome

    async def range(self, *bounds: Any, **options: Any) -> Any:
        page = await super().range(*bounds, **options)
        await self._lag()
        return page

    async def watch(self, after: int, **options: Any) -> AsyncIterator[ChangesPage]:
        async for page in super().watch(after, **options):
            await self._lag()
            if self._chance.random() < 0.05:
                raise self._chance.choice([Unavailable("the node is down"), Compacted("compacted")])
            yield page


class History:
    """Random requests for one lock at two workers. The model is the store's list of keys, in order of creation."""

    def __init__(self, seed: int, holders: int, shared_fraction: float) -> None:
        self.chance = random.Random(seed)
        self.store = LaggingStore(self.chance)
        self.workers = [Claims(self.store, b"locks") for _ in range(2)]
        self.holders = holders
        self.shared_fraction = shared_fraction
        self.is_shared: dict[int, bool] = {}
        self.requests: dict[int, asyncio.Task[None]] = {}
        self.removed: set[int] = set()
        self.grant_count = 0

    def queued_leases(self) -> list[int]:
        leases: list[int] = []
        for change in self.store.all_changes(0):
            lease = int(change.key.rpartition(b"/")[2], 16)
            if change.record is None:
                leases.remove(lease)
            elif lease not in leases:
                leases.append(lease)
        return leases

    def may_hold(self, lease: int, leases: list[int]) -> bool:
        older = leases[: leases.index(lease)]
        if self.is_shared[lease]:
            return all(self.is_shared[other] for other in older)
        return len(older) < self.holders

    def new_lease(self) -> int:
        """Return a random lease id, so that the order of keys differs from the order of arrival."""
        lease = self.chance.getrandbits(40)
        self.is_shared[lease] = self.chance.random() < self.shared_fraction
        return lease

    async def acquire(self, lease: int, wait_s: float) -> Claim:
        who = HolderInfo(holders=self.holders, shared=self.is_shared[lease])
        worker = self.chance.choice(self.workers)
        return await worker.claim("a", who, ttl_ms=86_400_000, wait_s=wait_s, lease=lease)

    async def request(self, lease: int, wait_s: float) -> None:
        try:
            await self.acquire(lease, wait_s)
        except Held:
            assert wait_s != FOREVER_S
        except Unavailable as error:
            if error.code != "claim_lost" or lease not in self.removed:
                raise
        else:
            self.grant_count += 1
            assert lease in self.removed or self.may_hold(lease, self.queued_leases()), "granted too early"

    def arrive(self) -> None:
        lease = self.new_lease()
        wait_s = self.chance.choice([FOREVER_S, FOREVER_S, FOREVER_S, 0.5, 0.0])
        self.requests[lease] = asyncio.ensure_future(self.request(lease, wait_s))

    def give_up(self) -> None:
        if pending := [task for task in self.requests.values() if not task.done()]:
            self.chance.choice(pending).cancel()

    def remove(self, leases: list[int]) -> None:
        self.removed.update(leases)
        self.store.apply(commands.txn([], [commands.op_delete(b"locks/a/%x" % lease) for lease in leases]))

    def remove_oldest(self) -> None:
        self.remove(self.queued_leases()[: self.chance.choice([1, 1, 3])])

    def remove_any(self) -> None:
        if leases := self.queued_leases():
            self.remove([self.chance.choice(leases)])

    async def check_settled(self) -> None:
        """Check that exactly the blocked requests still wait, and that a request that will not wait agrees."""
        await asyncio.sleep(SETTLE_S)
        leases = self.queued_leases()
        blocked = {lease for lease in leases if not self.may_hold(lease, leases)}
        assert {lease for lease, task in self.requests.items() if not task.done()} == blocked

        # The workers' copies have not seen this removal yet.
        self.remove_oldest()
        lease = self.new_lease()
        is_free = self.may_hold(lease, [*self.queued_leases(), lease])
        await self.request(lease, 0.0)
        assert lease in self.queued_leases() or not is_free

    async def run(self) -> None:
        for arrival_weight in (12, 4, 1):
            steps = [self.arrive, self.give_up, self.remove_oldest, self.remove_any]
            for step in self.chance.choices(steps, [arrival_weight, 1, 1, 1], k=40):
                step()
                await asyncio.sleep(self.chance.choice([0, 0, 0.01, 0.2, 1.5]))
            await self.check_settled()

        while self.queued_leases():
            await self.check_settled()
            self.remove_oldest()
        await asyncio.sleep(SETTLE_S)
        for task in self.requests.values():
            if not task.cancelled():
                task.result()
        assert self.grant_count
        assert asyncio.all_tasks() == {asyncio.current_task()}
        await self.store.close()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 15))])
@pytest.mark.parametrize(
    ("holders", "shared_fraction"),
    [(1, 0.0), (1, 0.6), (1, 0.95), (3, 0.0), (16, 0.0)],
    ids=["exclusive", "mixed", "mostly shared", "small semaphore", "large semaphore"],
)
def test_grants_agree_with_a_model(monkeypatch, seed: int, holders: int, shared_fraction: float) -> None:
    """No claim is granted early or left waiting, with late events, failed watches, and callers that give up."""
    monkeypatch.setattr(claims, "FIRST_PAGE_CLAIMS", 4)

    async def run() -> None:
        await History(seed, holders, shared_fraction).run()

    run_virtual(run())


@pytest.mark.parametrize("shared", [False, True], ids=["waiters", "holders of a shared lock"])
def test_arrivals_at_a_long_queue_read_a_bounded_number_of_rows(monkeypatch, shared: bool) -> None:
    """Each client first tries without waiting, as a new Python client does."""
    monkeypatch.setattr(claims, "FIRST_PAGE_CLAIMS", 4)
    client_count = 100

    async def work(store: MachineStore, locks: Claims) -> None:
        read, row_count = store.range, 0

        async def counted(*bounds: Any, **options: Any) -> Any:
            nonlocal row_count
            page = await read(*bounds, **options)
            row_count += len(page.rows)
            return page

        async def acquire() -> None:
            try:
                await locks.claim("a", HolderInfo(shared=shared), ttl_ms=900_000)
            except Held:
                await locks.claim("a", HolderInfo(shared=shared), ttl_ms=900_000, wait_s=50)

        monkeypatch.setattr(store, "range", counted)
        tasks = []
        for _ in range(client_count):
            tasks.append(asyncio.ensure_future(acquire()))
            await asyncio.sleep(0.1)
        assert len(keys(store)) == client_count
        assert row_count < 5 * client_count
        for task in tasks:
            task.cancel()

    on_a_store(work)


def test_claim_lists_the_queue_only_while_its_worker_has_no_waiter(monkeypatch) -> None:
    """Listing it for each of eight callers made their lock slower than it was without a shared queue."""

    async def work(store: MachineStore, locks: Claims) -> None:
        listings = []

        def recorded_listing(outcome: Outcome) -> Any:
            listings.append(listed_claims(outcome))
            return listings[-1]

        monkeypatch.setattr(waiting, "listed_claims", recorded_listing)
        held = await claim(locks)
        waiters = []
        for _ in range(3):
            waiters.append(asyncio.ensure_future(claim(locks)))
            await asyncio.sleep(0.1)
        for waiter in waiters:
            await locks.release("a", held.lease)
            held = await waiter
        await locks.release("a", held.lease)
        assert {(await claim(locks)).key} == keys(store)
        assert [rows and len(rows) for rows in listings] == [1, 2, None, None, 1]

    on_a_store(work)


def test_full_queue_refuses_only_the_newcomer(monkeypatch) -> None:
    """The refused claim is removed, and the waiters are still served."""
    monkeypatch.setattr(queue, "CLAIMS_MAX", 2)

    async def work(store: MachineStore, locks: Claims) -> None:
        held = await claim(locks)
        waiter = asyncio.ensure_future(claim(locks))
        await asyncio.sleep(1)
        with pytest.raises(Overloaded, match="over 2 holders and waiters"):
            await claim(locks)
        await asyncio.sleep(1)
        await locks.release("a", held.lease)
        assert {(await waiter).key} == keys(store)

    on_a_store(work)


def test_waiter_fails_if_its_queue_outgrows_the_memory_limit(monkeypatch) -> None:
    """Any writer can put large keys below a lock's prefix. The lock works again once they are deleted."""
    monkeypatch.setattr(waiting, "FOLLOWED_BYTES_MAX", 10_000)

    async def work(store: MachineStore, locks: Claims) -> None:
        held = await claim(locks)
        waiter = asyncio.ensure_future(claim(locks))
        await asyncio.sleep(1)
        store.put(b"locks/a/large", bytes(10_000))
        with pytest.raises(Overloaded, match="delete keys below 'locks/a/'"):
            await waiter

        store.apply(commands.delete(b"locks/a/large"))
        waiter = asyncio.ensure_future(claim(locks))
        await asyncio.sleep(1)
        await locks.release("a", held.lease)
        assert {(await waiter).key} == keys(store)

    on_a_store(work)


def test_claim_is_not_judged_by_a_queue_that_lacks_it(monkeypatch) -> None:
    """If the watch of a long queue hangs, a new request fails, so that its client can use another node."""

    async def work(store: MachineStore, locks: Claims) -> None:
        async def hang(_after: int, **_options: Any) -> AsyncIterator[ChangesPage]:
            yield await asyncio.Future()

        monkeypatch.setattr(store, "watch", hang)
        # The first claim of a long queue is judged by a read, and the next one needs the watch.
        for _ in range(LISTED_MAX):
            await claim(locks, holders=100)
        with pytest.raises(Unavailable, match="could not read the lock's queue in time"):
            await claim(locks, holders=100)

    on_a_store(work)


def test_watch_that_swallows_its_cancellation_still_ends(monkeypatch) -> None:
    """Before Python 3.12, `asyncio.wait_for` can swallow one. The watch must not go on changing the queue."""

    async def work(store: MachineStore, locks: Claims) -> None:
        async def watch(after: int, **_options: Any) -> AsyncIterator[ChangesPage]:
            with suppress(asyncio.CancelledError):
                await asyncio.Future()
            yield ChangesPage([], after)
            await asyncio.Future()

        monkeypatch.setattr(store, "watch", watch)
        await claim(locks)
        with pytest.raises(Held):
            await claim(locks, wait_s=1)
        await asyncio.sleep(1)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    on_a_store(work)


def test_stale_reads_follow_the_release_that_granted_a_lock(monkeypatch) -> None:
    """The waiter learns of the release from another request's read, before any watch has delivered it."""

    async def work(store: MachineStore, locks: Claims) -> None:
        floors = []

        async def hang(_after: int, **_options: Any) -> AsyncIterator[ChangesPage]:
            yield await asyncio.Future()

        async def raise_floor(revision: int) -> int:
            floors.append(revision)
            return revision

        monkeypatch.setattr(store, "watch", hang)
        monkeypatch.setattr(store, "raise_floor", raise_floor)
        held = await claim(locks)
        waiter = asyncio.ensure_future(claim(locks))
        await asyncio.sleep(1)
        released_at = store.apply(commands.delete(held.key)).revision
        (oldest,) = await locks.standing("a")
        await locks.changed("a", oldest.token, wait_s=1)
        await waiter
        assert floors[-1] >= released_at

    on_a_store(work)
