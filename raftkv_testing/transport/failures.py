"""The transport contract, part two: clients learn the kind of each failure, and no command is sent twice."""

from __future__ import annotations

from typing import Any, Final

import pytest

from raftkv_core import errors
from raftkv_core.commands import Outcome, Status
from raftkv_core.errors import OutcomeUnknown, RequestError
from raftkv_testing.transport.kit import Served, TransportKit, needs

__all__ = ["FailuresContract"]

RAISED: Final[list[RequestError]] = [
    errors.NotApplied("the test says not applied"),
    errors.OutcomeUnknown("the test says unknown"),
    errors.Overloaded("the test says overloaded"),
    errors.NoSpace("the test says no space"),
    errors.Unavailable("the test says unavailable"),
    errors.Compacted("the test says compacted"),
    errors.InvalidRequest("the test says invalid"),
]


CHANGED = (Status.OK, Status.TURN_PASSED)
"""The statuses after which a command may have been applied. TURN_PASSED is returned for a late duplicate."""


class FailuresContract(TransportKit):
    """Clients can tell failures from success, and the kinds of failures from each other."""

    @pytest.mark.parametrize("error", RAISED, ids=lambda error: type(error).__name__)
    def test_each_failure_reaches_the_client(self, served: Served, error: RequestError) -> None:
        """For every operation, the client gets the error that the store raised."""
        for operation in self.operations():
            served.store.error = error
            with self._failing(operation.name, error) as failure:
                operation.run(served.client())
            raised = type(failure.value)
            assert raised is type(error), (
                f"{operation.name}: {type(error).__name__} must be reported as such, not as {raised.__name__}"
            )
            assert failure.value.outcome == error.outcome

    def test_the_text_of_a_failure_is_no_answer(self, served: Served) -> None:
        """Line breaks in an error message do not end the response early, and the next request gets its own
        response.
        """
        served.put(b"after", b"v")
        client = served.client()
        served.store.error = errors.Unavailable("one line\r\nok 7\n\nok 8 x\n")
        with self._failing("put", served.store.error) as failure:
            client.put(b"k", b"v")

        assert type(failure.value) is errors.Unavailable, f"the error must be unchanged: {failure.value!r}"
        served.store.error = None
        next_one: object
        try:
            next_one = client.get(b"after").value
        except RequestError as error:
            next_one = error
        except OSError:  # the server may close the connection after a failure
            return

        assert next_one == b"v", f"line breaks in an error message must not be read as responses: {next_one!r}"

    @pytest.mark.parametrize("status", [status for status in Status if status not in CHANGED], ids=lambda s: s.name)
    def test_a_refusal_is_not_success(self, served: Served, status: Status) -> None:
        """For every rejection by the state machine, the client learns that nothing was applied."""
        for operation in self.operations(writes_only=True):
            served.store.outcome = Outcome(status, 7, "the reason")
            with self._failing(operation.name, f"the refusal {status.name}") as failure:
                operation.run(served.client())
            assert failure.value.outcome == "not_applied", (
                f"{operation.name}: {status.name} must be reported as not applied"
            )

    @needs("compare")
    def test_a_refused_compare_is_not_success(self, served: Served) -> None:
        """If a condition does not match, the client learns it, and the key is unchanged."""
        client = served.client()
        client.put(b"taken", b"first")
        with self._failing("create", "a compare that does not hold") as failure:
            client.create(b"taken", b"second")
        assert isinstance(failure.value, errors.Refused), f"a failed compare must raise Refused: {failure.value!r}"
        assert client.get(b"taken").value == b"first"
        client.create(b"new", b"v")
        assert client.get(b"new").value == b"v", "a write whose compare succeeds must be applied"

    def test_what_is_no_error_of_ours_is_unknown(self, served: Served) -> None:
        """If the node dies or fails unexpectedly during a write, the outcome is unknown."""
        for operation in self.operations():
            served.store.error = ZeroDivisionError("the test's defect")
            with self._failing(operation.name, "an exception that is none of ours") as failure:
                operation.run(served.client())
            if operation.is_write:
                assert failure.value.outcome == "unknown", (
                    f"{operation.name}: an internal error must be reported as an unknown outcome"
                )
            served.assert_goes_on(f"a defect under {operation.name}")

    def test_a_request_is_proposed_once(self, served: Served) -> None:
        """One put is one command, whether it succeeds or fails."""
        client = served.client()
        client.put(b"once", b"v")
        served.store.error = errors.Unavailable("the test says unavailable")
        with self._failing("put", served.store.error):
            client.put(b"once", b"v")
        served.assert_proposed(2, "one put, one command")

    def test_nothing_is_sent_again_when_its_outcome_is_unknown(self, served: Served) -> None:
        """The transport does not retry a write with an unknown outcome, which could apply it twice."""
        served.store.error_once = OutcomeUnknown("the test says unknown")
        with self._failing("put", served.store.error_once) as failure:
            served.client().put(b"once", b"v")
        assert failure.value.outcome == "unknown"
        served.assert_proposed(1, "a command whose outcome is unknown must not be sent again")

    def test_nothing_is_sent_again_when_the_node_dies(self, served: Served) -> None:
        """The transport does not resend a write after its connection to the node breaks and is reopened."""
        served.store.error = ZeroDivisionError("the test's defect")
        with self._failing("put", served.store.error):
            served.client().put(b"once", b"v")
        served.assert_proposed(1, "a command whose outcome is unknown must not be sent again")

    def _failing(self, name: str, what: object) -> Any:
        return _Failing(f"{name}: {what!r} must not look like success")


class _Failing:
    """Like `pytest.raises(RequestError)`, but fails with a message that states the violated contract requirement."""

    value: RequestError

    def __init__(self, asked: str) -> None:
        self._asked = asked

    def __enter__(self) -> _Failing:
        return self

    def __exit__(self, _kind: Any, error: BaseException | None, _traceback: Any) -> bool:
        assert error is not None, self._asked
        if isinstance(error, RequestError):
            self.value = error
            return True
        assert not isinstance(error, OSError), f"{self._asked}, and must be reported: the client got {error!r}"
        return False
