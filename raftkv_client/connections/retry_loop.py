"""The client's retry loop: sends a request to one node after another, for as long as `retry_rules.py` allows.

A call is a generator of steps (`Exchange`, `Pause`). A driver executes them, and sends the response back or throws an
OSError: `blocking_pool.py` does that for threads, `async_pool.py` for asyncio. So both clients follow the same rules:

- After a failure, the next node is tried. Once all have failed, the client backs off exponentially, with jitter.
- If a node is slow to accept a connection, the others are tried too, and the first to accept gets the request.
- One address may lead to several nodes, so a silent request may be repeated on a new connection (`hedging.py`).
- A request for a lock may be silent for an hour, so the client checks meanwhile that it is still in the lock's queue.
- A request that was certainly not applied is sent again if the server says that it may succeed.
- A request that may have been applied is sent again too: it is idempotent, by nature or by its sequence number
  (`idempotency.py`).
- A rate-limited caller stays with its node, and waits for the `retry_after_s` of the response.
- The call's timeout ends all of that, and the last failure is raised.
- A refused write is not sent again if the time left is too short to receive the response (`server_deadlines.py`).

An abandoned write may still arrive, from the buffers of a hung node, and would undo the next write. So the next write
first *settles* the abandoned ones: see `settle`.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Generator, Mapping
from typing import Any, Final, Generic, NamedTuple, NoReturn, TypeVar

from raftkv_client.connections.hedging import Overdue, Repeat, Silent, choose_repeat
from raftkv_client.connections.http_codec import NotSent, Request, Response, document
from raftkv_client.connections.idempotency import SequenceNumber
from raftkv_client.connections.local import CannotOpen
from raftkv_client.connections.nodes import Node, Nodes, Overtaken, Rivals
from raftkv_client.connections.request_log import is_logging_requests, log_attempt
from raftkv_client.connections.retry_rules import Failure, Verdict, decide_retry, retry_window_s
from raftkv_client.connections.server_deadlines import (
    NODE_TIMEOUT_S,
    PATIENCE,
    REFUSAL_S,
    retry_needs_s,
    with_deadline,
)
from raftkv_client.connections.tracing import is_tracing, trace_attempt
from raftkv_client.connections.wrong_url_diagnosis import diagnose
from raftkv_client.errors import InvalidRequest, OutcomeUnknown, RequestError, Unavailable, error_of
from raftkv_client.system import clock
from raftkv_client.values import Seconds, seconds

__all__ = ["ATTEMPT_MAX_S", "Call", "Exchange", "Pause", "Steps", "attempts", "clock", "no_answer_error", "settle"]

T = TypeVar("T")
Steps = Generator["Exchange | Pause", Any, T]

ATTEMPT_S: Final = NODE_TIMEOUT_S
"""How long to wait for a node before trying another node or connection."""
ATTEMPT_MAX_S: Final = 1_000_000.0
"""The longest timeout of one attempt. Callers may pass more, but sockets accept at most some weeks."""
PROBE_INTERVAL_S: Final = REFUSAL_S
"""The minimum time without a response before each `Call.probe`.

