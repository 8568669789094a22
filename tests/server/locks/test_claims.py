"""Locks, elections and semaphores as claims: holders, the order of waiters, and cleanup of abandoned claims."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

import msgpack
import pytest

from raftkv_core import commands
from raftkv_core.commands import Op, Status
from raftkv_core.errors import InvalidRequest, OutcomeUnknown, Refused, StorageError, Unavailable
from raftkv_core.values import Record
from raftkv_server.locks import Claim, Claims, Held, HolderInfo
from raftkv_server.locks.layout import LISTED_MAX, decode_claim
from raftkv_testing.in_memory_store import MachineStore
from tests.server.locks.support import claim, keys, on_a_store


def test_lock_is_exclusive_and_granted_in_fifo_order() -> None:
    """Waiters get the lock in order of arrival, each with a higher token than the one before."""

    async def work(store: MachineStore, claims: Claims) -> None:
        got: list[tuple[int, Claim]] = []

        async def take(number: int) -> None:
            got.append((number, await claim(claims)))

        tasks = []
        for number in range(5):
            tasks.append(asyncio.ensure_future(take(number)))
            await asyncio.sleep(1)
        for number in range(5):
            await asyncio.sleep(1)
            assert [each for each, _claim in got] == list(range(number + 1))
            assert await claims.release("a", got[-1][1].lease)
        tokens = [held.token for _number, held in got]
        assert tokens == sorted(set(tokens))
        await asyncio.gather(*tasks)

    on_a_store(work)


def test_retry_of_a_later_waiter_does_not_take_the_lock_from_its_new_holder() -> None:
    """A waiter rewrites its key when it acquires the lock, and keeps its fencing token and its queue position."""

    async def work(_store: MachineStore, claims: Claims) -> None:
        first = await claim(claims)
        waiting = asyncio.ensure_future(claim(claims))
        await asyncio.sleep(1)
        later = partial(claims.claim, "a", HolderInfo(), ttl_ms=9_000, wait_s=1, lease=7, comes_back=lambda _: True)
        with pytest.raises(Held):
            await later()

        await claims.release("a", first.lease)
        second = await waiting
        with pytest.raises(Held):
            await later()
        assert (await claims.standing("a"))[0].token == second.token

    on_a_store(work)


def test_nonblocking_attempt_reports_the_holder_without_a_write() -> None:
    """A client that polls for a held lock causes only reads."""

    async def work(store: MachineStore, claims: Claims) -> None:
        held = await claim(claims)
        revision = store.revision
        with pytest.raises(Held, match="held by me") as raised:
            await claim(claims, wait_s=0)
        assert [each.lease for each in raised.value.by] == [held.lease]
        assert store.revision == revision

    on_a_store(work)


def test_abandoned_claim_is_removed() -> None:
    """A claim is removed after a timeout, a cancellation, or a write with an unknown outcome."""

    async def work(store: MachineStore, claims: Claims) -> None:
        held = await claim(claims)
        with pytest.raises(Held):
            await claim(claims, wait_s=5)
        for moments in range(6):
            waiting = asyncio.ensure_future(claim(claims))
            for _ in range(moments):
                await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.wait([waiting])
        await asyncio.sleep(1)
        store.error_once = OutcomeUnknown("who knows")
        with pytest.raises(OutcomeUnknown):
            await claim(claims)
        await asyncio.sleep(1)
        assert keys(store) == {held.key}

    on_a_store(work)


def test_retried_lock_request_reuses_its_claim() -> None:
    """After a lost answer, the retry neither sees its own claim as another holder nor waits behind it."""

    async def work(store: MachineStore, claims: Claims) -> None:
        for wait_s in (0.0, 5.0):
            first, again = [
                await claims.claim("a", HolderInfo(), ttl_ms=9_000, wait_s=wait_s, lease=0x5D1C) for _ in range(2)
            ]
            assert first.token == again.token
            with pytest.raises(Held, match="held by another client"):
                await claim(claims, wait_s=0)
            await claims.release("a", first.lease)

    on_a_store(work)


def test_lease_of_another_lock_is_refused_and_not_renewed() -> None:
    """Reusing a lease id for another lock leaves the first lock alone. Only a retry for that lock renews it."""

    async def work(store: MachineStore, claims: Claims) -> None:
        first = await claims.claim("a", HolderInfo(), ttl_ms=9_000, lease=0x5D1C)
        for other, name, wait_s in (claims, "b", 0), (claims, "b", 5), (Claims(store, b"elections"), "a", 0):
            with pytest.raises(Refused, match="use a new key"):
                await other.claim(name, HolderInfo(), ttl_ms=9_000, wait_s=wait_s, lease=first.lease)
        await asyncio.sleep(1)
        renewal = commands.lease_keepalive([first.lease])
        assert keys(store) == {first.key}
        assert renewal not in store.commands
        await claims.claim("a", HolderInfo(), ttl_ms=9_000, lease=first.lease)
        assert renewal in store.commands

    on_a_store(work)


def test_lock_retry_raises_unavailable_if_its_lease_has_just_expired() -> None:
    """A lease that existed at the retry's write and is gone afterwards is not mistaken for that of another lock."""

    async def work(store: MachineStore, claims: Claims) -> None:
        store.outcome = commands.Outcome(Status.LEASE_EXISTS, 1, "")
        with pytest.raises(Unavailable, match="removed or expired"):
            await claims.claim("a", HolderInfo(), ttl_ms=9_000, lease=0x5D1C)

    on_a_store(work)


