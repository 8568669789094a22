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
from raftkv_core.interfaces.consensus import Level
from raftkv_core.interfaces.transport import Range, Record, Store
from raftkv_core.values import raise_for_status
from raftkv_server.locks.layout import (
    LEASE_DIGITS_MAX,
    Claim,
    HolderInfo,
    claim_of,
    end_of,
    holding,
    listed_claims,
    prefix_of,
    put_and_list,
)
from raftkv_server.locks.waiting import ClaimWatcher, Waiter

__all__ = ["CLAIMS_MAX", "Claims", "Held", "claims_in"]

KEEPALIVES_PER_TTL: Final = 3
"""How many times per TTL a waiter's lease is renewed."""
RETRY_INTERVAL_S: Final = 0.5
"""Delay before trying again to remove an abandoned claim."""
CLAIMS_MAX: Final = 10_000
"""Maximum number of holders and waiters of one lock."""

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
        self._watcher = ClaimWatcher(store, kind + b"/", kind + b"0")
        self._tasks: set[asyncio.Task[None]] = set()
        self._pending_reads: dict[bytes, asyncio.Future[tuple[list[Claim], int]]] = {}

    def of_caller(
        self, store: Store, guard: Guarding, update_rights: Callable[[], Awaitable[None]] | None = None
    ) -> Claims:
        """Return a copy that acts with one caller's permissions, and shares its watch with all other callers.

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
            claims, _revision = await self._read(prefix, store=self._store)
        return claims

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

        # A claim is a key under the lock's prefix, which expires with its lease. One command writes it and lists the
        # lock's queue.
        lease = lease or LeaseIdGenerator()()
        key = prefix + b"%x" % lease
        own_info = _with_request_id(who)
        put_claim = commands.op_put(key, msgspec.json.encode(own_info), lease=lease, ttl_ms=ttl_ms)
        put = asyncio.ensure_future(self._store.propose(put_and_list(put_claim, prefix)))

        try:
            with self._watcher.register_waiter(prefix) as waiter:
                # The put must outlive a cancellation, because the cleanup below needs its outcome.
                outcome = await asyncio.shield(put)
                claim, queue, revision = await self._find_claim(prefix, key, lease, own_info, outcome)
                # The token is the claim's creation revision. From now on, only older claims concern the waiter.
                waiter.token = claim.token
                with permission_guard:
                    if _count_blockers(queue, claim):
                        await self._wait_until_granted(
                            name, claim, queue, revision, waiter, deadline=deadline, ttl_ms=ttl_ms
                        )
                        # Storing the time of acquisition also proves that the claim has survived the wait.
                        claim = await self._record_holder(claim, claim.who)
                    # Make stale reads on this node wait for this revision, so that they see earlier holders' writes.
                    await self._unrestricted_store.raise_floor(claim.token)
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
        with self._guard("read", prefix, end_of(prefix)), self._watcher.register_waiter(prefix, token) as waiter:
            claims, revision = await self._read(prefix, store=self._store)
            while _first_token(claims) == token:
                since = self._watcher.ensure_watching(revision)
                # If the watch began after the read, it may have missed a change, so read again at once.
                is_read_current = since <= revision
                if is_read_current and not await self._wait_until(until, waiter.changes(revision)):
                    break
                claims, revision = await self._read_shared(prefix, max(since, revision))
            if self._refresh_permissions is not None:
                await self._refresh_permissions()
            return claims

    # ---------------------------------------------------------------- steps

    async def _check_free(self, name: str, prefix: bytes, who: HolderInfo, lease: int | None) -> None:
        """Raise Held if the lock cannot be acquired at once.

        A retry, whose `lease` is already in the lock's queue, passes even if the lock is held, so that it can go on.
        """
        try:
            claims, _revision = await self._read(prefix, store=self._store)
        except Overloaded:
            # A rate limit must not stop a retry that may already hold the lock, so read its key without the limit.
            if lease is None:
                raise
            own_record, _info = await self._unrestricted_store.get(prefix + b"%x" % lease)
            if own_record is None:
                raise
            return

        _check_holder_count(who, claims)
        if _blocking_claims(who, claims) and lease not in [claim.lease for claim in claims]:
            raise _held_error(name, holding(claims))

    async def _find_claim(
        self, prefix: bytes, key: bytes, lease: int, who: HolderInfo, outcome: Outcome
    ) -> tuple[Claim, list[Claim], int]:
        """Return the caller's entry in the lock's queue after its put, the whole queue, and the queue's revision."""
        if outcome.status == Status.LEASE_EXISTS:
            # This is a retry, which continues the claim that an earlier request left.
            await self._check_retry(key, lease)
            # The lease was not kept alive since the last request was interrupted.
            renewal = raise_for_status(await self._store.propose(commands.lease_keepalive([lease])))
            if not renewal.payload[0]:
                raise _claim_lost_error()

            claims, revision = await self._read(prefix)
            earlier_claim = claims[_queue_position(claims, key)]
            return await self._record_holder(earlier_claim, who), claims, revision

        claim = Claim(key, lease, raise_for_status(outcome).revision, who)
        rows = listed_claims(outcome)
        if rows is None:
            return claim, *await self._read(prefix, level="stale", min_revision=claim.token)
        return claim, _claims_of(prefix, rows), claim.token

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
        self,
        name: str,
        claim: Claim,
        queue: list[Claim],
        revision: int,
        waiter: Waiter,
        *,
        deadline: float,
        ttl_ms: int,
    ) -> None:
        """Wait until nobody ahead of `claim` in the queue of lock `name` blocks it. Raises Held at `deadline`.

        `queue` lists the lock's holders and waiters as of `revision`. It is kept current without further reads: one
        watch, which all waiting tasks share, tells this task's `waiter` about each entry that is deleted.
        """
        # The claim expires after `ttl_ms` unless its lease is renewed. This task ends only if renewing has failed.
        lease_renewal = asyncio.ensure_future(self._keep_alive(claim.lease, ttl_ms))
        try:
            while not lease_renewal.done():
                watch_start_revision = self._watcher.ensure_watching(revision)
                if watch_start_revision > revision:
                    # The watch began after the queue was read, and may have missed a release. Read the queue again.
                    prefix = prefix_of(self._kind, name)
                    queue, revision = await self._read(prefix, level="stale", min_revision=watch_start_revision)
                    continue

                queue = waiter.drop_deleted(queue)
                blocker_count = _count_blockers(queue, claim)
                if not blocker_count:
                    return

                enough_deletions = waiter.changes(after=revision, count=blocker_count)
                has_timed_out = not await self._wait_until(deadline, enough_deletions, lease_renewal)
                if has_timed_out:
                    raise _timed_out_error(name, queue, waiter)

            raise _claim_lost_error()
        finally:
            lease_renewal.cancel()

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

    async def _read(
        self,
        prefix: bytes,
        *,
        level: Level = "linearizable",
        min_revision: int | None = None,
        store: Store | None = None,
    ) -> tuple[list[Claim], int]:
        """Read a lock's queue and its revision.

        Callers share reads, so a separate guard checks each caller's permission. The first read of a request goes
        through the caller's own `store`, which counts it against the rate limit.
        """
        bytes_max = CLAIMS_MAX * (len(prefix) + LEASE_DIGITS_MAX + CLAIM_BYTES_MAX)
        found = await (store or self._unrestricted_store).range(
            prefix, end_of(prefix), level=level, min_revision=min_revision, limit=CLAIMS_MAX, bytes_max=bytes_max
        )
        return claims_in(prefix, found), found.info.revision

    async def _read_shared(self, prefix: bytes, revision: int) -> tuple[list[Claim], int]:
        """Read a lock's queue from this node, at `revision` or later.

        All observers of the same change share one read. Waiters for the lock seldom read, and do so on their own.
        """

        async def read() -> tuple[list[Claim], int]:
            try:
                return await self._read(prefix, level="stale", min_revision=revision)
            finally:
                del self._pending_reads[prefix]

        while True:
            if prefix not in self._pending_reads:
                self._pending_reads[prefix] = asyncio.ensure_future(read())
            claims, seen = await asyncio.shield(self._pending_reads[prefix])
            # A shared read that began for an older revision may be too old, and is then repeated.
            if seen >= revision:
                return claims, seen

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
        raise Overloaded(
            f"this lock has over {CLAIMS_MAX} holders and waiters, or their keys are too large; retry later, or "
            f"delete keys below {prefix.decode(errors='backslashreplace')!r}"
        )
    return _claims_of(prefix, page.rows)


