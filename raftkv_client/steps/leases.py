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

_THREAD_CLAIMS: Final[WeakValueDictionary[tuple[int, int, str, str], set[Claim]]] = WeakValueDictionary()
"""The claims that are held, by process, thread, store and path."""


class WouldBlockLoop(Held, RuntimeError):
    """Raised if the blocking client would deadlock by waiting for a lock that a task of the same event loop holds."""


class Hold:
    """A lease, from its grant until it is released or lost."""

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
        self.lease = ""
        self.what = "the lease"
        self._unreleased = ""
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
        return bool(self._unreleased)

    def copy_for(self, block: FrameType | None, wait: float | None = None) -> Hold:
        """Return an unacquired copy of this lease or lock request, to use for one acquisition.

        `block` is the frame of the `with` statement, if any. `wait` overrides that of the lock object.
        """
        hold = object.__new__(type(self))
        vars(hold).update(vars(self))
        hold._process = os.getpid()
        hold._until = shared_float(-math.inf)
        hold.block = block
        if wait is not None:
            hold.wait = wait
        return hold

    def has_ended(self) -> bool:
        return clock() >= self._until[0]

    def acquire(self, *, blocking: bool = True) -> Steps[None]:  # noqa: ARG002 - granting a lease never blocks
        """Return once the lease is held. Raises RequestError."""
        request = Request("POST", f"/v1/leases{query(ttl_s=self.ttl)}")
        yield from self._claim(Call(request, self._read_grant, timeout=None))
        self.is_taken = True

    def _claim(self, call: Call[None]) -> Steps[None]:
        yield from attempts(self.operations.nodes, call, self.operations.timeout, clock)
        self.until = call.sent + self.ttl

    def _read_grant(self, answer: Response) -> None:
        """Record the lease id as soon as the response arrives, so that a caller that is cancelled now still
        releases it.
        """
        self.lease = document(answer)["lease"]

    def end(self) -> None:
        """Mark the lease as no longer held, without sending a request. Idempotent."""
        was_removed = self.is_taken and self.until == -math.inf
        if self.lease and not was_removed:
            self.has_expired = self.is_taken and self.has_ended()
            self._unreleased = self.lease
            self._unreleased_until = self.until

        self.lease = ""
        self.until = -math.inf
        self.is_taken = False
        self.block = None
        self.task = None

    def release(self, timeout: float | None = None) -> Steps[bool]:
        """Revoke the lease on the server. Returns False if another client had already revoked it.

        If no node can be reached, the result is True and `needs_release` stays true. Calling this method again then
        resumes the release, as it does after a cancellation or an interrupt.
        """
        self.end()
        if not self._unreleased:
            return True
        if self.operations.nodes.would_deadlock:
            # This is a finalizer on the store's thread. As in an outage, a background thread releases the lease.
            return True

        timeout = timeout or min(self.ttl, self.operations.timeout)
        call = Call(self._removal(self._unreleased), lambda _answer: True, timeout=timeout, needs_outcome=False)
        call.absent = {"lease_not_found": False, "claim_not_found": False}
        try:
            was_there = yield from attempts(self.operations.nodes, call, self.operations.timeout)
        except RequestError as error:
            if error.retryable:
                self.operations.nodes.release_log.note_failure(
                    "%s is not released yet; retrying in the background while this program runs: %s", self.what, error
                )
                return True
            was_there = True
        else:
            self.operations.nodes.release_log.note_success("locks and leases can be released again")

        self._unreleased = ""
        # An earlier attempt may have released it, or it may have expired after the holder had finished.
        return was_there or call.tried > 1 or clock() >= self._unreleased_until

    def _removal(self, lease: str) -> Request:
        return Request("DELETE", f"/v1/leases/{lease}")