By then, a working node has queued or refused the request.
"""
PAUSE_S: Final = 0.05
PAUSE_MAX_S: Final = 1.0
RATE_PAUSE_MAX_S: Final = 5.0
"""The longest backoff after a rate limit error, since an admin may raise the limit meanwhile."""
SETTLE_ALONE_S: Final = 1.0
"""How long other callers leave an abandoned write to the caller that is settling it, whose loop may be blocked."""
_SETTLE_POLL_S: Final = 0.02
_WAIT_MIN_S: Final = 0.001
"""The shortest timeout. With 0, a socket would not block at all."""
_SHORT_TIMEOUT_S: Final = 1.0
"""A timeout up to this is too short to divide between two attempts."""

_NO_NODE_HINT: Final = (
    "no node has ever responded to this client, so it gave up before its timeout. To wait for a store that is "
    "starting, give the first call its own timeout, as in `db.get(key, timeout=120)`"
)
_NODE_FAILURES: Final = (502, 503, 504)
_OVERLOAD_CODES: Final = ("overloaded", "dedupe_full", "too_many_leases", "too_many_watches")


class Exchange(NamedTuple):
    """A step that sends one request, and waits for its response."""

    node: Node
    data: bytes
    """The encoded request; empty to keep waiting on the connection `rivals.resumed`."""
    timeout_s: float
    rivals: Rivals


class Pause(NamedTuple):
    seconds: float


class Call(Generic[T]):
    """An HTTP request with its retry options, and a function that parses its response."""

    __slots__ = (
        "absent",
        "is_patient",
        "is_sequenced",
        "is_withdrawn",
        "needs_outcome",
        "only_reads",
        "probe",
        "read",
        "repeat",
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
        timeout: Seconds | None,
        is_sequenced: bool = False,
        absent: Mapping[str, T] | None = None,
        waits: float = 0.0,
        with_wait: Callable[[float], Request] | None = None,
        only_reads: bool = False,
        is_patient: bool = False,
        needs_outcome: bool = True,
    ) -> None:
        """Describe how the request is sent and repeated.

        timeout: seconds; None for the client's own. is_sequenced: give the request an idempotency key, because
        applying it twice would do harm. absent: the error codes that are results here, with the value to return for
        each. waits: seconds that the request asks the node to wait for an event. with_wait: makes the request for a
        retry, which waits only for the rest of that time. only_reads: the request changes nothing, although it is no
        GET. is_patient: time spent rate-limited does not count towards the timeout. That suits a part of something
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
        self.repeat: Repeat = "overlap" if is_sequenced or self.only_reads else choose_repeat(request)
        self.is_withdrawn = False
        """Whether the call was cancelled, and none of its attempts can have been applied."""
        self.probe: Callable[[], Steps[bool]] | None = None
        """During a long wait, checks over another connection whether the node may still be working on the request."""
        self.tried = 0
        self.sent = 0.0
        """When the last attempt began, or the one that succeeded, by the clock passed to `attempts`."""


def attempts(nodes: Nodes, call: Call[T], timeout: float, clock: Callable[[], float] = clock) -> Steps[T]:  # noqa: PLR0912 - one branch for each outcome of an attempt
    """Send a request with retries and failover.

    `timeout` applies unless the call has its own. Raises RequestError.
    """
    if nodes.local:
        _check_embedded_store_can_respond(nodes)

    began = clock()
    until = began + (timeout if call.timeout is None else seconds(call.timeout))

    # Releasing a lock lets others write, so it counts as a write here.
    if nodes.sequence_numbers.abandoned and (call.is_sequenced or call.request.method == "DELETE"):
        yield from settle(nodes, until - began, clock)
    if nodes.avoided:
        nodes.check_avoided(nodes)

    progress = _RetryState(nodes, call, clock, began, until)
    try:
        while True:
            node = nodes.current
            exchange = progress.begin_attempt(node)
            try:
                if call.probe or is_logging_requests() or is_tracing():
                    answer = yield from _observe_exchange(exchange, call, progress)
                else:
                    answer = yield exchange
                if progress.overdue or nodes.refused_epochs:
                    progress.check_origin(answer)
            except Overtaken as raised:
                progress.follow_rival(raised.winner)
                continue
            except OSError as raised:
                progress.note_no_answer(raised)
                refusal = None
                progress.error = no_answer_error(node, raised, call)
            else:
                progress.note_answer(answer)
                if answer.status < 300:
                    try:
                        return call.read(answer)
                    except (KeyError, TypeError, ValueError) as foreign:
                        raise _foreign_answer_error(node) from foreign

                refusal = answer
                progress.error = error_of(answer.status, bytes(answer.body))
                if progress.error.code in call.absent:
                    return call.absent[progress.error.code]

            yield from progress.prepare_retry(refusal)
    except GeneratorExit:  # it was cancelled
        progress.abandon()
        raise
    finally:
        if progress.overdue:
            progress.overdue.close()


def _check_embedded_store_can_respond(nodes: Nodes) -> None:
    """Raise Unavailable if the caller would wait for threads that cannot run."""
    if sys.is_finalizing():
        raise Unavailable(f"{nodes} was closed at interpreter exit; make final calls in `atexit`", code="cannot_open")
    if nodes.would_deadlock:
        raise Unavailable(
            f"{nodes} would wait for itself: a finalizer (`__del__`) or signal handler has called it on a thread "
            "that is running or opening the store. Nothing was sent; make the call from another thread",
            code="would_deadlock",
        )


