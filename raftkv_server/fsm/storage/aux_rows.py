"""Writes the rows for members' reports, times, quotas, idempotency keys and leases; indexes the last two by expiry.

All these rows are counted, and are part of snapshots and of `digest_local`. Expiry follows the cluster's clock, which
only `tick` commands advance. Each expiry allows for one extra interval, because that much time may have passed since
the last tick. So nothing expires early.
"""

from __future__ import annotations

from typing import Final

from raftkv_core.commands.row_encoding import ROW_OVERHEAD, row_hash
from raftkv_core.limits import FORMAT
from raftkv_server.fsm.storage.buffer import WriteBuffer
from raftkv_server.fsm.storage.meta import DIGEST_MASK, State

__all__ = ["AuxRows", "Expiries", "expiry_ms"]

_EMPTY_ROW: Final = bytes((FORMAT, 0))
_STAMP_BYTES: Final = 8


class AuxRows:
    """The only writer of lease, idempotency, member, time and quota rows; keeps their counters and hash current."""

    def __init__(self, buffer: WriteBuffer, state: State) -> None:
        self._buffer = buffer
        self._state = state

    def put(self, table: str, key: bytes, row: bytes | None) -> None:
        """Write a row of `table`, or delete it if `row` is None, and update the store's row counters and hash."""
        state = self._state
        old = self._buffer.get(table, key)
        if old is not None:
            state.aux_rows -= 1
            state.aux_bytes -= ROW_OVERHEAD + len(key) + len(old)
            state.local_digest -= row_hash(key, old)

        if row is not None:
            state.aux_rows += 1
            state.aux_bytes += ROW_OVERHEAD + len(key) + len(row)
            state.local_digest += row_hash(key, row)

        state.local_digest &= DIGEST_MASK
        if old is not None or row is not None:
            self._buffer.put(table, key, row)


def expiry_ms(state: State, ttl_ms: int, tick_ms: int) -> int:
    """Return the expiry time on the replicated clock for a TTL that starts now, with one tick of margin."""
    return state.clock_ms + ttl_ms + tick_ms


class Expiries:
    """An index of rows by expiry. It can be rebuilt from other rows, so it is not part of snapshots and digests."""

    def __init__(self, buffer: WriteBuffer, table: str) -> None:
        self._buffer = buffer
        self._table = table

    def add(self, expiry: int, key: bytes) -> None:
        self._buffer.put(self._table, expiry.to_bytes(_STAMP_BYTES, "big") + key, _EMPTY_ROW)

    def remove(self, expiry: int, key: bytes) -> None:
        self._buffer.put(self._table, expiry.to_bytes(_STAMP_BYTES, "big") + key, None)

    def due(self, clock_ms: int, limit: int) -> list[tuple[int, bytes]]:
        """Return expiry and key of everything that expired by `clock_ms`, oldest first."""
        rows = self._buffer.scan(self._table, b"", (clock_ms + 1).to_bytes(_STAMP_BYTES, "big"))
        return [
            (int.from_bytes(key[:_STAMP_BYTES], "big"), key[_STAMP_BYTES:])
            for _n, (key, _row) in zip(range(limit), rows, strict=False)
        ]
