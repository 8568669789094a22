"""The retry rules of a call: which node to ask, when to ask again, and what a failure means.

A call is a generator of steps (`Exchange`, `Pause`). A driver executes them, and sends the answer back or throws
an OSError: `sockets.py` does that for threads, `async_pool.py` for asyncio. So both clients follow the same rules:

- After a failure, the next node is asked. Once all have failed, there is a pause, longer each time and partly random.
- If a node is slow to accept a connection, the others are tried too, and the first to accept gets the request.
- A request that was certainly not applied is sent again if the server says that it may succeed.
- So is one that may have been applied: it is idempotent, by nature or by its sequence number (`idempotency.py`).
- A caller over its rate stays with its node, and waits as long as that says.
- The call's timeout ends all of that, and the last failure is raised.
- A refused write is not sent again if the time left is too short to hear the answer (`deadlines.py`).

An abandoned write may still arrive, from the buffers of a hung node, and would undo the next write. So the next write
first *settles* the abandoned ones: see `settle`.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Generator, Mapping
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftkv_client.connections.deadlines import NODE_TIMEOUT_S, PATIENCE, REFUSAL_S, retry_needs_s, with_deadline
from raftkv_client.connections.diagnosis import diagnose
from raftkv_client.connections.idempotency import SequenceNumber
from raftkv_client.connections.local import CannotOpen
from raftkv_client.connections.nodes import Node, Nodes, Overtaken, Rivals
from raftkv_client.connections.request_log import is_logging_requests, log_attempt
from raftkv_client.connections.wire import NotSent, Request, Response, document
from raftkv_client.errors import InvalidRequest, OutcomeUnknown, RequestError, Unavailable, error_of
from raftkv_client.system import clock

__all__ = ["ATTEMPT_MAX_S", "Call", "Exchange", "Pause", "Steps", "attempts", "clock", "no_answer_error", "settle"]

T = TypeVar("T")
Exchange = tuple[Node, bytes, float, Rivals]
"""A node, the request to send to it, the seconds to wait for the answer, a `Response`, and the node's rivals."""
Steps = Generator["Exchange | Pause", Any, T]

ATTEMPT_S: Final = NODE_TIMEOUT_S
"""How long to wait for a node if there are others to ask."""
ATTEMPT_MAX_S: Final = 1_000_000.0
"""Sockets accept timeouts of at most some weeks, but callers may pass more."""
PAUSE_S: Final = 0.05
PAUSE_MAX_S: Final = 1.0
RATE_PAUSE_MAX_S: Final = 5.0
"""An admin may raise the limit meanwhile."""
REFUSED_S: Final = 2.0
"""A call without its own `timeout` fails after this long if it has tried all nodes, and none has ever answered.
Most often the address is wrong, or no node runs.
"""
FIRST_WRITE_RETRY_S: Final = 300.0
"""How long the first write under a client id may be retried. The store forgets ids after ten minutes, unless
configured otherwise, and would then apply the write twice."""

_FULL: Final = ("overloaded", "dedupe_full", "too_many_leases", "too_many_watches")


class Pause(NamedTuple):
    seconds: float


class Call(Generic[T]):
    """A request and a function that reads its answer."""

    __slots__ = (
        "absent",
        "is_patient",
        "is_sequenced",
        "needs_outcome",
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
        read: Callable[[Response], T],
        *,
        timeout: float | None,
        is_sequenced: bool = False,
        absent: Mapping[str, T] | None = None,
        waits: float = 0.0,
        with_wait: Callable[[float], Request] | None = None,
        only_reads: bool = False,
        is_patient: bool = False,
        needs_outcome: bool = True,
    ) -> None:
        """`timeout`: seconds; None: the client's.

        is_sequenced: give the request an idempotency key, because applying it twice would do harm.
        absent: the error codes that are results here, with the value to return for each.
        waits: seconds that the request asks the node to wait for an event.
        with_wait: makes the request for a retry, which waits only for the rest of that time.
        only_reads: the request changes nothing, although it is no GET.
        is_patient: waiting for the caller's rate does not count towards the timeout. That suits a part of something
            larger, whose earlier parts may have left a debt of any length.
        needs_outcome: False if a last chance of success is worth more than knowing that a write was not applied.
        """
        self.request = request
        self.read = read
        self.timeout = timeout
        self.is_sequenced = is_sequenced
        self.absent = absent or {}
        self.waits = waits
        self.with_wait = with_wait
        self.only_reads = only_reads or request.method == "GET"
        self.is_patient = is_patient
        self.needs_outcome = needs_outcome and not self.only_reads
        self.tried = 0
        self.sent = 0.0
        """When the last attempt began, by the clock passed to `attempts`."""