class _RetryState:
    """The retry state of one request: its deadline, idempotency key, and the outcome of earlier attempts."""

    error: RequestError
    """The error of the last attempt, until `prepare_retry` has judged it."""

    # These defaults change only during an attempt, so the constructor does not set them for each request.
    refusals = 0
    """The number of attempts that were rate-limited."""
    _has_unknown_attempt = False
    """Whether an attempt other than `overdue` may have been applied."""
    _is_in_flight = False
    _timeouts = 0
    _response_s = 0.0
    """The least time for a further attempt, once a node has refused the write."""

    def __init__(self, nodes: Nodes, call: Call[Any], clock: Callable[[], float], began: float, until: float) -> None:
        self._nodes = nodes
        self._call = call
        self._clock = clock
        self._began = began
        self._until = until
        self._rivals = nodes.rivals
        self.sequence = nodes.sequence_numbers.acquire() if call.is_sequenced else None
        self.overdue: Overdue | None = None

    @property
    def _may_be_applied(self) -> bool:
        if self.overdue and not self.overdue.is_refused and not self._call.only_reads:
            return True
        return self._has_unknown_attempt

    def begin_attempt(self, node: Node) -> Exchange:
        """Encode the request, and decide how long to wait for the response."""
        call = self._call
        call.tried += 1
        call.sent = self._clock()
        left_s = max(self._until - call.sent, _WAIT_MIN_S)
        timeout_s, rivals = self._allot_time(min(ATTEMPT_MAX_S, left_s))

        self._refused_epochs = self._nodes.refused_epochs
        self._is_in_flight = True
        self._node = node
        self._head = node.head
        self.request = call.request
        if timeout_s < REFUSAL_S and call.needs_outcome:
            self.request = with_deadline(call.request, timeout_s)

        head = self._head + self.sequence.head if self.sequence else self._head
        return Exchange(node, self.request.encode(head), timeout_s, rivals)

    def _allot_time(self, left_s: float) -> tuple[float, Rivals]:
        """Return the timeout and the fallback options for the next attempt, leaving time to try another node."""
        call = self._call
        nodes = self._nodes
        if nodes.local:
            return left_s, self._rivals

        # This attempt's share of the time. With one address, it grows after each timeout: the node may just be slow.
        has_one_address = len(nodes.all) == 1
        share_s = ATTEMPT_S * (1 + self._timeouts) if has_one_address else ATTEMPT_S
        patience = PATIENCE if call.needs_outcome else 1.0
        if left_s <= _SHORT_TIMEOUT_S:
            share_s = left_s
        else:
            usual_s = min(share_s, left_s / 2) * patience
            needed_s = call.waits + max(self._response_s, usual_s)
            share_s = min(left_s, needed_s)

        if not has_one_address:
            return share_s, self._rivals

        # With one address, the attempt stays open after its share, while a repeat uses another connection.
        if call.repeat == "replace":  # it is cut off only when even a slow node would have responded
            share_s = min(left_s, max(share_s, call.waits + REFUSAL_S))
            if call.waits > PROBE_INTERVAL_S:  # its probes use the silence timer
                return share_s, self._rivals

        if self.overdue and self.overdue.is_open:
            return share_s, Rivals((), overdue=self.overdue)
        return left_s, nodes.limit_silence(share_s if share_s < left_s else math.inf, call.repeat)

    def check_origin(self, answer: Response) -> None:
        """Check that a response is from the current cluster, and note if it belongs to an earlier, slow attempt.

        Raises ConnectionError if a recovered cluster has replaced its sender.
        """
        if self.overdue and answer is self.overdue.result:
            self._call.sent = self.overdue.sent
            self._refused_epochs = self.overdue.refused_epochs
            if self._call.only_reads:  # the later attempts had no effect, so a view need not list its keys again
                self._call.tried = self.overdue.number
        elif self.overdue and answer.status < 429:  # the repeat was served instead
            latency_s = self._clock() - self._call.sent - self._call.waits
            self._nodes.repeats.note_win(latency_s, has_overtaken=self.overdue.is_open)

        if self._nodes.refused_epochs is not self._refused_epochs:
            _drop_superseded(self._nodes, answer, self._refused_epochs)

    def note_no_answer(self, raised: OSError) -> None:
        """Record an attempt that failed without a response. A silent one becomes `overdue`: it may yet succeed."""
        if isinstance(raised.__cause__ or raised, TimeoutError):
            self._timeouts += 1
        if isinstance(raised, Silent):
            self._node.routes.retire(raised.connection.route)
            self._has_unknown_attempt = self._may_be_applied
            self.overdue = Overdue(raised.connection, self._call.tried, self._call.sent, self._refused_epochs)
            if self._call.repeat == "replace":
                self.overdue.close()
            self._is_in_flight = False

    def note_unsent(self) -> None:
        self._is_in_flight = False

    def follow_rival(self, winner: Node) -> None:
        """Switch to the node that connected first, and double the delay before racing other nodes again, because a
        distant node may be the only one that can serve.
        """
        self._nodes.leave(self._node, winner, "slow to connect")
        self._rivals = Rivals(self._rivals.nodes, self._rivals.after_s * 2)

    def note_answer(self, answer: Response) -> None:
        """Update the client's state from a response: the node's health, the repeat budget and the sequence number."""
        self._node.has_answered = True
        nodes = self._nodes
        call = self._call
        if answer.status < 429:  # the request was served; 429 and above mean overload or a failure
            nodes.repeats.note_response(call.sent, self._clock() - call.sent - call.waits, call.is_sequenced)
            if nodes.outage_log.is_failing:
                nodes.outage_log.note_success("%s serves requests again", self._node.url)
        else:
            nodes.repeats.note_refusal()
            if answer.status in _NODE_FAILURES:
                self._node.routes.retire(answer.route)

        if "raftkv-impaired" in answer.headers:
            nodes.leave_impaired(self._node, answer.route, self._clock())
        if "raftkv-succeeds" in answer.headers:
            nodes.refuse_epoch(answer.headers["raftkv-succeeds"])
        if self.sequence and answer.status < 300:
            nodes.sequence_numbers.release(self.sequence)

    def abandon(self) -> None:
        """Record a cancelled write that may still be applied, so that it cannot overtake the client's next write.

        Before the next write is sent, `settle` uses up the cancelled write's sequence number.
        """
        self._call.is_withdrawn = not (self._is_in_flight or self._may_be_applied)
        if self.sequence and not self._call.is_withdrawn:
            self._nodes.sequence_numbers.abandoned.add(self.sequence)

    def prepare_retry(self, answer: Response | None) -> Steps[None]:
        """Return when the request may be sent again after `error`, or raise the call's last error."""
        try:
            verdict = decide_retry(self._gather_facts(answer))
            if verdict is Verdict.HELD:
                raise self.error

            if verdict is Verdict.NEW_CLIENT_ID:
                if self.overdue:
                    self.overdue.close()
                self.sequence = SequenceNumber()
                self.overdue = None
                self._has_unknown_attempt = False
            elif verdict is not Verdict.NEW_TOKEN:
                self._note_failure(is_answered=answer is not None)
                if verdict is Verdict.GIVE_UP:
                    self._give_up()
                backoff_s = self._rate_limit_backoff_s() if verdict is Verdict.SAME_NODE else self._leave_node()
                yield from self._wait(backoff_s)
        finally:
            del self.error  # it would form a reference cycle with its traceback

    def _gather_facts(self, answer: Response | None) -> Failure:
        """Describe the failed attempt for `decide_retry`."""
        code = self.error.code
        return Failure(
            code,
            self.error.retryable,
            self._may_be_applied,
            age_s=self._clock() - self._began,
            remembered_s=_dedupe_s(answer) if answer is not None and code == "turn_passed" else 0.0,
            has_new_token=code == "unauthorized" and self._nodes.has_new_token(self._node, self._head),
        )

    def _note_failure(self, *, is_answered: bool) -> None:
        """Record what the failed attempt means for the later attempts, and for the outcome of the call."""
        call = self._call
        error = self.error
        if not is_answered:
            self._rivals = self._rivals.without(self._node)  # a hung node still accepts connections
        elif call.needs_outcome:
            self._response_s = max(self._response_s, retry_needs_s(self.request, self._clock() - call.sent))

        if error.outcome == "unknown" and call.only_reads:  # a proxy's page; a read changes nothing
            kind = InvalidRequest if error.code == "foreign_answer" and not error.retryable else Unavailable
            self.error = kind(str(error), code=error.code, retryable=error.retryable)
        elif error.outcome == "unknown" and self._is_in_flight:  # otherwise it has become `overdue`
            self._has_unknown_attempt = True

        self._is_in_flight = False

    def _rate_limit_backoff_s(self) -> float:
        """Return the backoff after a rate limit error. The retry goes to the same node."""
        call = self._call
        call.tried -= 1  # nothing has failed
        self.refusals += 1
        asked_s: float = min(self.error.details.get("retry_after_s", 1), RATE_PAUSE_MAX_S)
        pause_s = asked_s + _backoff_s(self.refusals - 2, 0, self.error)
        if call.is_patient or self._nodes.is_patient:
            self._until += self._clock() - call.sent + pause_s
        return pause_s

    def _leave_node(self) -> float:
        """Switch to the next node, and return the backoff before the next attempt."""
        if self._call.tried >= len(self._nodes.all):
            self._nodes.outage_log.note_failure("requests to %s fail: %s", str(self._nodes), self.error.code)
        self._nodes.leave(self._node, reason=self.error.code)
        rounds, tried_in_round = divmod(self._call.tried, len(self._nodes.all))
        return _backoff_s(rounds, tried_in_round, self.error)

    def _wait(self, pause_s: float) -> Steps[None]:
        """Sleep before the next attempt, or raise the last error if too little time would remain."""
        call = self._call
        nodes = self._nodes
        has_tried_all = self.error.code == "unreachable" and call.tried >= len(nodes.all)
        if self._timeouts and len(nodes.all) == 1:  # the address may lead to other members than the hung one
            has_tried_all = False

        finds_no_node = has_tried_all and call.timeout is None and not nodes.have_answered
        timeout_s = self._until - self._began
        window_s = retry_window_s(
            timeout_s,
            answer_s=self._response_s,
            may_be_applied=self._may_be_applied,
            is_first_write=self.sequence is not None and self.sequence.number == 1,
            finds_no_node=finds_no_node,
        )
        if self._clock() + pause_s >= self._began + window_s:
            if finds_no_node and window_s < timeout_s:
                self.error.args = (f"{self.error}; {_NO_NODE_HINT}",)
            self._give_up()

        if pause_s:
            yield Pause(pause_s)
        if call.with_wait is not None:
            waited_s = self._clock() - call.sent
            call.waits = max(_WAIT_MIN_S, call.waits - waited_s)
            call.request = call.with_wait(call.waits)

    def _give_up(self) -> NoReturn:
        self.error = _final_error(self.error, is_unknown=self._may_be_applied)
        if self.sequence:
            self._nodes.sequence_numbers.release(self.sequence, self.error)
        raise self.error from None  # its message includes that of the connection's error


