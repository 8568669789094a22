"""What is tried again, where, and what a failure says in the end."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv_client.connections import request_log
from raftkv_client.connections.address_failover import NO_ROUTE
from raftkv_client.connections.hedging import Silent
from raftkv_client.connections.http_codec import NotSent, Request, Response
from raftkv_client.connections.idempotency import SequenceNumber
from raftkv_client.connections.nodes import Nodes
from raftkv_client.connections.retry_loop import Call, Pause, attempts
from raftkv_client.errors import Held, OutcomeUnknown, PreconditionFailed, RequestError, Unauthorized, Unavailable
from tests.client.answers import NO_LEADER, answer

AWAY = NotSent("connection refused")
SILENT = ConnectionResetError("reset")


DONE = answer(204)
UNKNOWN = answer(504, "outcome_unknown", "unknown", retryable=True)
BAD_GATEWAY = answer(502)
BAD_GATEWAY.body[:] = b"<html>"  # of a proxy, which cannot know whether the node got the request


def execute(
    happens: Sequence[Any], *, nodes: Nodes | None = None, call: Call[int] | None = None
) -> tuple[int, list[str]]:
    """Return the final status and the nodes asked. The last outcome is repeated until the timeout."""
    nodes = nodes or Nodes("http://a:1,http://b:2", None, None, None)
    now = 0.0
    call = call or Call(Request("PUT", "/"), lambda got: got.status, timeout=10)
    steps = attempts(nodes, call, 0.0, lambda: now)
    asked: list[str] = []
    left = list(happens)
    try:
        step = next(steps)
        while True:
            if isinstance(step, Pause):
                now += step.seconds
                step = next(steps)
                continue
            asked.append(step[0].host)
            now += 0.01
            came = left.pop(0) if len(left) > 1 else left[0]
            step = steps.throw(came) if isinstance(came, OSError) else steps.send(came)
    except StopIteration as end:
        return end.value, asked


@pytest.mark.parametrize("failure", [AWAY, NO_LEADER])
def test_unapplied_request_is_retried_at_the_next_node(failure: Any) -> None:
    """The client asks the nodes in turn until one can answer."""
    assert execute([failure, failure, failure, DONE]) == (204, ["a", "b", "a", "b"])


@pytest.mark.parametrize("failure", [SILENT, UNKNOWN, BAD_GATEWAY])
def test_request_with_unknown_outcome_is_retried(failure: Any) -> None:
    """The idempotency key makes retries safe. After the timeout, the caller learns that the outcome is unknown."""
    assert execute([failure, DONE]) == (204, ["a", "b"])
    with pytest.raises(OutcomeUnknown) as raised:
        execute([failure])
    assert raised.value.outcome == "unknown"


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_late_response_from_the_old_cluster_is_dropped_after_a_site_failover(method: str) -> None:
    """A watch or a lock waits at the old site while another call meets the new one."""
    nodes = Nodes("http://old:1,http://new:2", None, None, None)
    steps = attempts(nodes, Call(Request(method, "/"), lambda got: got.status, timeout=10), 0.0, lambda: 0.0)
    next(steps)
    successor = answer(204)
    successor.headers["raftkv-succeeds"] = "e1"
    assert execute([AWAY, successor], nodes=nodes) == (204, ["old", "new"])
    node, request, *_ = steps.send(DONE)
    assert (node.host, b"raftkv-refused-epochs: e1" in request) == ("new", True)


def answer_of_successor(epoch: str) -> Response:
    made = answer(204)
    made.headers["raftkv-succeeds"] = epoch
    return made


@pytest.mark.parametrize(("first", "late"), [("e2", "e1"), ("e1", "e2")])
def test_late_response_is_dropped_if_two_sites_were_recovered_independently(first: str, late: str) -> None:
    """Both sites name a predecessor. In either order of their answers, the retry refuses both predecessors."""
    nodes = Nodes("http://a:1,http://b:2", None, None, None)
    steps = attempts(nodes, Call(Request("POST", "/"), lambda got: got.status, timeout=10), 0.0, lambda: 0.0)
    next(steps)
    execute([AWAY, answer_of_successor(first)], nodes=nodes)
    _node, request, *_ = steps.send(answer_of_successor(late))
    assert f"raftkv-refused-epochs: {first},{late}".encode() in request


def test_late_response_from_the_new_cluster_is_accepted_after_a_site_failover() -> None:
    """Two calls meet the recovered cluster at the same time."""
    nodes = Nodes("http://a:1", None, None, None)
    steps = attempts(nodes, Call(Request("POST", "/"), lambda got: got.status, timeout=10), 0.0, lambda: 0.0)
    next(steps)
    execute([answer_of_successor("e1")], nodes=nodes)
    with pytest.raises(StopIteration, match="204"):
        steps.send(answer_of_successor("e1"))


@pytest.mark.parametrize("failure", [SILENT, UNKNOWN, BAD_GATEWAY])
def test_failed_read_never_reports_an_unknown_outcome(failure: Any) -> None:
    """A read changes nothing, so even a proxy's 502 only means that no node is available."""
    with pytest.raises(Unavailable) as raised:
        execute([failure], call=Call(Request("GET", "/"), lambda got: got.status, timeout=10))
    assert (raised.value.outcome, raised.value.retryable) == ("not_applied", True)


