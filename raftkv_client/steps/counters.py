"""Adds to a counter only while the sum stays within limits.

The store compares values only as bytes. So the client reads the counter, checks the sum, and adds on the condition
that the value is still the one that it has read.
"""

from __future__ import annotations

import os
from operator import index
from typing import Final

from raftkv_client import transactions
from raftkv_client.connections.retry_loop import Pause, Steps, clock
from raftkv_client.errors import Conflict, LimitExceeded
from raftkv_client.steps.operations import Operations
from raftkv_client.values import Data, Entry, Seconds

__all__ = ["add"]

BACKOFF_ATTEMPTS_MAX: Final = 16
"""The longest backoff, as a multiple of the time that the failed attempt took."""
BACKOFF_S_MAX: Final = 1.0


def add(
    operations: Operations,
    key: Data,
    delta: int,
    *,
    at_most: int | None,
    at_least: int | None,
    timeout: Seconds | None,
) -> Steps[int]:
    """Return the steps that add to a counter, within the limits if there are any. See `Client.add`."""
    if at_most is None and at_least is None:
        return operations.add(key, delta, timeout=timeout)
    if at_most is not None and at_least is not None and at_least > at_most:
        raise ValueError(f"at_least ({at_least}) must not be above at_most ({at_most})")
    return _add_within(operations, key, index(delta), at_most=at_most, at_least=at_least, timeout=timeout)


def _add_within(
    operations: Operations,
    key: Data,
    delta: int,
    *,
    at_most: int | None,
    at_least: int | None,
    timeout: Seconds | None,
) -> Steps[int]:
    """Repeat a conditional add until it succeeds, or the sum would be beyond a limit.

    An attempt fails only because another caller has changed the counter, so the attempts have no common deadline.
    """
    backoff_attempts = 1
    while True:
        began = clock()
        entry = yield from operations.get(key, timeout=timeout)
        _check_sum(key, _number_in(entry), delta, at_most=at_most, at_least=at_least)
        if entry is None:
            is_unchanged = transactions.compare(key, "version", "=", 0)
        else:
            is_unchanged = transactions.compare(key, "value", "=", entry.value)
        done = yield from operations.txn([is_unchanged], [transactions.add(key, delta)], timeout=timeout)
        if done.succeeded:
            return int(done.results[0])

        backoff_attempts = min(2 * backoff_attempts, BACKOFF_ATTEMPTS_MAX)
        # Unlike the module `random`, this source differs between processes that set the same seed.
        jitter = os.urandom(1)[0] / 256
        yield Pause(jitter * min(backoff_attempts * (clock() - began), BACKOFF_S_MAX))


def _number_in(entry: Entry | None) -> int:
    """Return a counter's value. Raises Conflict, as the store does, if it is not a number."""
    if entry is None:
        return 0
    try:
        return int(entry.value)
    except ValueError:
        message = f"{entry.key!r} is not a decimal integer, so it cannot be incremented"
        raise Conflict(message, code="not_a_number") from None


def _check_sum(key: Data, value: int, delta: int, *, at_most: int | None, at_least: int | None) -> None:
    """Raise LimitExceeded if `value + delta` is beyond a limit."""
    total = value + delta
    if at_most is not None and total > at_most:
        limit = f"above {at_most}"
    elif at_least is not None and total < at_least:
        limit = f"below {at_least}"
    else:
        return
    message = f"{key!r} is {value}, so after adding {delta} it would be {limit}"
    error = LimitExceeded(message, code="limit_exceeded")
    error.details = {"value": value}
    raise error