def _foreign_answer_error(node: Node) -> InvalidRequest:
    return InvalidRequest(f"{node.url} does not answer like a RaftKV node", code="foreign_answer")


def _observe_exchange(exchange: Exchange, call: Call[Any], progress: _RetryState) -> Steps[Response]:
    """Run an exchange with probes, the request log or tracing, whichever are in use."""
    node, encoded, timeout_s, rivals = exchange
    request = progress.request
    attempt = call.tried + progress.refusals
    if call.probe:  # a lock request that was not sent needs no clean-up
        rivals = rivals._replace(on_unsent=progress.note_unsent)

    def send(data: bytes) -> Steps[Response]:
        steps = _exchange_and_probe(Exchange(node, data, timeout_s, rivals), call)
        return _log_exchange(steps, node, request, attempt) if is_logging_requests() else steps

    return trace_attempt(node, request, encoded, attempt, send) if is_tracing() else send(encoded)


def _exchange_and_probe(exchange: Exchange, call: Call[Any]) -> Steps[Response]:
    """Wait for a long-polling response, running `call.probe` periodically to detect a hung node. Raises OSError."""
    node, data, timeout_s, rivals = exchange
    if call.probe is None or call.waits <= PROBE_INTERVAL_S:
        answer: Response = yield exchange
        return answer

    until = clock() + timeout_s
    connection = None
    while True:
        silence_s = PROBE_INTERVAL_S * (1 + _jitter())  # waiters that began together probe apart
        try:
            answer = yield Exchange(node, data, timeout_s, rivals._replace(silence_s=silence_s, resumed=connection))
        except Silent as silent:
            connection = silent.connection
        else:
            return answer

        is_waiting = False
        try:
            is_waiting = yield from call.probe()
        finally:
            if not is_waiting:
                connection.close()

        if not is_waiting:
            node.routes.retire(connection.route)
            raise TimeoutError("timed out")

        data = b""  # the request is not sent again
        timeout_s = max(until - clock(), _WAIT_MIN_S)


