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
- All attempts carry the access token of the first, unless a node refuses that token (`credential.py`).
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

from raftkv_client.connections.credential import Credential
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
from raftkv_client.errors import Forbidden, InvalidRequest, OutcomeUnknown, RequestError, Unavailable, error_of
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
_FIRST_UNSERVED_STATUS: Final = 429
"""HTTP statuses from this one on report overload or a failure. With a lower one, the node has served the request."""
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
        "credential",
        "is_patient",
        "is_sequenced",
        "is_withdrawn",
        "lease_owner",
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
        self.credential: Credential | None = None
        """The access token, if the call continues earlier work. None for the client's newest token."""
        self.lease_owner: Credential | None = None
        """The access token to change to if the call's lease belongs to another user (`credential.py`)."""
        self.is_withdrawn = False
        """Whether the call was cancelled, and none of its attempts can have been applied."""
        self.probe: Callable[[], Steps[bool]] | None = None
        """During a long wait, checks over another connection whether the node may still be working on the request."""
        self.tried = 0
        self.sent = 0.0
        """When the last attempt began, or the one that succeeded, by the clock passed to `attempts`."""


def attempts(nodes: Nodes, call: Call[T], timeout: float, clock: Callable[[], float] = clock) -> Steps[T]:  # noqa: PLR0912 - one branch for each outcome of an attempt
    """Send a request with retries and failover, and return its parsed result. Raises RequestError.

    This generator does no I/O: it yields exchanges and pauses, and gets each response or OSError from its driver.
    `timeout` applies unless the call has its own. `call.absent` maps the error codes that count as results.
    """
    if nodes.local:
        _check_embedded_store_can_respond(nodes)

    began = clock()
    until = began + (timeout if call.timeout is None else seconds(call.timeout))

    # An abandoned write could still arrive and undo this write, so it is fenced off first. Releasing a lock (DELETE)
    # lets others write, so it counts as a write here.
    if nodes.sequence_numbers.abandoned and (call.is_sequenced or call.request.method == "DELETE"):
        yield from settle(nodes, until - began, clock)
    if nodes.avoided:
        # Probe in the background whether the nodes that were left as unhealthy have recovered.
        nodes.check_avoided(nodes)

    retry_state = _RetryState(nodes, call, clock, began, until)
    try:
        while True:
            node = nodes.current
            exchange = retry_state.begin_attempt(node)
            try:
                if call.probe or is_logging_requests() or is_tracing():
                    answer = yield from _observe_exchange(exchange, call, retry_state)
                else:
                    answer = yield exchange
                # The response may belong to an earlier, slow attempt, or come from a cluster that was replaced.
                if retry_state.overdue or nodes.refused_epochs:
                    retry_state.check_response_origin(answer)
            except Overtaken as raised:
                # Another node accepted a connection sooner. Nothing was sent, so no backoff is needed.
                retry_state.switch_to_faster_node(raised.winner)
                continue
            except OSError as raised:
                retry_state.note_network_error(raised)
                error_response = None
                retry_state.error = no_answer_error(node, raised, call)
            else:
                retry_state.note_answer(answer)
                if answer.status < 300:
                    try:
                        return call.read(answer)
                    except (KeyError, TypeError, ValueError) as parse_error:
                        raise _not_a_raftkv_node_error(node) from parse_error

                error_response = answer
                retry_state.error = error_of(answer.status, bytes(answer.body))
                if retry_state.error.code in call.absent:
                    return call.absent[retry_state.error.code]

            # This raises the error if no further attempt is allowed.
            yield from retry_state.prepare_retry(error_response)
    except GeneratorExit:
        # The caller was cancelled, but its write may still be applied.
        retry_state.abandon()
        raise
    finally:
        if retry_state.overdue:
            retry_state.overdue.close()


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
    """The retry state of one request: its deadline, idempotency key, and the outcome of earlier attempts.

    An attempt is *in flight* from `begin_attempt` until its failure is recorded. Without a timely response, it may
    become `overdue`: its connection stays open beside the next attempt, and the first final response wins. After any
    failure, `prepare_retry` either allows the next attempt or raises `error`. While an earlier attempt *may be
    applied*, giving up raises OutcomeUnknown, whatever the last attempt's error was.
    """

    error: RequestError
    """The error of the last attempt, until `prepare_retry` has judged it."""

    # These defaults change only during an attempt, so the constructor does not set them for each request.
    refusals = 0
    """The number of attempts that were rate-limited."""
    _has_unknown_attempt = False
    """Whether an attempt other than `overdue` may have been applied."""
    _is_in_flight = False
    _timeout_count = 0
    _retry_needs_s = 0.0
    """The least time for a further attempt, once a node has refused the write."""

    def __init__(self, nodes: Nodes, call: Call[Any], clock: Callable[[], float], began: float, until: float) -> None:
        self._nodes = nodes
        self._call = call
        self._clock = clock
        self._began = began
        self._deadline = until
        self._rivals = nodes.rivals
        # Most calls skip `choose_credential`, because function calls are costly here.
        self._credential = call.credential or (
            nodes.credential if began < nodes.token_check_at else nodes.choose_credential(began)
        )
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
        left_s = max(self._deadline - call.sent, _WAIT_MIN_S)
        timeout_s, rivals = self._allot_time(min(ATTEMPT_MAX_S, left_s))

        self._refused_epochs_at_send = self._nodes.refused_epochs
        self._is_in_flight = True
        self._node = node
        self._authorization = self._credential.head
        self.request = call.request
        if timeout_s < REFUSAL_S and call.needs_outcome:
            self.request = with_deadline(call.request, timeout_s)

        head = node.head + self._authorization
        if self.sequence:
            head += self.sequence.head
        return Exchange(node, self.request.encode(head), timeout_s, rivals)

    def _allot_time(self, left_s: float) -> tuple[float, Rivals]:
        """Return the next attempt's timeout and its failover and hedging options, given the call's remaining time.

        With several URLs, an attempt ends after its share of the time, so that another node can be tried. With one
        URL, it stays open after its share, while a repeat on a new connection races it (hedging).
        """
        call = self._call
        nodes = self._nodes
        if nodes.local:
            # An embedded store has no other node to try.
            return left_s, self._rivals

        has_one_url = len(nodes.all) == 1
        # The only node may just be slow, so its share grows after each timeout.
        share_s = ATTEMPT_S * (1 + self._timeout_count) if has_one_url else ATTEMPT_S
        # A write waits a little longer than the node does, so that it learns for certain that it was not applied.
        margin_factor = PATIENCE if call.needs_outcome else 1.0
        if left_s <= _SHORT_TIMEOUT_S:
            share_s = left_s
        else:
            # About half of the time is kept for another attempt. `call.waits` is the duration of a long poll.
            response_s = min(share_s, left_s / 2) * margin_factor
            needed_s = call.waits + max(self._retry_needs_s, response_s)
            share_s = min(left_s, needed_s)

        if not has_one_url:
            return share_s, self._rivals

        if call.repeat == "replace":
            # A repeat closes this lock request, so wait until even a slow node would have responded.
            share_s = min(left_s, max(share_s, call.waits + REFUSAL_S))
            if call.waits > PROBE_INTERVAL_S:
                # A long wait for a lock detects a hung node with probes instead of hedging.
                return share_s, self._rivals

        if self.overdue and self.overdue.is_open:
            # This attempt is itself the repeat, and races the earlier one.
            return share_s, Rivals((), overdue=self.overdue)
        return left_s, nodes.limit_silence(share_s if share_s < left_s else math.inf, call.repeat)

    def check_response_origin(self, answer: Response) -> None:
        """Record which of two racing attempts got the response, and check that the current cluster sent it.

        `overdue` is an earlier, slow attempt that stayed open during its repeat. An epoch is the id of a cluster.
        Raises ConnectionError if the response may be from a cluster that disaster recovery has replaced.
        """
        earlier_attempt = self.overdue
        was_served = answer.status < _FIRST_UNSERVED_STATUS
        if earlier_attempt and answer is earlier_attempt.result:
            self._call.sent = earlier_attempt.sent
            self._refused_epochs_at_send = earlier_attempt.refused_epochs
            if self._call.only_reads:
                # The later attempts had no effect. Counting them as retries would make a cache reload its keys.
                self._call.tried = earlier_attempt.number
        elif earlier_attempt and was_served:
            # The repeat was useful, which refills the budget for further repeats.
            latency_s = self._clock() - self._call.sent - self._call.waits
            self._nodes.repeats.note_win(latency_s, has_overtaken=earlier_attempt.is_open)

        has_learned_of_recovery_since_send = self._nodes.refused_epochs is not self._refused_epochs_at_send
        if has_learned_of_recovery_since_send:
            _reject_response_of_replaced_cluster(self._nodes, answer, self._refused_epochs_at_send)

    def note_network_error(self, raised: OSError) -> None:
        """Record an attempt that failed without a response. A silent one becomes `overdue`: it may yet succeed."""
        if isinstance(raised.__cause__ or raised, TimeoutError):
            self._timeout_count += 1
        if isinstance(raised, Silent):
            self._node.routes.retire(raised.connection.route)
            self._has_unknown_attempt = self._may_be_applied
            self.overdue = Overdue(raised.connection, self._call.tried, self._call.sent, self._refused_epochs_at_send)
            if self._call.repeat == "replace":
                self.overdue.close()
            self._is_in_flight = False

    def note_unsent(self) -> None:
        self._is_in_flight = False

    def switch_to_faster_node(self, winner: Node) -> None:
        """Switch to the node that connected first, and double the delay before racing other nodes again, because a
        distant node may be the only one that can serve.
        """
        self._nodes.leave(self._node, winner, "slow to connect")
        self._rivals = Rivals(self._rivals.nodes, self._rivals.after_s * 2)

    def note_answer(self, answer: Response) -> None:
        """Update the client's state from a response: node health, the hedging budget and the idempotency key."""
        self._node.has_answered = True
        nodes = self._nodes
        call = self._call
        if answer.status < _FIRST_UNSERVED_STATUS:
            # The latency excludes the time for which a long poll asked the node to wait.
            nodes.repeats.note_response(call.sent, self._clock() - call.sent - call.waits, call.is_sequenced)
            if nodes.outage_log.is_failing:
                nodes.outage_log.note_success("%s serves requests again", self._node.url)
        else:
            nodes.repeats.note_refusal()
            if answer.status in _NODE_FAILURES:
                # The pooled connections may lead to the same failed node, so they must not be reused.
                self._node.routes.retire(answer.route)

        if "raftkv-impaired" in answer.headers:
            # The node reports that it is slow or partly unreachable, so prefer another one.
            nodes.leave_impaired(self._node, answer.route, self._clock())
        if "raftkv-succeeds" in answer.headers:
            # This cluster has replaced another in a disaster recovery. The old one must not serve later requests.
            nodes.refuse_epoch(answer.headers["raftkv-succeeds"])
        if self.sequence and answer.status < 300:
            # The write has succeeded, so the next write can reuse the client id of its idempotency key.
            nodes.sequence_numbers.release(self.sequence)

    def abandon(self) -> None:
        """Record a cancelled write that may still be applied, so that it cannot overtake the client's next write.

        Before the next write is sent, `settle` uses up the cancelled write's sequence number.
        """
        self._call.is_withdrawn = not (self._is_in_flight or self._may_be_applied)
        if self.sequence and not self._call.is_withdrawn:
            self.sequence.credential = self._credential
            self._nodes.sequence_numbers.abandoned.add(self.sequence)

    def prepare_retry(self, error_response: Response | None) -> Steps[None]:
        """Handle the last attempt's `self.error`: return once the request may be sent again, or raise the error.

        `error_response` is None if the attempt got no response.
        """
        try:
            verdict = decide_retry(self._describe_failure(error_response))
            if verdict is Verdict.HELD:
                # Another client holds the requested lock. That is the call's result, and no failure of the node.
                raise self.error
            if verdict is Verdict.NEW_TOKEN:
                # The access token has changed, so the retry can start at once.
                return
            if verdict is Verdict.NEW_CLIENT_ID:
                # The store has forgotten the idempotency key, and applies no earlier attempt. Use a new key.
                if self.overdue:
                    self.overdue.close()
                self.sequence = SequenceNumber()
                self.overdue = None
                self._has_unknown_attempt = False
                return

            self._note_failure(has_response=error_response is not None)
            if verdict is Verdict.GIVE_UP:
                self._give_up()
            backoff_s = self._rate_limit_backoff_s() if verdict is Verdict.SAME_NODE else self._switch_to_next_node()
            yield from self._back_off_or_give_up(backoff_s)
        finally:
            # The error would form a reference cycle with its traceback.
            del self.error

    def _describe_failure(self, answer: Response | None) -> Failure:
        """Describe the failed attempt for `decide_retry`."""
        code = self.error.code
        return Failure(
            code,
            self.error.retryable,
            self._may_be_applied,
            age_s=self._clock() - self._began,
            remembered_s=_dedupe_s(answer) if answer is not None and code == "turn_passed" else 0.0,
            has_new_token=self._change_token(),
        )

    def _change_token(self) -> bool:
        """Switch to another access token, and return True, if that may overcome the last attempt's error."""
        if self.error.code == "unauthorized":
            return self._nodes.replace_refused_token(self._credential, self._authorization)

        is_another_users_lease = isinstance(self.error, Forbidden) and self.error.right == "lease"
        owner = self._call.lease_owner
        if not is_another_users_lease or owner is None or owner is self._credential:
            return False
        if self._may_be_applied:
            # Idempotency keys belong to a user, so the store could apply the write once for each of the two.
            return False
        self._credential = owner
        return True

    def _note_failure(self, *, has_response: bool) -> None:
        """Record what a failed attempt means for later attempts, and whether it may have changed the store."""
        call = self._call
        error = self.error
        if not has_response:
            # A hung node still accepts connections, so it would win later races for the first connection.
            self._rivals = self._rivals.without(self._node)
        elif call.needs_outcome:
            # A retry needs enough time to be refused too. A timeout would leave the write's outcome unknown.
            refused_after_s = self._clock() - call.sent
            self._retry_needs_s = max(self._retry_needs_s, retry_needs_s(self.request, refused_after_s))

        if error.outcome == "unknown" and call.only_reads:
            # A proxy's error page has an unknown outcome, but a read certainly changed nothing.
            is_permanent_proxy_error = error.code == "foreign_answer" and not error.retryable
            error_class = InvalidRequest if is_permanent_proxy_error else Unavailable
            self.error = error_class(str(error), code=error.code, retryable=error.retryable)
        elif error.outcome == "unknown" and self._is_in_flight:
            # A slow attempt that was left open no longer counts as in flight, as `overdue` tracks its outcome.
            self._has_unknown_attempt = True

        self._is_in_flight = False

    def _rate_limit_backoff_s(self) -> float:
        """Return the backoff after a rate limit error. The retry goes to the same node."""
        call = self._call
        # A rate-limited attempt does not count as a failure of the node.
        call.tried -= 1
        self.refusals += 1
        asked_s: float = min(self.error.details.get("retry_after_s", 1), RATE_PAUSE_MAX_S)
        pause_s = asked_s + _backoff_s(self.refusals - 2, 0, self.error)
        if call.is_patient or self._nodes.is_patient:
            self._deadline += self._clock() - call.sent + pause_s
        return pause_s

    def _switch_to_next_node(self) -> float:
        """Switch to the next node, and return the backoff before the next attempt."""
        if self._call.tried >= len(self._nodes.all):
            self._nodes.outage_log.note_failure("requests to %s fail: %s", str(self._nodes), self.error.code)
        self._nodes.leave(self._node, reason=self.error.code)
        rounds, tried_in_round = divmod(self._call.tried, len(self._nodes.all))
        return _backoff_s(rounds, tried_in_round, self.error)

    def _back_off_or_give_up(self, pause_s: float) -> Steps[None]:
        """Sleep before the next attempt, or raise the last error if too little time would remain.

        A call without its own timeout gives up early if no node has ever responded, as the URL is probably wrong.
        """
        call = self._call
        nodes = self._nodes
        has_tried_all_nodes = self.error.code == "unreachable" and call.tried >= len(nodes.all)
        if self._timeout_count and len(nodes.all) == 1:
            # The only URL may be a load balancer, with healthy members beside the one that timed out.
            has_tried_all_nodes = False

        is_url_probably_wrong = has_tried_all_nodes and call.timeout is None and not nodes.have_answered
        timeout_s = self._deadline - self._began
        window_s = retry_window_s(
            timeout_s,
            answer_s=self._retry_needs_s,
            may_be_applied=self._may_be_applied,
            is_first_write=self.sequence is not None and self.sequence.number == 1,
            finds_no_node=is_url_probably_wrong,
        )
        last_retry_at = self._began + window_s
        if self._clock() + pause_s >= last_retry_at:
            if is_url_probably_wrong and window_s < timeout_s:
                self.error.args = (f"{self.error}; {_NO_NODE_HINT}",)
            self._give_up()

        if pause_s:
            yield Pause(pause_s)
        if call.with_wait is not None:
            # The retry of a long poll asks the node to wait only for the rest of the time.
            waited_s = self._clock() - call.sent
            call.waits = max(_WAIT_MIN_S, call.waits - waited_s)
            call.request = call.with_wait(call.waits)

    def _give_up(self) -> NoReturn:
        self.error = _final_error(self.error, is_unknown=self._may_be_applied)
        if self.sequence:
            self.sequence.credential = self._credential
            self._nodes.sequence_numbers.release(self.sequence, self.error)
        # The error's message already includes that of the connection's error.
        raise self.error from None


