"""Decides whether a failed request may be sent again. `retry_loop.py` gathers the facts, and acts on the result.

Sending a write again is safe while the store remembers its sequence number, and would thus not apply it twice.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple

__all__ = ["Failure", "Verdict", "decide_retry", "retry_window_s"]

REFUSED_S: Final = 2.0
"""A call without its own `timeout` fails after this long if it has tried all nodes, and none has ever responded.

Most often the address is wrong, or no node runs.
"""
FIRST_WRITE_RETRY_S: Final = 300.0
"""How long the first write under a client id may be retried. The store forgets ids after ten minutes, unless
configured otherwise, and would then apply the write twice."""


class Failure(NamedTuple):
    """The error and circumstances of a failed request attempt, from which `decide_retry` decides on a retry."""

    code: str
    is_retryable: bool
    may_be_applied: bool = False
    """Whether an earlier attempt of the call may have been applied, or may still be."""
    age_s: float = 0.0
    """The time since the call began."""
    remembered_s: float = 0.0
    """The server's deduplication window for idempotency keys, if its response includes it."""
    has_new_token: bool = False
    """Whether the access token was the cause, and the call has switched to another one."""


class Verdict(Enum):
    HELD = auto()
    """Another client holds the lock. The node has already waited as long as requested, so this is the result."""
    NEW_TOKEN = auto()
    """Retry at once, as the token has changed."""
    NEW_CLIENT_ID = auto()
    """Retry at once with a new client id.

    The store has applied no attempt, and rejects any that are still in flight.
    """
    SAME_NODE = auto()
    """Back off until the rate limit allows the request, then retry at the same node."""
    NEXT_NODE = auto()
    GIVE_UP = auto()


def decide_retry(failure: Failure) -> Verdict:
    """Decide whether and where to retry a failed request. The caller checks that enough time is left."""
    if failure.code == "held":
        # Another client holds the requested lock, and the node has already waited for as long as it was asked to.
        return Verdict.HELD
    if failure.has_new_token:
        return Verdict.NEW_TOKEN

    has_store_forgotten_client_id = failure.code == "turn_passed"
    if has_store_forgotten_client_id:
        # The client id deduplicates a write, so a new id is safe only if no earlier attempt was applied. The store
        # remembers an applied write for `remembered_s`, so within that time it would still know the id.
        is_within_dedupe_window = failure.age_s < failure.remembered_s
        if is_within_dedupe_window or not failure.may_be_applied:
            return Verdict.NEW_CLIENT_ID

    if not failure.is_retryable:
        return Verdict.GIVE_UP
    if failure.code == "rate_limited":
        return Verdict.SAME_NODE
    return Verdict.NEXT_NODE


def retry_window_s(
    timeout_s: float, *, answer_s: float, may_be_applied: bool, is_first_write: bool, finds_no_node: bool
) -> float:
    """Return how long after the start of a call its last attempt may begin. `answer_s` is the time that a node may
    take to refuse a write."""
    if may_be_applied and is_first_write:
        return min(timeout_s, FIRST_WRITE_RETRY_S)
    if finds_no_node:
        return min(timeout_s, REFUSED_S)
    if may_be_applied:
        return timeout_s
    # A later attempt could time out, which would turn the outcome "not applied" into "unknown".
    return timeout_s - answer_s
