"""The retry rules of a call: which node to ask, when to ask again, and what a failure means.

A call is a generator of steps (`Exchange`, `Pause`). A driver carries them out, and sends the answer back or throws
an OSError: `sockets.py` does that for threads, `async_pool.py` for asyncio. So both clients follow the same rules:

- After a failure, the next node is asked. Once all have failed, there is a pause, longer each time and partly random.
- A request that was certainly not applied is sent again if the server says that it may succeed.
- So is one that may have been applied: it is idempotent, by nature or by its turn (`turns.py`).
- The call's timeout ends all of that, and the last failure is raised.

An abandoned write may still arrive, from the buffers of a hung node, and would undo the next write. So the next write
first *settles* the abandoned ones: see `settle`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Generator, Mapping
from functools import partial
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftkv_client.errors import InvalidRequest, OutcomeUnknown, RequestError, Unavailable, error_of
from raftkv_client.nodes import Node, Nodes
from raftkv_client.turns import Turn
from raftkv_client.wire import Incoming, NotSent, Request, document

__all__ = ["ATTEMPT_MOST_S", "Call", "Exchange", "Pause", "Steps", "attempts", "clock", "settle", "silence"]

T = TypeVar("T")
Exchange = tuple[Node, bytes, float]
"""A node, the request to send to it, and the seconds to wait for the answer, an `Incoming`."""
Steps = Generator["Exchange | Pause", Any, T]

ATTEMPT_S: Final = 5.0
"""How long to wait for a node if there are others to ask."""
ATTEMPT_MOST_S: Final = 1_000_000.0
"""Sockets accept timeouts of at most some weeks, but callers may pass more."""
PAUSE_S: Final = 0.05
PAUSE_MOST_S: Final = 1.0
REFUSED_S: Final = 2.0
"""A call without its own `timeout` fails after this long if no node has ever accepted a connection. Most often the
address is wrong, or no node runs.
"""
FIRST_TURN_S: Final = 300.0
"""How long the first write under a name may be retried. The store forgets names after ten minutes, unless configured
otherwise, and would then apply the write twice."""

clock: Final[Callable[[], float]] = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
"""A clock in seconds. It keeps running while the machine is suspended, if the system supports that."""


class Pause(NamedTuple):
    seconds: float


class Call(Generic[T]):
    """A request and a function that reads its answer."""

    __slots__ = (
        "absent",
        "in_turn",
        "only_reads",
        "read",
        "request",
        "sent",
        "timeout",
        "tried",
        "waits",
        "with_wait",
    )

    def __init__(
        self,
        request: Request,
        read: Callable[[Incoming], T],
        *,
        timeout: float | None,
        in_turn: bool = False,
        absent: Mapping[str, T] | None = None,
        waits: float = 0.0,
        with_wait: Callable[[float], Request] | None = None,
        only_reads: bool = False,
    ) -> None:
        """`timeout`: seconds; None: the client's.

        in_turn: give the request an idempotency key, because applying it twice would do harm.
        absent: the error codes that are results here, with the value to return for each.
        waits: seconds that the request asks the node to wait for an event.
        with_wait: makes the request for a retry, which waits only for the rest of that time.
        only_reads: the request changes nothing, although it is no GET.
        """
        self.request = request
        self.read = read
        self.timeout = timeout
        self.in_turn = in_turn
        self.absent = absent or {}
        self.waits = waits
        self.with_wait = with_wait
        self.only_reads = only_reads or request.method == "GET"
        self.tried = 0
        self.sent = 0.0
        """When the last attempt began, by the clock passed to `attempts`."""


def attempts(  # noqa: PLR0912, PLR0915 - each further function would cost some microseconds per call
    nodes: Nodes, call: Call[T], timeout: float, clock: Callable[[], float] = clock
) -> Steps[T]:
    """Carry out a call within `timeout` seconds, unless it has its own. Raises RequestError."""
    began = clock()
    until = began + (timeout if call.timeout is None else call.timeout)
    # Releasing a lock lets others write, so it counts as a write here.
    if nodes.turns.given_up and (call.in_turn or call.request.method == "DELETE"):
        yield from settle(nodes, until - began, clock)
    is_unknown = False
    """Whether an earlier attempt may have been applied, or may still be."""
    error: RequestError | None = None
    turn = nodes.turns.take() if call.in_turn else None
    try:
        while True:
            node = nodes.current
            call.tried += 1
            call.sent = clock()
            left = min(ATTEMPT_MOST_S, max(until - call.sent, 0.001))
            is_last = len(nodes.all) == 1 or left <= 1
            patience = left if is_last else min(left, call.waits + min(ATTEMPT_S, left / 2))
            request = call.request.encode(node.head + turn.head if turn else node.head)
            try:
                answer: Incoming = yield node, request, patience
            except OSError as raised:
                error = silence(node, raised, call)
            else:
                node.has_answered = True
                if answer.status < 300:
                    if turn:
                        nodes.turns.give_back(turn)
                    try:
                        return call.read(answer)
                    except (KeyError, TypeError, ValueError) as foreign:
                        raise InvalidRequest(
                            f"{node.url} does not answer like a RaftKV node", code="foreign_answer"
                        ) from foreign
                error = error_of(answer.status, bytes(answer.body))
                if error.code in call.absent:
                    return call.absent[error.code]
                if error.code == "held":  # the node has already waited as long as requested
                    raise error
                if error.code == "unauthorized" and nodes.has_new_token():
                    continue
                # A store that has forgotten the name has applied no attempt since, and refuses any still under way.
                if error.code == "turn_passed" and (not is_unknown or clock() - began < _remembered_s(answer)):
                    turn, is_unknown = Turn(), False
                    continue
            if error.outcome == "unknown" and call.only_reads:  # a proxy's page; a read changes nothing
                error = Unavailable(str(error), code=error.code, retryable=error.retryable)
            is_unknown = is_unknown or error.outcome == "unknown"
            if error.retryable:
                nodes.leave(node)
            pause = _pause(*divmod(call.tried, len(nodes.all)), error)
            last = until
            if turn and turn.number == 1 and is_unknown:
                last = min(until, began + FIRST_TURN_S)
            elif error.code == "unreachable" and call.timeout is None and not nodes.have_answered:
                last = min(until, began + REFUSED_S)
            if not error.retryable or clock() + pause >= last:
                error = _last(error, is_unknown=is_unknown)
                if turn:
                    nodes.turns.give_back(turn, error)
                raise error from None  # its message includes that of the connection's error
            if pause:
                yield Pause(pause)
            if call.with_wait is not None:
                call.waits = max(0.001, call.waits - (clock() - call.sent))
                call.request = call.with_wait(call.waits)
    except GeneratorExit:  # it was cancelled
        if turn:
            nodes.turns.given_up.add(turn)
        raise
    finally:
        error = None  # break the reference cycle with its traceback


def settle(nodes: Nodes, timeout: float, clock: Callable[[], float] = clock) -> Steps[None]:
    """Make sure that no abandoned write is applied later. If this raises RequestError, the new write was not sent.

    An empty transaction takes over the turn of each. Afterwards the store either refuses the abandoned write, or
    reports that it has already applied it. Threads may do this concurrently.
    """
    until = clock() + timeout
    for turn in tuple(nodes.turns.given_up):
        headers = {"content-type": "application/json", "idempotency-key": turn.key}
        call = Call(
            Request("POST", "/v1/txn", headers, b"{}"),
            lambda _answer: None,
            timeout=until - clock(),
            absent={"idempotency_mismatch": None, "turn_passed": None},
        )
        try:
            yield from attempts(nodes, call, 0.0, clock)
        except OutcomeUnknown as error:
            raise Unavailable(
                f"an earlier write may still be under way, so this one was not sent: {error}",
                code="unsettled",
                retryable=True,
            ) from None
        nodes.turns.given_up.discard(turn)


def _remembered_s(answer: Incoming) -> float:
    """How long the store remembers names, less a tenth for clocks that run differently; 0 if it does not say."""
    return 0.9 * float(document(answer).get("remembered_s", 0))


def silence(node: Node, raised: OSError, call: Call[Any]) -> RequestError:
    """Return the error for a request without an answer."""
    from raftkv_client.diagnosis import stranger  # noqa: PLC0415 - only failures pay for the import

    if why := stranger(node, raised):
        return Unavailable(why, code="wrong_address")
    reason = str(raised) or type(raised).__name__
    if isinstance(raised, NotSent):
        # An untrusted certificate is a ValueError too, and retrying does not make it trusted.
        return Unavailable(
            f"nothing answers at {node.url} ({reason})",
            code="unreachable",
            retryable=not isinstance(raised.__cause__, ValueError),
        )
    if call.only_reads:
        return Unavailable(f"{node.url} did not answer ({reason})", code="no_answer", retryable=True)
    return OutcomeUnknown(
        f"{node.url} did not answer ({reason}); the change may have been made, so check before repeating it",
        code="no_answer",
        outcome="unknown",
        retryable=True,
    )


def _pause(rounds: int, others: int, error: RequestError) -> float:
    """Seconds before the next attempt; 0 until all nodes were asked. Half of it is random, so that clients that
    failed together do not retry together."""
    if others:
        return 0.0
    longest = PAUSE_MOST_S if error.code in ("overloaded", "dedupe_full") else PAUSE_S * 2 ** min(rounds, 10)
    return min(longest, PAUSE_MOST_S) * (0.5 + os.urandom(1)[0] / 512)


def _last(error: RequestError, *, is_unknown: bool) -> RequestError:
    """Return the error to raise: if an earlier attempt may have been applied, a later refusal does not change that.

    `precondition_failed` is the exception: it applies to all attempts, as they share one idempotency key.
    """
    if not is_unknown or error.outcome == "unknown" or error.code == "precondition_failed":
        return error
    return OutcomeUnknown(
        f"an earlier attempt may have been applied; the last one was not: {error}",
        code=error.code,
        outcome="unknown",
        retryable=error.retryable,
    )
