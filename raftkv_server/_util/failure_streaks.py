"""Counts the requests that fail on a member's side, for `raftkv doctor`.

    began = streak.now()
    try:
        ...
    except BaseException as error:
        streak.add_error(error, streak.now() - began, timeout_s)
        raise
    streak.state.count = 0

Failures without a success between them are critical. Failures that recur between successes are a warning; only
failures update that count, so it costs a successful request nothing.

The processes of a node share the counts in memory, without a lock: a lost update only makes a count slightly too low.
"""

from __future__ import annotations

import asyncio
import ctypes
from collections.abc import Callable, Iterator
from typing import Final

from raftkv_core.errors import NotApplied, OutcomeUnknown, Overloaded, RequestError
from raftkv_core.values import Finding
from raftkv_server._util.pause_detector import boottime

__all__ = ["PATIENT_TIMEOUT_S", "FailureStreaks", "ShareExceeded", "Streak", "failures_of", "is_server_error"]

FAILURES_MIN: Final = 3
FAILING_SECONDS_MIN: Final = 5
"""Recurring failures must fall into this many different seconds, so that a burst counts like a single failure."""
DURATION_MIN_S: Final = 15.0
QUIET_S: Final = 30.0
"""After this long without a failure, the warning ends, and a critical finding becomes a note."""
TIMEOUT_MIN_S: Final = 0.9
"""A caller that waits less has caused its own timeout. A timeout of one second counts, even after some latency."""
PATIENT_TIMEOUT_S: Final = 4.0
"""A caller whose shorter timeout expires has given up. The Python client's default is just above this."""
TIMER_ERROR_S: Final = 0.1
"""How early a timeout may fire, as timeouts are rounded on their way to the node."""
ERROR_BYTES_MAX: Final = 344
"""Four errors must fit into the memory that the heartbeat table shares."""

_CALLERS_CODES: Final = frozenset(
    {
        "claim_lost",
        "held",
        # Any JWT with an unknown key id causes this error. The check `sign_in_failed` covers a real outage.
        "issuer_keys_missing",
        "no_space",
        "outcome_forgotten",
        "overtaken",
        "rate_limited",
        "read_too_long",
        "revision_not_reached",
        "rights_changed",
        "slow_client",
        "superseded",
        "too_many_watches",
        "turn_passed",
    }
)
"""Errors of a server's class that are caused by callers or by a limit."""
_SERVERS_REFUSALS: Final = ("check_failed", "dedupe_full")


class ShareExceeded(Overloaded):
    """A user has its fair share of a worker. Clients see an overload, but like a quota it is no server error."""


def is_server_error(error: Exception) -> bool:
    """Return whether a request that raised `error` failed on the server's side.

    A caller's mistakes, permissions, quotas and rate limits are no such failures.
    """
    if not isinstance(error, RequestError):
        return True
    if isinstance(error, ShareExceeded):
        return False
    is_servers_class = isinstance(error, NotApplied | OutcomeUnknown) or error.code in _SERVERS_REFUSALS
    return is_servers_class and error.code not in _CALLERS_CODES


def _describe(error: Exception) -> str:
    return str(error) if isinstance(error, RequestError) else repr(error)


class _Failures(ctypes.Structure):
    """A series of failures in shared memory. Setting `count` to 0 ends it."""

    _fields_ = (
        ("count", ctypes.c_uint64),
        ("failing_seconds", ctypes.c_uint64),
        ("first_at", ctypes.c_double),
        ("last_at", ctypes.c_double),
        ("error", ctypes.c_char * ERROR_BYTES_MAX),
    )
    count: int
    failing_seconds: int
    first_at: float
    last_at: float
    error: bytes

    def add(self, message: str, now: float) -> None:
        if not self.count:
            self.first_at = now
            self.failing_seconds = 1
        elif int(now) > int(self.last_at):
            self.failing_seconds += 1
        self.last_at = now
        self.error = " ".join(message.split()).encode(errors="replace")[:ERROR_BYTES_MAX]
        self.count += 1

    @property
    def duration_s(self) -> float:
        return self.last_at - self.first_at

    def is_recent(self, now: float) -> bool:
        return self.count > 0 and now - self.last_at < QUIET_S

    def describe(self, now: float) -> str:
        error = self.error.decode(errors="ignore")
        return f"over {self.duration_s:,.0f} s; the last error, {now - self.last_at:,.0f} s ago: {error}"


class _States(ctypes.Structure):
    _fields_ = (("consecutive", _Failures), ("recurring", _Failures))


