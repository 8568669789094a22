"""The cases in which the client sends a request again."""

import pytest

from raftkv_client.connections.retry_rules import Failure, Verdict, decide_retry, retry_window_s

FORGOTTEN = Failure("turn_passed", False, may_be_applied=True, age_s=10, remembered_s=540)
VERDICTS = {
    "no leader": (Failure("no_leader", True), Verdict.NEXT_NODE),
    "no answer, twice": (Failure("no_answer", True, may_be_applied=True), Verdict.NEXT_NODE),
    "a bad request": (Failure("empty_key", False), Verdict.GIVE_UP),
    "over the rate": (Failure("rate_limited", True), Verdict.SAME_NODE),
    "a lock is held": (Failure("held", True), Verdict.HELD),
    "a wrong token": (Failure("unauthorized", False), Verdict.GIVE_UP),
    "a rotated token": (Failure("unauthorized", False, has_new_token=True), Verdict.NEW_TOKEN),
    "forgotten before the call": (FORGOTTEN, Verdict.NEW_CLIENT_ID),
    "perhaps applied, and then forgotten": (FORGOTTEN._replace(age_s=540), Verdict.GIVE_UP),
    "forgotten after an unknown time": (FORGOTTEN._replace(remembered_s=0), Verdict.GIVE_UP),
    "forgotten, but never applied": (FORGOTTEN._replace(age_s=540, may_be_applied=False), Verdict.NEW_CLIENT_ID),
}


@pytest.mark.parametrize(("failure", "verdict"), VERDICTS.values(), ids=VERDICTS)
def test_write_gets_a_new_id_only_if_no_attempt_was_applied(failure, verdict):
    """A write gets a new id only if no attempt can have been applied."""
    assert decide_retry(failure) is verdict


@pytest.mark.parametrize(
    ("facts", "timeout_s", "window_s"),
    [
        ("", 900, 895),
        ("is_first_write", 900, 895),
        ("may_be_applied", 900, 900),
        ("may_be_applied is_first_write", 900, 300),
        ("may_be_applied is_first_write", 10, 10),
        ("may_be_applied is_first_write finds_no_node", 900, 300),
        ("finds_no_node", 900, 2),
        ("finds_no_node", 1, 1),
    ],
)
def test_retries_stop_within_the_deduplication_window(facts, timeout_s, window_s):
    """Retries end before the store can forget a first write, and while a refusal can still arrive."""
    flags = {name: name in facts for name in ("may_be_applied", "is_first_write", "finds_no_node")}
    assert retry_window_s(timeout_s, answer_s=5, **flags) == window_s
