"""The sans-I/O client protocol for acquiring, renewing and releasing leases, locks, semaphores and elections.

This module and `keepalive.py` make sure that a holder notices in time when others may take over. The holder renews
three times within each time to live, and before it starts work if it had to wait long. It counts the time to live
from when the acquire request or the last successful renewal was *sent*, on a clock that keeps running while the
machine is suspended.

Only the process that took a lease renews and releases it, or a leftover child could keep a dead program's lock for
ever. Children see its expiry in shared memory.
"""

from __future__ import annotations

import json
import math
import os
import sys
import threading
from collections.abc import Iterable
from functools import partial
from socket import gethostname
from types import FrameType
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar
from weakref import WeakValueDictionary

from raftkv_client.connections.credential import Credential
from raftkv_client.connections.http_codec import Request, Response, document
from raftkv_client.connections.retry_loop import Call, Pause, Steps, attempts, clock
from raftkv_client.errors import Held, RequestError, Unauthorized, Unavailable
from raftkv_client.forks import shared_float
from raftkv_client.steps.operations import Operations, query, quoted
from raftkv_client.transactions import Compare, compare
from raftkv_client.values import Seconds, entry_of, seconds

if TYPE_CHECKING:
    from asyncio import Task

__all__ = ["GIVE_UP_S", "INHERITED_POLL_S", "Claim", "Hold", "LostFlag", "WouldBlockLoop", "clock", "renew"]

WAIT_MAX_S: Final = 3_600.0
UNRENEWED_MIN: Final = 2 / 3
"""A claim is renewed before work starts if less than this part of its time to live is left."""
GIVE_UP_S: Final = 1.0
"""Seconds that a cancelled caller, or an exiting program, waits for its lock to be released."""
INHERITED_POLL_S: Final = 0.1
"""Seconds between the checks of a child process that waits for the loss of its parent's lease."""
_PROBE_CLAIMS_MAX: Final = 32
"""Limit on the queue entries that a waiter reads to check for its own. Reading all would have quadratic cost."""
_PROBE_TIMEOUT_S: Final = 4.0
_REQUEUE_PAUSE_S: Final = 0.1
_REVOKED: Final = -math.inf
"""The expiry time of a lease that the server no longer has."""

_THREAD_CLAIMS: Final[WeakValueDictionary[tuple[int, int, str, str], set[Claim]]] = WeakValueDictionary()
"""The claims that are held, by process, thread, store and path."""


class WouldBlockLoop(Held, RuntimeError):
    """Raised if the blocking client would deadlock by waiting for a lock that a task of the same event loop holds."""


