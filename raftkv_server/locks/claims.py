"""Acquires and releases locks. A claim is one client's entry in a lock's queue; the oldest claims hold the lock."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Literal

import msgspec

from raftkv_core import commands
from raftkv_core.commands import Operator, Outcome, Status, Target
from raftkv_core.commands.lease_ids import LeaseIdGenerator
from raftkv_core.commands.typed.keys import CLAIM_BYTES_MAX
from raftkv_core.errors import NotApplied, OutcomeUnknown, Overloaded, RaftkvError, Refused, RequestError, Unavailable
from raftkv_core.interfaces.transport import Range, Record, Store
from raftkv_core.values import raise_for_status
from raftkv_server.locks.layout import LEASE_DIGITS_MAX, Claim, HolderInfo, end_of, holding, prefix_of
from raftkv_server.locks.queue import CLAIMS_MAX, ClaimQueue, QueueTooLong, rank_of, terms_of
from raftkv_server.locks.waiting import LockQueues

__all__ = ["Claims", "Held", "claims_in"]

KEEPALIVES_PER_TTL: Final = 3
"""How many times per TTL a waiter's lease is renewed."""
RETRY_INTERVAL_S: Final = 0.5
"""Delay before trying again to remove an abandoned claim."""
FIRST_PAGE_CLAIMS: Final = 64
"""How many claims a request reads for itself. It takes a longer queue from the copy that all requests share."""

Guarding = Callable[[Literal["read", "write"], bytes, bytes], contextlib.AbstractContextManager[None]]
"""Returns a context manager that raises if the caller lacks, or loses, a permission on a key range."""


class Held(NotApplied):
    """The lock could not be acquired: other clients held it for the whole wait."""

    code = "held"

    def __init__(self, message: str, by: list[Claim], *, retryable: bool = True) -> None:
        super().__init__(message, retryable=retryable)
        self.by = by


