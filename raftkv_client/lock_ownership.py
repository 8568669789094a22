"""Decides which acquisition a caller means, when threads and tasks share one lease or lock object.

Each attempt to acquire is an `Acquisition`. When ownership is unclear, a lock is kept rather than released. The rules
are listed in `docs/reference/client-behaviour.md`. They are frozen: `tests/released/usage` has programs
that depend on each of them. A caller is a thread or task in one `contextvars` context.

In `await asyncio.to_thread(LOCK.acquire)`, nothing that the thread records returns to the task. But the task itself
evaluates `LOCK.acquire`, so the attempt is recorded then. Likewise, the rules are applied when a task evaluates
`LOCK.release`. One look-up stands for one attempt: a stored `acquire` may serve many tasks, so its second call
discards the record.

The four numbered rules of that page have these exceptions:

- `release()` also only warns after a failed `acquire()` inside the caller's own block. The same holds while a caller
  without a claim handles the error from another caller's attempt.
- After `acquire()` on a semaphore or a shared lock, `release()` follows rule 4 instead of rule 3.
- In an `atexit` function, rule 4 can also release the claim of a `with` block.
- A caller may release, by rule 4, an exclusive claim that was lost and already has a successor. Callers under rule 4
  then see that successor as not held.

These details decide who counts as the caller:

- The end of a `with` block, or of an `ExitStack`, releases that block's own claim. A block may release the lock and
  acquire it again, and its `held` then follows the new claim. If a wrapper calls `__exit__` directly and the client
  cannot tell for which block, it logs a warning, and keeps the claims until all such blocks have ended.
- A task that passes `LOCK.acquire` to a thread counts as having failed until `acquire` succeeds. Merely inspecting
  the object, with `hasattr` or a debugger, has no such effect, unless the same function also uses `.acquire`.
- A stored `acquire = LOCK.acquire` acts for the task that stored it only on its first call.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from enum import Enum, auto
from functools import wraps
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Generic, ParamSpec, TypeVar
from weakref import WeakKeyDictionary, WeakSet, finalize, ref

from raftkv_client.errors import Held, Lost, RequestError
from raftkv_client.forks import process_mutex
from raftkv_client.steps.keepalive import Renewer
from raftkv_client.steps.leases import Claim, Hold, LostFlag

if TYPE_CHECKING:
    from asyncio import Task

__all__ = ["TASK_RECORD", "Acquisition", "Ledger", "NeverAcquired", "find_running_task"]

F = TypeVar("F", bound=LostFlag[Any])
P = ParamSpec("P")
R = TypeVar("R")
_PRUNE_EVERY: Final = 64


class NeverAcquired(Exception):
    """Raised internally if the caller of `release` did not acquire the lock."""


class _State(Enum):
    PENDING = auto()
    FAILED = auto()
    GRANTED = auto()
    RELEASED = auto()


_ACTIVE: Final = _State.PENDING, _State.GRANTED


class _Key:
    """A weak dictionary key for one `contextvars` context's attempts, so that the context keeps no lock alive."""


_KEYS: Final[ContextVar[dict[ref[Ledger[Any]], _Key]]] = ContextVar("raftkv_attempts")
"""The current context's key for each ledger. The dict is copied on each change, as subtasks share it."""

TASK_RECORD: Final[ContextVar[tuple[Ledger[Any], Acquisition[Any] | None] | None]] = ContextVar(
    "raftkv_task_record", default=None
)
"""Set while a method runs that a task has looked up: the lock object's ledger, and the task's acquisition there."""


def find_running_task() -> Task[Any] | None:
    """Return the current asyncio task or None, without importing asyncio, which would slow down every start."""
    current_task = getattr(sys.modules.get("asyncio"), "current_task", None)
    try:
        return current_task() if current_task else None
    except RuntimeError:  # no event loop runs on this thread
        return None


def _identify_caller() -> ref[object]:
    return ref(find_running_task() or threading.current_thread())


def _is_exiting() -> bool:
    """Return whether the caller is a handler of `atexit`."""
    main = threading.main_thread()
    return threading.current_thread() is main and not main.is_alive()