def renew(operations: Operations, holds: Iterable[Hold]) -> Steps[None]:
    """Renew all the leases with one request.

    Raises RequestError if that keeps failing until the first lease expires.
    """
    leases = {hold.lease: hold for hold in holds if hold.lease}  # some may just have been released
    if not leases:
        return

    body = json.dumps({"leases": list(leases)}).encode()
    request = Request("POST", "/v1/leases/keepalive", {"content-type": "application/json"}, body)
    left = min(hold.until for hold in leases.values()) - clock()
    call = Call(request, _renewed, timeout=left, needs_outcome=False)
    try:
        renewed = yield from attempts(operations.nodes, call, 0.0, clock)
    except Unauthorized as error:
        for hold in leases.values():
            hold.refusal = f". Its renewal was refused: {error}"
        raise

    for lease, hold in leases.items():
        hold.refusal = ""
        if hold.lease == lease and not hold.has_ended():  # once reported as lost, it stays lost
            hold.until = call.sent + hold.ttl if lease in renewed else -math.inf
            hold.stall_s = 0.0


def _renewed(answer: Response) -> set[str]:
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
        if name and operations.namespace.prefix:  # the store refuses an empty name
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
        self._pending_key = ""
        """The idempotency key of a request that has no response yet."""
        self._thread_claims: set[Claim] = set()
        self.token = 0
        """The fencing token. 0 for a semaphore: it has several holders, and fencing would exclude all but the
        newest."""

    @property
    def fence(self) -> Compare:
        """Return a transaction condition that is true only while the caller still holds this lock."""
        revision = self.token or 1  # 0 would match the missing key of a claim that was never granted
        return dict(compare(f"{self._prefix}{self.lease}", "create_revision", "=", revision))  # no RelativeCondition

    def is_locked(self) -> Steps[bool]:
        """Query the store for whether any client holds the lock."""
        call = Call(Request("GET", self._path), lambda answer: bool(document(answer)["holders"]), timeout=None)
        return attempts(self.operations.nodes, call, self.operations.timeout)

    def acquire(self, *, blocking: bool = True) -> Steps[None]:
        """Wait until the lock is acquired. Raises Held after `wait` seconds, or at once if not `blocking`."""
        wait = self.wait if blocking else 0.0
        nodes = self.operations.nodes
        store = nodes.local.address if nodes.local else str(nodes)
        claims = _THREAD_CLAIMS.setdefault((os.getpid(), threading.get_ident(), store, self._path), set())
        task = self.task
        block = self.block
        if wait and self._find_blocked_holders(claims):
            try:
                yield from self._acquire(0.0)  # the earlier claims may be lost, or all may be shared
            except Held:
                self._report_own_wait(self._find_blocked_holders(claims), wait)
                yield from self._acquire(wait)
        else:
            yield from self._acquire(wait)

        self.task = task  # a retry has cleared both
        self.block = block
        self._thread_claims = claims
        claims.add(self)

    def _find_blocked_holders(self, claims: set[Claim]) -> list[Claim]:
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

    def _report_own_wait(self, holders: list[Claim], wait: float) -> None:
        """Raise Held if the caller would wait for its own lock forever.

        Otherwise warn, as another thread may release it.
        """
        if self.blocks_thread and self.task:
            other_tasks = {each.task for each in holders} - {self.task}
            if any(task and task.get_loop() is self.task.get_loop() for task in other_tasks):
                raise WouldBlockLoop(
                    f"{self.what} is held by another task of this event loop, which cannot run while this call "
                    "waits; in tasks, use the locks of an AsyncClient",
                    code="held",
                ) from None

        if not holders or self.places > 1:  # a producer waits for its workers
            return
        message = f"{self.what} is held by the same thread or task that asks for it again"
        if wait == math.inf and any(_is_running(each.block) for each in holders):
            raise Held(f"{message}, which would wait for ever; locks are not reentrant", code="held") from None

        import logging  # noqa: PLC0415 - it would slow down every start

        logging.getLogger("raftkv_client").warning("%s; possible deadlock, as locks are not reentrant", message)

    def _acquire(self, wait: float) -> Steps[None]:
        """Queue for the lock until it is granted or `wait` has passed, and queue again after a retryable error."""
        nodes = self.operations.nodes
        until = clock() + wait
        while True:
            # As long as no node has responded, the URL may be wrong.
            left = max(0.0, until - clock()) if nodes.have_answered else 0.0
            try:
                yield from self._enqueue(min(left, WAIT_MAX_S))
                if self.until - clock() < self.ttl * UNRENEWED_MIN:
                    self.until = clock() + self.ttl  # only to allow the renewal, which sets it exactly
                    yield from renew(self.operations, [self])
                if not self.has_ended():
                    self.is_taken = True
                    return
                raise Unavailable("the lease was lost before it could be renewed", code="claim_lost", retryable=True)
            except RequestError as error:
                if not error.retryable or not nodes.have_answered or clock() >= until:
                    raise

            yield from self.release()  # otherwise the next claim would wait for this one
            yield Pause(0.1)

    def _enqueue(self, wait: float) -> Steps[None]:
        """Send one lock request, which waits in the lock's queue for up to `wait` seconds.

        `_pending_key` stays set for as long as the store may have a claim whose lease this client does not know.
        """
        earlier_key = self._pending_key
        self._pending_key = earlier_key or os.urandom(12).hex()
        call = self._call(wait, wait + self.operations.timeout if wait else None)
        try:
            yield from self._claim(call)
        except RequestError as error:
            if error.outcome != "unknown":  # otherwise the store may have the claim, and `release` must remove it
                self._pending_key = "" if isinstance(error, Held) else earlier_key
            raise
        finally:
            if call.is_withdrawn:
                self._pending_key = earlier_key

    def _call(self, wait: float, timeout: float | None) -> Call[None]:
        """Build the lock request.

        Retries share an idempotency key, so that a lost response creates no second queue entry.
        """
        holder = self._holder or f"{gethostname()}:{self._process}"

        def request(wait: float) -> Request:
            options = query(ttl_s=self.ttl, wait_s=wait or None, holder=holder, **self._terms)
            return Request("POST", self._path + options, {"idempotency-key": self._pending_key})

        call = Call(request(wait), self._read_grant, timeout=timeout, waits=wait, with_wait=request if wait else None)
        if not self.operations.nodes.local:
            call.probe = partial(self._may_be_queued, holder)
        return call

    def _may_be_queued(self, holder: str) -> Steps[bool]:
        """Return False if the lock's queue has no entry of this holder, which indicates that the node has hung."""
        target = f"/v1/kv{query(prefix=self._prefix, limit=_PROBE_CLAIMS_MAX)}"
        request = Request("GET", target, {"connection": "close"})  # or each waiter would keep two connections
        call = Call(request, partial(_may_list_holder, holder), timeout=_PROBE_TIMEOUT_S)
        try:
            return (yield from attempts(self.operations.nodes, call, 0.0))
        except RequestError:  # without proof, the claim keeps its place in the queue
            return True

    @property
    def needs_release(self) -> bool:
        return bool(self._pending_key) or super().needs_release

    def end(self) -> None:
        self._thread_claims.discard(self)
        super().end()

    def release(self, timeout: float | None = None) -> Steps[bool]:
        """Release the lock, even if it was granted just as the caller stopped waiting.

        If the outcome of the acquire request is unknown, the request is sent again first. That either returns its
        lease, or removes it from the lock's queue.
        """
        if self._pending_key:
            try:
                yield from self._claim(self._call(0.001, timeout or GIVE_UP_S))
            except RequestError as error:
                if isinstance(error, Held) or not error.retryable:
                    self._pending_key = ""
        return (yield from super().release(timeout))

    def _read_grant(self, answer: Response) -> None:
        won: dict[str, Any] = document(answer)
        self.lease = won["lease"]
        self.token = won.get("token", 0)
        self._pending_key = ""

    def _removal(self, lease: str) -> Request:
        return Request("DELETE", f"{self._path}{query(lease=lease)}")


def _may_list_holder(holder: str, answer: Response) -> bool:
    page = document(answer)
    name = json.dumps(holder, ensure_ascii=False).encode(errors="replace")
    return bool(page.get("next")) or any(name in entry_of(row).value for row in page["rows"])


def _is_running(block: FrameType | None) -> bool:
    """Return whether the caller runs within the stack frame `block`.

    A generator may pause in its `with`, and end it on another thread, as the dependencies of FastAPI do.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame is not block:
        frame = frame.f_back
    return frame is not None