class Claims:
    """Acquires and releases locks, elections or semaphores; each `kind` is a namespace.

    Use it only on the event loop's thread.
    """

    def __init__(self, store: Store, kind: bytes) -> None:
        self._store = self._unrestricted_store = store
        self._guard: Guarding = lambda _right, _start, _end: contextlib.nullcontext()
        self._refresh_permissions: Callable[[], Awaitable[None]] | None = None
        self._kind = kind
        self._queues = LockQueues(store)
        self._tasks: set[asyncio.Task[None]] = set()

    def of_caller(
        self, store: Store, guard: Guarding, update_rights: Callable[[], Awaitable[None]] | None = None
    ) -> Claims:
        """Return a copy that acts with one caller's permissions, and shares its queues with all other callers.

        `update_rights` runs after a shared read, so that `guard` checks permissions that are as recent as the data.
        """
        limited = copy.copy(self)
        limited._store = store
        limited._guard = guard
        limited._refresh_permissions = update_rights
        return limited

    async def standing(self, name: str) -> list[Claim]:
        """Return a lock's holders and waiters, oldest first.

        Raises Refused if an unrelated key is under its prefix.
        """
        prefix = prefix_of(self._kind, name)
        with self._guard("read", prefix, end_of(prefix)):
            return claims_in(prefix, await _read_page(self._store, prefix, CLAIMS_MAX))

    async def claim(
        self,
        name: str,
        who: HolderInfo,
        *,
        ttl_ms: int,
        wait_s: float = 0.0,
        lease: int | None = None,
        comes_back: Callable[[BaseException], bool] = lambda _error: False,
    ) -> Claim:
        """Acquire the lock `name`: add an entry (a claim) to its queue, and return the claim once it holds the lock.

        The caller must then keep the claim's lease alive, and release the lock. Stale reads on this node then see all
        that earlier holders wrote.

        Raises Held if acquiring takes longer than `wait_s`, and all errors of the store. After an error or a
        cancellation, the claim is removed.

        `lease` is the id for a new lease; by default it is random. A caller that retries with the same id continues
        the claim that its first request left; an id that is in use for anything else raises Refused. `comes_back`
        returns whether the caller will retry after a given error; the claim then keeps its queue position until its
        TTL expires.
        """
        prefix = prefix_of(self._kind, name)
        deadline = asyncio.get_running_loop().time() + wait_s
        # Inside this guard, the caller must have permission to write the lock's keys.
        permission_guard = self._guard("write", prefix, end_of(prefix))
        with permission_guard:
            if not wait_s:
                # A caller that will not wait fails here with a read, which saves writing and removing a claim.
                await self._check_free(name, prefix, who, lease)

        # A claim is a key under the lock's prefix, which expires with its lease.
        lease = lease or LeaseIdGenerator()()
        key = prefix + b"%x" % lease
        own_info = _with_request_id(who)
        put_claim = commands.op_put(key, msgspec.json.encode(own_info), lease=lease, ttl_ms=ttl_ms)
        put = asyncio.ensure_future(self._store.propose(self._queues.join_command(put_claim, prefix)))

        try:
            # The put must outlive a cancellation, because the cleanup below needs its outcome.
            outcome = await asyncio.shield(put)
            claim, queue = await self._find_claim(prefix, key, lease, own_info, outcome)
            with permission_guard:
                granted_at = queue.revision
                if _must_wait(queue, claim):
                    granted_at = await self._wait_until_granted(name, claim, queue, deadline=deadline, ttl_ms=ttl_ms)
                    # Storing the time of acquisition also proves that the claim has survived the wait.
                    claim = await self._record_holder(claim, claim.who)
                # Make stale reads on this node wait for this revision, so that they see earlier holders' writes.
                await self._unrestricted_store.raise_floor(granted_at)
            return claim
        except BaseException as error:
            if not comes_back(error):
                self._spawn(self._remove_abandoned_claim(key, own_info.request, ttl_ms, put))
            raise

    async def release(self, name: str, lease: int) -> bool:
        """Release the lock held or awaited with `lease`. Returns False if the lease's lock key no longer existed."""
        key = prefix_of(self._kind, name) + b"%x" % lease
        outcome = raise_for_status(await self._store.propose(commands.delete(key)))
        return bool(outcome.payload[0])

    async def changed(self, name: str, token: int, wait_s: float) -> list[Claim]:
        """Wait up to `wait_s` until the holder's fencing token differs from `token` (0: no holder).

        Returns the lock's holders and waiters.
        """
        prefix = prefix_of(self._kind, name)
        until = asyncio.get_running_loop().time() + wait_s
        with self._guard("read", prefix, end_of(prefix)):
            queue = await self._read_queue(self._store, prefix)
            if queue.first_token == token:
                queue = await self._wait_for_new_holder(queue, token, until)
            queue.check_keys()
            claims = [*queue.claims]
            if self._refresh_permissions is not None:
                await self._refresh_permissions()
            return claims

    # ---------------------------------------------------------------- steps

    async def _check_free(self, name: str, prefix: bytes, who: HolderInfo, lease: int | None) -> None:
        """Raise Held if the lock cannot be acquired at once.

        A retry, whose `lease` is already in the lock's queue, passes even if the lock is held, so that it can go on.
        """
        try:
            queue = await self._read_queue(self._store, prefix)
        except Overloaded:
            # A rate limit must not stop a retry that may already hold the lock, so read its key without the limit.
            if lease is None:
                raise
            own_record, _info = await self._unrestricted_store.get(prefix + b"%x" % lease)
            if own_record is None:
                raise
            return

        _check_holder_count(who, queue)
        is_retry = lease is not None and queue.get(prefix + b"%x" % lease) is not None
        if queue.is_blocked(terms_of(who)) and not is_retry:
            error = _held_error(name, queue)
            if self._refresh_permissions is not None:
                await self._refresh_permissions()
            raise error

    async def _find_claim(
        self, prefix: bytes, key: bytes, lease: int, who: HolderInfo, outcome: Outcome
    ) -> tuple[Claim, ClaimQueue]:
        """Return the caller's entry in the lock's queue after its put, and that queue."""
        if outcome.status == Status.LEASE_EXISTS:
            # This is a retry, which continues the claim that an earlier request left.
            await self._check_retry(key, lease)
            # The lease was not kept alive since the last request was interrupted.
            renewal = raise_for_status(await self._store.propose(commands.lease_keepalive([lease])))
            if not renewal.payload[0]:
                raise _claim_lost_error()

            queue = await self._read_queue(self._unrestricted_store, prefix)
            earlier_claim = queue.get(key)
            if earlier_claim is None:
                raise _claim_lost_error()
            claim = await self._record_holder(earlier_claim, who)
        else:
            claim = Claim(key, lease, raise_for_status(outcome).revision, who)
            queue = await self._queues.read_after_put(prefix, outcome)
            queue.check_keys()

        queue.check_length(rank_of(claim))
        return claim, queue

    async def _check_retry(self, key: bytes, lease: int) -> None:
        """Raise Refused if the existing `lease` was created for something other than the lock key `key`."""
        record, _info = await self._unrestricted_store.get(key)
        # The key is checked first, because a read of the lease would wait for a storage commit.
        if record is not None:
            return
        found, _info = await self._unrestricted_store.lease(lease)
        if found is None:
            raise _claim_lost_error()
        if key not in found.keys:
            raise Refused(
                "this idempotency key was used for another lock or lease; use a new key", code="idempotency_mismatch"
            )

    async def _wait_until_granted(
        self, name: str, claim: Claim, queue: ClaimQueue, *, deadline: float, ttl_ms: int
    ) -> int:
        """Wait until no older claim in the `queue` of lock `name` blocks `claim`, and return that queue's revision.

        Raises Held at `deadline`.
        """
        # The claim expires after `ttl_ms` unless its lease is renewed. This task ends only if renewing has failed.
        lease_renewal = asyncio.ensure_future(self._keep_alive(claim.lease, ttl_ms))
        try:
            with self._queues.follow(queue) as followed:
                while _must_wait(followed.queue, claim):
                    with followed.wake_when_unblocked(terms_of(claim.who), rank_of(claim)) as wakeup:
                        has_timed_out = not await self._wait_until(deadline, wakeup, lease_renewal)
                    if has_timed_out:
                        raise _held_error(name, followed.queue)
                    if lease_renewal.done():
                        raise _claim_lost_error()
                return followed.queue.revision
        finally:
            lease_renewal.cancel()

    async def _wait_for_new_holder(self, queue: ClaimQueue, token: int, until: float) -> ClaimQueue:
        """Return `queue` once its first token differs from `token`, or else at the event loop time `until`."""
        with self._queues.follow(queue) as followed:
            while followed.queue.first_token == token:
                with followed.wake_on_new_holder() as wakeup:
                    if not await self._wait_until(until, wakeup):
                        break
            return followed.queue

    async def _wait_until(self, until: float, *awaited: asyncio.Future[None]) -> bool:
        """Wait until one of the `awaited` futures is done, at most until the event loop time `until`.

        Returns whether one is done. Raises Unavailable if the node is partitioned, because it would not see a
        release.
        """
        left_s = until - asyncio.get_running_loop().time()
        if left_s > 0:
            with self._store.leader_monitor().guard():
                await asyncio.wait(awaited, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        return any(each.done() for each in awaited)

    async def _record_holder(self, claim: Claim, who: HolderInfo) -> Claim:
        """Write the holder and the acquisition time to the lock key.

        The write is conditional, so it also proves that the key still exists and belongs to this request. Under a
        full quota only the request id changes, which takes no more space.
        """
        replace = msgspec.structs.replace
        is_there = commands.compare(claim.key, Target.VALUE, Operator.EQUAL, msgspec.json.encode(claim.who))
        full_update = replace(who, since=round(time.time(), 3))
        same_size_update = replace(claim.who, request=who.request)
        for recorded in (full_update, same_size_update):
            holder_put = commands.op_put(claim.key, msgspec.json.encode(recorded), lease=claim.lease)
            outcome = await self._store.propose(commands.txn([is_there], [holder_put]))
            if outcome.status != Status.QUOTA_EXCEEDED:
                break
        if not raise_for_status(outcome).payload[0]:
            raise _claim_lost_error()
        return claim._replace(who=recorded)

    async def _read_queue(self, store: Store, prefix: bytes) -> ClaimQueue:
        """Return a lock's queue, with all changes that were acknowledged before this call.

        Only the first page is read from `store`, which may count it against the caller's rate limit. Raises Refused
        if an unrelated key is under `prefix`.
        """
        queue = await self._queues.complete(prefix, await _read_page(store, prefix, FIRST_PAGE_CLAIMS))
        queue.check_keys()
        return queue

    async def _keep_alive(self, lease: int, ttl_ms: int) -> None:
        """Keep renewing a waiter's lease.

        Returns when the lease has expired or may have: a partitioned node still shows the old holder, and the client
        can fail over to another node.
        """
        every_s = ttl_ms / 1_000 / KEEPALIVES_PER_TTL
        missed = 0
        while missed < KEEPALIVES_PER_TTL:
            await asyncio.sleep(every_s)
            missed += 1
            with contextlib.suppress(RequestError):
                outcome = await self._store.propose(commands.lease_keepalive([lease]), timeout_s=every_s)
                has_expired = not raise_for_status(outcome).payload[0]
                if has_expired:
                    return
                missed = 0

    async def _remove_abandoned_claim(
        self, key: bytes, request_id: str, ttl_ms: int, put: asyncio.Future[Outcome]
    ) -> None:
        """Delete the lock key of a failed or cancelled acquire, even if its caller may no longer write it.

        `put` is the write that creates the key. The key is not deleted if a later request has taken it over, so that
        its value no longer contains `request_id`. Errors are retried for `ttl_ms`, until the key expires anyway.
        """
        await asyncio.wait([put])
        may_still_be_applied = isinstance(put.exception(), OutcomeUnknown)
        clock = asyncio.get_running_loop().time
        deadline = clock() + ttl_ms / 1_000
        while clock() < deadline:
            with contextlib.suppress(RaftkvError):
                record, _info = await self._unrestricted_store.get(key)
                if record is not None and request_id.encode() in record.value:
                    if await self._delete_if_unchanged(key, record):
                        return
                elif not may_still_be_applied:
                    # The key is gone or belongs to a later request, and no delayed put can still create it.
                    return

            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _delete_if_unchanged(self, key: bytes, record: Record) -> bool:
        """Delete `key` if `record` is still its newest version, and return whether it was."""
        is_unchanged = commands.compare(key, Target.MOD, Operator.EQUAL, record.mod_revision)
        outcome = await self._unrestricted_store.propose(commands.txn([is_unchanged], [commands.op_delete(key)]))
        return bool(raise_for_status(outcome).payload[0])

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def claims_in(prefix: bytes, page: Range) -> list[Claim]:
    """Decode a lock's holders and waiters from a range read of its prefix, oldest first.

    Raises Overloaded if `page` is truncated, and Refused if a key below `prefix` is not a valid lock key.
    """
    if page.more:
        raise QueueTooLong(prefix)
    queue = ClaimQueue(prefix, page.rows, page.info.revision)
    queue.check_keys()
    return queue.claims


async def _read_page(store: Store, prefix: bytes, limit: int) -> Range:
    """Read up to `limit` keys of a lock, or fewer if they are larger than claims should be."""
    bytes_max = limit * (len(prefix) + LEASE_DIGITS_MAX + CLAIM_BYTES_MAX)
    return await store.range(prefix, end_of(prefix), limit=limit, bytes_max=bytes_max)


def _must_wait(queue: ClaimQueue, claim: Claim) -> bool:
    """Return whether older claims block `claim`. Raises if it was removed, or disagrees on a semaphore's size."""
    if rank_of(claim) not in queue:
        raise _claim_lost_error()
    _check_holder_count(claim.who, queue)
    return queue.is_blocked(terms_of(claim.who), rank_of(claim))


def _check_holder_count(who: HolderInfo, queue: ClaimQueue) -> None:
    """Raise Held if `who` specifies another semaphore size than the queue, which could admit too many holders."""
    claims = queue.claims
    if claims and claims[0].who.holders != who.holders:
        raise Held(
            f"this lock currently allows {claims[0].who.holders} holders, not {who.holders}: use that number",
            claims[:1],
            retryable=False,
        )


def _held_error(name: str, queue: ClaimQueue) -> Held:
    who = queue.claims[0].who
    at = f" at {who.address}" if who.address else ""
    message = f"{name!r} is held by {who.holder or 'another client'}{at}; retry, or wait for it"
    return Held(message, holding(queue.claims))


def _with_request_id(who: HolderInfo) -> HolderInfo:
    """Return `who` with the current time and a random request id, which tells this request from its retries."""
    return msgspec.structs.replace(who, since=round(time.time(), 3), request=f"{secrets.randbits(64):016x}")


def _claim_lost_error() -> Unavailable:
    return Unavailable("the lock request was removed or expired while waiting; retry", code="claim_lost")