def attempts(  # noqa: PLR0912, PLR0915 - each further function would cost some microseconds per call
    nodes: Nodes, call: Call[T], timeout: float, clock: Callable[[], float] = clock
) -> Steps[T]:
    """Execute a call within `timeout` seconds, unless it has its own. Raises RequestError."""
    if nodes.local and sys.is_finalizing():
        raise Unavailable(f"{nodes} has ended with the program; use `atexit` for last calls", code="cannot_open")
    began = clock()
    until = began + (timeout if call.timeout is None else call.timeout)
    # Releasing a lock lets others write, so it counts as a write here.
    if nodes.sequence_numbers.abandoned and (call.is_sequenced or call.request.method == "DELETE"):
        yield from settle(nodes, until - began, clock)
    is_unknown = False
    """Whether an earlier attempt may have been applied, or may still be."""
    error: RequestError | None = None
    sequence = nodes.sequence_numbers.acquire() if call.is_sequenced else None
    rivals = nodes.rivals
    refusals = 0
    patience = PATIENCE if call.needs_outcome else 1.0
    needed_s = 0.0
    """The least time for a further attempt, once a node has refused the write."""
    try:
        while True:
            node = nodes.current
            call.tried += 1
            call.sent = clock()
            left = min(ATTEMPT_MAX_S, max(until - call.sent, 0.001))
            is_last = len(nodes.all) == 1 or left <= 1
            attempt_timeout = left
            if not is_last:
                attempt_timeout = min(left, call.waits + max(needed_s, min(ATTEMPT_S, left / 2) * patience))
            request = call.request
            if attempt_timeout < REFUSAL_S and call.needs_outcome:
                request = with_deadline(request, attempt_timeout)
            head, refused_epochs = node.head, nodes.refused_epochs
            exchange = node, request.encode(head + sequence.head if sequence else head), attempt_timeout, rivals
            try:
                if is_logging_requests():
                    answer = yield from _exchange_and_log(exchange, request, call.tried + refusals)
                else:
                    answer = yield exchange
                if nodes.refused_epochs is not refused_epochs:
                    _drop_superseded(nodes, answer, refused_epochs)
            except Overtaken as raised:
                nodes.leave(node, raised.winner, "slow to connect")
                rivals = Rivals(rivals.nodes, rivals.after_s * 2)  # a distant node may be the only one that can serve
                continue
            except OSError as raised:
                rivals = rivals.without(node)  # a hung node still accepts connections
                error = no_answer_error(node, raised, call)
            else:
                node.has_answered = True
                if "raftkv-succeeds" in answer.headers:
                    nodes.refuse_epoch(answer.headers["raftkv-succeeds"])
                if answer.status < 300:
                    if sequence:
                        nodes.sequence_numbers.release(sequence)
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
                if error.code == "unauthorized" and nodes.has_new_token(node, head):
                    continue
                # A store that has forgotten the id has applied no attempt since, and refuses any still under way.
                if error.code == "turn_passed" and (not is_unknown or clock() - began < _dedupe_s(answer)):
                    sequence, is_unknown = SequenceNumber(), False
                    continue
                if call.needs_outcome:
                    needed_s = max(needed_s, retry_needs_s(request, clock() - call.sent))
            if error.outcome == "unknown" and call.only_reads:  # a proxy's page; a read changes nothing
                error = Unavailable(str(error), code=error.code, retryable=error.retryable)
            is_unknown = is_unknown or error.outcome == "unknown"
            if error.code == "rate_limited":
                call.tried -= 1  # nothing has failed
                refusals += 1
                pause = min(error.details.get("retry_after_s", 1), RATE_PAUSE_MAX_S) + _pause(refusals - 2, 0, error)
                if call.is_patient or nodes.is_patient:
                    until += clock() - call.sent + pause
            else:
                if error.retryable:
                    nodes.leave(node, reason=error.code)
                pause = _pause(*divmod(call.tried, len(nodes.all)), error)
            last = until if is_unknown else until - needed_s
            if sequence and sequence.number == 1 and is_unknown:
                last = min(until, began + FIRST_WRITE_RETRY_S)
            elif error.code == "unreachable" and call.timeout is None and not nodes.have_answered:
                last = min(until, began + REFUSED_S) if call.tried >= len(nodes.all) else until
            if not error.retryable or clock() + pause >= last:
                error = _last(error, is_unknown=is_unknown)
                if sequence:
                    nodes.sequence_numbers.release(sequence, error)
                raise error from None  # its message includes that of the connection's error
            if pause:
                yield Pause(pause)
            if call.with_wait is not None:
                call.waits = max(0.001, call.waits - (clock() - call.sent))
                call.request = call.with_wait(call.waits)
    except GeneratorExit:  # it was cancelled
        if sequence:
            nodes.sequence_numbers.abandoned.add(sequence)
        raise
    finally:
        error = None  # break the reference cycle with its traceback


