"""Decides which acquisition a caller means, when threads and tasks share one lease or lock object.

Each attempt to acquire is an `Acquisition`. When ownership is unclear, a lock is kept rather than released. The first
row that matches applies:

| caller                                     | `fence`, `token`, `lost` | `release()`                              |
|--------------------------------------------|--------------------------|------------------------------------------|
| uses the result of `with` or `acquire()`   | that claim, for ever     | that claim; RuntimeError if released     |
| has a claim                                | its claim                | its claim (2)                            |
| failed in its last attempt                 | not held                 | nothing, with a warning                  |
| had a claim that another caller released   | not held                 | RuntimeError (1)                         |
| any other                                  | the oldest claim         | the oldest claim that `acquire()` made   |

(1) With several holders, the claims of `acquire()` are interchangeable, so the last row applies.
(2) Nothing, with a warning, if it is a block's claim and `acquire()` has failed inside that block.

The end of a `with` block releases the claim of that block only. A caller is a thread or task in one `contextvars`
context. Subtasks and `asyncio.to_thread` act for their parent until they make an attempt of their own. If a task
hands `acquire` or `release` itself to a thread, the task is the caller: see `delegation.py`.
"""

from __future__ import annotations

import sys
import threading
from contextvars import ContextVar
from enum import Enum, auto
from itertools import count
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from weakref import WeakKeyDictionary, ref

from raftkv_client.delegation import DELEGATION, Delegation
from raftkv_client.errors import Held, Lost, RequestError
from raftkv_client.forks import process_mutex
from raftkv_client.steps.keepalive import Renewer
from raftkv_client.steps.leases import Hold, LostFlag

if TYPE_CHECKING:
    from asyncio import Task

__all__ = ["Acquisition", "Ledger", "NeverAcquired", "find_running_task"]

F = TypeVar("F", bound=LostFlag[Any])
_PRUNE_EVERY: Final = 64
_SEQUENCE: Final = count()
"""Orders the starts and failures of attempts."""


class NeverAcquired(Exception):
    """The caller of `release` has not got the lock."""


class _State(Enum):
    PENDING = auto()
    FAILED = auto()
    GRANTED = auto()
    RELEASED = auto()


_ACTIVE: Final = _State.PENDING, _State.GRANTED


class _Key:
    """Stands in a context for its attempts, so that a long-lived context keeps no lock or client alive."""


_KEYS: Final[ContextVar[dict[ref[Ledger[Any]], _Key]]] = ContextVar("raftkv_attempts")
"""Copied on each change, as subtasks share the value."""


def find_running_task() -> Task[Any] | None:
    """Return the task that calls this, or None. Importing asyncio would slow down every start."""
    current_task = getattr(sys.modules.get("asyncio"), "current_task", None)
    try:
        return current_task() if current_task else None
    except RuntimeError:  # no event loop runs on this thread
        return None


def _identify_caller() -> ref[object]:
    return ref(find_running_task() or threading.current_thread())


