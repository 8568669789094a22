"""Wall-clock timestamps of revisions. They are informational: nothing expires or is ordered by them.

A change carries no time itself. Soon after it, the leader proposes a `time` command for all revisions since the last
one (`node/writes/revision_times.py`), and apply stores that as one row of `meta`:

| key | value after format and flags |
|---|---|
| `time`, the last revision (u64) | the revision before the first (u64), milliseconds since 1970 (u64) |

Times are kept as the leaders stated them, so they may run backwards. If they had to grow, one leader with a clock far
ahead would spoil all later ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from struct import Struct
from typing import Final

from raftkv_core.commands.opcodes import Op, format_of
from raftkv_core.commands.row_encoding import check_head
from raftkv_core.interfaces.storage import ReadTransaction
from raftkv_core.limits import FORMAT
from raftkv_core.values import Status
from raftkv_server.fsm.storage.aux_rows import AuxRows
from raftkv_server.fsm.storage.buffer import CommandRefused, WriteBuffer
from raftkv_server.fsm.storage.meta import TIMES_END, TIMES_START, State

__all__ = ["TIMES_FORMAT", "Times", "read_times", "time_of"]

TIMES_FORMAT: Final = format_of(Op.TIME)
"""The format from which changes get times, and deletes record their writer."""
TRIM_ROWS_MAX: Final = 1_024
"""The most timestamp rows of compacted revisions that one command deletes."""

_ROW: Final = Struct(">BBQQ")


class Times:
    """Stores and trims the rows that map revisions to wall-clock times."""

    def __init__(self, buffer: WriteBuffer, state: State, aux: AuxRows) -> None:
        self._buffer = buffer
        self._state = state
        self._aux = aux
        newest = list(buffer.txn.scan("meta", TIMES_START, TIMES_END, reverse=True, limit=1))
        self.revision = _revision_of(newest[0][0]) if newest else 0
        """The revision of the newest row. Apply must not depend on it, because it outlives a trimmed row."""

    def add(self, after: int, revision: int, time_ms: int) -> None:
        """Timestamp the revisions in (`after`, `revision`], unless `revision` or a later one already has a timestamp.

        Successive leaders may repeat each other's commands.
        """
        if revision > self._state.revision:
            raise CommandRefused(Status.FUTURE_REVISION, f"future revision: the store is at {self._state.revision}")
        if not any(self._buffer.scan("meta", _key(revision), TIMES_END)):
            self._aux.put("meta", _key(revision), _ROW.pack(FORMAT, 0, after, time_ms))
            self.revision = revision

    def oldest_ms(self) -> int | None:
        """Return the timestamp of the oldest retained revision that has one, or None."""
        rows = self._buffer.scan("meta", _key(self._state.compacted), TIMES_END)
        return next((_decode(row)[1] for _key_of_row, row in rows), None)

    def trim(self, base_revision: int) -> None:
        """Remove timestamps below the compacted revision.

        `base_revision` is the revision at which the current Raft log (epoch) began. Timestamps restored from a backup
        stay until compaction passes that revision, so that restored keys keep their times until then.
        """
        state = self._state
        if state.format_version >= TIMES_FORMAT and state.compacted > base_revision:
            rows = self._buffer.scan("meta", TIMES_START, _key(state.compacted))
            for key, _row in list(islice(rows, TRIM_ROWS_MAX)):
                self._aux.put("meta", key, None)


def time_of(txn: ReadTransaction, revision: int) -> int | None:
    """Return the time of a revision in milliseconds since 1970; None if it has none, or none yet."""
    for _key_of_row, row in txn.scan("meta", _key(revision), TIMES_END, limit=1):
        after, time_ms = _decode(row)
        if revision > after:
            return time_ms
    return None


def read_times(txn: ReadTransaction) -> Iterator[tuple[int, int]]:
    """Yield each stored timestamp as its last revision and its time in milliseconds, by increasing revision."""
    for key, row in txn.scan("meta", TIMES_START, TIMES_END):
        yield _revision_of(key), _decode(row)[1]


def _key(revision: int) -> bytes:
    return TIMES_START + revision.to_bytes(8, "big")


def _revision_of(key: bytes) -> int:
    return int.from_bytes(key[len(TIMES_START) :], "big")


def _decode(row: bytes) -> tuple[int, int]:
    check_head("time of changes", row)
    _form, _flags, after, time_ms = _ROW.unpack(row)
    return after, time_ms
