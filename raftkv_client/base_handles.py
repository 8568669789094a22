"""The part of lease and lock objects that both clients share.

Many threads or tasks may use one object at once. Each use is a `Turn` with a claim of its own, so they queue in the
store like any other clients. The object finds out which turn a caller means: a holder that has lost the lock must
neither get its successor's fence nor release its successor's claim.
"""

from __future__ import annotations

from contextvars import ContextVar
from types import FrameType
from typing import Any, Final, Generic, TypeVar, cast
from weakref import WeakKeyDictionary, WeakSet, ref

from raftkv_client.errors import Held, Lost
from raftkv_client.steps.keepalive import Renewer
from raftkv_client.steps.leases import Claim, Hold, LostFlag
from raftkv_client.transactions import Compare

__all__ = ["FencedHandle", "Handle", "Turn"]

F = TypeVar("F", bound=LostFlag[Any])
H = TypeVar("H", bound="Handle[Any]")


class _Caller:
    """A thread or task in one context. A pooled thread that runs each request in that request's context, as in
    FastAPI, is another caller each time."""

    def __init__(self, runner: object) -> None:
        self.runner = ref(runner)
        self.holds: WeakSet[Hold] = WeakSet()
        """Once these are gone, no lock object knows this caller."""


_CALLERS: Final[ContextVar[tuple[_Caller, ...]]] = ContextVar("raftkv_callers", default=())
"""The latest comes first. A holder's subtasks and its calls of `asyncio.to_thread` inherit them, and so find the
holder's turn, even after taking other locks. Django's `sync_to_async` also copies them back to the holder."""
_NOBODY: Final = _Caller(object)


def _register_caller(runner: object, hold: Hold) -> _Caller:
    """Return the caller of a thread or task, and keep it in this context for as long as `hold` exists."""
    callers = _CALLERS.get()
    caller = next((each for each in callers if each.runner() is runner), None) or _Caller(runner)
    caller.holds.add(hold)
    _CALLERS.set((caller, *(each for each in callers if each.holds and each is not caller)))
    return caller


class Turn(Generic[F]):
    """One use of a lease or lock object."""

    def __init__(self, hold: Hold, lost: F) -> None:
        self.hold = hold
        self.lost = lost
        self.caller = _NOBODY
        self.renewer: Renewer | None = None
        self.resumes: Turn[F] | None = None
        """The turn of a `with` block that has called `release`, and takes the lock again with this one."""
        self.resumed_by: Turn[F] | None = None

    @property
    def current(self) -> Turn[F]:
        """The turn that this one's block has now."""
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