class Acquisition(Generic[F]):
    """One attempt to take a lease or lock, and the claim that results from it."""

    def __init__(self, hold: Hold, lost: F, through: Acquisition[F] | None = None) -> None:
        """`through`: the earlier acquisition whose result the program uses as its lock object."""
        self.hold = hold
        self.lost = lost
        self.through = ref(through) if through else None
        self.state = _State.PENDING
        self.started = next(_SEQUENCE)
        self.renewer: Renewer | None = None
        self.caller = _identify_caller()
        self.runner = self.caller
        """Differs from `caller` if a subtask awaits the call, as in `asyncio.gather`."""
        self.is_for_block = hold.block is not None
        self.is_delegated = False
        """Whether a thread made it for a task."""
        self.resumed_by: Acquisition[F] | None = None
        """Set if this acquisition's block has released the lock and taken it again."""

    @property
    def current(self) -> Acquisition[F]:
        return self.resumed_by or self

    def end(self) -> bool:
        """Stop renewing, and return whether the hold was lost before. It remains to be released in the store."""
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
    """The acquisitions of one lock object, for any number of threads. It sends no requests.

    In all methods, `bound` is the acquisition whose result the caller uses, or None for the lock object itself.
    """

    def __init__(self, unused: Acquisition[F]) -> None:
        self._last = self._unused = unused
        self._granted: list[Acquisition[F]] = []
        """Not yet released, the oldest first."""
        self._blocks: set[Acquisition[F]] = set()
        """The first acquisition of each running block."""
        self._unpaired: set[Acquisition[F]] = set()
        """The blocks that were entered by a direct call of `__enter__`."""
        self._unassigned_exits = 0
        self._attempts: WeakKeyDictionary[_Key, list[Acquisition[F]]] = WeakKeyDictionary()
        self._errors: WeakKeyDictionary[RequestError, int] = WeakKeyDictionary()
        """Those of failed attempts. A caller that is handling one has failed, even if a helper made the attempt."""
        self._delegated: WeakKeyDictionary[Task[Any], list[Acquisition[F]]] | None = None
        """Created on first use, as few programs use the blocking client's locks in tasks."""

    def delegate(self, *, to_acquire: bool) -> Delegation | None:
        """Return the record of the running task, which is looking up `acquire` or `release`."""
        if (task := find_running_task()) is None:
            return None
        with process_mutex():
            if self._delegated is None:
                self._delegated = WeakKeyDictionary()
            attempts = self._delegated.setdefault(task, []) if to_acquire else self._delegated.get(task)
            # A claim that was requested after the failure may be the task's own retry.
            if attempts is None and self._is_handling_failure(since=self._last.started) and not self._read_context():
                attempts = []  # the thread will not see the task's exception
            return None if attempts is None else Delegation(self, attempts, self._choose_delegated(attempts))

    def register(self, attempt: Acquisition[F]) -> None:
        """Record an attempt in the caller's context, where it replaces those that are over."""
        known = self._read_context()
        if attempt not in known:
            kept = [each for each in known if each.state in _ACTIVE or each in self._blocks]
            self._write_context([*kept, attempt])

    def start(self, attempt: Acquisition[F], *, blocking: bool) -> None:
        """Run an attempt on this thread or task. For a re-entry, raises RuntimeError, or without `blocking`, Held."""
        attempt.runner = _identify_caller()
        self.register(attempt)
        if self._delegated:
            self._credit_task(attempt, self._delegated)
        if attempt.hold.places > 1 and not attempt.is_for_block:  # a producer takes places for its workers
            return
        for each in self._read_context():
            if each.runner == attempt.runner and each.state is _State.GRANTED and not each.hold.is_inherited:
                message = f"{attempt.hold.what} is already in use by this thread or task"
                if blocking:
                    raise RuntimeError(f"{message}, and is not reentrant; release it first")
                raise Held(message, code="held")

    def grant(self, attempt: Acquisition[F], bound: Acquisition[F] | None, *, is_paired: bool) -> None:
        """Record a success. `is_paired`: the end of its block will name this acquisition."""
        with process_mutex():
            if attempt.is_for_block:
                self._blocks.add(attempt)
                if not is_paired:
                    self._unpaired.add(attempt)
            else:
                self._resume_block(attempt, bound)
            self._granted.append(attempt)
            attempt.state, self._last = _State.GRANTED, attempt

    def fail(self, attempt: Acquisition[F], error: BaseException) -> None:
        """Record a failure. An interrupt can cause one during or after `grant`."""
        with process_mutex():
            attempt.state = _State.FAILED
            if isinstance(error, RequestError):
                self._errors[error] = next(_SEQUENCE)
            self._blocks.discard(attempt)
            self._unpaired.discard(attempt)
            if attempt in self._granted:
                self._granted.remove(attempt)

    def read(self, bound: Acquisition[F] | None) -> Acquisition[F]:
        """Return the acquisition whose fence, token and flag the caller sees."""
        return self._find_own(bound) or next(iter(self._list_granted()), self._last)

    def release(self, bound: Acquisition[F] | None) -> list[Acquisition[F]]:
        """Remove and return what `release()` ends. Raises NeverAcquired and RuntimeError."""
        with process_mutex():
            own = self._find_own(bound)
            if (own or self._last).state in (_State.PENDING, _State.FAILED):
                raise NeverAcquired
            if own and own.is_for_block and not bound and self._has_acquire_failed():
                raise NeverAcquired
            if own and (own.state is _State.GRANTED or own.is_for_block):
                return self._remove(own)
            if self._is_handling_failure():
                raise NeverAcquired
            if own and not bound and own.hold.is_exclusive:
                raise self._not_held_error()
            for each in self._list_granted():
                is_handed_over = not each.is_for_block and (not bound or each.through == ref(bound))
                if is_handed_over or each.hold.is_inherited:
                    return self._remove(each)
            raise self._not_held_error()

    def leave(self, block: Acquisition[F] | None, bound: Acquisition[F] | None) -> list[Acquisition[F]]:
        """Remove and return what the end of a block ends. `block` is None in a direct call of `__exit__`."""
        with process_mutex():
            if block in self._blocks:
                return self._end_block(block)
            own = self._find_own(bound)
            unpaired = [each for each in self._unpaired if not each.hold.is_inherited]
            if not unpaired or (own and not own.is_for_block and own.state is not _State.RELEASED):
                return self.release(bound)  # as after `acquire()` and `ExitStack.push`
            ended = [each for each in unpaired if each.current is own]
            if not ended:
                self._unassigned_exits += 1
            if len(ended) + self._unassigned_exits >= len(unpaired):  # only now is none of them running
                ended, self._unassigned_exits = unpaired, 0
            return [removed for each in ended for removed in self._end_block(each)]

    def _find_own(self, bound: Acquisition[F] | None) -> Acquisition[F] | None:
        """Apply the first four rows of the table."""
        own = self._find_in_context(bound)
        if bound or self._delegated is None:
            return own
        if own and own.state is _State.GRANTED and not own.is_delegated and own.caller == _identify_caller():
            return own
        return self._find_delegated() or own

    def _find_delegated(self) -> Acquisition[F] | None:
        """Return what the task means that makes this call, or that has handed it to this thread."""
        delegation = self.delegate(to_acquire=False) or DELEGATION.get()
        if delegation is None or delegation.ledger is not self:
            return None
        if delegation.chosen.state is _State.GRANTED:
            return delegation.chosen
        latest = self._choose_delegated(delegation.attempts)
        # A claim that is newer than the look-up may be any caller's, as the program may have stored the method.
        is_newer_claim = latest is not delegation.chosen and latest.state in (_State.GRANTED, _State.RELEASED)
        return None if is_newer_claim else latest

    def _choose_delegated(self, attempts: list[Acquisition[F]]) -> Acquisition[F]:
        granted = [each for each in attempts if each.state is _State.GRANTED]
        return (granted or attempts or [self._unused])[-1]

    def _credit_task(
        self, attempt: Acquisition[F], delegated: WeakKeyDictionary[Task[Any], list[Acquisition[F]]]
    ) -> None:
        """Let an attempt replace those of its task that are over."""
        with process_mutex():
            if task := find_running_task():  # the task's context records this attempt
                if not any(each.state in _ACTIVE for each in delegated.get(task, ())):
                    delegated.pop(task, None)
            elif (delegation := DELEGATION.get()) and delegation.ledger is self:
                attempt.is_delegated = True
                kept = [each for each in delegation.attempts if each.state in _ACTIVE]
                delegation.attempts[:] = [*kept, attempt]

    def _is_handling_failure(self, since: int = 0) -> bool:
        error = sys.exc_info()[1]
        return isinstance(error, RequestError) and self._errors.get(error, -1) >= since

    def _has_acquire_failed(self) -> bool:
        return any(each.state is _State.FAILED and not each.is_for_block for each in self._read_context())

    def _find_in_context(self, bound: Acquisition[F] | None) -> Acquisition[F] | None:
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
        """Return the claims of this process, then those of its parent. If an exclusive lock has several, the first is
        lost, so choosing it does no harm."""
        return sorted(self._granted, key=lambda each: each.hold.is_inherited)

    def _resume_block(self, attempt: Acquisition[F], bound: Acquisition[F] | None) -> None:
        """Give the claim to the caller's running block, if that block has released its own."""
        for block in (bound, *reversed(self._read_context())):
            if block not in self._blocks or block.current.state is _State.GRANTED:
                continue
            if block is bound or block.caller == attempt.caller:
                block.resumed_by, attempt.is_for_block = attempt, True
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
        """Drop it from this context. Copies of the context keep it, so work that outlives a holder is fenced off."""
        if acquisition in (known := self._read_context()):
            self._write_context([each for each in known if each is not acquisition])

    def _read_context(self) -> list[Acquisition[F]]:
        key = _KEYS.get({}).get(ref(self))
        return self._attempts[key] if key else []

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