def test_retried_lock_request_keeps_its_claim_when_the_first_attempt_is_cancelled() -> None:
    """If the first request is cancelled or has an unknown outcome, the retry keeps the lock, on any node."""

    async def work(store: MachineStore, claims: Claims) -> None:
        async def ask(at: Claims) -> Claim:
            while True:
                with suppress(Unavailable):  # the claim was removed just now
                    return await at.claim("a", HolderInfo(), ttl_ms=9_000, wait_s=99, lease=0x5D1C)

        other = Claims(store, b"locks")
        for at in (claims, other):
            store.error_once = OutcomeUnknown("who knows")
            with pytest.raises(OutcomeUnknown):
                await ask(claims)
            won = await ask(at)
            await asyncio.sleep(30)
            assert keys(store) == {won.key}
            await claims.release("a", won.lease)
        held = await claim(claims)
        first = asyncio.ensure_future(ask(claims))
        await asyncio.sleep(1)
        again = asyncio.ensure_future(ask(other))
        await asyncio.sleep(1)
        first.cancel()
        await asyncio.sleep(1)
        await claims.release("a", held.lease)
        assert keys(store) == {(await again).key}

    on_a_store(work)


def test_lock_claim_is_renewed_while_its_request_waits() -> None:
    """The node renews a waiting claim three times per time to live. After the answer, the client must do it."""

    async def work(store: MachineStore, claims: Claims) -> None:
        held = await claim(claims)
        waiting = asyncio.ensure_future(claim(claims))
        store.commands.clear()
        await asyncio.sleep(30.5)
        alive = [said for said in map(msgpack.unpackb, store.commands) if said[0] == Op.LEASE_KEEPALIVE]
        assert len(alive) == 10
        await claims.release("a", held.lease)
        won = await waiting
        assert alive[0][2] == [won.lease]
        store.commands.clear()
        await asyncio.sleep(30)
        assert store.commands == []

    on_a_store(work)


@pytest.mark.parametrize("error", [StorageError("this read transaction was given up"), Unavailable("away")])
def test_waiters_and_claim_cleanup_survive_a_storage_read_failure(error: Exception) -> None:
    """Storage drops snapshots when its map grows. Waiters still notice a release, and abandoned claims are still
    removed, so that they block nobody."""

    async def work(store: MachineStore, claims: Claims) -> None:
        held = await claim(claims)
        leaving, waiting = (asyncio.ensure_future(claim(claims)) for _ in range(2))
        await asyncio.sleep(1)
        store.error = error
        store.put(b"other", b"")
        leaving.cancel()
        await asyncio.sleep(1)
        store.error = None
        await asyncio.sleep(1)
        assert len(keys(store)) == 3
        store.apply(commands.delete(held.key))
        await asyncio.sleep(1)
        assert keys(store) == {b"other", (await waiting).key}

    on_a_store(work)