def _log_exchange(steps: Steps[Response], node: Node, request: Request, attempt: int) -> Steps[Response]:
    """Run the steps of an exchange, and log its response or failure with its duration."""
    url = node.url
    began = clock()
    try:
        answer = yield from steps
    except (OSError, GeneratorExit) as error:
        log_attempt(url, request, error, attempt, clock() - began)
        raise
    log_attempt(url, request, answer, attempt, clock() - began)
    return answer


def settle(nodes: Nodes, timeout: float, clock: Callable[[], float] = clock) -> Steps[None]:
    """Fence off earlier writes that timed out or were cancelled, so that none can be applied after the next write.

    If this raises RequestError, the next write was not sent.

    An empty transaction consumes the sequence number of each abandoned write. Then the store either refuses the
    abandoned write, or reports that it has already applied it. Concurrent callers share the work, and each waits for
    all of it.
    """
    until = clock() + timeout
    abandoned = nodes.sequence_numbers.abandoned
    earlier = tuple(abandoned)
    # The first pass skips the writes that other callers are settling, and the second waits for them.
    for waits_for_others in (False, True):
        for sequence in earlier:
            while sequence in abandoned:
                if time.monotonic() - sequence.settling_since >= SETTLE_ALONE_S:
                    yield from _settle_write(nodes, sequence, until - clock(), clock)
                elif not waits_for_others:
                    break
                elif clock() >= until:
                    raise _unsettled_error("timed out")
                else:
                    yield Pause(_SETTLE_POLL_S)