class Hold:
    """A lease, from its grant until it is released or lost.

    `acquire` sets `lease`, `until` and `is_taken`, and each renewal advances `until`. The lease is lost once `until`
    has passed; -inf means that it was revoked or is not held. `end` gives it up locally. Then `needs_release`
    is true until `release` has revoked it on the server.
    """

    places = 1
    """The number of concurrent holders; more than one only for a semaphore."""
    is_exclusive = True
    """False for a reader of a lock, and in a semaphore with several slots."""
    blocks_thread = True
    """Whether the blocking client acquires this lease."""
    wait = 0.0
    """Seconds that a claim waits for other holders."""
    shows_liveness = True
    """Whether the lease signals that the program is responsive, and so must expire when its event loop hangs."""

    def __init__(self, operations: Operations, ttl: Seconds) -> None:
        self.operations = operations
        self.ttl = seconds(ttl)
        self._until: list[float] | memoryview[float] = [-math.inf]
        self._process = os.getpid()
        self.credential: Credential | None = None
        """The access token of the lease's owner, with which the lease is also renewed and released."""
        self.lease = ""
        self.what = "the lease"
        self._unreleased_lease = ""
        """The id of a lease that `end` has given up locally, until `release` has revoked it on the server."""
        self._unreleased_until = -math.inf
        self.is_taken = False
        self.has_expired = False
        """Whether the TTL had run out at `end`.

        The store may still have the lease, as leases do not age in an outage.
        """
        self.task: Task[Any] | None = None
        """The asyncio task that requested the lease."""
        self.block: FrameType | None = None
        """The stack frame whose `with` statement holds the lease."""
        self.refusal = ""
        """A suffix for error messages if the last renewal failed authentication."""
        self.stall_s = 0.0
        """How long its event loop was blocked since the last renewal, if that was long."""

    @property
    def until(self) -> float:
        """The `clock()` time at which the lease expires unless it is renewed."""
        return self._until[0]

    @until.setter
    def until(self, time: float) -> None:
        self._until[0] = time

    @property
    def is_inherited(self) -> bool:
        """Whether the lease was inherited from a parent process through a fork."""
        return self._process != os.getpid()

    @property
    def needs_release(self) -> bool:
        """Whether the lease was given up locally but may still exist on the server."""
        return bool(self._unreleased_lease)

    def copy_for(self, block: FrameType | None, wait: float | None = None) -> Hold:
        """Return an unacquired copy of this lease or lock request, to use for one acquisition.

        `block` is the frame of the `with` statement, if any. `wait` overrides that of the lock object.
        """
        hold = object.__new__(type(self))
        vars(hold).update(vars(self))
        hold._process = os.getpid()
        hold._until = shared_float(-math.inf)
        hold.credential = self.operations.nodes.choose_credential(clock())
        hold.block = block
        if wait is not None:
            hold.wait = wait
        return hold

    def has_ended(self) -> bool:
        return clock() >= self._until[0]

    def acquire(self, *, blocking: bool = True) -> Steps[None]:  # noqa: ARG002 - granting a lease never blocks
        """Return once the lease is held. Raises RequestError."""
        request = Request("POST", f"/v1/leases{query(ttl_s=self.ttl)}")
        yield from self._request_lease(Call(request, self._read_grant, timeout=None))
        self.is_taken = True

    def _request_lease(self, call: Call[None]) -> Steps[None]:
        call.credential = self.credential
        yield from attempts(self.operations.nodes, call, self.operations.timeout, clock)
        self.until = call.sent + self.ttl

    def _read_grant(self, answer: Response) -> None:
        """Record the lease id as soon as the response arrives, so that a caller that is cancelled now still
        releases it.
        """
        self.lease = document(answer)["lease"]
        self.operations.nodes.held_leases[self.lease] = self.credential

    def end(self) -> None:
        """Mark the lease as no longer held, without sending a request. Idempotent."""
        was_removed = self.is_taken and self.until == _REVOKED
        if self.lease and not was_removed:
            self.has_expired = self.is_taken and self.has_ended()
            self._unreleased_lease = self.lease
            self._unreleased_until = self.until

        self.operations.nodes.held_leases.pop(self.lease, None)
        self.lease = ""
        self.until = -math.inf
        self.is_taken = False
        self.block = None
        self.task = None

    def release(self, timeout: float | None = None) -> Steps[bool]:
        """Revoke the lease on the server. Returns False only if another client had revoked it while it was held.

        If no node can be reached, or after a cancellation or an interrupt, `needs_release` stays true, and calling
        this method again resumes the release.
        """
        self.end()
        if not self._unreleased_lease:
            return True
        nodes = self.operations.nodes
        if nodes.would_deadlock:
            # This is a finalizer on an embedded store's own thread. A background thread will release the lease.
            return True

        timeout = timeout or min(self.ttl, self.operations.timeout)
        request = self._release_request(self._unreleased_lease)
        call = Call(request, lambda _response: True, timeout=timeout, needs_outcome=False)
        call.credential = self.credential
        # These errors make the call return False.
        call.absent = {"lease_not_found": False, "claim_not_found": False}
        try:
            did_exist = yield from attempts(nodes, call, self.operations.timeout)
        except RequestError as error:
            if error.retryable:
                nodes.release_log.note_failure(
                    "%s is not released yet; retrying in the background while this program runs: %s", self.what, error
                )
                return True
            # No retry can help, so the lease is left to expire. Nothing indicates that it was lost.
            did_exist = True
        else:
            nodes.release_log.note_success("locks and leases can be released again")

        self._unreleased_lease = ""
        # A missing lease is no loss if an earlier attempt released it, or it expired after the holder had finished.
        return did_exist or call.tried > 1 or clock() >= self._unreleased_until

    def _release_request(self, lease: str) -> Request:
        return Request("DELETE", f"/v1/leases/{lease}")


