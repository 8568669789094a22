"""The Lock and Election services.

Each holder or waiter has a claim: the key `NAME/LEASE`. `raftkv_server.locks` and etcd's client recipes use the same
layout, so all exclude each other. The oldest claim holds the lock. Here the client supplies the lease and keeps it
alive.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from functools import cached_property, partial
from itertools import groupby
from typing import Final

from raftkv_core import commands
from raftkv_core.commands import Operation, Operator, Target, decode_record
from raftkv_core.errors import InvalidRequest, Overloaded, Refused, RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_core.limits import WIDE_BYTES_MAX
from raftkv_core.values import Change, ChangesPage, Outcome, Record, raise_for_status
from raftkv_server.auth import LimitedStore
from raftkv_server.frontend.paging import QUICK_ROWS
from raftkv_server.locks import CLAIMS_MAX, ClaimQueue, LockQueues, Rank, Terms
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.leases import Leases
from raftkv_transport_etcd.services.range_options import key_value
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.rpc_types import Call

__all__ = ["Locks"]

FIRST_PAGE_BYTES: Final = 1 << 20
SESSION_S: Final = 60
"""The TTL of the lease granted to a client that supplies none, as in etcd."""
NODE_CHECK_INTERVAL_S: Final = 15.0
"""How often a waiter checks that its node is not cut off. Like etcd's waiters, it outlasts most elections."""
EXCLUSIVE: Final = Terms()


class Locks:
    def __init__(self, node: Node, leases: Leases) -> None:
        self._node = node
        self._leases = leases

    @cached_property
    def _queues(self) -> LockQueues:
        return LockQueues(self._node.store, is_patient=False)

    async def lock(self, store: LimitedStore, request: pb.LockRequest) -> pb.LockResponse:
        claim, revision = await self._acquire(store, request.name, request.lease, b"")
        return pb.LockResponse(header=self._node.header(revision), key=claim.key)

    async def unlock(self, store: Store, request: pb.UnlockRequest) -> pb.UnlockResponse:
        outcome = raise_for_status(await store.propose(commands.delete(request.key)))
        return pb.UnlockResponse(header=self._node.header(outcome.revision))

    async def campaign(self, store: LimitedStore, request: pb.CampaignRequest) -> pb.CampaignResponse:
        claim, revision = await self._acquire(store, request.name, request.lease, request.value)
        return pb.CampaignResponse(header=self._node.header(revision), leader=claim)

    async def proclaim(self, store: Store, request: pb.ProclaimRequest) -> pb.ProclaimResponse:
        claim = _check_leader_key(request.leader)
        outcome = await _propose_if_held(store, claim, commands.op_put(claim.key, request.value, lease=claim.lease))
        if not outcome.payload[0]:
            raise Refused("this leader key no longer exists; campaign again", code="not_elected")
        return pb.ProclaimResponse(header=self._node.header(outcome.revision))

    async def resign(self, store: Store, request: pb.ResignRequest) -> pb.ResignResponse:
        claim = _check_leader_key(request.leader)
        outcome = await _propose_if_held(store, claim, commands.op_delete(claim.key))
        return pb.ResignResponse(header=self._node.header(outcome.revision))

    async def leader(self, store: Store, request: pb.LeaderRequest) -> pb.LeaderResponse:
        claims, revision = await _read_claims(store, request.name)
        if not claims:
            raise Refused("this election has no candidates", code="nobody_elected")
        return self._leader_response(claims, revision)

    async def observe(self, store: LimitedStore, call: Call[pb.LeaderRequest]) -> None:
        """Serve the election's Observe RPC: send the leader, then each new leader and each proclaimed value.

        Each candidate has a key, its claim, under `NAME/`. The oldest claim is the leader's.
        """
        requests = await call.receive()
        if not requests:
            raise InvalidRequest("the Observe stream ended before its request was sent", code="malformed")

        name = requests[0].name
        await store.wait_for_rate("reads")
        claims, read_revision = await _read_claims(store, name)
        last_sent = pb.KeyValue()

        def send_leader_if_changed(revision: int) -> None:
            if not claims:
                return
            response = self._leader_response(claims, revision)
            if response.kv != last_sent:
                last_sent.CopyFrom(response.kv)
                call.send(response.SerializeToString())

        send_leader_if_changed(read_revision)
        async with _counted_as_watch(store):
            async for page in _follow_claims(store, name, after=read_revision):
                for revision, changes in groupby(page.changes, lambda change: change.revision):
                    _apply_changes(claims, changes)
                    send_leader_if_changed(revision)
                    await call.drained()

    def _leader_response(self, claims: dict[bytes, Record], revision: int) -> pb.LeaderResponse:
        key = next(iter(claims))
        return pb.LeaderResponse(header=self._node.header(revision), kv=key_value(key, claims[key]))

    async def _acquire(self, store: LimitedStore, name: bytes, lease: int, value: bytes) -> tuple[pb.LeaderKey, int]:
        """Put a claim, a key under `NAME/`, and wait until it is the oldest. Return it and the revision of that.

        On failure or cancellation the claim is withdrawn. A `lease` of 0 gets a new lease.
        """
        store.require_range("write", *_range_of_claims(name))
        if not lease:
            granted = await self._leases.grant(store, pb.LeaseGrantRequest(TTL=SESSION_S))
            lease = granted.ID
        key = name + b"/%x" % lease
        command = self._queues.join_command(commands.op_put(key, value, lease=lease, want_previous=True), name + b"/")
        put = asyncio.ensure_future(store.propose(command))

        has_waited = False
        try:
            # The put outlives a cancellation, because withdrawing the claim needs its outcome.
            outcome = raise_for_status(await asyncio.shield(put))
            created_at = _previous_create_revision(outcome) or outcome.revision
            rank = (created_at, key)
            queue = await self._queues.read_after_put(name + b"/", outcome)
            queue.check_length(rank)
            revision = queue.revision
            if _must_wait(queue, rank):
                has_waited = True
                await self._wait_until_oldest(store, name, queue, rank)
            if has_waited or revision > outcome.revision:
                revision = await _confirm_claim(store, rank)

            # The new holder's serializable reads on this node must see all that the previous holder wrote.
            await store.raise_floor(revision)
            # The permission may have been revoked during the wait.
            store.require_range("write", *_range_of_claims(name))
            return pb.LeaderKey(name=name, key=key, rev=created_at, lease=lease), revision
        except (RequestError, asyncio.CancelledError):
            # If the withdrawal fails, the claim expires with its lease.
            with suppress(RequestError):
                await self._withdraw(key, raise_for_status(await put), has_waited=has_waited)
            raise

    async def _wait_until_oldest(self, store: LimitedStore, name: bytes, queue: ClaimQueue, rank: Rank) -> None:
        """Wait until the claim at `rank` is the oldest in `queue`. Raises Refused if it is removed meanwhile."""
        with self._queues.follow(queue) as followed:
            while _must_wait(followed.queue, rank):
                with (
                    store.guard_range("read", *_range_of_claims(name)),
                    followed.wake_when_unblocked(EXCLUSIVE, rank) as wakeup,
                ):
                    await asyncio.wait([wakeup], timeout=NODE_CHECK_INTERVAL_S)
                if not wakeup.done():
                    store.leader_monitor().raise_if_cut_off()

    async def _withdraw(self, key: bytes, put_outcome: Outcome, *, has_waited: bool) -> None:
        """Delete a claim, unless an earlier request may hold the lock through it, or a later one has put it again."""
        if has_waited or not _previous_create_revision(put_outcome):
            is_ours = commands.compare(key, Target.MOD, Operator.EQUAL, put_outcome.revision)
            await self._node.store.propose(commands.txn([is_ours], [commands.op_delete(key)]))


