"""Counts a member's consecutive failed requests, whatever their cause, for `raftkv doctor`.

    began = streak.now()
    try:
        ...
    except BaseException as error:
        streak.add_error(error, streak.now() - began, timeout_s)
        raise
    streak.state.count = 0

The processes of a node share the counts in memory, without a lock: the next request corrects a lost update.
"""

from __future__ import annotations

import asyncio
import ctypes
from collections.abc import Callable, Iterator
from typing import Final

from raftkv_core.errors import NotApplied, OutcomeUnknown, RequestError
from raftkv_core.values import Finding
from raftkv_server._util.pause_detector import boottime

__all__ = ["FailureStreaks", "Streak", "failures_of"]

FAILURES_MIN: Final = 3
DURATION_MIN_S: Final = 15.0
QUIET_S: Final = 30.0
"""After this long without a failure, the finding is only a note."""
TIMEOUT_MIN_S: Final = 0.9
"""A caller that waits less has caused its own timeout. A timeout of one second counts, even after some latency."""
TIMER_ERROR_S: Final = 0.1
"""How early a timeout may fire, as timeouts are rounded on their way to the node."""
ERROR_BYTES_MAX: Final = 400

_CALLERS_CODES: Final = frozenset(
    {"rate_limited", "no_space", "read_too_long", "revision_not_reached", "rights_changed", "superseded"}
)
"""Errors of a server's class that are caused by the request or by a limit."""
_ISSUER_KEYS_CODE: Final = "issuer_keys_missing"
"""Any JWT with an unknown key id causes this error. The check `sign_in_failed` reports an issuer that is down."""


class _State(ctypes.Structure):
    _fields_ = (
        ("count", ctypes.c_uint64),
        ("first_at", ctypes.c_double),
        ("last_at", ctypes.c_double),
        ("error", ctypes.c_char * ERROR_BYTES_MAX),
    )


class Streak:
    """The failures of one kind of request since its last success, which sets `state.count` to 0."""

    def __init__(self, check: str, requests: str, state: _State, now: Callable[[], float]) -> None:
        self._check, self._requests = check, requests
        self.state = state
        self.now = now

    def add_error(self, error: BaseException, waited_s: float = 0, timeout_s: float | None = None) -> None:
        """Count a request that raised `error`, unless its caller is to blame. `timeout_s` is the caller's own."""
        if isinstance(error, asyncio.CancelledError):
            if waited_s >= TIMEOUT_MIN_S:
                self.add(f"the client gave up after {waited_s:.0f} s without a response")
        elif isinstance(error, RequestError):
            is_tiny_timeout = timeout_s is not None and timeout_s < min(TIMEOUT_MIN_S, waited_s + TIMER_ERROR_S)
            is_servers = isinstance(error, NotApplied | OutcomeUnknown) or error.code == "check_failed"
            if is_servers and not is_tiny_timeout and error.code not in (*_CALLERS_CODES, _ISSUER_KEYS_CODE):
                self.add(str(error))
        elif isinstance(error, Exception):
            self.add(repr(error))

    def add(self, message: str) -> None:
        """Count a request that failed on the server's side."""
        state, now = self.state, self.now()
        count = state.count = state.count + 1
        if count == 1:
            state.first_at = now
        state.last_at = now
        state.error = " ".join(message.split()).encode(errors="replace")[:ERROR_BYTES_MAX]

    def findings(self) -> Iterator[Finding]:
        state = _State.from_buffer_copy(self.state)
        duration_s, quiet_s = state.last_at - state.first_at, self.now() - state.last_at
        if state.count < FAILURES_MIN or duration_s < DURATION_MIN_S:
            return
        summary = (
            f"its last {state.count:,} {self._requests} have failed, over {duration_s:,.0f} s; the last error, "
            f"{quiet_s:,.0f} s ago: {state.error.decode(errors='ignore')}"
        )
        if quiet_s < QUIET_S:
            remedy = "Look for the cause in the other findings, and in the logs of this member and of the leader"
            yield Finding(self._check, "critical", summary, remedy)
        else:
            yield Finding(self._check, "note", summary, "Send it such a request: the next success ends this note")


class FailureStreaks:
    """The failure streaks of a member's writes and linearizable reads. Without `memory`, they are not shared."""

    def __init__(self, memory: memoryview | None = None, now: Callable[[], float] = boottime) -> None:
        states = (_State * 2)() if memory is None else (_State * 2).from_buffer(memory)
        self.writes = Streak("writes_fail", "writes", states[0], now)
        self.reads = Streak("reads_fail", "linearizable reads", states[1], now)


def failures_of(store: object) -> FailureStreaks:
    """Return the failure streaks of a node's or worker's store, which counts the requests that reach it.

    A transport adds the requests that fail before that. For any other store, nothing is reported.
    """
    streaks = getattr(store, "failure_streaks", None)
    return streaks if isinstance(streaks, FailureStreaks) else FailureStreaks()
