"""Base classes of the lease and lock objects of `Client` and `AsyncClient`.

Many threads or tasks may use one object at once. Each acquisition has its own entry (a *claim*) in the lock's queue,
so the threads or tasks queue in the store like any other clients. `lock_ownership.py` has the rules for which claim a
caller means.
"""

from __future__ import annotations

import warnings
from typing import Any, Generic, TypeVar, cast

from raftkv_client.context_managers import Block
from raftkv_client.lock_ownership import TASK_RECORD, Acquisition, Ledger, NeverAcquired
from raftkv_client.steps.leases import Claim, Hold, LostFlag
from raftkv_client.transactions import Compare
from raftkv_client.values import Seconds, seconds

__all__ = ["FencedHandle", "Handle", "parse_timeout"]

F = TypeVar("F", bound=LostFlag[Any])
H = TypeVar("H", bound="Handle[Any]")


def parse_timeout(timeout: Seconds | None, *, blocking: bool) -> float | None:
    """Return the `timeout` of `acquire` in seconds, or None if it has none. As in `threading.Lock`, -1 means none."""
    if timeout is None or timeout == -1:
        return None
    if not blocking:
        raise ValueError("pass either blocking=False or a timeout, not both")
    # The timeout is negative if the caller's deadline has already passed.
    return max(0.0, seconds(timeout))


class Handle(Generic[F]):
    """Base class of lease and lock objects. `with` and `acquire()` return a copy that is bound to one acquisition."""

    def __init__(self, hold: Hold, lost: F) -> None:
        self._template = hold
        self._ledger = Ledger(Acquisition(hold, lost))
        self._bound: Acquisition[F] | None = None
        """The acquisition that this copy is bound to; None for the shared object."""
        self._logged: set[str] = set()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._ledger.read(self._bound).hold.lease or 'not held'}>"

    def __eq__(self, other: object) -> bool:
        """The result of `with` or `acquire` equals the object that it came from."""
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
        return cast("F", vars(self).get("lost", self._read().lost))

    @lost.setter
    def lost(self, flag: F) -> None:
        """Override the flag until the next acquisition, so that users' tests can patch it."""
        vars(self)["lost"] = flag

    @lost.deleter
    def lost(self) -> None:
        vars(self).pop("lost", None)

    @property
    def _hold(self) -> Hold:
        return self._read().hold

    def _read(self) -> Acquisition[F]:
        acquisition = self._ledger.read(self._bound)
        if not self._bound and self._ledger.is_superseded(acquisition):
            self._log_once(
                "%s counts as not held for this caller, as another thread or task may be its holder; read `fence`, "
                "`token` and `lost` from the result of `with` or `acquire()`"
            )
        return acquisition

    def _log_once(self, message: str) -> None:
        """Log a warning. Correct programs can get it too, so it is no `RuntimeWarning`, which a filter may raise."""
        if message not in self._logged:
            import logging  # noqa: PLC0415 - it would slow down every start

            self._logged.add(message)
            logging.getLogger("raftkv_client").warning(message, self._template.what)

    def _grant(self: H, attempt: Acquisition[Any], block: Block | None) -> H:
        """Record a successful attempt, and return a copy of this object that is bound to the new acquisition."""
        self._ledger.grant(attempt, self._bound, is_paired=block is not None)
        if block:
            block.acquisition = attempt
        vars(self).pop("lost", None)
        result = object.__new__(type(self))
        vars(result).update(vars(self), _bound=attempt)
        return result

    def _remove(self, block: Block | None) -> list[Acquisition[F]]:
        """End the caller's ownership of the lock, and return the acquisitions that must be released on the server.

        `block` is the `with` block that is exiting, or None for a call of `release()`.
        """
        try:
            if block:
                to_release = self._ledger.leave(block.acquisition, self._bound)
            else:
                to_release = self._ledger.release(self._bound)
        except NeverAcquired:
            # Only warn: raising from the caller's `finally` would hide why `acquire` failed.
            message = (
                "nothing was released, as this caller did not acquire the lock; call `held = lock.acquire()` before "
                "`try`, and `held.release()` in `finally`"
            )
            # The warning must point at the user's code. In an asyncio task, `release` has one more wrapper.
            is_wrapped_for_task = TASK_RECORD.get()
            warnings.warn(message, RuntimeWarning, stacklevel=5 if is_wrapped_for_task else 4)
            return []

        if not to_release and self._ledger.unassigned_exits:
            self._log_once(
                "%s stays held until all its blocks have ended, as it is unclear which one called `__exit__`; "
                "write the wrapper with `contextlib.contextmanager` and `with`"
            )

        return to_release


class FencedHandle(Handle[F]):
    """Adds the fencing token to the lock objects of `Client` and `AsyncClient`."""

    _template: Claim

    @property
    def token(self) -> int:
        """The fencing token: the `create_revision` of the holder's lock key, higher than that of every earlier
        holder.

        The protected resource should remember the highest token it has seen and refuse lower ones.
        """
        return cast("Claim", self._hold).token

    @property
    def fence(self) -> Compare:
        """A condition for transactions: the lock is still held."""
        return cast("Claim", self._hold).fence

    def keep_taken(self) -> None:
        """Call this last in the `with` block to leave the lock taken until `ttl` is over, so that latecomers skip the
        job."""
        # Without the lease id, `release` has nothing to release.
        self._hold.lease = ""
