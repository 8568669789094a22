"""Throttles transactions that may take long to apply, so that they do not starve other commands.

Entries are applied one after another, and a transaction of two kilobytes may examine 400,000 records. Once thirty of
them are in the log, every write on every member waits for them all. So each transaction gets a cost: the number of
rows that it may examine. The total cost that a node has in flight is limited to that of the largest possible
transaction. Other commands overtake the transactions that wait.

A range counts as the whole store, unless a short scan finds few keys in it, as for a lock. The range may grow while
its transaction waits, so everything written since the scan counts as part of it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftkv_core.commands.principal import split_principal, user_of
from raftkv_core.commands.typed.base import Bounds, TypedOperation
from raftkv_core.commands.typed.keys import KeyRead
from raftkv_core.commands.typed.transactions import StrictTxn, WideTxn
from raftkv_core.limits import COMMAND_BYTES_MAX, VALUE_BYTES_MAX, WIDE_EXAMINED_ROWS_MAX
from raftkv_server.fsm.keys.range_txn import ROW_BYTES
from raftkv_server.fsm.state import StateMachine
from raftkv_server.fsm.storage.meta import State
from raftkv_server.node.writes.batches import Batch

__all__ = ["CostEstimator", "CostlyQueue", "cost_of", "cost_of_bytes"]

COST_MAX: Final = WIDE_EXAMINED_ROWS_MAX
"""The cost of the largest transaction, and of all that a node has in flight. Costs are in rows."""
COST_MIN: Final = COST_MAX // 40
"""Cheaper commands are not held back. A range costs at least this, as the store may grow before it is examined."""
_KEY_COST: Final = VALUE_BYTES_MAX // ROW_BYTES
SCANNED_RANGES_MAX: Final = 4
"""Maximum number of distinct ranges that are scanned to estimate a transaction's cost."""
SCANNED_ROWS_MAX: Final = 512
"""An estimating scan cannot yield, so it gives up after this many rows.

Long keys and large values count as several.
"""
_SCAN_ROWS_MIN: Final = 32
"""The fixed cost of a scan, in rows.

To find the end of a range, a storage engine may copy the next key's value, which can be large.
"""
_KEY_ROW_BYTES: Final = 256
"""This many bytes of a key take about as long to read as one more row."""
_CHANGE_BYTES_MIN: Final = 32
"""Each key that is written adds at least this to the history."""


def cost_of(
    operation: TypedOperation, state: State, count_few: Callable[[Bounds], int | None] = lambda _bounds: None
) -> int:
    """Return how many rows a valid operation may examine; 0 if they are too few to throttle it.

    `count_few` returns the number of keys in a range, or None if they are many. The result may exceed `COST_MAX`,
    so that in a large store, transactions with one range and with a hundred ranges still get different queues.
    """
    if not isinstance(operation, WideTxn):
        # Other operations touch at most `COMMAND_KEYS_MAX` keys.
        return 0
    if isinstance(operation, StrictTxn):
        # This kind of transaction may step over any number of deleted keys.
        return COST_MAX
    reads_history = any(isinstance(each, KeyRead) and each.reads_history() for each in operation.key_operations())
    if reads_history:
        return COST_MAX

    ranges = _ranges_of(operation)
    cost = _cost_of_ranges(ranges, state, count_few) + _cost_of_single_keys(operation, len(ranges))
    return cost if cost >= COST_MIN else 0


def _cost_of_ranges(ranges: list[Bounds], state: State, count_few: Callable[[Bounds], int | None]) -> int:
    """Return the rows that reading `ranges` may examine: the whole store for each, unless a scan finds few keys."""
    store_cost = _cost_of_store(state)
    cost_by_range = dict.fromkeys(ranges, store_cost)
    is_worth_scanning = store_cost > COST_MIN and len(cost_by_range) <= SCANNED_RANGES_MAX
    if is_worth_scanning:
        for bounds in cost_by_range:
            keys = count_few(bounds)
            if keys is not None:
                cost_by_range[bounds] = min(store_cost, max(COST_MIN, keys * _KEY_COST))
    return sum(cost_by_range[bounds] for bounds in ranges)


def _ranges_of(operation: TypedOperation) -> list[Bounds]:
    compared_ranges = [each.bounds() for each in operation.all_compares() if each.end is not None]
    return compared_ranges + [each.bounds() for each in operation.key_operations() if each.is_range()]