def test_waiter_at_a_partitioned_node_gets_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A cut-off node still shows the old holder, so the waiter gets an error and can ask another node."""

    async def work(store: MachineStore, claims: Claims) -> None:
        await claim(claims)
        waiting = asyncio.ensure_future(claim(claims))
        await asyncio.sleep(20)
        assert not waiting.done()

        async def cut_off(_command: bytes, *, timeout_s: float = 5.0) -> Any:
            await asyncio.sleep(timeout_s)
            raise OutcomeUnknown("no majority answers")

        monkeypatch.setattr(store, "propose", cut_off)
        with pytest.raises(Unavailable, match="removed or expired"):
            await asyncio.wait_for(waiting, 30)

    on_a_store(work)


def test_waiter_fails_if_its_claim_is_deleted() -> None:
    """The request fails, instead of waiting forever or holding the lock next to another holder."""

    async def work(store: MachineStore, claims: Claims) -> None:
        held = await claim(claims)
        waiting = asyncio.ensure_future(claim(claims))
        await asyncio.sleep(1)
        (key,) = keys(store) - {held.key}
        store.apply(commands.delete(key))
        await claims.release("a", held.lease)
        with pytest.raises(Unavailable, match="removed or expired"):
            await waiting

    on_a_store(work)


def test_lock_names_are_independent() -> None:
    """Names are independent, even if one is the other plus a slash and more text."""

    async def work(store: MachineStore, claims: Claims) -> None:
        names = ["a", "a/b", "a%2Fb", "A", "a/"]
        held = [await claim(claims, name, wait_s=0) for name in names]
        assert len({each.key for each in held}) == len(names)
        for name, each in zip(names, held, strict=True):
            assert [claim.lease for claim in await claims.standing(name)] == [each.lease]
        for wrong in ("", "x" * 4_096):
            with pytest.raises(InvalidRequest):
                await claim(claims, wrong)

    on_a_store(work)


@pytest.mark.parametrize("value", [b'{"holder":"\xff"}', b'{"other":' + b"[" * 2_000], ids=["not UTF-8", "too deep"])
def test_arbitrary_claim_value_is_decoded_as_the_holder_name(value: bytes) -> None:
    """etcd's clients put what they like into a claim."""
    record = Record(1, 1, 1, 10, value)
    assert decode_claim(b"a/a", record).who.holder == value.decode(errors="replace")


def test_lock_request_is_refused_if_an_ordinary_key_is_under_the_lock_prefix() -> None:
    """A user's key, or a claim that a plain put detached from its lease, makes the holder unknowable."""

    async def work(store: MachineStore, claims: Claims) -> None:
        held = await claim(claims)
        store.put(held.key, b"mine now")
        with pytest.raises(Refused, match="is not a lock key") as raised:
            await claim(claims, wait_s=0)
        assert raised.value.code == "foreign_key"
        assert held.key.decode() in str(raised.value)

    on_a_store(work)


def test_semaphore_refuses_a_claim_with_a_different_size() -> None:
    """Any holder's release frees a place. A claim with a different number of places is refused."""

    async def work(store: MachineStore, claims: Claims) -> None:
        first, second = [await claim(claims, holders=2, wait_s=0) for _ in range(2)]
        with pytest.raises(Held):
            await claim(claims, holders=2, wait_s=0)
        with pytest.raises(Held, match="lock currently allows 2 holders, not 3"):
            await claim(claims, holders=3, wait_s=0)
        with pytest.raises(Held, match="lock currently allows 2 holders, not 3"):
            await claim(claims, holders=3, wait_s=9)
        waiting = asyncio.ensure_future(claim(claims, holders=2))
        await asyncio.sleep(1)
        assert not waiting.done()
        await claims.release("a", first.lease)
        third = await waiting
        assert {each.lease for each in await claims.standing("a")} == {second.lease, third.lease}

    on_a_store(work)


def test_observers_are_notified_of_each_new_lock_holder() -> None:
    """Observers see the first holder, the next one, and then that there is none."""

    async def work(store: MachineStore, claims: Claims) -> None:
        assert await claims.changed("a", 0, 5) == []
        observing = asyncio.ensure_future(claims.changed("a", 0, 1_000))
        await asyncio.sleep(1)
        held = await claim(claims)
        assert [each.token for each in await observing] == [held.token]
        observing = asyncio.ensure_future(claims.changed("a", held.token, 1_000))
        await asyncio.sleep(1)
        assert not observing.done()
        await claims.release("a", held.lease)
        assert await asyncio.wait_for(observing, 1) == []
        assert not await claims.release("a", held.lease)

    on_a_store(work)