class Streak:
    """The failures of one kind of request."""

    def __init__(
        self, check: str, requests: str, recurring_requests: str, states: _States, now: Callable[[], float]
    ) -> None:
        """`requests` names what a streak counts, and `recurring_requests` what the warning counts."""
        self._check = check
        self._requests = requests
        self._recurring_requests = recurring_requests
        self.state: _Failures = states.consecutive
        """The failures since the last success, which sets `state.count` to 0."""
        self.recurring: _Failures = states.recurring
        """The failures since the last `QUIET_S` without one. A success does not change them."""
        self.now = now

    def add_error(self, error: BaseException, waited_s: float = 0, timeout_s: float | None = None) -> None:
        """Count a request that raised `error` after `waited_s`, for health checks, unless its client is to blame.

        There are two counts: failures since the last success (`state`), and recurring failures; `add` raises both.
        A client that gave up early, by cancelling or through its own short `timeout_s`, raises only the first.
        """
        if isinstance(error, asyncio.CancelledError) and waited_s >= TIMEOUT_MIN_S:
            self.state.add(f"the client gave up after {waited_s:.0f} s without a response", self.now())
        if not (isinstance(error, Exception) and is_server_error(error)):
            return

        if timeout_s is None or not isinstance(error, RequestError):
            # No timeout of the client can have caused this error.
            self.add(_describe(error))
            return

        has_timed_out = timeout_s < waited_s + TIMER_ERROR_S
        gave_up_early = has_timed_out and timeout_s < PATIENT_TIMEOUT_S
        # With an even shorter timeout, the client has caused the failure itself.
        has_waited_reasonably = timeout_s >= TIMEOUT_MIN_S
        if not gave_up_early:
            self.add(_describe(error))
        elif has_waited_reasonably:
            self.state.add(_describe(error), self.now())

    def add(self, message: str) -> None:
        """Count a request that failed on the server's side."""
        self.state.add(message, self.now())
        self._add_recurring(message)

    def add_watch_error(self, error: Exception) -> None:
        """Count a watch that `error` has ended, unless its caller is to blame.

        A watch has no success that could end a streak, so it counts only towards the warning.
        """
        if is_server_error(error):
            self._add_recurring(f"a watch ended: {_describe(error)}")

    def _add_recurring(self, message: str) -> None:
        now = self.now()
        if not self.recurring.is_recent(now):
            self.recurring.count = 0
        self.recurring.add(message, now)

    def has_failures(self) -> bool:
        """Return whether there are failures that may become part of a finding."""
        return bool(self.state.count) or self.recurring.is_recent(self.now())

    def findings(self) -> Iterator[Finding]:
        """Yield the most severe finding, if there is one."""
        streak = _Failures.from_buffer_copy(self.state)
        recurring = _Failures.from_buffer_copy(self.recurring)
        now = self.now()
        is_streak = streak.count >= FAILURES_MIN and streak.duration_s >= DURATION_MIN_S
        is_recurring = recurring.failing_seconds >= FAILING_SECONDS_MIN and recurring.duration_s >= DURATION_MIN_S

        all_failed = f"its last {streak.count:,} {self._requests} have failed, {streak.describe(now)}"
        remedy = "Look for the cause in the other findings, and in the logs of this member and of the leader"
        if is_streak and streak.is_recent(now):
            yield Finding(self._check, "critical", all_failed, remedy)
        elif is_recurring and recurring.is_recent(now):
            some_failed = (
                f"{recurring.count:,} of its {self._recurring_requests} have failed, {recurring.describe(now)}"
            )
            yield Finding(self._check, "warning", some_failed, remedy)
        elif is_streak:
            yield Finding(self._check, "note", all_failed, "Send it such a request: the next success ends this note")


class FailureStreaks:
    """The failures of a member's writes, and of its linearizable reads and watches.

    Without `memory`, they are not shared.
    """

    def __init__(self, memory: memoryview | None = None, now: Callable[[], float] = boottime) -> None:
        states = (_States * 2)() if memory is None else (_States * 2).from_buffer(memory)
        self.writes = Streak("writes_fail", "writes", "writes", states[0], now)
        self.reads = Streak("reads_fail", "linearizable reads", "reads or watches", states[1], now)


def failures_of(store: object) -> FailureStreaks:
    """Return the failure streaks of a node's or worker's store, which counts the requests that reach it.

    A transport adds the requests that fail before that, and its watches. For any other store, nothing is reported.
    """
    streaks = getattr(store, "failure_streaks", None)
    return streaks if isinstance(streaks, FailureStreaks) else FailureStreaks()