def _settle_write(nodes: Nodes, sequence: SequenceNumber, timeout: float, clock: Callable[[], float]) -> Steps[None]:
    """Use up the sequence number of one abandoned write with an empty transaction."""
    headers = {"content-type": "application/json", "idempotency-key": sequence.key}
    call = Call(
        Request("POST", "/v1/txn", headers, b"{}"),
        lambda _answer: None,
        timeout=timeout,
        absent={"idempotency_mismatch": None, "turn_passed": None},
        needs_outcome=False,
    )
    sequence.settling_since = time.monotonic()
    try:
        yield from attempts(nodes, call, 0.0, clock)
        nodes.sequence_numbers.abandoned.discard(sequence)
    except OutcomeUnknown as error:
        raise _unsettled_error(str(error)) from None
    finally:
        sequence.settling_since = -math.inf


def _unsettled_error(cause: str) -> Unavailable:
    message = f"an earlier write may still be under way, so this one was not sent: {cause}"
    return Unavailable(message, code="unsettled", retryable=True)


def _drop_superseded(nodes: Nodes, answer: Response, sent: tuple[str, ...]) -> None:
    """Raise ConnectionError if the response may be from a cluster that disaster recovery has replaced.

    Each incarnation of a cluster has an id, its *epoch*. `sent` holds the epochs that the client knew to be replaced
    when it sent the request.

    A replaced cluster may itself have replaced an earlier one, so only a retry shows which of two clusters is newer.
    """
    predecessor = answer.headers.get("raftkv-succeeds", "")
    if {*nodes.refused_epochs} - {*sent, predecessor}:
        nodes.refuse_epoch(predecessor)
        raise ConnectionError("response discarded: it may be from the old cluster, before disaster recovery")


def _dedupe_s(answer: Response) -> float:
    """Return the server's deduplication window in seconds, less 10 % for clock drift; 0 if the response lacks it."""
    return 0.9 * float(document(answer).get("remembered_s", 0))


def no_answer_error(node: Node, raised: OSError, call: Call[Any]) -> RequestError:
    """Convert a network error to the `RequestError` that states whether the request may have been applied."""
    if isinstance(raised, CannotOpen):
        return Unavailable(str(raised), code="cannot_open", retryable=raised.is_timeout)
    why = diagnose(node, raised)
    if why:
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


def _backoff_s(rounds: int, others: int, error: RequestError) -> float:
    """Return the backoff in seconds, with jitter so that clients do not retry together; 0 until all nodes were
    tried.
    """
    if others:
        return 0.0
    longest = PAUSE_MAX_S if error.code in _OVERLOAD_CODES else PAUSE_S * 2.0 ** min(rounds, 10)
    return min(longest, PAUSE_MAX_S) * (0.5 + _jitter())


def _jitter() -> float:
    """Return a random number from 0 to 0.5. It differs between forked processes, whatever seed the program set."""
    return os.urandom(1)[0] / 512


def _final_error(error: RequestError, *, is_unknown: bool) -> RequestError:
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