class Acquisition(Generic[F]):
    """One attempt to acquire a lease or lock: who made it, its state, and the lease held if it succeeded."""

    def __init__(self, hold: Hold, lost: F, through: Acquisition[F] | None = None) -> None:
        """Create a pending attempt.

        `through` is set if `acquire` was called on the result of an earlier acquisition.
        """
        self.hold = hold
        self.lost = lost
        self.through = ref(through) if through else None
        self.state = _State.PENDING
        self.renewer: Renewer | None = None
        self.caller = _identify_caller()
        self.runner = self.caller
        """The thread or task that runs the call. It differs from `caller` with `asyncio.gather` or `to_thread`."""
        self.executor_task: ref[object] | None = None
        """The task for which `runner` makes the call outside the task's context, as with `run_in_executor`."""
        self.is_for_block = hold.block is not None
        self.is_exclusive_claim = isinstance(hold, Claim) and hold.is_exclusive
        self.may_be_orphaned = False
        """Whether this claim's holder may have finished, and released its lost predecessor instead."""
        self.was_released_for_task = False
        """Whether a helper thread released the lock on behalf of the owning task.

        That thread cannot remove this acquisition from the task's context.
        """
        self.is_discarded = False
        """Whether this is a placeholder that stands for no attempt of its task, as that of a stored `acquire`."""
        self.replaced_by: Acquisition[F] | None = None
        """The claim that replaces this record: its block has released the lock and acquired it again, or this record
        is a task's placeholder and the call has succeeded."""

    @property
    def current(self) -> Acquisition[F]:
        return self.replaced_by or self

    def discard_if_pending(self) -> None:
        if self.state is _State.PENDING:
            self.is_discarded = True

    def end(self) -> bool:
        """Stop renewing the lease, and return whether it was already lost.

        The caller must still release it on the server.
        """
        was_lost = bool(self.lost)
        if self.renewer is not None:
            self.renewer.leave(self.hold)
        self.hold.end()
        self.lost.set()
        return was_lost

    def lost_error(self) -> Lost:
        """Return the error for a block that lost its lease or lock before the end."""
        hold = self.hold
        message = f"{hold.what} was lost while the block ran: others may have held it since{hold.refusal}"
        if hold.stall_s and hold.shows_liveness:
            message += (
                f". The event loop that renews it was blocked for about {hold.stall_s:.1f} s; move blocking calls "
                "to `asyncio.to_thread`, or raise `ttl`"
            )
        return Lost(message)


