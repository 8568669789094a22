"""Counters for the workers of a transport. Each worker has its own row; any of them can compute the totals.

The rows are in memory that the workers share by fork. Counting takes a tenth of a microsecond and needs no files, and
a worker that replaces another continues its counts.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence

from raftkv_server._util.safe_logger import SafeLogger
from raftkv_server.process.error_forwarding import report

__all__ = ["SharedMetrics", "SharedRows", "report_refused"]


def report_refused() -> None:
    """Report to `raftkv doctor` that a connection was refused at the connection limit."""
    report("overload", "connections were refused, as a worker had reached connections_max")


class SharedRows:
    """A matrix of counters in shared memory, with one row per worker: `rows.of(worker)[column] += 1`."""

    def __init__(self, columns: int, rows: int) -> None:
        self._columns = columns
        self._numbers = memoryview(mmap.mmap(-1, 8 * columns * rows)).cast("Q")

    def of(self, row: int) -> memoryview[int]:
        return self._numbers[row * self._columns : (row + 1) * self._columns]

    def column(self, number: int) -> memoryview[int]:
        return self._numbers[number :: self._columns]

    def totals(self) -> list[int]:
        return [sum(self.column(number)) for number in range(self._columns)]


class SharedMetrics:
    """Named counters shared by a transport's workers: `metrics["requests_total"] += 1`.

    `totals` leaves out names that begin with `_`.
    """

    def __init__(self, names: Sequence[str], workers: int = 1) -> None:
        self._columns = {name: column for column, name in enumerate(names)}
        self._reported = [name for name in names if not name.startswith("_")]
        self._rows = SharedRows(len(names), workers)
        self.enter(0)

    def enter(self, worker: int) -> None:
        """Select the row of counters that this worker writes. Call this in each worker before counting."""
        self._own = self._rows.of(worker)
        self.is_reporter = not worker
        """Whether this is the one worker that reports the totals to the node."""

    def __getitem__(self, name: str) -> int:
        return self._own[self._columns[name]]

    def __setitem__(self, name: str, value: int) -> None:
        try:
            self._own[self._columns[name]] = value
        except ValueError:  # a wrong count must not fail a request
            SafeLogger("raftkv.transport").exception("cannot set the metric %s to %d", name, value)

    def view(self, names: Sequence[str]) -> memoryview[int]:
        """Return this worker's counters for consecutive `names`, for counting by index without a call."""
        return self._own[self._columns[names[0]] : self._columns[names[-1]] + 1]

    def count_refused(self) -> None:
        """Count a connection that was refused because there were too many."""
        self["connections_refused_total"] += 1
        report_refused()

    def count_refused_handshake(self, _local_address: object) -> None:
        """Count a failed TLS handshake."""
        self["handshakes_refused_total"] += 1

    def highest(self, name: str) -> int:
        """Return the highest value of the counter `name` among all workers."""
        return max(self._rows.column(self._columns[name]))

    def total(self, name: str) -> int:
        return sum(self._rows.column(self._columns[name]))

    def totals(self) -> dict[str, int]:
        return {name: self.total(name) for name in self._reported}