def renew(operations: Operations, holds: Iterable[Hold]) -> Steps[None]:
    """Renew leases that have the same credential with one request, and update each one's expiry time, `until`.

    Raises RequestError if the request keeps failing until the first lease expires.
    """
    # A hold that was just released has no lease id any more.
    holds_by_lease = {hold.lease: hold for hold in holds if hold.lease}
    if not holds_by_lease:
        return

    body = json.dumps({"leases": list(holds_by_lease)}).encode()
    request = Request("POST", "/v1/leases/keepalive", {"content-type": "application/json"}, body)
    until_first_expiry_s = min(hold.until for hold in holds_by_lease.values()) - clock()
    call = Call(request, _read_renewed_leases, timeout=until_first_expiry_s, needs_outcome=False)
    call.credential = next(iter(holds_by_lease.values())).credential
    try:
        renewed_leases = yield from attempts(operations.nodes, call, 0.0, clock)
    except Unauthorized as error:
        for hold in holds_by_lease.values():
            # This is appended to the error that the holder gets when the lease expires.
            hold.refusal = f". Its renewal was refused: {error}"
        raise

    for lease, hold in holds_by_lease.items():
        hold.refusal = ""
        # Skip a lease that was released meanwhile, or has expired: its holder may already have seen it as lost.
        if hold.lease == lease and not hold.has_ended():
            # The TTL counts from when the request was sent, so the lease never outlasts the server's.
            hold.until = call.sent + hold.ttl if lease in renewed_leases else _REVOKED
            hold.stall_s = 0.0


def _read_renewed_leases(answer: Response) -> set[str]:
    return {row["lease"] for row in document(answer)["leases"] if row["ttl_s"]}


class Event(Protocol):
    def is_set(self) -> bool: ...

    def set(self) -> None: ...


E = TypeVar("E", bound=Event)


class LostFlag(Generic[E]):
    """A flag that is true from the moment of expiry, even if no thread or task has run since, and then stays true."""

    def __init__(self, hold: Hold, event: E) -> None:
        self._hold = hold
        self._event = event

    def __bool__(self) -> bool:
        if self._hold.has_ended():
            self._event.set()
        return self._event.is_set()

    def __repr__(self) -> str:
        return str(bool(self))

    @property
    def left(self) -> float:
        """Seconds until the lease expires unless a renewal succeeds; minus infinity if it was revoked."""
        return self._hold.until - clock()

    def set(self) -> None:
        self._event.set()