def test_release_wakes_only_the_next_waiter(monkeypatch: pytest.MonkeyPatch) -> None:
    """A release wakes only the next waiter, and all observers together read the claims once or twice."""

    async def work(store: MachineStore, claims: Claims) -> None:
        looks = 0
        look = store.range

        async def counted(*arguments: Any, **options: Any) -> Any:
            nonlocal looks
            looks += 1
            return await look(*arguments, **options)

        holding = [await claim(claims, holders=2) for _ in range(2)]
        waiting = [asyncio.ensure_future(claim(claims, holders=2)) for _ in range(50)]
        observing = [asyncio.ensure_future(claims.changed("a", holding[0].token, 1_000)) for _ in range(50)]
        await asyncio.sleep(1)
        monkeypatch.setattr(store, "range", counted)
        for number in range(10):
            await claims.release("a", holding[number].lease)
            await asyncio.sleep(1)
            holding += [each.result() for each in waiting if each.done() and each.result() not in holding]
            assert len(holding) == number + 3
        assert all(each.done() for each in observing)
        assert looks < 30
        for task in waiting:
            task.cancel()

    on_a_store(work)


@pytest.mark.parametrize("watch_begins_s", [None, -1, 2], ids=["no watch", "it runs", "it begins later"])
def test_waiter_acquires_a_lock_that_is_released_just_before_it_starts_waiting(
    monkeypatch: pytest.MonkeyPatch, watch_begins_s: int | None
) -> None:
    """The claim's outcome is older than the release, and the release arrives before the claim starts to wait. A
    waiter for another name may have started the shared watch, before the release or after it."""

    async def work(store: MachineStore, claims: Claims) -> None:
        held, _other = await claim(claims), await claim(claims, "b")
        propose = store.propose

        async def slow(command: bytes, **options: Any) -> Any:
            outcome = await propose(command, **options)
            await asyncio.sleep(5 if b"locks/a0" in command else 0)
            return outcome

        async def wait_for_b() -> None:
            await asyncio.sleep(1e9 if watch_begins_s is None else 2 + watch_begins_s)
            await claim(claims, "b")

        monkeypatch.setattr(store, "propose", slow)
        other = asyncio.ensure_future(wait_for_b())
        await asyncio.sleep(2)
        waiting = asyncio.ensure_future(claim(claims))
        await asyncio.sleep(1)
        await claims.release("a", held.lease)
        await asyncio.wait_for(waiting, 30)
        other.cancel()

    on_a_store(work)


def test_long_waiter_queue_keeps_its_order() -> None:
    """A claim that sorts before all others by its key still waits for them."""

    async def work(_store: MachineStore, claims: Claims) -> None:
        leases, got = range(0xFF, 0xFF - 2 * LISTED_MAX, -1), []

        async def take(lease: int) -> None:
            await claims.claim("a", HolderInfo(), ttl_ms=9_000, wait_s=1_000, lease=lease)
            got.append(lease)

        tasks = [asyncio.ensure_future(take(lease)) for lease in leases]
        for count, lease in enumerate(leases, 1):
            await asyncio.sleep(0.1)
            assert got == [*leases[:count]]
            await claims.release("a", lease)
        await asyncio.gather(*tasks)

    on_a_store(work)


def test_etcd_style_claim_holds_the_lock() -> None:
    """etcd's clients use the same layout for claims, with an ordinary lease and a different value."""

    async def work(store: MachineStore, claims: Claims) -> None:
        assert store.apply(commands.lease_grant(0x5D1C, 9_000)).status == Status.OK
        store.apply(commands.put(b"locks/a/5d1c", b"", lease=0x5D1C))
        with pytest.raises(Held):
            await claim(claims, wait_s=0)
        waiting = asyncio.ensure_future(claim(claims))
        await asyncio.sleep(1)
        store.apply(commands.lease_revoke(0x5D1C))
        assert (await waiting).token > 1

    on_a_store(work)


def test_observer_sees_a_release_between_its_read_and_the_start_of_the_shared_watch(monkeypatch) -> None:
    """An observer of another lock starts that watch after the release, so the watch does not report it."""

    async def work(store: MachineStore, claims: Claims) -> None:
        held, read = await claim(claims), store.range

        async def read_slowly(*arguments: Any, **options: Any) -> Any:
            monkeypatch.undo()
            page = await read(*arguments, **options)
            await asyncio.sleep(2)
            return page

        monkeypatch.setattr(store, "range", read_slowly)
        observing = asyncio.ensure_future(claims.changed("a", held.token, 1_000))
        await asyncio.sleep(1)
        await claims.release("a", held.lease)
        await claims.changed("b", 0, 5)
        assert observing.result() == []

    on_a_store(work)