class Ledger(Generic[F]):
    """Tracks which thread or task holds each acquisition of one shared lock object. It sends no requests.

    In all methods, `bound` is the acquisition whose result the caller uses, or None for the lock object itself.
    """

    def __init__(self, unused: Acquisition[F]) -> None:
        self._last = self._unused = unused
        self._granted: list[Acquisition[F]] = []
        """The acquisitions that are not yet released, the oldest first."""
        self._blocks: set[Acquisition[F]] = set()
        """The first acquisition of each running block."""
        self._unpaired: set[Acquisition[F]] = set()
        """The blocks that were entered by a direct call of `__enter__`."""
        self.unassigned_exits = 0
        self._attempts: WeakKeyDictionary[_Key, list[Acquisition[F]]] = WeakKeyDictionary()
        self._errors: WeakSet[RequestError] = WeakSet()
        """The errors that failed attempts have raised."""

    def bind_acquire(
        self, acquire: Callable[P, R], bound: Acquisition[F] | None, *, is_dynamic: bool
    ) -> Callable[P, R]:
        """Wrap `acquire` so that the running asyncio task owns the lock, even if the call runs on a thread.

        This records a placeholder attempt for the task, which counts as failed until the returned function succeeds.
        `is_dynamic` means a look-up by `getattr` or `hasattr`. If the task drops that result before it next awaits,
        no call was cancelled: the task has only inspected the object, as a debugger does.
        """
        replaces_attempt = any(each.current.state not in _ACTIVE for each in self._read_context())
        placeholder = Acquisition(self._unused.hold, self._unused.lost, bound)
        self.register(placeholder)
        earlier_calls = count()

        @wraps(acquire)
        def call(*arguments: P.args, **options: P.kwargs) -> R:
            if next(earlier_calls):
                placeholder.is_discarded = True
            previous = TASK_RECORD.set((self, placeholder))
            try:
                return acquire(*arguments, **options)
            finally:
                placeholder.state = _State.FAILED  # after a success, `current` is the claim
                TASK_RECORD.reset(previous)

        if is_dynamic and not replaces_attempt and (task := find_running_task()):
            on_drop = finalize(call, placeholder.discard_if_pending)
            task.get_loop().call_soon(on_drop.detach)
        return call

    def bind_release(self, release: Callable[P, R], bound: Acquisition[F] | None) -> Callable[P, R]:
        """Wrap `release` so that it releases the running asyncio task's acquisition, even on another thread."""
        own = self._find_for_release(bound)
        if own is None:
            return release

        was_granted = own.state is _State.GRANTED
        is_owner = own.caller == _identify_caller()

        @wraps(release)
        def call(*arguments: P.args, **options: P.kwargs) -> R:
            # A program may store the method and call it for later claims, so an outdated choice does not count.
            is_outdated = own.replaced_by is not None or was_granted != (own.state is _State.GRANTED)
            if is_owner and own.current.state is _State.GRANTED and find_running_task() is None:
                own.current.was_released_for_task = True
            previous = TASK_RECORD.set((self, None if is_outdated else own))
            try:
                return release(*arguments, **options)
            finally:
                TASK_RECORD.reset(previous)

        return call

    def register(self, attempt: Acquisition[F]) -> None:
        """Record an attempt in the caller's `contextvars` context, dropping failed and released attempts."""
        known = self._read_context()
        if attempt not in known:
            kept = [each for each in known if each.current.state in _ACTIVE or each in self._blocks]
            self._write_context([*kept, attempt])

    def start(self, attempt: Acquisition[F], *, blocking: bool) -> None:
        """Record that the current thread or task is starting `attempt` to acquire the lock or lease.

        Re-entry raises RuntimeError, or Held if not `blocking`.
        """
        attempt.runner = _identify_caller()
        record = self._read_task_record()
        if record and record not in self._read_context() and find_running_task() is None:
            attempt.executor_task = record.caller

        self.register(attempt)
        if attempt.hold.places > 1 and not attempt.is_for_block:  # a producer takes semaphore slots for its workers
            return

        for each in self._read_context():
            if each.executor_task and attempt.executor_task not in (None, each.executor_task):
                continue  # two tasks use the same pooled thread
            if each.runner == attempt.runner and each.state is _State.GRANTED and not each.hold.is_inherited:
                message = f"{attempt.hold.what} is already in use by this thread or task"
                if blocking:
                    raise RuntimeError(f"{message}, and is not reentrant; release it first")
                raise Held(message, code="held")

    def grant(self, attempt: Acquisition[F], bound: Acquisition[F] | None, *, is_paired: bool) -> None:
        """Record a successful attempt. `is_paired` means that its block's `__exit__` will pass it to `leave`."""
        with process_mutex():
            if attempt.is_for_block:
                self._blocks.add(attempt)
                if not is_paired:
                    self._unpaired.add(attempt)
            else:
                self._replace_placeholder(attempt)  # first, as it determines the caller
                self._resume_block(attempt, bound)
            self._granted.append(attempt)
            attempt.state = _State.GRANTED
            self._last = attempt

    def fail(self, attempt: Acquisition[F], error: BaseException) -> None:
        """Record a failed attempt. This also undoes `grant`, which a KeyboardInterrupt may follow or interrupt."""
        with process_mutex():
            attempt.state = _State.FAILED
            if isinstance(error, RequestError):
                self._errors.add(error)
            self._blocks.discard(attempt)
            self._unpaired.discard(attempt)
            if attempt in self._granted:
                self._granted.remove(attempt)

    def read(self, bound: Acquisition[F] | None) -> Acquisition[F]:
        """Return the acquisition that supplies the lock object's `fence`, `token` and `lost` for this caller."""
        own = self._find_own(bound)
        oldest = next(iter(self._list_granted()), self._last)
        if own and (bound or not self._is_left_on_thread(own, oldest)):
            return own
        return self._unused if oldest.may_be_orphaned else oldest

    def is_held_by_caller(self, bound: Acquisition[F] | None) -> bool:
        return self._find_own(bound) in self._granted

    def is_superseded(self, acquisition: Acquisition[F]) -> bool:
        """Return whether the object holds the lock, but not through `acquisition`."""
        valid = self._granted[-1:] if acquisition.is_exclusive_claim else self._granted
        return bool(valid) and acquisition not in valid

    def release(self, bound: Acquisition[F] | None) -> list[Acquisition[F]]:
        """Remove and return the acquisition that the caller's `release()` refers to.

        Raises NeverAcquired or RuntimeError.
        """
        with process_mutex():
            own = self._find_for_release(bound)
            if (own or self._last).state in (_State.PENDING, _State.FAILED):
                raise NeverAcquired
            if own and (own.state is _State.GRANTED or own.is_for_block):
                return self._remove(own)
            if own and not bound and own.hold.is_exclusive:
                raise self._not_held_error()

            candidates = self._list_releasable(bound)
            if not candidates:
                raise self._not_held_error()

            for successor in candidates[1:]:
                successor.may_be_orphaned = successor.is_exclusive_claim
            return self._remove(candidates[0])

    def leave(self, block: Acquisition[F] | None, bound: Acquisition[F] | None) -> list[Acquisition[F]]:
        """Remove and return the acquisitions to release when a `with` block exits.

        `block` is None if `__exit__` was called directly.
        """
        with process_mutex():
            if block in self._blocks:
                return self._end_block(block)
            own = self._find_own(bound)
            unpaired = [each for each in self._unpaired if not each.hold.is_inherited]
            if not unpaired or (own and not own.is_for_block and own.state is not _State.RELEASED):
                return self.release(bound)  # as after `acquire()` and `ExitStack.push`

            ended = [each for each in unpaired if each.current is own]
            if not ended:
                self.unassigned_exits += 1

            if len(ended) + self.unassigned_exits >= len(unpaired):  # only now is none of them running
                ended = unpaired
                self.unassigned_exits = 0
            return [removed for each in ended for removed in self._end_block(each)]

    def _is_left_on_thread(self, own: Acquisition[F], oldest: Acquisition[F]) -> bool:
        """Return whether `own` is a task's attempt on this pooled thread that says nothing about its present job."""
        if not own.executor_task or own not in self._read_context():
            return False
        if own.state is _State.GRANTED:  # the job may be that of an expired holder
            return own.is_exclusive_claim
        return own.executor_task == oldest.executor_task  # the same task has acquired the lock on another thread

    def _list_releasable(self, bound: Acquisition[F] | None) -> list[Acquisition[F]]:
        """Return the acquisitions that a caller without one of its own may release, oldest first."""
        releasable = []
        for each in self._list_granted():
            is_handed_over = not each.is_for_block and (not bound or each.through == ref(bound))
            if is_handed_over or each.hold.is_inherited:
                releasable.append(each)
        if not releasable and not bound and _is_exiting():  # the block of a daemon thread will never end
            return self._list_granted()
        return releasable

    def _read_task_record(self) -> Acquisition[F] | None:
        ledger, record = TASK_RECORD.get() or (None, None)
        return record if ledger is self and record and not record.is_discarded else None

    def _replace_placeholder(self, claim: Acquisition[F]) -> None:
        """Assign a successful acquisition to the asyncio task on whose behalf `acquire` was called, if any."""
        record = self._read_task_record()
        if record and record is not self._unused and record.hold is self._unused.hold:
            record.replaced_by = claim
            if find_running_task() is None:
                claim.caller = record.caller

    def _find_for_release(self, bound: Acquisition[F] | None) -> Acquisition[F] | None:
        """Return the caller's own acquisition for `release()`, or an unacquired record if the caller's attempt
        failed.
        """
        own = self._find_own(bound)
        if not (own and own.state is _State.GRANTED and own.caller == _identify_caller()):
            record = self._read_task_record()  # a pooled thread's own history may be that of other tasks
            own = record.current if record else own

        if own and own.is_for_block:
            return self._unused if not bound and self._has_acquire_failed() else own
        if own and own.state is _State.GRANTED:
            return own

        error = sys.exc_info()[1]
        if isinstance(error, RequestError) and error in self._errors:
            return self._unused
        return None if own and own.was_released_for_task else own

    def _has_acquire_failed(self) -> bool:
        return any(each.current.state is _State.FAILED and not each.is_for_block for each in self._read_context())

    def _find_own(self, bound: Acquisition[F] | None) -> Acquisition[F] | None:
        """Return the acquisition or failed attempt that belongs to the calling thread or task; None if it has
        neither.
        """
        attempts = [each.current for each in self._read_context()]
        caller = _identify_caller()
        if bound:
            attempts = [each for each in attempts if each.through == ref(bound)]
            if not attempts or (bound.current.state is _State.GRANTED and bound.caller == caller):
                return bound.current

        if not attempts:
            return None
        own = [each for each in attempts if caller in (each.caller, each.runner)]
        if not own:  # a subtask acts for the nearest of its parents that has made an attempt
            own = [each for each in attempts if each.caller == attempts[-1].caller]

        granted = [each for each in reversed(own) if each.state is _State.GRANTED]
        return min(granted, key=lambda each: (each.hold.is_inherited, each.is_for_block), default=own[-1])

    def _list_granted(self) -> list[Acquisition[F]]:
        """Return the lock's unreleased acquisitions, oldest first; those inherited through a fork come last.

        A caller without an acquisition of its own uses the first suitable one. An exclusive lock has several only if
        the older ones have expired or were revoked, so that caller cannot act for the new holder by mistake.
        """
        return sorted(self._granted, key=lambda each: each.hold.is_inherited)

    def _resume_block(self, attempt: Acquisition[F], bound: Acquisition[F] | None) -> None:
        """Attach a new acquisition to the caller's open `with` block, if that block released the lock earlier."""
        for block in (bound, *reversed(self._read_context())):
            if block not in self._blocks or block.current.state is _State.GRANTED:
                continue
            if block is bound or block.caller == attempt.caller:
                block.replaced_by = attempt
                attempt.is_for_block = True
                return

    def _end_block(self, block: Acquisition[F]) -> list[Acquisition[F]]:
        self._blocks.remove(block)
        self._unpaired.discard(block)
        self._forget(block)
        return self._remove(block.current)

    def _remove(self, acquisition: Acquisition[F]) -> list[Acquisition[F]]:
        if acquisition.hold.is_inherited:  # only the parent process releases it
            return []
        if acquisition.state is not _State.GRANTED:
            raise self._not_held_error()
        acquisition.state = _State.RELEASED
        self._granted.remove(acquisition)
        if acquisition not in self._blocks:
            self._forget(acquisition)
        return [acquisition]

    def _not_held_error(self) -> RuntimeError:
        return RuntimeError(
            f"{self._last.hold.what} is not held by this caller; release it once for each time it is taken, and on "
            "another thread or task through the result of `with` or `acquire()`"
        )

    def _forget(self, acquisition: Acquisition[F]) -> None:
        """Remove a released lock acquisition from the calling thread's or task's list of acquisitions.

        That list is kept per `contextvars` context. A subtask that was started while the lock was held has a copy of
        the context, and so still sees the released acquisition: its fenced writes fail, instead of using the next
        holder's fencing token.
        """
        known = self._read_context()
        kept = [each for each in known if each in self._blocks or acquisition not in (each, each.current)]
        if kept != known:
            self._write_context(kept)

    def _read_context(self) -> list[Acquisition[F]]:
        key = _KEYS.get({}).get(ref(self))
        return [each for each in self._attempts[key] if not each.is_discarded] if key else []

    def _write_context(self, attempts: list[Acquisition[F]]) -> None:
        keys = _KEYS.get({}).copy()
        if attempts:
            key = keys[ref(self)] = _Key()
            self._attempts[key] = attempts
        else:
            del keys[ref(self)]
        if len(keys) % _PRUNE_EVERY == 0:
            keys = {ledger: key for ledger, key in keys.items() if ledger()}
        _KEYS.set(keys)