def _not_a_raftkv_node_error(node: Node) -> InvalidRequest:
    return InvalidRequest(f"{node.url} does not answer like a RaftKV node", code="foreign_answer")


def _observe_exchange(exchange: Exchange, call: Call[Any], retry_state: _RetryState) -> Steps[Response]:
    """Run an exchange with probes, the request log or tracing, whichever are in use."""
    node, encoded, timeout_s, rivals = exchange
    request = retry_state.request
    attempt = call.tried + retry_state.refusals
    # Only lock requests have a probe. If one is cancelled before it is sent, it needs no release.
    if call.probe:
        rivals = rivals._replace(on_unsent=retry_state.note_unsent)

    def send(data: bytes) -> Steps[Response]:
        steps = _exchange_and_probe(Exchange(node, data, timeout_s, rivals), call)
        return _log_exchange(steps, node, request, attempt) if is_logging_requests() else steps

    return trace_attempt(node, request, encoded, attempt, send) if is_tracing() else send(encoded)


def _exchange_and_probe(exchange: Exchange, call: Call[Any]) -> Steps[Response]:
    """Wait for the response to a long poll, and check periodically that its node has not hung. Raises OSError.

    The driver raises Silent, with the connection still open, after `silence_s` without a response. `call.probe`
    then checks over another connection whether the request is still queued. If it is, the wait resumes.
    """
    node, data, timeout_s, options = exchange
    if call.probe is None or call.waits <= PROBE_INTERVAL_S:
        unprobed_response: Response = yield exchange
        return unprobed_response

    deadline = clock() + timeout_s
    connection = None
    while True:
        # The jitter keeps clients that began to wait together from probing together.
        silence_s = PROBE_INTERVAL_S * (1 + _jitter())
        try:
            response: Response = yield Exchange(
                node, data, timeout_s, options._replace(silence_s=silence_s, resumed=connection)
            )
        except Silent as silent:
            connection = silent.connection
        else:
            return response

        is_still_queued = False
        try:
            is_still_queued = yield from call.probe()
        finally:
            # This also closes the connection if the probe is cancelled.
            if not is_still_queued:
                connection.close()

        if not is_still_queued:
            # The pooled connections may lead to the same hung node, so they must not be reused.
            node.routes.retire(connection.route)
            raise TimeoutError("timed out")

        # The next exchange sends nothing, and only keeps waiting on `connection`.
        data = b""
        timeout_s = max(deadline - clock(), _WAIT_MIN_S)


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

    Settling such a write uses up its sequence number, so that the store refuses it if it still arrives. Concurrent
    callers share the work, and each waits for all of it. If this raises RequestError, the next write was not sent.
    """
    deadline = clock() + timeout
    unsettled = nodes.sequence_numbers.abandoned
    earlier_writes = tuple(unsettled)
    # The first pass skips the writes that other callers are settling, and the second waits for them.
    for waits_for_others in (False, True):
        for write in earlier_writes:
            while write in unsettled:
                # Another caller may be blocked, so a write is left to it only for a limited time.
                is_left_to_another_caller = time.monotonic() - write.settling_since < SETTLE_ALONE_S
                if not is_left_to_another_caller:
                    yield from _settle_write(nodes, write, deadline - clock(), clock)
                elif not waits_for_others:
                    break
                elif clock() >= deadline:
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
    call.credential = sequence.credential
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


def _reject_response_of_replaced_cluster(nodes: Nodes, answer: Response, sent: tuple[str, ...]) -> None:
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
    protocol_or_tls_problem = diagnose(node, raised)
    if protocol_or_tls_problem:
        return Unavailable(protocol_or_tls_problem, code="wrong_address")

    reason = str(raised) or type(raised).__name__
    if isinstance(raised, NotSent):
        # An invalid host name and an untrusted certificate both raise a ValueError, and no retry fixes either.
        is_permanent = isinstance(raised.__cause__, ValueError)
        return Unavailable(
            f"nothing answers at {node.url} ({reason})", code="unreachable", retryable=not is_permanent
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
