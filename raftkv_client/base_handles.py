"""The part of lease and lock objects that both clients share.

Many threads or tasks may use one object at once. Each use is a `Turn` with a claim of its own, so they queue in the
store like any other clients. The object finds out which turn a caller means: a holder that has lost the lock must
neither get its successor's fence nor release its successor's claim.
"""

from __future__ import annotations

from contextvars import ContextVar
from types import FrameType
from typing import Any, Final, Generic, TypeVar, cast
from weakref import WeakKeyDictionary, ref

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


_CALLER: Final[ContextVar[_Caller]] = ContextVar("raftkv_caller")
"""A holder's subtasks and its calls of `asyncio.to_thread` inherit this, and so find the holder's turn."""
_NOBODY: Final = _Caller(object)


class Turn(Generic[F]):
    """One use of a lease or lock object."""

    def __init__(self, hold: Hold, lost: F) -> None:
        self.hold = hold
        self.lost = lost
        self.caller = _NOBODY
        self.renewer: Renewer | None = None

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

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.lease or 'not held'}>"

    @property
    def lease(self) -> str:
        """The lease id; empty outside the `with` block."""
        return self._hold.lease

    @property
    def lost(self) -> F:
        """A flag that becomes true once the lease or lock is no longer held."""
        return self._find_turn().lost

    @property
    def _hold(self) -> Hold:
        return self._find_turn().hold

    def _begin(self, turn: Turn[F], runner: object, *, blocking: bool) -> None:
        """Give a new turn to a thread or task. For a re-entry, raises RuntimeError, or without `blocking`, Held."""
        turn.caller = _CALLER.get(_NOBODY)
        if turn.hold.block is None:  # a block may take its lock again through a subtask, as `wait_for` makes one
            self._released_in_block.pop(turn.caller, None)
        if turn.caller.runner() is not runner:
            turn.caller = _Caller(runner)
            _CALLER.set(turn.caller)
        if turn.hold.places > 1 and turn.hold.block is None:  # a producer takes places, and its workers release them
            return
        if any(each.caller is turn.caller for each in self._own_turns()):
            message = f"{turn.hold.what} is already in use by this thread or task"
            if blocking:
                raise RuntimeError(f"{message}, and is not reentrant; release it first")
            raise Held(message, code="held")

    def _admit(self: H, turn: Turn[Any]) -> H:
        """Record a granted turn, and return an object that means this turn on any thread."""
        self._released_in_block.pop(turn.caller, None)
        self._turns.append(turn)
        self._last, self._pinned = turn, None
        if self._own_turns()[:1] == [turn]:
            return self
        pinned = object.__new__(type(self))
        vars(pinned).update(vars(self), _pinned=turn)
        return pinned

    def _own_turns(self) -> list[Turn[F]]:
        """Return the turns of this process."""
        return [turn for turn in self._turns.copy() if not turn.hold.is_inherited]

    def _find_turn(self, block: FrameType | None = None) -> Turn[F]:
        """Return the turn of a `with` block, or else the caller's, or else the oldest. That is the safe guess: if an
        exclusive lock has several turns, the oldest is lost."""
        if block is not None:
            for turn in self._turns[::-1]:
                if turn.hold.block is block:
                    return turn
        if self._pinned is not None:
            return self._pinned
        caller = _CALLER.get(_NOBODY)
        turns = self._own_turns() or self._turns.copy()
        for turn in turns[::-1]:
            if turn.caller is caller:
                return turn
        if released := self._released_in_block.get(caller):
            return released
        return turns[0] if turns else self._last

    def _remove_turn(self, block: FrameType | None) -> Turn[F] | None:
        """Take out the turn that the end of a block releases, or without `block`, a call of `release`.

        Returns None for the turn of a parent process. Raises RuntimeError if there is nothing to release.
        """
        turn = self._find_turn(block)
        if turn.hold.is_inherited:
            return None
        try:
            self._turns.remove(turn)
        except ValueError:
            if self._find_turn(block) is not turn:  # another thread chose the same place of a semaphore
                return self._remove_turn(block)
            if block is not None:
                self._released_in_block.pop(turn.caller, None)
            raise RuntimeError(f"{turn.hold.what} is not held; release it once for each time it is taken") from None
        if block is None and turn.hold.block is not None:
            self._released_in_block[turn.caller] = turn
        return turn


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