def _cost_of_store(state: State) -> int:
    return max(COST_MIN, state.keys + state.live_bytes // ROW_BYTES)


def _cost_of_single_keys(operation: TypedOperation, ranges: int) -> int:
    return (operation.count_parts() - 1 - ranges) * _KEY_COST


class CostEstimator:
    """Estimates how many rows an operation will examine, from the store's current contents."""

    def __init__(self, machine: StateMachine, logger: Any) -> None:
        self._machine = machine
        self._logger = logger
        self._scanned_rows = 0
        self._logged_faults: set[type[Exception]] = set()

    def cost_of(self, operation: TypedOperation) -> int:
        return cost_of(operation, self._machine.state, self._count_small_range)

    def take_scanned_rows(self) -> int:
        """Return how many rows were scanned to estimate transactions' costs since the last call."""
        rows = self._scanned_rows
        self._scanned_rows = 0
        return rows

    def make_growth_estimator(self, operation: TypedOperation, cost: int) -> Callable[[], int]:
        """Return a function that estimates how many more rows than `cost` a queued operation may now examine.

        Its ranges may grow while it waits. Uncommitted writes count as growth, because the scans behind `cost` did
        not see them. No range grows beyond the whole store.
        """
        machine = self._machine
        ranges = len(_ranges_of(operation))
        ranges_cost = cost - _cost_of_single_keys(operation, ranges)
        seen_history_bytes = machine.state.history_total - machine.pending_bytes
        seen_live_bytes = machine.state.live_bytes - machine.pending_bytes

        def measure_growth() -> int:
            state = machine.state
            rows = (state.history_total - seen_history_bytes) // _CHANGE_BYTES_MIN
            # the history's size excludes current values
            rows += max(0, state.live_bytes - seen_live_bytes) // ROW_BYTES
            return max(0, min(ranges * rows, ranges * _cost_of_store(state) - ranges_cost))

        return measure_growth

    def _count_small_range(self, bounds: Bounds) -> int | None:
        """Return the number of keys in a range; None if it is too large to scan at once, or cannot be read.

        The work is added to `_scanned_rows`, where a long key or a large value counts as several rows.
        """
        self._scanned_rows += _SCAN_ROWS_MIN
        give_up_at_rows = self._scanned_rows + SCANNED_ROWS_MAX
        keys = 0
        try:
            for key, _head, value_bytes in self._machine.scan_sizes(*bounds):
                keys += 1
                self._scanned_rows += 1 + len(key) // _KEY_ROW_BYTES + value_bytes // ROW_BYTES
                if self._scanned_rows > give_up_at_rows:
                    return None
        except Exception as error:
            # Every later transaction may hit the same fault, so each type is logged only once.
            if type(error) not in self._logged_faults:
                self._logged_faults.add(type(error))
                self._logger.exception("cannot read a key range to estimate its cost; assuming the whole store")
            return None

        return keys


def cost_of_bytes(size_bytes: int) -> int:
    """Convert an expensive command's size in bytes to a throttling cost, which is measured in rows examined.

    This is needed because the limit on bytes in flight (`byte_window.py`) does not apply to such commands.
    """
    return size_bytes * COST_MAX // COMMAND_BYTES_MAX


class CostlyQueue:
    """A fair queue of expensive commands, served round-robin by user and order of magnitude of cost.

    So a lock's transaction does not wait behind all large transactions of another client.
    """

    def __init__(self) -> None:
        self.queues: dict[tuple[str, int], deque[Batch]] = {}
        """The non-empty queues, in round-robin order."""

    def __iter__(self) -> Iterator[Batch]:
        return (batch for queue in self.queues.values() for batch in queue)

    def add(self, batch: Batch) -> None:
        name = user_of(split_principal(batch.commands[0])[0])
        self.queues.setdefault((name, batch.cost.bit_length()), deque()).append(batch)
        batch.cost = min(batch.cost, COST_MAX)

    def take(self, in_flight_cost: int) -> deque[Batch]:
        """Dequeue expensive commands round-robin, while their cost plus `in_flight_cost` stays within `COST_MAX`.

        A cost is the number of rows that a command may examine.
        """
        taken: deque[Batch] = deque()
        budget = COST_MAX - in_flight_cost
        while self.queues:
            key, queue = next(iter(self.queues.items()))
            if _current_cost(queue[0]) > budget:
                # This queue keeps its turn. Otherwise cheaper commands would starve it.
                break

            for batch in _take_affordable(queue, budget):
                taken.append(batch)
                budget -= batch.cost

            del self.queues[key]
            if queue:
                # Inserting it again moves it to the end of the round-robin order.
                self.queues[key] = queue

        return taken

    def take_expired(self, now: float) -> list[Batch]:
        """Remove and return the batches whose deadline is not after `now`."""
        expired = [batch for batch in self if batch.deadline <= now]
        if expired:
            queues = {
                key: deque(batch for batch in queue if batch.deadline > now) for key, queue in self.queues.items()
            }
            self.queues = {key: queue for key, queue in queues.items() if queue}
        return expired


def _take_affordable(queue: deque[Batch], budget: int) -> list[Batch]:
    """Dequeue batches for as long as their total cost stays within `budget`, and bring their `cost` up to date."""
    taken = []
    while queue:
        cost = _current_cost(queue[0])
        if cost > budget:
            break
        batch = queue.popleft()
        batch.cost = cost
        taken.append(batch)
        budget -= cost
    return taken


def _current_cost(batch: Batch) -> int:
    return batch.cost if batch.growth is None else min(COST_MAX, batch.cost + batch.growth())
