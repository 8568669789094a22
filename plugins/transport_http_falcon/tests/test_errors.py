"""Every error of the store as a status, a code and an outcome."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv_core import errors
from raftkv_core.commands import Outcome, Status

RAISED = [
    (errors.InvalidRequest("bad"), 400, "invalid_request", "not_applied", False),
    (errors.InvalidRequest("long", code="value_too_large"), 413, "value_too_large", "not_applied", False),
    (errors.NotApplied("no"), 503, "not_applied", "not_applied", True),
    (errors.Overloaded("full"), 429, "overloaded", "not_applied", True),
    (errors.NoSpace("disk"), 507, "no_space", "not_applied", True),
    (errors.Unavailable("no leader", code="no_leader"), 503, "no_leader", "not_applied", True),
    (errors.OutcomeUnknown("who knows"), 504, "outcome_unknown", "unknown", True),
    (errors.Refused("sealed", code="sealed"), 409, "sealed", "not_applied", False),
    (errors.Compacted("gone"), 410, "compacted", "not_applied", False),
]


@pytest.mark.parametrize(("error", "status", "code", "outcome", "retryable"), RAISED)
def test_store_errors_map_to_the_same_status_for_reads_and_writes(
    served: Any, error: Exception, status: int, code: str, outcome: str, retryable: bool
) -> None:
    """Reads and writes report errors alike. Answers with 429 and 503 have a Retry-After."""
    served.store.error = error
    for method in ("GET", "PUT", "DELETE"):
        answer = served.request(method, "/v1/kv/a", b"x")
        problem = answer.assert_problem(status, code, outcome)
        assert (problem["detail"], problem["retryable"]) == (str(error), retryable)
        assert ("retry-after" in answer.headers) == (status in (429, 503))


def test_every_request_error_class_has_an_http_status_test_case() -> None:
    """No known error ends as a 500."""
    kinds = {
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, errors.RequestError) and kind is not errors.RequestError
    }
    assert kinds == {type(error) for error, *_ in RAISED}


REFUSED = {
    Status.INVALID: 400,
    Status.TOO_LARGE: 413,
    Status.UNSUPPORTED: 501,
    Status.COMPACTED: 410,
    Status.FUTURE_REVISION: 400,
    Status.IDEMPOTENCY_MISMATCH: 422,
    Status.DEDUPE_FULL: 429,
    Status.SEALED: 409,
    Status.NO_GENESIS: 503,
    Status.LEASE_NOT_FOUND: 404,
    Status.LEASE_EXISTS: 409,
    Status.NOT_A_NUMBER: 409,
    Status.TURN_PASSED: 409,
    Status.KEY_NOT_FOUND: 409,
    Status.NO_SUCH_NAME: 404,
    Status.NOT_GRANTED: 409,
    Status.FORBIDDEN: 403,
    Status.QUOTA_EXCEEDED: 409,
    Status.NO_SUCH_QUOTA: 404,
    Status.TOO_MANY_LEASES: 429,
    Status.RIGHTS_CHANGED: 503,
    Status.MOVING: 409,
    Status.USER_EXISTS: 409,
    Status.ROLE_EXISTS: 409,
    Status.NO_SUCH_ROLE: 404,
    Status.ROLE_NOT_GRANTED: 409,
    Status.LAST_ADMIN: 409,
}


@pytest.mark.parametrize("status", [status for status in Status if status is not Status.OK])
def test_state_machine_refusals_are_reported_by_every_write_route(served: Any, status: Status) -> None:
    """All ways to write report each status of an outcome. For a range that is too large, the error explains how to
    remove it in parts."""
    served.store.outcome = Outcome(status, 7, "the reason")
    for method, path, headers in (
        ("PUT", "/v1/kv/a", {}),
        ("PUT", "/v1/kv/a", {"If-Match": '"1"'}),
        ("DELETE", "/v1/kv/a", {}),
        ("DELETE", "/v1/kv/a", {"If-Match": '"1"'}),
        ("DELETE", "/v1/kv?prefix=a", {}),
        ("POST", "/v1/txn", {"Content-Type": "application/json", "Idempotency-Key": "a write"}),
    ):
        # A turn that has passed may be a copy of what was applied.
        said = ("unknown", "remembered_s") if status is Status.TURN_PASSED else ("not_applied",)
        problem = served.request(method, path, b"{}", headers).assert_problem(
            REFUSED[status], status.name.lower(), *said
        )
        in_parts = "?" in path and status is Status.TOO_LARGE
        assert problem["detail"].partition("; ")[0] == "the reason"
        assert ("limit=1000" in problem["detail"]) == in_parts
        assert problem["retryable"] == (REFUSED[status] in (429, 503))


def test_unrecognized_state_machine_status_returns_409(served: Any) -> None:
    """A status from a newer release counts as a refusal."""
    served.store.outcome = Outcome(99, 7, None)
    served.request("PUT", "/v1/kv/a", b"x").assert_problem(409, "refused")


def test_unexpected_exception_returns_500_without_details(served: Any, caplog: pytest.LogCaptureFixture) -> None:
    """The log has the traceback, the client does not get it. After a write, the outcome is unknown."""
    served.store.error = ZeroDivisionError("secret detail")
    problem = served.get("/v1/kv/a").assert_problem(500, "internal_error", "not_applied")
    assert "secret" not in str(problem)
    served.request("PUT", "/v1/kv/a", b"x").assert_problem(500, "internal_error", "unknown")
    assert "secret detail" in caplog.text


def test_storage_failure_is_a_server_error_and_not_applied(served: Any) -> None:
    """This is not the client's fault, and nothing was applied."""
    served.store.error = errors.StorageError("lmdb: read: Input/output error")
    served.get("/v1/kv/a").assert_problem(500, "storage_failed")


def test_unknown_path_returns_a_problem_document_only_under_v1(served: Any) -> None:
    """They get a problem document; other paths get the text that old clients expect."""
    served.get("/v1/nowhere").assert_problem(404, "not_found")
    assert served.get("/nowhere").body == b"404 Not Found"