def _exchange_and_log(exchange: Exchange, request: Request, attempt: int) -> Steps[Response]:
    url, began = exchange[0].url, clock()
    try:
        answer: Response = yield exchange
    except (OSError, GeneratorExit) as error:
        log_attempt(url, request, error, attempt, clock() - began)
        raise
    log_attempt(url, request, answer, attempt, clock() - began)
    return answer


def settle(nodes: Nodes, timeout: float, clock: Callable[[], float] = clock) -> Steps[None]:
    """Make sure that no abandoned write is applied later. If this raises RequestError, the new write was not sent.

    An empty transaction takes each one's sequence number. Then the store either refuses the abandoned write, or
    reports that it has already applied it. Threads may do this concurrently.
    """
    until = clock() + timeout
    for sequence in tuple(nodes.sequence_numbers.abandoned):
        headers = {"content-type": "application/json", "idempotency-key": sequence.key}
        call = Call(
            Request("POST", "/v1/txn", headers, b"{}"),
            lambda _answer: None,
            timeout=until - clock(),
            absent={"idempotency_mismatch": None, "turn_passed": None},
            needs_outcome=False,
        )
        try:
            yield from attempts(nodes, call, 0.0, clock)
        except OutcomeUnknown as error:
            raise Unavailable(
                f"an earlier write may still be under way, so this one was not sent: {error}",
                code="unsettled",
                retryable=True,
            ) from None
        nodes.sequence_numbers.abandoned.discard(sequence)


def _drop_superseded(nodes: Nodes, answer: Response, sent: tuple[str, ...]) -> None:
    """Raise ConnectionError if the answer may come from an epoch that was refused after the request was `sent`.

    A cluster that was given up may have a predecessor too, so only the retry shows which of two is the newer.
    """
    predecessor = answer.headers.get("raftkv-succeeds", "")
    if {*nodes.refused_epochs} - {*sent, predecessor}:
        nodes.refuse_epoch(predecessor)
        raise ConnectionError("another call has met a recovered cluster meanwhile")


def _dedupe_s(answer: Response) -> float:
    """How long the store remembers client ids, less a tenth for clocks that run differently; 0 if it does not say."""
    return 0.9 * float(document(answer).get("remembered_s", 0))


def no_answer_error(node: Node, raised: OSError, call: Call[Any]) -> RequestError:
    """Return the error for a request without an answer."""
    if isinstance(raised, CannotOpen):
        return Unavailable(str(raised), code="cannot_open", retryable=raised.is_timeout)
    if why := diagnose(node, raised):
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
        f"{node.url} did not answer ({reason}); the change may have been made, or may still be; "
        "repeat it only if making it twice does no harm, or with a condition",
        code="no_answer",
        outcome="unknown",
        retryable=True,
    )


def _pause(rounds: int, others: int, error: RequestError) -> float:
    """Seconds before the next attempt; 0 until all nodes were asked. Half of it is random, so that clients that
    failed together do not retry together."""
    if others:
        return 0.0
    longest = PAUSE_MAX_S if error.code in _FULL else PAUSE_S * 2.0 ** min(rounds, 10)
    return min(longest, PAUSE_MAX_S) * (0.5 + os.urandom(1)[0] / 512)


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