class Handle(Generic[F]):
    """The turns of a lease object. It has no mutex, which a fork or an interrupt could leave taken."""

    def __init__(self, hold: Hold, lost: F) -> None:
        self._template = hold
        self._turns: list[Turn[F]] = []
        """Those that were granted and not released, the oldest first."""
        self._last = Turn(hold, lost)
        self._pinned: Turn[F] | None = None
        """The turn that this object stands for, if it is a copy that `_admit` made."""
        self._released_in_block: WeakKeyDictionary[_Caller, Turn[F]] = WeakKeyDictionary()
        self._failed: WeakKeyDictionary[_Caller, Turn[F]] = WeakKeyDictionary()
        """The turns that tasks left by an exception. Their subtasks and their calls of `to_thread` may still run."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.lease or 'not held'}>"

    def __eq__(self, other: object) -> bool:
        """The result of `with` equals the object that it came from."""
        return self._template is other._template if isinstance(other, Handle) else NotImplemented

    def __hash__(self) -> int:
        return id(self._template)

    @property
    def lease(self) -> str:
        """The lease id; empty outside the `with` block."""
        return self._hold.lease

    @property
    def lost(self) -> F:
        """A flag that becomes true once the lease or lock is no longer held."""
        return cast("F", vars(self).get("lost", self._find_turn_to_read().lost))

    @lost.setter
    def lost(self, flag: F) -> None:
        """Programs' tests may patch it, until it is taken again."""
        vars(self)["lost"] = flag

    @lost.deleter
    def lost(self) -> None:
        vars(self).pop("lost", None)

    @property
    def _hold(self) -> Hold:
        return self._find_turn_to_read().hold

    def _begin(self, turn: Turn[F], runner: object, *, blocking: bool) -> None:
        """Give a new turn to a thread or task. For a re-entry, raises RuntimeError, or without `blocking`, Held."""
        turn.caller = self._find_caller()
        self._failed.pop(turn.caller, None)
        if turn.hold.block is None:  # a block may take its lock again through a subtask, as `wait_for` makes one
            turn.resumes = self._find_released_turn((self._pinned or turn).caller)
        turn.caller = _register_caller(runner, turn.hold)
        if turn.hold.places > 1 and turn.hold.block is None:  # a producer takes places, and its workers release them
            return
        if any(each.caller is turn.caller for each in self._own_turns()):
            message = f"{turn.hold.what} is already in use by this thread or task"
            if blocking:
                raise RuntimeError(f"{message}, and is not reentrant; release it first")
            raise Held(message, code="held")

    def _admit(self: H, turn: Turn[Any]) -> H:
        """Record a granted turn, and return an object that means this turn on any thread. That of a `with` block
        still does after its end; `acquire` returns the lock object itself if nobody else is inside."""
        if turn.resumes and turn.resumes.current not in self._turns:
            turn.resumes.resumed_by = turn
        self._turns.append(turn)
        self._last = turn
        vars(self).pop("lost", None)
        if self._pinned is not turn.resumes:  # the program uses this copy as a lock object of its own
            self._pinned = None
        if turn.hold.block is None and self._own_turns()[:1] == [turn]:
            return self
        pinned = object.__new__(type(self))
        vars(pinned).update(vars(self), _pinned=turn)
        return pinned

    def _own_turns(self) -> list[Turn[F]]:
        """Return the turns of this process."""
        return [turn for turn in self._turns.copy() if not turn.hold.is_inherited]

    def _find_caller(self) -> _Caller:
        """Return the latest caller in this context that this object knows."""
        holders = {turn.caller for turn in self._turns.copy()}
        for caller in _CALLERS.get():
            if caller in holders or caller in self._failed or self._find_released_turn(caller):
                return caller
        return _NOBODY

    def _find_known_turn(self) -> Turn[F] | None:
        """Return the turn that this object stands for, or else the caller's. Among several places of a semaphore,
        that is the oldest from `acquire`: only for that one can `acquire` have returned this object."""
        if self._pinned is not None:
            return self._pinned.current
        caller = self._find_caller()
        turns = self._own_turns() or self._turns.copy()
        for turn in sorted(turns, key=lambda each: each.hold.block is not None):
            if turn.caller is caller:
                return turn
        released = self._find_released_turn(caller)
        return released.current if released else None

    def _find_released_turn(self, caller: _Caller) -> Turn[F] | None:
        """Return the turn of a running block, if the caller is that block or its helper, and one has released it."""
        turn = self._released_in_block.get(caller)
        return turn if turn and self._released_in_block.get(turn.caller) is turn else None

    def _guess_turn(self) -> Turn[F]:
        """Return the oldest turn. That is the safe guess: if an exclusive lock has several, the oldest is lost."""
        turns = self._own_turns() or self._turns.copy()
        return turns[0] if turns else self._last

    def _find_turn_to_read(self) -> Turn[F]:
        return self._find_known_turn() or self._failed.get(self._find_caller()) or self._guess_turn()

    def _find_turn_to_release(self, block: FrameType | None) -> Turn[F]:
        """Return the turn of a `with` block, or else the caller's. Failing that, `release` gets a turn that came from
        `acquire`, and the end of a block gets one that came from `with`."""
        if block is not None:
            for turn in self._turns[::-1]:
                if turn.hold.block is block:
                    return turn
        if known := self._find_known_turn():
            return known
        for turn in self._own_turns():
            if (turn.hold.block is None) == (block is None):
                return turn
        return self._guess_turn()

    def _remove_turn(self, block: FrameType | None) -> Turn[F] | None:
        """Take out the turn that the end of a block releases, or without `block`, a call of `release`.

        Returns None for the turn of a parent process. Raises RuntimeError if there is nothing to release.
        """
        turn = self._find_turn_to_release(block)
        if turn.hold.is_inherited:
            return None
        try:
            self._turns.remove(turn)
        except ValueError:
            if self._find_turn_to_release(block) is not turn:  # another thread chose the same place of a semaphore
                return self._remove_turn(block)
            raise RuntimeError(f"{turn.hold.what} is not held; release it once for each time it is taken") from None
        finally:
            first = turn.resumes or turn
            if block is not None and self._released_in_block.get(first.caller) is first:
                self._released_in_block.pop(first.caller, None)
        if block is None and turn.hold.block is not None:
            self._released_in_block[turn.caller] = turn
        if self._released_in_block.get(first.caller) is first:  # a helper may take the lock again for that block
            helper = next(iter(_CALLERS.get()), None) or _register_caller(object, first.hold)
            helper.holds.add(first.hold)
            self._released_in_block[helper] = first
        return turn

    def _note_failure(self, turn: Turn[F]) -> None:
        """Keep the helpers that a task leaves behind from the fence of its successor."""
        if turn.caller in _CALLERS.get():
            self._failed[turn.caller] = Turn(turn.hold, turn.lost)  # `turn` would keep its own key alive


class FencedHandle(Handle[F]):
    """The part of a lock object that both clients share."""

    _template: Claim

    @property
    def token(self) -> int:
        """The fencing token: the `create_revision` of the claim, higher than that of every earlier holder. The
        protected resource should remember the highest token it has seen and refuse lower ones."""
        return cast("Claim", self._hold).token

    @property
    def fence(self) -> Compare:
        """A condition for transactions: the lock is still held."""
        return cast("Claim", self._hold).fence

    def keep_taken(self) -> None:
        """Call this last in the `with` block to leave the lock taken until `ttl` is over, so that latecomers skip the
        job."""
        self._hold.lease = ""  # `release` then releases nothing