class Claim(Hold):
    """One client's leased entry in the queue of a lock, an election or a semaphore."""

    def __init__(
        self,
        operations: Operations,
        kind: str,
        name: str,
        *,
        holder: str | None,
        ttl: Seconds,
        wait: Seconds | None,
        holders: int | None = None,
        shared: bool = False,
    ) -> None:
        """Prepare a request for the lock, election or semaphore `name`, without sending it.

        `wait` is in seconds, or None for no limit; `holders` is a semaphore's capacity.
        """
        super().__init__(operations, ttl)
        # An empty name stays empty, so that the store refuses it.
        if name and operations.namespace.prefix:
            name = operations.namespace.prefix + name

        self.what = repr(name)
        self.places = int(holders or 1)
        self.is_exclusive = self.places == 1 and not shared
        self.shows_liveness = kind == "elections"
        self._path = f"/v1/{kind}/{quoted(name)}"
        self._prefix = f"{kind}/{name.replace('%', '%25').replace('/', '%2F')}/"
        self._holder = holder
        self._terms = {"holders": holders, "shared": "true" if shared else None}
        self.wait = math.inf if wait is None else seconds(wait)
        self._pending_idempotency_key = ""
        """The idempotency key of a request that has no response yet."""
        self._thread_claims: set[Claim] = set()
        self.token = 0
        """The fencing token. 0 for a semaphore: it has several holders, and fencing would exclude all but the
        newest."""

    @property
    def fence(self) -> Compare:
        """Return a transaction condition that is true only while the caller still holds this lock."""
        # A revision of 0 would match the missing key of a claim that was never granted.
        revision = self.token or 1
        # A plain dict, unlike the RelativeCondition from `compare`, gets no namespace prefix.
        return dict(compare(f"{self._prefix}{self.lease}", "create_revision", "=", revision))

    def is_locked(self) -> Steps[bool]:
        """Query the store for whether any client holds the lock."""
        call = Call(Request("GET", self._path), lambda answer: bool(document(answer)["holders"]), timeout=None)
        return attempts(self.operations.nodes, call, self.operations.timeout)

    def acquire(self, *, blocking: bool = True) -> Steps[None]:
        """Wait until the lock is acquired. Raises Held after `wait` seconds, or at once if not `blocking`."""
        wait_s = self.wait if blocking else 0.0
        nodes = self.operations.nodes
        store = nodes.local.address if nodes.local else str(nodes)
        held_by_this_thread = _THREAD_CLAIMS.setdefault(
            (os.getpid(), threading.get_ident(), store, self._path), set()
        )
        # A retry releases the failed claim, which clears these two attributes, so they are restored afterwards.
        task = self.task
        block = self.block

        may_deadlock = wait_s and self._find_holders_blocked_by_wait(held_by_this_thread)
        if may_deadlock:
            try:
                # Try without waiting first: this thread's earlier claims may be lost, or the lock may be shared.
                yield from self._acquire_with_retries(0.0)
            except Held:
                # This raises for a certain deadlock, and at most warns otherwise.
                self._report_self_deadlock(self._find_holders_blocked_by_wait(held_by_this_thread), wait_s)
                yield from self._acquire_with_retries(wait_s)
        else:
            yield from self._acquire_with_retries(wait_s)

        self.task = task
        self.block = block
        self._thread_claims = held_by_this_thread
        held_by_this_thread.add(self)

    def _find_holders_blocked_by_wait(self, claims: set[Claim]) -> list[Claim]:
        """Detect a self-deadlock among `claims`, this thread's own acquisitions of the lock.

        Returns the acquisitions that this wait may block, if they take all of the lock's slots; otherwise an empty
        list.

        A task may run inside a `with` block of the blocking client.
        """
        blocked = []
        for claim in claims.copy():
            cannot_run_meanwhile = self.blocks_thread or claim.blocks_thread or claim.task is self.task
            if cannot_run_meanwhile and not claim.has_ended():
                blocked.append(claim)
        return blocked if len(blocked) >= self.places else []

    def _report_self_deadlock(self, holders: list[Claim], wait: float) -> None:
        """Raise Held if waiting for the lock would certainly deadlock, or warn if it only might.

        `holders` are this thread's own acquisitions of the lock, which cannot run while the caller waits.
        """
        if self.blocks_thread and self.task:
            # The blocking client was called from an asyncio task, so its wait would stop the whole event loop.
            other_tasks = {holder.task for holder in holders} - {self.task}
            if any(task and task.get_loop() is self.task.get_loop() for task in other_tasks):
                raise WouldBlockLoop(
                    f"{self.what} is held by another task of this event loop, which cannot run while this call "
                    "waits; in tasks, use the locks of an AsyncClient",
                    code="held",
                ) from None

        is_semaphore = self.places > 1
        if not holders or is_semaphore:
            # It is normal for a producer to take all slots of a semaphore, and wait for its workers to release them.
            return
        message = f"{self.what} is held by the same thread or task that asks for it again"
        if wait == math.inf and any(_is_on_call_stack(holder.block) for holder in holders):
            # The caller is inside the holder's `with` block, which cannot end during the wait.
            raise Held(f"{message}, which would wait for ever; locks are not reentrant", code="held") from None

        import logging  # noqa: PLC0415 - it would slow down every start

        logging.getLogger("raftkv_client").warning("%s; possible deadlock, as locks are not reentrant", message)

    def _acquire_with_retries(self, wait: float) -> Steps[None]:
        """Queue for the lock until it is granted or `wait` has passed, and queue again after a retryable error."""
        nodes = self.operations.nodes
        deadline = clock() + wait
        while True:
            # Until a node has responded, the URL may be wrong, so the first request does not wait for the lock.
            remaining_s = max(0.0, deadline - clock()) if nodes.have_answered else 0.0
            try:
                yield from self._enqueue(min(remaining_s, WAIT_MAX_S))
                yield from self._renew_after_long_wait()
                if not self.has_ended():
                    self.is_taken = True
                    return
                raise Unavailable("the lease was lost before it could be renewed", code="claim_lost", retryable=True)
            except RequestError as error:
                if not error.retryable or not nodes.have_answered or clock() >= deadline:
                    raise

            # The failed request may have left an entry in the lock's queue, behind which the next one would wait.
            yield from self.release()
            yield Pause(_REQUEUE_PAUSE_S)

    def _renew_after_long_wait(self) -> Steps[None]:
        """Renew a new lease if the wait for the lock has used up much of its TTL, which counts from the request."""
        if self.until - clock() < self.ttl * UNRENEWED_MIN:
            # `renew` skips a lease that seems expired, so set a provisional expiry, which it then corrects.
            self.until = clock() + self.ttl
            yield from renew(self.operations, [self])

    def _enqueue(self, wait: float) -> Steps[None]:
        """Send one lock request, which waits in the lock's queue for up to `wait` seconds.

        `_pending_idempotency_key` stays set for as long as the store may have a queue entry whose lease this client
        does not know. `release` needs the key to find and remove that entry.
        """
        earlier_key = self._pending_idempotency_key
        self._pending_idempotency_key = earlier_key or os.urandom(12).hex()
        call = self._build_lock_call(wait, timeout=wait + self.operations.timeout if wait else None)
        try:
            yield from self._request_lease(call)
        except RequestError as error:
            if error.outcome != "unknown":
                # This request left no entry. Held also proves that no earlier request with the same key has one.
                self._pending_idempotency_key = "" if isinstance(error, Held) else earlier_key
            raise
        finally:
            if call.is_withdrawn:
                # The call was cancelled before any of its attempts could take effect.
                self._pending_idempotency_key = earlier_key

    def _build_lock_call(self, wait: float, timeout: float | None) -> Call[None]:
        """Build the lock request.

        Retries share an idempotency key, so that a lost response creates no second queue entry.
        """
        holder = self._holder or f"{gethostname()}:{self._process}"

        def request(wait: float) -> Request:
            options = query(ttl_s=self.ttl, wait_s=wait or None, holder=holder, **self._terms)
            return Request("POST", self._path + options, {"idempotency-key": self._pending_idempotency_key})

        call = Call(request(wait), self._read_grant, timeout=timeout, waits=wait, with_wait=request if wait else None)
        if not self.operations.nodes.local:
            call.probe = partial(self._may_be_queued, holder)
        return call

    def _may_be_queued(self, holder: str) -> Steps[bool]:
        """Return False if the lock's queue has no entry of this holder, which indicates that the node has hung."""
        target = f"/v1/kv{query(prefix=self._prefix, limit=_PROBE_CLAIMS_MAX)}"
        # The probe's connection is closed, or each waiter would keep two connections open.
        request = Request("GET", target, {"connection": "close"})
        call = Call(request, partial(_may_list_holder, holder), timeout=_PROBE_TIMEOUT_S)
        call.credential = self.credential
        try:
            return (yield from attempts(self.operations.nodes, call, 0.0))
        except RequestError:
            # Without proof that the node has hung, the claim keeps its place in the queue.
            return True

    @property
    def needs_release(self) -> bool:
        return bool(self._pending_idempotency_key) or super().needs_release

    def end(self) -> None:
        self._thread_claims.discard(self)
        super().end()

    def release(self, timeout: float | None = None) -> Steps[bool]:
        """Release the lock, even if it was granted just as the caller stopped waiting.

        If the outcome of the acquire request is unknown, the request is sent again first. That either returns its
        lease, or removes it from the lock's queue.
        """
        if self._pending_idempotency_key:
            try:
                yield from self._request_lease(self._build_lock_call(0.001, timeout or GIVE_UP_S))
            except RequestError as error:
                if isinstance(error, Held) or not error.retryable:
                    self._pending_idempotency_key = ""
        return (yield from super().release(timeout))

    def _read_grant(self, answer: Response) -> None:
        won: dict[str, Any] = document(answer)
        self.lease = won["lease"]
        self.operations.nodes.held_leases[self.lease] = self.credential
        self.token = won.get("token", 0)
        self._pending_idempotency_key = ""

    def _release_request(self, lease: str) -> Request:
        return Request("DELETE", f"{self._path}{query(lease=lease)}")


def _may_list_holder(holder: str, answer: Response) -> bool:
    page = document(answer)
    name = json.dumps(holder, ensure_ascii=False).encode(errors="replace")
    return bool(page.get("next")) or any(name in entry_of(row).value for row in page["rows"])


def _is_on_call_stack(block: FrameType | None) -> bool:
    """Return whether the caller runs within the stack frame `block`.

    A generator may pause in its `with`, and end it on another thread, as the dependencies of FastAPI do.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame is not block:
        frame = frame.f_back
    return frame is not None