def test_write_outcome_stays_unknown_if_its_retry_finds_no_leader() -> None:
    """If the last attempt was refused, the first may still have been applied."""
    with pytest.raises(OutcomeUnknown):
        execute([UNKNOWN, NO_LEADER])
    with pytest.raises(PreconditionFailed):  # of all attempts, as they have one idempotency key
        execute([UNKNOWN, answer(412, "precondition_failed")])


@pytest.mark.parametrize(
    ("failure", "kind", "retryable"),
    [(AWAY, Unavailable, True), (NO_LEADER, Unavailable, True), (answer(400, "empty_key"), RequestError, False)],
)
def test_call_raises_the_error_of_its_last_attempt(failure: Any, kind: type[RequestError], retryable: bool) -> None:
    """The client raises the error after the timeout, or at once if a retry would not help."""
    with pytest.raises(kind) as raised:
        execute([failure])
    assert (raised.value.outcome, raised.value.retryable) == ("not_applied", retryable)


def test_retry_backoff_grows_with_jitter(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients that failed together retry at different times, and ask an overloaded store less and less often."""

    def pauses(by_chance: int) -> list[float]:
        monkeypatch.setattr(os, "urandom", lambda count: bytes([by_chance] * count))
        steps = attempts(Nodes("http://a", None, None, None), Call(Request("GET", "/"), bool, timeout=100), 0.0)
        next(steps)
        found: list[float] = []
        while len(found) < 8:
            step = steps.throw(AWAY)
            assert isinstance(step, Pause)
            found.append(step.seconds)
            next(steps)
        return found

    longest, shortest = pauses(255), pauses(0)
    assert sorted(set(shortest)) == shortest[: len(set(shortest))]
    assert shortest[0] < 0.1
    assert max(longest) <= 1
    assert all(short < 0.6 * long for short, long in zip(shortest, longest, strict=True))


def turns_of(happens: Sequence[Any], nodes: Nodes) -> list[str]:
    """Return the idempotency keys of a write's attempts, and of the requests before it."""
    sent: list[str] = []
    call = Call(Request("PUT", "/"), lambda got: got.status, timeout=10, is_sequenced=True)
    steps = attempts(nodes, call, 0.0, iter(range(100)).__next__)
    try:
        step = next(steps)
        for came in happens:
            while isinstance(step, Pause):
                step = next(steps)
            request = step[1].decode()
            lines = request.split("\r\n")
            settles = "settle " if lines[0].startswith("POST /v1/txn ") and request.endswith("{}") else ""
            sent += [settles + line.partition(": ")[2] for line in lines if line.startswith("idempotency-key")]
            step = steps.throw(came) if isinstance(came, OSError) else steps.send(came)
    except (StopIteration, RequestError):
        pass
    steps.close()
    return sent


class SequenceNumbers:
    """The turns that writes take at one client, with small numbers for the names."""

    def __init__(self) -> None:
        self._nodes = Nodes("http://a:1", None, None, None)
        self._names: dict[str, int] = {}

    def __call__(self, *happens: Any) -> list[tuple[str, int]]:
        taken = []
        for key in turns_of(happens, self._nodes):
            name, _, number = key.partition(";turn=")
            settles, _, name = name.rpartition(" ")
            taken.append((f"{settles}{self._names.setdefault(name, len(self._names))}", int(number)))
        return taken


PASSED = answer(409, "turn_passed")
WRONG = answer(400, "empty_key")


def test_successive_writes_get_consecutive_sequence_numbers() -> None:
    """Successive writes share a name as long as the store knows it."""
    numbers = SequenceNumbers()
    assert numbers(DONE) == [("0", 1)]
    assert numbers(SILENT, UNKNOWN, DONE) == [("0", 2)] * 3
    assert numbers(answer(412, "precondition_failed")) == [("0", 3)]
    assert numbers(PASSED, DONE) == [("0", 4), ("1", 1)]
    assert numbers(WRONG) == [("1", 2)]
    assert numbers(PASSED, WRONG) == [("1", 3), ("2", 1)]
    assert numbers(DONE) == [("3", 1)]


@pytest.mark.parametrize("settled", [DONE, answer(422, "idempotency_mismatch"), PASSED])
def test_timed_out_write_is_resolved_before_the_next_write_is_sent(settled: Any) -> None:
    """Afterwards the store refuses the abandoned write, unless it has already applied it."""
    numbers = SequenceNumbers()
    assert numbers(SILENT) == [("0", 1)]  # the caller is cancelled while the client would try again
    assert numbers(SILENT, SILENT) == [("settle0", 1)] * 2  # a write that cannot settle is not sent
    assert numbers(settled, DONE) == [("settle0", 1), ("1", 1)]
    assert numbers(DONE) == [("1", 2)]


def test_forked_child_resolves_its_parents_timed_out_write_before_writing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The child may write after its parent, and uses its own names."""
    numbers = SequenceNumbers()
    assert numbers(DONE) == [("0", 1)]
    assert numbers(SILENT) == [("0", 2)]
    monkeypatch.setattr(os, "getpid", lambda: -1)
    assert numbers(DONE, DONE) == [("settle0", 2), ("1", 1)]


def test_timed_out_writes_are_resolved_before_a_lock_is_released() -> None:
    """The next holder of the lock may write the same keys."""
    nodes = Nodes("http://a:1", None, None, None)
    with pytest.raises(OutcomeUnknown):
        execute([SILENT], nodes=nodes, call=Call(Request("PUT", "/"), bool, timeout=1, is_sequenced=True))
    steps = attempts(nodes, Call(Request("DELETE", "/v1/leases/1"), bool, timeout=30), 0.0)
    assert next(steps)[1].startswith(b"POST /v1/txn ")
    assert steps.send(DONE)[1].startswith(b"DELETE /v1/leases/1 ")
    steps.close()


def test_unsent_write_is_reported_as_not_applied() -> None:
    """This holds even if the outcome of the previous write is unknown."""
    nodes = Nodes("http://a:1", None, None, None)
    call = Call(Request("PUT", "/"), lambda got: got.status, timeout=1, is_sequenced=True)
    with pytest.raises(OutcomeUnknown):
        execute([SILENT], nodes=nodes, call=call)
    with pytest.raises(Unavailable, match="earlier write") as raised:
        execute([SILENT], nodes=nodes, call=call)
    assert (raised.value.outcome, raised.value.retryable) == ("not_applied", True)


def test_client_fails_fast_if_no_node_ever_accepted_a_connection() -> None:
    """The client gives up soon, unless the call has a timeout or a node has answered before."""

    def seconds(call: Call[Any], nodes: Nodes) -> float:
        now = 0.0
        steps = attempts(nodes, call, 30.0, lambda: now)
        step = next(steps)
        with suppress(Unavailable):
            while True:
                if isinstance(step, Pause):
                    now += step.seconds
                    step = next(steps)
                else:
                    step = steps.throw(AWAY)
        return now

    nodes = Nodes("http://a:1,http://b:2", None, None, None)
    assert seconds(Call(Request("GET", "/"), bool, timeout=None), nodes) < 3
    assert seconds(Call(Request("GET", "/"), bool, timeout=10), nodes) > 8
    nodes.all[1].has_answered = True
    assert seconds(Call(Request("GET", "/"), bool, timeout=None), nodes) > 28


def test_expired_idempotency_session_is_replaced() -> None:
    """After an attempt without an answer, this is only safe if the store would still remember that attempt."""
    numbers = SequenceNumbers()
    assert numbers(DONE) == [("0", 1)]
    remembered = answer(409, "turn_passed")
    remembered.body[:] = remembered.body[:-1] + b', "remembered_s": 600}'
    assert numbers(SILENT, remembered, DONE) == [("0", 2), ("0", 2), ("1", 1)]
    remembered.body[:] = remembered.body.replace(b"600", b"1")
    assert numbers(SILENT, remembered) == [("1", 2)] * 2
    assert numbers(DONE) == [("settle1", 2)]


def test_clients_first_write_is_not_retried_after_the_deduplication_window_ends() -> None:
    """Once the store may have forgotten the name, it would apply the write twice."""
    nodes = Nodes("http://a:1", None, None, None)
    call = Call(Request("PUT", "/"), lambda got: got.status, timeout=1e9, is_sequenced=True)
    with pytest.raises(OutcomeUnknown):
        execute([SILENT, AWAY], nodes=nodes, call=call)


def test_traceback_does_not_repeat_the_connection_error() -> None:
    """The message includes the connection's error, and the traceback does not repeat it."""
    with pytest.raises(Unavailable, match="connection refused") as raised:
        execute([AWAY])
    assert raised.value.__suppress_context__


def test_held_lock_error_is_not_retried() -> None:
    """The client does not retry, because the node has already waited as long as requested."""
    with pytest.raises(Held):
        execute([answer(409, "held", retryable=True), DONE])


def test_client_fails_over_only_on_server_errors() -> None:
    """After an error that is the caller's, the client stays with the node."""
    nodes = Nodes("http://a:1,http://b:2", None, None, None)
    with pytest.raises(RequestError):
        execute([answer(412, "precondition_failed")], nodes=nodes)
    assert execute([UNKNOWN, DONE], nodes=nodes) == (204, ["a", "b"])
    assert execute([DONE], nodes=nodes) == (204, ["b"])


def test_retry_uses_only_the_remaining_timeout() -> None:
    """Otherwise the call's timeout would end it at a healthy node, with an unknown outcome."""
    waits: list[float] = []

    def request(wait: float) -> Request:
        waits.append(wait)
        return Request("GET", f"/{wait:g}")

    call = Call(request(5), lambda got: got.status, timeout=10, waits=5, with_wait=request)
    assert execute([NO_LEADER, DONE], call=call) == (204, ["a", "b"])
    assert waits == [5, pytest.approx(4.99)]
    assert call.request.target == "/4.99"


def limited(retry_after_s: float) -> Response:
    made = answer(429, "rate_limited", retryable=True)
    made.body[:] = json.dumps({**json.loads(made.body), "retry_after_s": retry_after_s}).encode()
    return made


def test_rate_limited_call_retries_at_the_same_node() -> None:
    """Going round the nodes would multiply its rate. Only a patient call waits beyond its timeout."""
    call = Call(Request("PUT", "/"), lambda got: got.status, timeout=10)
    assert (execute([limited(2)] * 3 + [DONE], call=call), call.tried) == ((204, ["a"] * 4), 1)
    with pytest.raises(Unavailable, match="rate_limited"):
        execute([limited(2)] * 9 + [DONE])
    with pytest.raises(OutcomeUnknown, match="an earlier attempt"):
        execute([SILENT, limited(2)])
    patient = Call(Request("PUT", "/"), lambda got: got.status, timeout=10, is_patient=True)
    assert execute([limited(60)] * 9 + [DONE], call=patient)[0] == 204


def test_all_calls_in_flight_use_a_renewed_token(tmp_path: Path) -> None:
    """Not only the first that is refused, and also if the file is gone by then. A refusal of the new one is final."""
    file = tmp_path / "token"
    file.write_text("old")
    nodes = Nodes("http://a:1", None, str(file), None)
    calls = [attempts(nodes, Call(Request("GET", "/"), id, timeout=10), 0.0, lambda: 0.0) for _ in range(3)]
    assert all(b"Bearer old" in next(call)[1] for call in calls)
    file.write_text("new")
    for call in calls:
        if call is calls[-1]:
            file.unlink()
        assert b"Bearer new" in call.send(answer(401, "unauthorized"))[1]
        with pytest.raises(Unauthorized):
            call.send(answer(401, "unauthorized"))


def start_write(nodes: Nodes) -> Any:
    return attempts(nodes, Call(Request("PUT", "/"), bool, timeout=600, is_sequenced=True), 0.0)


def test_each_timed_out_write_is_resolved_only_once_by_concurrent_writers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cost is linear, and no write is sent before all abandoned ones are settled."""
    monkeypatch.setattr("raftkv_client.connections.retry_loop.SETTLE_ALONE_S", 600)
    nodes = Nodes("a:1", None, None, None)
    nodes.sequence_numbers.abandoned.update(SequenceNumber() for _ in range(53))
    queue = [(write, next(write)) for write in (start_write(nodes) for _ in range(10))]
    requests = 0
    while queue:
        write, step = queue.pop(0)
        requests += not isinstance(step, Pause)
        with suppress(StopIteration):
            step = next(write) if isinstance(step, Pause) else write.send(DONE)
            if not isinstance(step, Pause) and step[1].startswith(b"PUT"):
                assert not nodes.sequence_numbers.abandoned
            queue.append((write, step))
    assert requests == 53 + 10


def test_blocked_event_loop_does_not_stall_writes_of_other_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A task on a blocked event loop does not hold up the writes of other threads."""
    monkeypatch.setattr("raftkv_client.connections.retry_loop.SETTLE_ALONE_S", 600)
    nodes = Nodes("a:1", None, None, None)
    nodes.sequence_numbers.abandoned.add(sequence := SequenceNumber())
    stuck, other = start_write(nodes), start_write(nodes)
    request = next(stuck)[1]
    assert isinstance(next(other), Pause)
    sequence.settling_since -= 600
    assert next(other)[1] == request


@pytest.mark.parametrize(("failure", "abandoned"), [(AWAY, 0), (SILENT, 1), (Silent(Mock(route=NO_ROUTE)), 1)])
def test_cancelled_write_is_tracked_as_unresolved_only_if_it_was_sent(failure: OSError, abandoned: int) -> None:
    """A write whose connections were all refused costs later writes nothing."""
    nodes = Nodes("a:1", None, None, None)
    write = start_write(nodes)
    next(write)
    assert isinstance(write.throw(failure), Pause)
    write.close()
    assert len(nodes.sequence_numbers.abandoned) == abandoned


@pytest.mark.parametrize(("late", "outcome"), [(NO_LEADER, "not_applied"), (UNKNOWN, "unknown"), (None, "unknown")])
def test_hedged_write_reports_not_applied_only_if_both_attempts_were_refused(
    late: Response | None, outcome: str
) -> None:
    """A write is reported as not applied only if both connections have refused it."""
    write, connection = start_write(Nodes("a:1", None, None, None)), Mock(route=NO_ROUTE, poll=lambda: late)
    next(write)
    write.throw(Silent(connection))
    assert next(write)[3].overdue.poll() is None
    with pytest.raises(RequestError) as raised:
        write.send(WRONG)
    assert (raised.value.outcome, connection.close.called) == (outcome, True)


def test_retried_call_keeps_the_send_time_of_the_attempt_that_succeeded() -> None:
    """A slow renewal does not extend a lease from the time of its retry."""
    call = Call(Request("POST", "/"), bool, timeout=60)
    steps: Any = attempts(Nodes("a:1", None, None, None), call, 0.0, iter(range(100)).__next__)
    next(steps)
    first_sent = call.sent
    steps.throw(Silent(Mock(route=NO_ROUTE, poll=lambda: DONE)))
    result = next(steps)[3].overdue.poll()
    with pytest.raises(StopIteration):
        steps.send(result)
    assert call.sent == first_sent


def test_outage_is_logged_at_its_start_periodically_and_at_its_end(
    caplog: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Three minutes of failing calls cause five lines."""
    caplog.set_level("INFO", "raftkv_client")
    nodes = Nodes("a:1,b:1", None, None, None)
    for now in range(0, 180, 10):
        monkeypatch.setattr(request_log, "clock", lambda now=now: now)
        with pytest.raises(Unavailable):
            execute([AWAY], nodes=nodes)
    execute([DONE], nodes=nodes)
    failure = "requests to http://a:1,http://b:1 fail: unreachable"
    assert [line for line in caplog.messages if "127.0.0.1" not in line] == [
        "switching from http://a:1 to http://b:1: unreachable",
        failure,
        f"{failure} (for 70 s now)",
        f"{failure} (for 130 s now)",
        f"{nodes.current.url} serves requests again, after 170 s",
    ]
    assert {record.levelname for record in caplog.records if "requests" in record.message} == {"WARNING"}


def test_brief_failures_cause_no_warning(caplog: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each success restarts the time that failures must last."""
    nodes = Nodes("a:1", None, None, None)
    for now in (0, 100):
        monkeypatch.setattr(request_log, "clock", lambda now=now: now)
        execute([NO_LEADER, NO_LEADER, DONE], nodes=nodes)
    assert "http://a:1" not in caplog.text