def _claims_of(prefix: bytes, rows: list[tuple[bytes, Record]]) -> list[Claim]:
    """Decode a lock's keys into its queue of holders and waiters, oldest first."""
    return sorted((claim_of(prefix, key, record) for key, record in rows), key=lambda claim: claim.token)


def _first_token(claims: list[Claim]) -> int:
    """Return the fencing token of the lock's oldest holder; 0 if the lock is free."""
    return claims[0].token if claims else 0


def _queue_position(claims: list[Claim], key: bytes) -> int:
    for position, claim in enumerate(claims):
        if claim.key == key:
            return position
    raise _claim_lost_error()


def _count_blockers(claims: list[Claim], claim: Claim) -> int:
    """Return how many earlier entries must leave the lock's queue before `claim` is granted."""
    position = _queue_position(claims, claim.key)
    _check_holder_count(claim.who, claims)
    return _blocking_claims(claim.who, claims[:position])


def _blocking_claims(who: HolderInfo, older: list[Claim]) -> int:
    """Return how many of the `older` queue entries must leave before `who` gets the lock.

    A request for a shared lock also waits for older exclusive requests that are still queued, so readers cannot
    starve a writer.
    """
    if who.shared:
        return sum(not claim.who.shared for claim in older)
    return max(0, len(older) - who.holders + 1)


def _check_holder_count(who: HolderInfo, claims: list[Claim]) -> None:
    """Raise Held if `who` specifies another semaphore size than the queue, which could admit too many holders."""
    if claims and claims[0].who.holders != who.holders:
        raise Held(
            f"this lock currently allows {claims[0].who.holders} holders, not {who.holders}: use that number",
            claims[:1],
            retryable=False,
        )


def _held_error(name: str, by: list[Claim]) -> Held:
    who = by[0].who
    at = f" at {who.address}" if who.address else ""
    return Held(f"{name!r} is held by {who.holder or 'another client'}{at}; retry, or wait for it", by)


def _timed_out_error(name: str, queue: list[Claim], waiter: Waiter) -> Held:
    """Return the error for a wait that timed out, naming who in `queue` still holds the lock."""
    # The error must name a holder, so it uses the older queue if all claims were deleted meanwhile.
    return _held_error(name, holding(waiter.drop_deleted(queue) or queue))


def _with_request_id(who: HolderInfo) -> HolderInfo:
    """Return `who` with the current time and a random request id, which tells this request from its retries."""
    return msgspec.structs.replace(who, since=round(time.time(), 3), request=f"{secrets.randbits(64):016x}")


def _claim_lost_error() -> Unavailable:
    return Unavailable("the lock request was removed or expired while waiting; retry", code="claim_lost")
