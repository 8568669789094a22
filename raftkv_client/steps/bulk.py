"""Changes too large for one transaction, and the removal of ranges, executed in parts.

Each part is a transaction with an idempotency key: it is applied entirely or not at all, and only once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from raftkv_client import transactions
from raftkv_client.connections.retry_loop import Steps
from raftkv_client.errors import InvalidRequest, RequestError
from raftkv_client.steps.operations import Operations
from raftkv_client.steps.pagination import PAGE, Pages, bounds
from raftkv_client.transactions import Operation
from raftkv_client.values import Data, Leased, Seconds

__all__ = ["PART", "TOO_LARGE", "batch", "delete_range", "in_parts", "put_many"]

PART: Final = 256
"""Operations in a transaction: few enough to delay others no longer than one large value does."""
PART_BYTES: Final = 256 << 10
"""Size of the keys and values at which a transaction is sent."""
TOO_LARGE: Final = ("too_large", "txn_too_large", "command_too_large", "body_too_large")
"""The codes of refusals that a smaller transaction may avoid."""


def batch(
    operations: Operations, changes: Iterable[Operation], *, timeout: Seconds | None = None
) -> Steps[list[Any]]:
    results: list[Any] = []
    yield from in_parts(operations, changes, results, timeout)
    return results


def put_many(
    operations: Operations,
    entries: Mapping[Any, Data] | Iterable[tuple[Data, Data]],
    *,
    lease: str | Leased | None = None,
    timeout: Seconds | None = None,
) -> Steps[int]:
    pairs = entries.items() if isinstance(entries, Mapping) else entries
    changes = (transactions.put(key, value, lease=lease) for key, value in pairs)
    return (yield from in_parts(operations, changes, deque(maxlen=0), timeout))


def delete_range(
    operations: Operations,
    prefix: Data = "",
    *,
    start: Data | None = None,
    end: Data | None = None,
    timeout: Seconds | None = None,
) -> Steps[int]:
    """Delete a range of keys, page by page, and return their number. See `Client.delete_range`."""
    if not prefix and start is None and end is None:
        raise ValueError("this would remove every key; pass start='' if you mean that")

    options = {**bounds(operations.namespace, prefix, start, end), "keys_only": "true"}
    deleted_count = 0
    last_key = None
    try:
        while True:
            # After the first page, waits for a rate limit do not count towards the timeout (`is_patient`).
            pages = Pages(
                operations, {**options, "after": last_key}, limit=PAGE, timeout=timeout, is_patient=bool(last_key)
            )
            page = yield from pages.next_batch()
            if not page:
                return deleted_count
            deletions = (transactions.delete(entry.key) for entry in page)
            counts = yield from batch(operations, deletions, timeout=timeout)
            deleted_count += sum(counts)
            last_key = operations.namespace.expand_key(page[-1].key)
    except RequestError as error:
        if deleted_count:
            # Earlier pages were deleted, so the error must not claim that nothing was applied.
            error.outcome = "unknown"
        raise


def in_parts(
    operations: Operations, changes: Iterable[Operation], results: list[Any] | deque[Any], timeout: Seconds | None
) -> Steps[int]:
    """Execute any number of `changes` in size-limited transactions, appending their results to `results`.

    A transaction that the server rejects as too large is halved. Returns the last revision, or 0 without changes.
    """
    revision = 0
    has_written = False
    try:
        for unsent in _split_into_groups(changes):
            part_length = PART
            while unsent:
                part = unsent[:part_length]
                try:
                    # Unless the caller set a timeout, waits for a rate limit may take any time (`is_patient`).
                    outcome = yield from operations.txn(then=part, timeout=timeout, is_patient=timeout is None)
                except InvalidRequest as error:
                    if error.code not in TOO_LARGE or len(part) == 1:
                        raise
                    part_length = len(part) // 2
                    continue

                revision = outcome.revision
                has_written = has_written or not transactions.only_reads({"then": part})
                results.extend(outcome.results)
                del unsent[:part_length]
    except RequestError as error:
        if has_written:
            # Earlier parts were written, so the error must not claim that nothing was applied.
            error.outcome = "unknown"
        raise

    return revision


def _split_into_groups(changes: Iterable[Operation]) -> Iterator[list[Operation]]:
    """Yield `changes` in groups that end once they have `PART` operations, or about `PART_BYTES` of text."""
    group = list[Operation]()
    group_size = 0
    for change in changes:
        if not isinstance(change, Mapping) or "op" not in change:
            raise TypeError(
                f"expected a change made by put(), add() or another function of transactions, not {change!r:.50}"
            )
        group.append(change)
        group_size += sum(len(field) for field in change.values() if isinstance(field, str))
        if len(group) == PART or group_size >= PART_BYTES:
            yield group
            group = []
            group_size = 0

    if group:
        yield group