def _range_of_claims(name: bytes) -> tuple[bytes, bytes]:
    """Return the range of the keys under `NAME/`. The byte after `/` is `0`."""
    return name + b"/", name + b"0"


def _apply_changes(claims: dict[bytes, Record], changes: Iterable[Change]) -> None:
    """Update `claims`, which stay in the order of their creation, because a dict appends only new keys."""
    for change in changes:
        if change.record is None:
            del claims[change.key]
        else:
            claims[change.key] = change.record


def _must_wait(queue: ClaimQueue, rank: Rank) -> bool:
    """Return whether `queue` has a claim that is older than the one at `rank`. Raises Refused if that was removed."""
    if rank not in queue:
        raise _claim_lost_error()
    return queue.is_blocked(EXCLUSIVE, rank)


async def _confirm_claim(store: Store, rank: Rank) -> int:
    """Return a current revision at which a claim exists. A lagging node may not know yet that it has expired."""
    created_at, key = rank
    record, info = await store.get(key)
    if record is None or record.create_revision != created_at:
        raise _claim_lost_error()
    return info.revision


def _claim_lost_error() -> Refused:
    return Refused("the waiter's key or lease was removed while it waited", code="claim_lost")


def _previous_create_revision(outcome: Outcome) -> int:
    """Return the create revision of the lock key that the put overwrote; 0 if the key is new."""
    _succeeded, (previous, *_listings) = outcome.payload
    return 0 if previous is None else decode_record(previous).create_revision


@asynccontextmanager
async def _counted_as_watch(store: LimitedStore) -> AsyncIterator[None]:
    """Count a stream towards the user's limit on watches. If an admin lowers that limit, the stream fails.

    `store.watch` is not used, because it would queue the stream like a long poll.
    """
    release_slot = await store.open_watch()
    try:
        with release_slot.guard():
            yield
    finally:
        release_slot()


def _follow_claims(store: LimitedStore, name: bytes, *, after: int) -> AsyncIterator[ChangesPage]:
    """Follow the changes of an election's claims. This fails while the node is down, so that clients use another."""
    start, end = _range_of_claims(name)
    return store.follow(after, start=start, end=end, is_patient=False)


async def _read_claims(store: Store, name: bytes) -> tuple[dict[bytes, Record], int]:
    """Return the keys of a lock's holder and waiters, oldest first, and the revision of the read."""
    read = partial(store.range, *_range_of_claims(name))
    found = await read(limit=QUICK_ROWS, bytes_max=FIRST_PAGE_BYTES)
    if found.more:
        found = await read(limit=CLAIMS_MAX, bytes_max=WIDE_BYTES_MAX)
    if found.more:
        raise Overloaded(
            f"this lock or election has over {CLAIMS_MAX} keys, or {WIDE_BYTES_MAX >> 20} MiB of them; retry later"
        )
    return dict(sorted(found.rows, key=lambda row: row[1].create_revision)), found.info.revision


def _check_leader_key(claim: pb.LeaderKey) -> pb.LeaderKey:
    if not claim.key or claim.rev <= 0:
        raise InvalidRequest('"leader" must be the leader key returned by Campaign', code="malformed")
    return claim


async def _propose_if_held(store: Store, claim: pb.LeaderKey, operation: Operation) -> Outcome:
    is_held = commands.compare(claim.key, Target.CREATE, Operator.EQUAL, claim.rev)
    return raise_for_status(await store.propose(commands.txn([is_held], [operation])))
